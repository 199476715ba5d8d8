//! The requests of each route in the last minutes.
//!
//! They are differences between readings of the node's metrics, one a minute, so that a request is not counted a second time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use posthorn_api_gateway::route::table::RouteKey;
use posthorn_proto::cluster::v1::{RouteCount, RouteCounts};
use posthorn_runtime::telemetry::Exporter;
use tokio::task::spawn_blocking;

const INTERVAL: Duration = Duration::from_secs(60);
/// The oldest is five to six minutes old.
const READINGS_MAX: usize = 6;

pub(super) struct RecentRoutes {
    exporter: Exporter,
    /// The oldest first.
    readings: Mutex<VecDeque<Arc<Reading>>>,
}

/// Totals since the start, by API, stage and route. Routes without requests are missing.
type Reading = BTreeMap<[String; 3], Totals>;

#[derive(Debug, Default, Clone, Copy, PartialEq)]
struct Totals {
    received: f64,
    failures: f64,
    calls: f64,
    calls_s: f64,
    /// These two count for `$connect`, also in a stage without that route.
    accepted_handshakes: f64,
    rejected_handshakes: f64,
}

impl RecentRoutes {
    pub(super) fn new(exporter: Exporter) -> RecentRoutes {
        RecentRoutes { exporter, readings: Mutex::new([Arc::default()].into()) }
    }

    /// Never returns.
    pub(super) async fn follow(&self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let reading = Arc::new(self.read().await);
            let mut readings = self.readings.lock();
            if readings.len() == READINGS_MAX {
                readings.pop_front();
            }
            readings.push_back(reading);
        }
    }

    pub(super) async fn counts(&self) -> RouteCounts {
        let oldest = self.readings.lock().front().cloned().unwrap_or_default();
        RouteCounts { routes: difference(&oldest, self.read().await) }
    }

    async fn read(&self) -> Reading {
        let exporter = self.exporter.clone();
        // The task fails only if the runtime is stopping.
        spawn_blocking(move || parse(&exporter.render_recorded())).await.unwrap_or_default()
    }
}

fn difference(before: &Reading, now: Reading) -> Vec<RouteCount> {
    let count = |(id, now): ([String; 3], Totals)| {
        let before = before.get(&id).copied().unwrap_or_default();
        let [api_id, stage, route] = id;
        let accepted = (now.accepted_handshakes - before.accepted_handshakes) as u64;
        let rejected = (now.rejected_handshakes - before.rejected_handshakes) as u64;
        let failures = ((now.failures - before.failures) as u64).max(rejected);
        let calls = (now.calls - before.calls) as u64;
        let received = ((now.received - before.received) as u64).max(accepted + rejected);
        // Events such as `$disconnect` are no messages.
        let requests = received.max(calls).max(failures);
        let calls_s = now.calls_s - before.calls_s;
        RouteCount { api_id, stage, route, requests, failures, calls, calls_s }
    };
    now.into_iter().map(count).filter(|count| count.requests > 0).collect()
}

fn parse(metrics: &str) -> Reading {
    let mut reading = Reading::new();
    for line in metrics.lines() {
        // Other lines are not about routes.
        let _ = add_line(line, &mut reading);
    }
    reading
}

fn add_line(line: &str, reading: &mut Reading) -> Option<()> {
    let (name, rest) = line.strip_prefix("posthorn_api_")?.split_once('{')?;
    let (labels, value) = rest.rsplit_once("} ")?;
    let total: fn(&mut Totals) -> &mut f64 = match name {
        "connects_total" => |totals| &mut totals.received,
        "handshakes_total" if labels.contains(r#"outcome="accepted""#) => {
            |totals| &mut totals.accepted_handshakes
        }
        "handshakes_total" => |totals| &mut totals.rejected_handshakes,
        "messages_total" if labels.contains(r#"direction="received""#) => {
            |totals| &mut totals.received
        }
        "client_errors_total" | "execution_errors_total" | "integration_errors_total" => {
            |totals| &mut totals.failures
        }
        "integration_latency_seconds_count" => |totals| &mut totals.calls,
        "integration_latency_seconds_sum" => |totals| &mut totals.calls_s,
        _ => return None,
    };
    let value = value.parse::<f64>().ok().filter(|value| *value > 0.0)?;
    let route = label(labels, "route").unwrap_or_else(|| RouteKey::CONNECT.to_owned());
    let id = [label(labels, "api")?, label(labels, "stage")?, route];
    *total(reading.entry(id).or_default()) += value;
    Some(())
}

/// Prometheus escapes the value of a label as JSON does.
fn label(labels: &str, name: &str) -> Option<String> {
    let start = labels.find(&format!("{name}=\""))? + name.len() + 1;
    serde_json::Deserializer::from_str(&labels[start..]).into_iter().next()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_the_differences_between_two_readings() {
        let metrics = |count: u32| {
            let route = r#"api="a",stage="s",route="say \"} ""#;
            parse(&format!(
                "posthorn_api_connects_total{{api=\"a\",stage=\"s\"}} 9\n\
                 posthorn_api_messages_total{{{route},direction=\"received\"}} {}\n\
                 posthorn_api_messages_total{{{route},direction=\"sent\"}} {count}\n\
                 posthorn_api_execution_errors_total{{{route}}} {count}\n\
                 posthorn_api_integration_latency_seconds_count{{{route}}} {count}\n\
                 posthorn_api_integration_latency_seconds_sum{{{route}}} {count}.5\n",
                count * 10
            ))
        };
        let expected = RouteCount {
            api_id: "a".into(),
            stage: "s".into(),
            route: "say \"} ".into(),
            requests: 20,
            failures: 2,
            calls: 2,
            calls_s: 2.0,
        };
        assert_eq!(difference(&metrics(1), metrics(3)), [expected]);
        assert_eq!(difference(&Reading::new(), metrics(0))[0].route, "$connect");
    }
}
