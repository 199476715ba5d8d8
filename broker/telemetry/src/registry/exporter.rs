//! Renders the metrics of this process for Prometheus.
//!
//! Most series are in the process's recorder. Those of APIs that are deployed at runtime have
//! recorders of their own, so that they can be freed (see `series_owner`). The exporter merges the
//! texts of all recorders.
//!
//! The work grows with the number of series, so it runs on blocking threads. On a worker, it would
//! hold up clients.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics_exporter_prometheus::{BuildError, PrometheusHandle};
use parking_lot::Mutex;
use posthorn_base::cgroup::MemoryLimits;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::metrics::{deployments, loaded_files};
use crate::registry::exposition::{Exposition, RecorderText};
use crate::registry::metric_registry::{MEMORY_LIMIT, MEMORY_USED};
use crate::registry::scrapers::Scrapers;
use crate::registry::{series_owner, striped_counter};

/// Renders all series of this process for Prometheus.
#[derive(Clone)]
pub struct Exporter {
    handle: PrometheusHandle,
    scrapers: Arc<Mutex<Scrapers>>,
    /// Has one permit, so that scrapes take only one core from the clients.
    scraping: Arc<Semaphore>,
}

impl Exporter {
    /// Installs the recorder for this process's metrics. Call this once, before any handle is
    /// created.
    pub fn install() -> Result<Exporter, BuildError> {
        let handle = series_owner::builder()?.install_recorder()?;
        #[cfg(target_os = "linux")]
        metrics_process::Collector::default().describe();
        Ok(Exporter::new(handle))
    }

    fn new(handle: PrometheusHandle) -> Exporter {
        Exporter { handle, scrapers: Arc::default(), scraping: Arc::new(Semaphore::new(1)) }
    }

    /// Returns the current values of all series, in Prometheus's text format. This blocks.
    pub fn render(&self) -> String {
        self.render_after(None)
    }

    /// Like [`Exporter::render`], but on a blocking thread. Returns `None` if the runtime is
    /// stopping.
    ///
    /// `scraper` is the caller's address, if it is a Prometheus server. Prometheus counts only the
    /// differences between samples. So a deployed route's series that have appeared since this
    /// server's previous scrape are first shown as zero, or their first events would be missed (see
    /// `scrapers`).
    pub async fn scrape(&self, scraper: Option<IpAddr>) -> Option<String> {
        let permit = self.scraping.clone().acquire_owned().await.ok()?;
        let previous_scrape =
            scraper.and_then(|scraper| self.scrapers.lock().on_scrape(Instant::now(), scraper));
        let this = self.clone();
        let rendering = spawn_blocking(move || {
            // The thread holds the permit, because it goes on if the caller leaves.
            let _permit = permit;
            this.render_after(previous_scrape)
        });
        rendering.await.ok()
    }

    /// Renders all series. Those of deployed routes that are newer than `previous_scrape` are shown
    /// as zero.
    fn render_after(&self, previous_scrape: Option<Instant>) -> String {
        #[cfg(target_os = "linux")]
        metrics_process::Collector::default().collect();
        let memory = MemoryLimits::find().usage().unwrap_or_default();
        metrics::gauge!(MEMORY_USED).set(memory.bytes as f64);
        metrics::gauge!(MEMORY_LIMIT).set(memory.bytes_max as f64);
        striped_counter::export_all();

        let process = RecorderText { text: self.handle.render(), shows_zeros: false };
        let mut exposition =
            Exposition::new(series_owner::help_texts(), deployments::current_stages());
        exposition.add(&process);
        for owned in series_owner::render_owned(previous_scrape) {
            exposition.add(&owned);
        }
        exposition.into_text() + &loaded_files::rendered()
    }

    /// Aggregates histogram samples and frees unused counters regularly. Otherwise they would
    /// accumulate until the next scrape.
    pub async fn run_upkeep(self) {
        let mut interval = tokio::time::interval(Duration::from_secs(5));
        loop {
            interval.tick().await;
            let handle = self.handle.clone();
            let upkeep = spawn_blocking(move || {
                handle.run_upkeep();
                series_owner::run_upkeep();
                striped_counter::export_all();
            });
            // The task fails only if the runtime is stopping.
            let _ = upkeep.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::mpsc;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_scrape_is_not_rendered_by_the_worker() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let recorder = series_owner::builder().unwrap().build_recorder();
        metrics::with_local_recorder(&recorder, || metrics::counter!("visits").increment(1));
        let exporter = Exporter::new(recorder.handle());
        runtime.block_on(async {
            let (release, released) = mpsc::channel::<()>();
            spawn_blocking(move || released.recv());
            let mut scrape = pin!(exporter.scrape(None));
            assert!(scrape.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            drop(release);
            assert!(scrape.await.unwrap().contains("visits 1\n"));
        });
    }
}
