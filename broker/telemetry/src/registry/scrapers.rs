//! Remembers when each Prometheus server has last scraped this node.
//!
//! Prometheus's `rate` and `increase` count only the differences between samples. If a series first
//! appears with the value 5, they miss these five events. So the exporter first shows a new series
//! of a deployed route as zero. The time of a server's previous scrape tells the exporter which
//! series are new to that server.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The number of scrapers that are remembered. Further ones get no zeros.
const SCRAPERS_MAX: usize = 64;
/// How long a scraper is remembered. After this time, Prometheus treats all series of a target as
/// gone.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// The time of the last scrape from each address.
#[derive(Default)]
pub(crate) struct Scrapers(BTreeMap<IpAddr, Instant>);

impl Scrapers {
    /// Records a scrape, and returns the time of this scraper's previous one.
    ///
    /// Returns `None` for an unknown scraper, which must get no zeros. It may be a server that has
    /// scraped from another address before, and it would take a zero for a restart of the counter.
    pub(crate) fn on_scrape(&mut self, now: Instant, scraper: IpAddr) -> Option<Instant> {
        self.0.retain(|_, last| now.saturating_duration_since(*last) < SILENCE_MAX);
        if self.0.len() >= SCRAPERS_MAX && !self.0.contains_key(&scraper) {
            return None;
        }
        self.0.insert(scraper, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_scraper_has_its_own_previous_scrape_until_it_falls_silent() {
        let mut scrapers = Scrapers::default();
        let start = Instant::now();
        let later = start + Duration::from_secs(15);
        let address = |number: usize| IpAddr::from([10, 0, 0, number as u8]);
        for number in 0..=SCRAPERS_MAX {
            assert_eq!(scrapers.on_scrape(start, address(number)), None);
        }
        assert_eq!(scrapers.on_scrape(later, address(0)), Some(start));
        assert_eq!(scrapers.on_scrape(later, address(1)), Some(start));
        assert_eq!(scrapers.on_scrape(later, address(SCRAPERS_MAX)), None);
        assert_eq!(scrapers.on_scrape(start + SILENCE_MAX, address(0)), Some(later));
        assert_eq!(scrapers.on_scrape(start + SILENCE_MAX, address(2)), None);
    }
}
