//! Performs and measures the steps of one input at one size.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{fs, io};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use posthorn_chaos::cells::{TOKEN, backend_principal};
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::hub_key::hub_token;
use posthorn_chaos::management::ManagementClient;
use serde_json::json;
use tokio::task::JoinSet;

use crate::client::{Client, edge};
use crate::growth::table::{Action, Input};
use crate::growth::timed::{self, Timed};
use crate::size::Size;
use crate::usage::{cpu_time, process};

/// Calls or handshakes at once.
const CONCURRENT: usize = 16;
/// A busy node rejects handshakes for a while.
const HANDSHAKE_RETRIES: usize = 20;
const HANDSHAKE_PAUSE: Duration = Duration::from_secs(1);
/// Before each step, the nodes get this long to finish the last one, and are then observed as long.
const IDLE_TIME: Size<Duration> = Size { full: Duration::from_millis(250), smoke: Duration::ZERO };

pub struct Scene {
    cluster: Cluster,
    size: usize,
    clients: JoinSet<()>,
    /// The CPU time of a command that does nothing.
    idle_command_time: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cost {
    pub time: Duration,
    /// The peak resident memory of the command, or of a node if the step adds to its state.
    pub peak_kib: Option<u64>,
}

impl Scene {
    /// Writes the files, and starts no node.
    pub async fn prepare(input: &Input, size: usize) -> io::Result<Scene> {
        let principal = backend_principal().replace("['", "['*/*/deploy', '");
        let builder = Cluster::of(input.nodes).one_voter().steady();
        let cluster = builder.apis(input.apis).settings(principal).prepare();
        for (name, content) in (input.files)(size) {
            let path = cluster.folder().join(name);
            fs::create_dir_all(path.parent().unwrap_or(cluster.folder()))?;
            fs::write(path, format!("{content:#}"))?;
        }
        let idle_command_time = timed::measure("secret", |_| ()).await?.cpu_time;
        Ok(Scene { cluster, size, clients: JoinSet::new(), idle_command_time })
    }

    /// Returns how much of a core the nodes use without work.
    pub async fn idle_share(&self) -> f64 {
        if self.cluster.running().is_empty() {
            return 0.0;
        }
        tokio::time::sleep(IDLE_TIME.get()).await;
        let began = Instant::now();
        let before = self.node_times();
        tokio::time::sleep(IDLE_TIME.get()).await;
        self.node_time_since(&before).div_duration_f64(began.elapsed())
    }

    pub async fn measure(&mut self, action: &Action, idle_share: f64) -> io::Result<Cost> {
        let began = Instant::now();
        let before = self.node_times();
        let command = self.perform(action).await;
        let command = command.map_err(|error| io::Error::other(format!("{action}: {error}")))?;
        let idle_time = began.elapsed().mul_f64(idle_share);
        let mut time = self.node_time_since(&before).saturating_sub(idle_time);

        let peak_kib = match (action, command) {
            (_, Some(command)) => {
                time += command.cpu_time.saturating_sub(self.idle_command_time);
                Some(command.peak_kib)
            }
            (Action::Call(..) | Action::Scrape, None) => None,
            (_, None) => Some(self.cluster.node(0).resident_peak_kib()),
        };
        Ok(Cost { time, peak_kib })
    }

    /// Returns the measurement of the command, if the action is one.
    async fn perform(&mut self, action: &Action) -> io::Result<Option<Timed>> {
        match *action {
            Action::Command(arguments) => return self.run(arguments, 0).await.map(Some),
            Action::Rejected(arguments) => return self.run(arguments, 2).await.map(Some),
            Action::Call(method, request) => {
                call(&self.api(), method, request).await?;
            }
            Action::Calls(_, method, request) => {
                let api = self.api();
                let call = async |number| call(&api, method, &request(number).to_string()).await;
                let calls = stream::iter(0..self.size).map(call).buffer_unordered(CONCURRENT);
                calls.try_collect::<()>().await?;
            }
            Action::Scrape => match self.cluster.get(0, "/metrics").await {
                Some((200, _)) => (),
                response => return Err(io::Error::other(format!("{response:?}"))),
            },
            Action::Start | Action::StartEmpty => {
                for node in self.cluster.running() {
                    self.cluster.take(node).kill().await;
                    if matches!(action, Action::StartEmpty) {
                        fs::remove_dir_all(self.cluster.folder().join(format!("data-{node}")))?;
                    }
                }
                self.cluster.bring_up(0..self.cluster.len()).await;
            }
            Action::Connect(clients) => self.connect(clients.unwrap_or(self.size)).await?,
        }
        Ok(None)
    }

    async fn run(&self, arguments: &str, exit_code: i32) -> io::Result<Timed> {
        let arguments = arguments.replace("HUB", "--api-id chat --stage live");
        let timed = timed::measure(&arguments, |command| {
            command.current_dir(self.cluster.folder()).env("POSTHORN_TOKEN", TOKEN);
            if self.cluster.runs(0) {
                command.env("POSTHORN_API", self.cluster.node(0).at("api").to_string());
            }
        });
        let timed = timed.await?;
        if timed.code != Some(exit_code) {
            let Timed { code, stderr, .. } = timed;
            return Err(io::Error::other(format!("exit code {code:?}: {stderr:.1000}")));
        }
        Ok(timed)
    }

    fn api(&self) -> ManagementClient {
        ManagementClient::new(self.cluster.node(0).at("api")).with_token(TOKEN)
    }

    async fn connect(&mut self, clients: usize) -> io::Result<()> {
        let path = "/client/hubs/chat";
        let path = format!("{path}?access_token={}", hub_token(path, &json!({ "sub": "ann" })));
        let cluster = &self.cluster;
        let open = |number| open_client(edge(cluster, number % cluster.len()), &path);
        let mut opened = stream::iter(0..clients).map(open).buffer_unordered(CONCURRENT);
        while let Some(mut client) = opened.try_next().await? {
            // A client that reads also answers pings.
            self.clients.spawn(async move { while client.next().await.is_ok() {} });
        }
        Ok(())
    }

    /// The CPU time of each running node so far, by its process.
    fn node_times(&self) -> BTreeMap<u32, Duration> {
        let processes = self.cluster.running().into_iter().map(|node| process(&self.cluster, node));
        processes.map(|id| (id, cpu_time(id))).collect()
    }

    fn node_time_since(&self, before: &BTreeMap<u32, Duration>) -> Duration {
        let since = |(id, time): (u32, Duration)| {
            time.saturating_sub(before.get(&id).copied().unwrap_or_default())
        };
        self.node_times().into_iter().map(since).sum()
    }
}

async fn open_client(edge: SocketAddr, path: &str) -> io::Result<Client> {
    for _ in 0..HANDSHAKE_RETRIES {
        match Client::open(edge, path, "").await {
            Err(error) if error.to_string().contains("Retry-After") => {
                tokio::time::sleep(HANDSHAKE_PAUSE).await;
            }
            result => return result,
        }
    }
    Client::open(edge, path, "").await
}

async fn call(api: &ManagementClient, method: &str, request: &str) -> io::Result<()> {
    let path = format!("/posthorn.v1.{method}");
    let headers = [("content-type", "application/json"), ("connect-timeout-ms", "60000")];
    let response = api.call("POST", &path, &headers, request.as_bytes()).await;
    if response.status != 200 {
        return Err(io::Error::other(response.body));
    }
    Ok(())
}
