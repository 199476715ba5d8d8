//! The links to one cell. Each API's calls for audiences have their own, so that a busy API delays no other call.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::cells::dial::Dialer;
use crate::cells::link::{Link, Role};
use crate::cells::report::Reporter;

pub(super) struct Links {
    pub(super) main: Arc<Link>,
    reporter: Reporter,
    of_apis: Mutex<OfApis>,
}

struct OfApis {
    /// None once the cell is no longer listed.
    dialer: Option<Dialer>,
    links: BTreeMap<Arc<str>, Arc<Link>>,
}

impl Links {
    pub(super) fn start(dialer: Dialer, reporter: Reporter) -> Arc<Links> {
        Arc::new(Links {
            main: Link::start(dialer.clone(), reporter.clone(), Role::Main),
            reporter,
            of_apis: Mutex::new(OfApis { dialer: Some(dialer), links: BTreeMap::new() }),
        })
    }

    /// Opens it if there is none.
    pub(super) fn of_api(&self, api: &Arc<str>) -> Arc<Link> {
        let OfApis { dialer, links } = &mut *self.of_apis.lock();
        // The main link is closed, too, and rejects the call.
        let Some(dialer) = dialer else { return self.main.clone() };
        let start = || Link::start(dialer.clone(), self.reporter.clone(), Role::OfApi);
        links.entry(api.clone()).or_insert_with(start).clone()
    }

    pub(super) fn find(&self, api: &str) -> Option<Arc<Link>> {
        self.of_apis.lock().links.get(api).cloned()
    }

    pub(super) fn set_dialer(&self, dialer: &Dialer) {
        let mut of_apis = self.of_apis.lock();
        of_apis.dialer = Some(dialer.clone());
        let links = Vec::from_iter(of_apis.links.values().cloned());
        drop(of_apis);
        links.iter().chain([&self.main]).for_each(|link| link.set_dialer(dialer.clone()));
    }

    pub(super) fn close_api(&self, api: &str) {
        let link = self.of_apis.lock().links.remove(api);
        link.iter().for_each(Link::close);
    }

    pub(super) fn close(&self) {
        self.main.close();
        let mut of_apis = self.of_apis.lock();
        of_apis.dialer = None;
        let links = std::mem::take(&mut of_apis.links);
        drop(of_apis);
        links.values().for_each(Link::close);
    }
}
