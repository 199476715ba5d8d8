//! Holds connections in a process of its own, because a process can open a limited number of files.
//!
//! Each line of its standard input contains the addresses of the nodes. It answers with a line of its own: how many connections
//! are open, how many messages they have received, and how many connections have ended.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::thread;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::LoadError;
use crate::client::Client;
use crate::sockets::Sockets;
use crate::users::{APP, Users};

/// Handshakes at once.
const OPENING_MAX: usize = 32;
/// Pauses before the second attempt, and at most. They are short, because all nodes but one may be full.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(400)];
/// The shortest `Retry-After`. Without it, rejected clients would take the processors that the nodes need to catch up.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// The clients that a process opens. The cluster must have their API.
#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Clients {
    /// At the stage `dev`, without a token.
    Plain,
    /// Those of [`users`](crate::users).
    Users,
}

/// The process, as seen by the one that started it.
pub struct Holder {
    _process: Child,
    stdin: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Held {
    pub open: u64,
    pub received: u64,
    pub ended: u64,
}

struct Shared {
    edges: RwLock<Vec<SocketAddr>>,
    /// Counts the attempts, so that connections go to all nodes in turn.
    attempts: AtomicUsize,
    opening: Semaphore,
    sockets: Sockets,
    clients: Clients,
    users: Users,
    received: AtomicU64,
    ended: AtomicU64,
}

impl Held {
    /// The sum of several processes.
    pub async fn by(holders: &mut [Holder], edges: &[SocketAddr]) -> io::Result<Held> {
        let mut all = Held::default();
        for holder in holders {
            let Held { open, received, ended } = holder.held(edges).await?;
            all = Held {
                open: all.open + open,
                received: all.received + received,
                ended: all.ended + ended,
            };
        }
        Ok(all)
    }
}

impl Holder {
    /// Starts a process that opens connections, and opens them again if they are lost.
    pub async fn start(
        connections: u64,
        clients: Clients,
        edges: &[SocketAddr],
    ) -> io::Result<Holder> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["hold", "--connections", &connections.to_string()]);
        command.args(match clients {
            Clients::Plain => ["--held", "plain"],
            Clients::Users => ["--held", "users"],
        });
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn()?;
        let missing = || io::Error::other("the process has no pipes");
        let stdin = process.stdin.take().ok_or_else(missing)?;
        let stdout = process.stdout.take().ok_or_else(missing)?;
        let mut holder =
            Holder { _process: process, stdin, answers: BufReader::new(stdout).lines() };
        holder.held(edges).await?;
        Ok(holder)
    }

    /// Returns what the process has. From now on, it connects to these addresses.
    pub async fn held(&mut self, edges: &[SocketAddr]) -> io::Result<Held> {
        let edges: Vec<_> = edges.iter().map(SocketAddr::to_string).collect();
        self.stdin.write_all(format!("{}\n", edges.join(" ")).as_bytes()).await?;
        let answer = self.answers.next_line().await?.unwrap_or_default();
        let mut numbers = answer.split(' ').map_while(|number| number.parse().ok());
        let held = (numbers.next(), numbers.next(), numbers.next());
        let (Some(open), Some(received), Some(ended)) = held else {
            return Err(io::Error::other(format!(
                "a process with connections has ended: {answer}"
            )));
        };
        Ok(Held { open, received, ended })
    }
}

/// Runs the process until its standard input ends.
pub async fn run(connections: u64, clients: Clients) -> Result<(), LoadError> {
    let shared = Arc::new(Shared {
        edges: RwLock::default(),
        attempts: AtomicUsize::new(std::process::id() as usize),
        opening: Semaphore::new(OPENING_MAX),
        sockets: Sockets::new()?,
        clients,
        users: Users::new(),
        received: AtomicU64::new(0),
        ended: AtomicU64::new(0),
    });
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut is_first = true;
    while let Some(line) = lines.next_line().await? {
        let edges: Result<Vec<_>, _> = line.split(' ').map(str::parse).collect();
        *shared.edges.write().expect("no thread panics") = edges.map_err(io::Error::other)?;
        if std::mem::take(&mut is_first) {
            (0..connections).for_each(|_| drop(tokio::spawn(open(shared.clone()))));
            let (shared, runtime) = (shared.clone(), Handle::current());
            thread::spawn(move || watch(&shared, &runtime));
        }
        let [received, ended] =
            [&shared.received, &shared.ended].map(|sum| sum.load(Ordering::Relaxed));
        println!("{} {received} {ended}", shared.sockets.count());
    }
    Ok(())
}

/// Counts messages, and opens connections again that have ended.
fn watch(shared: &Arc<Shared>, runtime: &Handle) {
    let ended = shared.sockets.watch(|messages| match messages {
        Some(messages) => drop(shared.received.fetch_add(messages, Ordering::Relaxed)),
        None => {
            shared.ended.fetch_add(1, Ordering::Relaxed);
            runtime.spawn(open(shared.clone()));
        }
    });
    if let Err(error) = ended {
        eprintln!("posthorn-load: cannot wait for messages: {error}");
    }
}

/// Tries until a connection is open.
async fn open(shared: Arc<Shared>) {
    let [high, low] = (std::process::id() as u16).to_be_bytes();
    let [mut pause, pause_max] = RETRY_PAUSES;
    loop {
        let turn = shared.attempts.fetch_add(1, Ordering::Relaxed);
        let source = Ipv4Addr::new(127, 100 + (turn % 2) as u8, high, low);
        let edge = {
            let edges = shared.edges.read().expect("no thread panics");
            edges[turn % edges.len()]
        };
        let opened = async {
            let _permit = shared.opening.acquire().await;
            let (path, header) = match shared.clients {
                Clients::Plain => ("/dev".to_owned(), String::new()),
                Clients::Users => (format!("/{APP}"), shared.users.header(turn as u64)),
            };
            let client = Client::connect_from(source, edge, &path, &header).await;
            if client.as_ref().is_err_and(|error| error.to_string().contains("Retry-After")) {
                tokio::time::sleep(REFUSED_PAUSE).await;
            }
            client?.into_socket()
        };
        if opened.await.and_then(|socket| shared.sockets.add(socket)).is_ok() {
            return;
        }
        tokio::time::sleep(pause).await;
        pause = pause_max.min(pause * 2);
    }
}
