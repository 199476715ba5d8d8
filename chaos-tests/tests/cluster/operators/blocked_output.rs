//! A process whose standard output and standard error are not read keeps serving, and can exit.

use std::fs::File;
use std::io::Write as _;
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::{Cluster, ECHO_API, unique_loopback_ip};
use posthorn_chaos::process::{Launch, binary};
use posthorn_chaos::{eventually, post, within};
use posthorn_proto::v1::DeleteConnectionRequest;
use posthorn_proto::v1::connection_service_client::ConnectionServiceClient;
use posthorn_telemetry::Streams;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tonic::Code;
use tonic::transport::Channel;

const AUDIT_DROPPED: &str = "posthorn_audit_log_lines_dropped_total";
const DROPPED: [&str; 3] =
    [AUDIT_DROPPED, "posthorn_log_lines_dropped_total", "posthorn_access_log_lines_dropped_total"];

/// A named pipe that is full from the start.
struct FullPipe {
    path: PathBuf,
    reader: BufReader<pipe::Receiver>,
    _folder: TempDir,
}

/// Nodes whose output goes to one full pipe, and whose collector of traces never answers.
struct Site {
    cluster: Cluster,
    output: FullPipe,
    loads: Vec<Load>,
    _collector: TcpListener,
}

/// A client of one node, and a backend that calls the next.
struct Load {
    client: Client,
    id: String,
    backend: ConnectionServiceClient<Channel>,
    rejected_calls: usize,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_node_serves_counts_dropped_lines_and_keeps_the_audit_line_of_a_close() {
    let mut site = Site::start(1).await;
    site.fill_queues(&DROPPED).await;
    let closed = site.close_a_client(0).await;
    let dropped = site.cluster.metric(0, AUDIT_DROPPED).await.unwrap() as usize;

    let log = site.output.read_until("audit lines were dropped").await;
    assert!(log.ends_with(&format!(" dropped={dropped}\n")));
    assert!(log.contains(&format!(r#""connection {closed}" count=1 outcome="ok""#)));
    assert_eq!(
        log.matches(r#"outcome="rejected""#).count() + dropped,
        site.loads[0].rejected_calls
    );
    site.loads.clear();
    tokio::join!(site.cluster.stop(0), site.output.read_until("posthorn::node: stopped"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes six minutes"]
async fn five_blocked_minutes_close_no_client_and_leave_the_memory_level() {
    let mut site = Site::start(3).await;
    site.fill_queues(&DROPPED).await;
    site.fill_queues(&[r#"posthorn_spans_dropped_total{cause="queue_full"}"#]).await;
    let before = site.memory_kib();
    for _ in 0..5 {
        site.serve_a_minute().await;
        let now = site.memory_kib();
        println!("{before:?} KiB -> {now:?} KiB after {} calls", site.loads[0].rejected_calls);
        assert!(before.iter().zip(now).all(|(before, now)| now < before + 8 * 1024));
    }
    site.cluster.stop(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_serves_and_exits_although_its_output_is_blocked() {
    let output = FullPipe::new();
    let ip = unique_loopback_ip().to_string();
    let mut command = Command::new(binary());
    command.args(["dev", "--nodes", "1", "--ip", &ip]);
    let mut dev = output.take_output_of(&mut command).spawn().unwrap();
    let url = format!("ws://{ip}:8080/dev/dev");
    let mut client = eventually("a client", || async { Client::connect(&url).await.ok() }).await;
    client.id().await;
    client.close().await;
    kill(Pid::from_raw(dev.id().unwrap().cast_signed()), Signal::SIGTERM).unwrap();
    assert_eq!(within("the exit", dev.wait()).await.unwrap().code(), Some(0));
}

#[tokio::test]
async fn a_node_that_cannot_start_exits_although_its_output_is_blocked() {
    let output = FullPipe::new();
    let mut command = Command::new(binary());
    command.args(["serve", "--config", "missing.yaml"]);
    let status = within("the exit", output.take_output_of(&mut command).status()).await;
    assert_eq!(status.unwrap().code(), Some(2));
}

/// No input makes a node panic, so this test starts itself as the process that does.
#[tokio::test]
async fn panics_follow_the_earlier_lines_and_do_not_wait_for_a_blocked_output() {
    const PANICS: usize = 500;
    if std::env::var_os("IS_PANICKING_CHILD").is_some() {
        let (streams, _guard) = Streams::start().unwrap();
        streams.print_error("an earlier line\n");
        for _ in 0..PANICS {
            assert!(std::panic::catch_unwind(|| panic!("on purpose")).is_err());
        }
        return;
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg("panics_follow_the_earlier_lines").kill_on_drop(true);
    child.env("IS_PANICKING_CHILD", "1").env("RUST_LIB_BACKTRACE", "0");
    let written = String::from_utf8(child.output().await.unwrap().stderr).unwrap();
    assert!(written.starts_with("an earlier line\nthread '"), "{written}");
    assert_eq!(written.matches("\non purpose\n").count(), PANICS);

    let output = FullPipe::new();
    let blocked = child.stderr(output.writer()).spawn().unwrap();
    assert!(within("the exit", blocked.wait_with_output()).await.unwrap().status.success());
}

impl FullPipe {
    fn new() -> FullPipe {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("output");
        mkfifo(&path, Mode::S_IRWXU).unwrap();
        let reader = BufReader::new(pipe::OpenOptions::new().open_receiver(&path).unwrap());
        let flags = OFlag::O_NONBLOCK.bits();
        let mut filler = File::options().write(true).custom_flags(flags).open(&path).unwrap();
        while filler.write(&[b' '; 4096]).is_ok() {}
        FullPipe { path, reader, _folder: folder }
    }

    fn writer(&self) -> File {
        File::options().write(true).open(&self.path).unwrap()
    }

    fn take_output_of<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command.stdout(self.writer()).stderr(self.writer()).kill_on_drop(true)
    }

    /// Returns all lines up to the first that has the text.
    async fn read_until(&mut self, text: &str) -> String {
        let mut lines = String::new();
        loop {
            let start = lines.len();
            let read = within(text, self.reader.read_line(&mut lines)).await.unwrap();
            assert!(read > 0, "the output has ended without `{text}`");
            if lines[start..].contains(text) {
                return lines;
            }
        }
    }
}

impl Site {
    async fn start(nodes: usize) -> Site {
        let output = FullPipe::new();
        let collector = TcpListener::bind("127.0.0.1:0").unwrap();
        let settings = format!(
            "log: {{ filter: 'info,h2=trace' }}\ntracing: {{ endpoint: 'http://{}', sample_ratio: 1 }}\n",
            collector.local_addr().unwrap()
        );
        let stage = format!(
            "dev: {{ access_log_settings: {{ destination: stdout, format: '$context.requestId {}' }} }}",
            "x".repeat(2500)
        );
        let apis = ECHO_API.replace("dev: {}", &stage);
        let mut cluster = Cluster::of(nodes).steady().apis(apis).settings(settings).prepare();
        for node in 0..nodes {
            cluster.fix_ports(node);
            // The node's own line with these addresses does not get through.
            let at = format!("{}:{}", cluster.ip(node), 1808 + node);
            let script = format!(r#"echo admin={at}0 api={at}1 edge={at}2; exec "$@" >"$0" 2>&1"#);
            let wrapper = vec!["sh".into(), "-c".into(), script, output.path.display().to_string()];
            cluster.set_launch(node, Launch { wrapper, ..Launch::default() });
        }
        cluster.bring_up(0..nodes).await;
        let mut loads = Vec::new();
        for node in 0..nodes {
            let mut client = cluster.client(node).await;
            let id = client.id().await;
            let backend = cluster.grpc((node + 1) % nodes).await;
            loads.push(Load { client, id, backend, rejected_calls: 0 });
        }
        Site { cluster, output, loads, _collector: collector }
    }

    /// Returns when each node has counted a drop in each series.
    async fn fill_queues(&mut self, all_series: &[&str]) {
        for node in 0..self.cluster.len() {
            for series in all_series {
                while self.cluster.metric(node, series).await.unwrap() < 1.0 {
                    assert!(self.loads[0].rejected_calls < 5000, "{series} stays 0");
                    for _ in 0..50 {
                        self.serve_a_round().await;
                    }
                }
            }
        }
    }

    async fn serve_a_minute(&mut self) {
        let end = Instant::now() + Duration::from_secs(60);
        while Instant::now() < end {
            for node in 0..self.cluster.len() {
                self.serve_a_round().await;
                self.close_a_client(node).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }

    async fn serve_a_round(&mut self) {
        for load in &mut self.loads {
            within("a round", load.round()).await;
        }
    }

    /// Returns its ID.
    async fn close_a_client(&mut self, node: usize) -> String {
        let mut client = self.cluster.client(node).await;
        let id = client.id().await;
        let (code, _) = tokio::join!(self.loads[node].delete(&id), client.closed());
        assert_eq!(code, Code::Ok);
        id
    }

    fn memory_kib(&self) -> Vec<u64> {
        (0..self.cluster.len()).map(|node| self.cluster.node(node).anonymous_kib()).collect()
    }
}

impl Load {
    async fn round(&mut self) {
        for _ in 0..10 {
            self.client.send("echo").await;
        }
        for _ in 0..10 {
            assert_eq!(self.client.text().await, "echo");
        }
        self.backend.post_to_connection(post(&self.id, "post")).await.unwrap();
        assert_eq!(self.client.text().await, "post");
        // Its audit line has 10 KB, because these characters are escaped.
        assert_eq!(self.delete(&"\u{1}".repeat(2000)).await, Code::InvalidArgument);
        self.rejected_calls += 1;
    }

    async fn delete(&mut self, id: &str) -> Code {
        let request = DeleteConnectionRequest { connection_id: id.into(), ..Default::default() };
        let deleted = within("a close", self.backend.delete_connection(request)).await;
        deleted.map_or_else(|status| status.code(), |_| Code::Ok)
    }
}
