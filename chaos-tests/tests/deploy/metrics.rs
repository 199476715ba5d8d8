//! Prometheus accepts the metrics of nodes.

use std::process::Stdio;

use posthorn_chaos::{all_metrics, tools, within};
use tokio::io::AsyncWriteExt as _;

#[tokio::test(flavor = "multi_thread")]
async fn all_metrics_pass_the_lints_of_prometheus() {
    let (cluster, _clients) = all_metrics::start().await;
    for node in [0, 1, 2] {
        let (_, metrics) = cluster.get(node, "/metrics").await.unwrap();
        let mut promtool = tools::installed("promtool");
        let promtool = promtool.args(["check", "metrics"]).stdin(Stdio::piped());
        let mut promtool = promtool.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        promtool.stdin.take().unwrap().write_all(metrics.as_bytes()).await.unwrap();
        let output = within("promtool", promtool.wait_with_output()).await.unwrap();
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8_lossy(&said);
        assert!(output.status.success() && said.is_empty(), "{said}");
    }
}
