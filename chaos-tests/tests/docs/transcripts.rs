//! Runs the terminal sessions that pages show, and compares the output.
//!
//! In a terminal block, `$ ` marks a command, `> ` input for the running program, and `^C` an
//! interrupt. All other lines are expected output. `…` matches any text, and on a line of its own
//! any lines. A connection ID stands for the actual one, and for the same one each time.
//! Warnings that only show a busy machine are ignored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use posthorn_chaos::failures::{TestFolder, assert_no_panic};
use posthorn_chaos::process::binary;
use posthorn_chaos::{eventually, tools, within};
use posthorn_types::ids::ConnectionId;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, Command};

use crate::pages::{Block, Page};
use crate::root;

#[tokio::test(flavor = "multi_thread")]
async fn the_tutorial_works_as_documented() {
    let mut stage = Stage::new(1);
    stage.working_folder.push("docs/examples/order-tracking");
    stage.perform("docs/examples/order-tracking/README.md").await;
    stage.leave().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_api_works_as_documented() {
    let mut stage = first_api_stage(11).await;
    stage.perform("docs/first-api.md").await;
    stage.leave().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grpc_backend_works_as_documented() {
    let mut stage = first_api_stage(13).await;
    stage.path = format!("{}:{}", tools::python("grpc").await.programs().display(), stage.path);
    stage.perform("docs/grpc.md").await;
    // The page ends with the backend in Python.
    let session = r#"$ posthorn connect ws://127.0.0.1:8080/chat/dev
> {"action":"sendmessage","text":"hello"}
AQEBAQEBAQEBAQEBAQEBAQ said: hello
> {"action":"other"}
unknown action"#;
    stage.run("3", session).await;
    stage.leave().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploying_a_node_works_as_documented() {
    play("docs/install.md", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chat_room_works_as_documented() {
    play("docs/examples/README.md", 14).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_backend_works_as_documented() {
    play("docs/backends.md", 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_readme_works_as_documented() {
    play("README.md", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarting_a_node_works_as_documented() {
    play("docs/upgrading.md", 5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_node_works_as_documented() {
    play("docs/operating.md", 6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moving_an_api_from_aws_works_as_documented() {
    play("docs/moving-from-aws.md", 7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_work_as_documented() {
    play("docs/groups.md", 8).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn histories_work_as_documented() {
    play("docs/history.md", 9).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cells_work_as_documented() {
    play("docs/cells.md", 10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_work_as_documented() {
    play("docs/deployments.md", 12).await;
}

async fn play(path: &str, place: u32) {
    let mut stage = Stage::new(place);
    stage.perform(path).await;
    stage.leave().await;
}

pub async fn first_api_stage(place: u32) -> Stage {
    let mut stage = top_folder_stage(place).await;
    stage.working_folder.push("docs/examples/first-api");
    stage
}

/// Terminals open in the top folder, and can run the scripts of `docs/examples/first-api`.
pub async fn top_folder_stage(place: u32) -> Stage {
    let stage = Stage::new(place);
    // These replace `npm install`. Node.js also searches the parent folders.
    for (packages, link) in [
        ("aws-sdk", "node_modules"),
        ("grpc", "docs/node_modules"),
        ("jsonwebtoken", "docs/examples/node_modules"),
    ] {
        let node = tools::node(packages).await.command();
        let modules = node.as_std().get_envs().find_map(|(_, value)| value);
        stage.link(Path::new(modules.expect("NODE_PATH is set")), link);
    }
    stage.link(&root().join("proto"), "proto");
    stage
}

const EXAMPLE: &str = "cargo run -p posthorn-chaos --example backend --";
/// How pages call the binary before it is in the `PATH`.
const BUILT: [&str; 2] = ["cargo run -p posthorn --", "target/debug/posthorn"];
/// Pages may leave these commands at their default address.
const CALLING: [&str; 5] = [
    "posthorn apis list",
    "posthorn connections list",
    "posthorn deploy",
    "posthorn failures",
    "posthorn rollback",
];
/// The test has already done the work of these commands.
const PREPARED: [&str; 4] = ["cargo build", "export PATH=", "npm install", "pip install"];

/// Nodes log these warnings when they or their peers get no CPU time for a moment.
const STALL_WARNINGS: [&str; 5] = [
    "the link from a peer is broken",
    "no longer using a third node",
    "cannot connect to a peer",
    "paused: no leader has renewed the lease",
    "overloaded: slowing publishers",
];

pub struct Stage {
    terminals: BTreeMap<String, Terminal>,
    /// Replaces 127.0.0.1.
    pub address: String,
    /// The actual connection IDs by those on the page.
    ids: BTreeMap<String, String>,
    /// A copy of the files that the page uses, laid out like the project.
    folder: TestFolder,
    /// Where terminals open, relative to `folder`.
    working_folder: PathBuf,
    /// Where terminals find programs: their `PATH`.
    path: String,
}

struct Terminal {
    shell: Child,
    /// `None` once it is closed.
    input: Option<ChildStdin>,
    printed: Arc<Mutex<Vec<String>>>,
    /// The number of lines already compared.
    read: usize,
    /// After `…`: skip output until the page's next line matches.
    skips: bool,
}

impl Stage {
    fn new(place: u32) -> Stage {
        // Outside the range that test clusters use.
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let address = format!("127.{}.{high}.{}", 200 + place, low.clamp(1, 254));
        let folder = TestFolder::create();
        copy(&root().join("docs/examples"), &folder.path().join("docs/examples"), &address);
        let binary = binary();
        let programs = binary.parent().expect("a file is in a folder").display();
        let path = format!("{programs}:{}", std::env::var("PATH").unwrap_or_default());
        let (terminals, ids) = (BTreeMap::new(), BTreeMap::new());
        Stage { terminals, address, ids, folder, working_folder: PathBuf::new(), path }
    }

    /// The path of a file in the folder where terminals open.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(&self.working_folder).join(name)
    }

    fn link(&self, target: &Path, name: &str) {
        let linked = std::os::unix::fs::symlink(target, self.folder.path().join(name));
        linked.expect("a link can be created");
    }

    /// Runs all terminals of a page. The page's loopback addresses are replaced by one of this test.
    pub async fn perform(&mut self, path: &str) {
        let page = Page::read(path);
        let mut count = 0;
        for block in &page.blocks {
            if let Some(terminal) = block.mark("terminal") {
                count += 1;
                self.play(terminal, block).await;
            }
        }
        assert!(count > 1, "{path} needs more than one terminal block");
    }

    /// Runs a session that no page shows in this form.
    pub async fn run(&mut self, terminal: &str, session: &str) {
        let block = Block { text: session.to_owned(), ..Block::default() };
        self.play(terminal, &block).await;
    }

    pub async fn play(&mut self, terminal: &str, block: &Block) {
        if !self.terminals.contains_key(terminal) {
            let opened = Terminal::open(&self.folder.path().join(&self.working_folder), &self.path);
            self.terminals.insert(terminal.to_owned(), opened);
        }
        let mut lines = block.text.lines();
        while let Some(line) = lines.next() {
            let Stage { terminals, address, ids, .. } = self;
            let screen = terminals.get_mut(terminal).expect("the terminal is open");
            if let Some(command) = line.strip_prefix("$ ") {
                let mut command = command.to_owned();
                while command.ends_with('\\') {
                    command.push('\n');
                    command.push_str(lines.next().unwrap_or_default());
                }
                // The example is already built, and each test has its own address.
                let example = binary().with_file_name("examples").join("backend");
                let example = example.display().to_string();
                command = command.replace(EXAMPLE, &example);
                for built in BUILT {
                    command = command.replace(built, "posthorn");
                }
                if command.starts_with("posthorn dev") {
                    // Pages show what a real terminal gets, but this output goes to a pipe.
                    command.push_str(&format!(" --ip {address} --banner short"));
                }
                if command == "posthorn init" {
                    command.push_str(&format!(" --host {address}"));
                }
                let calls = CALLING.iter().any(|start| command.starts_with(start));
                if calls && !command.contains("--api ") {
                    command.push_str(" --api 127.0.0.1:8081");
                }
                if !PREPARED.iter().any(|start| command.starts_with(start)) {
                    screen.type_line(&here(&command, address, ids)).await;
                }
            } else if let Some(typed) = line.strip_prefix("> ") {
                screen.type_line(&here(typed, address, ids)).await;
            } else if line == "^C" {
                screen.interrupt();
                // Until it has ended, the program could read the next command.
                let has_ended = || async { children(&screen.shell).is_empty().then_some(()) };
                eventually("the program to end", has_ended).await;
            } else if line == "…" {
                screen.skips = true;
            } else if !line.is_empty() {
                // A suggested command names the binary as it was called.
                let line = line.replace(BUILT[1], "posthorn");
                screen.expect(&line, address, ids, block).await;
            }
        }
    }

    pub async fn leave(self) {
        for mut terminal in self.terminals.into_values().rev() {
            terminal.input = None;
            for child in children(&terminal.shell) {
                // The process may have ended.
                let _ = kill(child, Signal::SIGINT);
            }
            let ended = within("a terminal's end", terminal.shell.wait());
            ended.await.expect("a child can be awaited");
        }
    }
}

impl Terminal {
    fn open(folder: &Path, path: &str) -> Terminal {
        // Programs started in the background ignore SIGINT. A terminal's do not.
        let mut shell = Command::new("env")
            .args(["--default-signal=INT", "bash", "--norc", "--noprofile"])
            .args(["-c", "exec 2>&1; exec bash --norc --noprofile -s"])
            .current_dir(folder)
            .env("PATH", path)
            .env("PYTHONUNBUFFERED", "1")
            // These could lead the commands to the developer's own cluster.
            .env_remove("POSTHORN_API")
            .env_remove("POSTHORN_CA_FILE")
            .env_remove("POSTHORN_SERVER_NAME")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("a shell can be started");
        let input = shell.stdin.take();
        let output = shell.stdout.take().expect("stdout is piped");
        let printed = Arc::new(Mutex::new(Vec::new()));
        let page = printed.clone();
        tokio::spawn(async move {
            let mut lines = BufReader::new(output).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                page.lock().push(line);
            }
        });
        Terminal { shell, input, printed, read: 0, skips: false }
    }

    async fn type_line(&mut self, line: &str) {
        let input = self.input.as_mut().expect("the terminal is open");
        let typed = input.write_all(format!("{line}\n").as_bytes()).await;
        typed.expect("the terminal is open");
        input.flush().await.expect("the terminal is open");
    }

    fn interrupt(&self) {
        for child in children(&self.shell) {
            kill(child, Signal::SIGINT).expect("a child process can be signalled");
        }
    }

    /// Checks that the page's line is the next output or, after `…`, a later one.
    async fn expect(
        &mut self,
        line: &str,
        address: &str,
        ids: &mut BTreeMap<String, String>,
        block: &Block,
    ) {
        let what = format!("{block}: `{line}`");
        let found = eventually(&what, || async {
            let printed = self.printed.lock();
            let fresh = printed.iter().enumerate().skip(self.read);
            let mut fresh = fresh.filter(|(_, printed)| !is_ignored(printed));
            let fits = |(number, printed): (usize, &String)| {
                let printed = printed.replace(address, "127.0.0.1");
                Some((number, ids_of(line, &printed, ids)?))
            };
            if self.skips {
                return fresh.find_map(fits);
            }
            let next = fresh.next()?;
            let found = fits(next);
            assert!(found.is_some(), "{what} does not match the output `{}`", next.1);
            found
        });
        let (number, found) = found.await;
        (self.read, self.skips) = (number + 1, false);
        ids.extend(found);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        for child in children(&self.shell) {
            let _ = kill(child, Signal::SIGKILL);
        }
        let printed = self.printed.lock().join("\n");
        if std::thread::panicking() {
            eprintln!("---- a terminal\n{printed}");
        }
        assert_no_panic("a terminal", &printed);
    }
}

fn is_ignored(line: &str) -> bool {
    let is_about_stall = STALL_WARNINGS.iter().any(|warning| line.contains(warning));
    line.is_empty() || (line.contains(" WARN ") && is_about_stall)
}

#[test]
fn only_warnings_about_stalls_are_ignored() {
    assert!(is_ignored(
        "… WARN posthorn_fabric::datagrams::socket: the link from a peer is broken; using"
    ));
    assert!(!is_ignored("… WARN posthorn_tls::files: every user can read this private key"));
}

/// Replaces the page's addresses and IDs in input by the actual ones.
fn here(line: &str, address: &str, ids: &BTreeMap<String, String>) -> String {
    let line = line.replace("127.0.0.1", address);
    ids.iter().fold(line, |line, (shown, own)| line.replace(shown, own))
}

/// Compares a line of the page with an output line. If they match, returns the connection IDs.
fn ids_of(
    line: &str,
    printed: &str,
    known: &BTreeMap<String, String>,
) -> Option<BTreeMap<String, String>> {
    let mut ids = BTreeMap::new();
    let (mut line, mut printed) = (line, printed);
    while let Some(first) = line.chars().next() {
        if let Some(rest) = line.strip_prefix('…') {
            let ends = (0..=printed.len()).filter(|end| printed.is_char_boundary(*end));
            let mut tails = ends.filter_map(|end| ids_of(rest, &printed[end..], known));
            ids.extend(tails.next()?);
            return Some(ids);
        }
        let shown = line.get(..ID_CHARS).filter(|shown| is_id(shown));
        let own = printed.get(..ID_CHARS).filter(|own| is_id(own));
        if let (Some(shown), Some(own)) = (shown, own) {
            if known.get(shown).is_some_and(|known| known != own) {
                return None;
            }
            ids.insert(shown.to_owned(), own.to_owned());
            (line, printed) = (&line[ID_CHARS..], &printed[ID_CHARS..]);
        } else {
            printed = printed.strip_prefix(first)?;
            line = &line[first.len_utf8()..];
        }
    }
    printed.is_empty().then_some(ids)
}

const ID_CHARS: usize = 22;

fn is_id(text: &str) -> bool {
    text.parse::<ConnectionId>().is_ok()
}

#[test]
fn lines_match_with_any_connection_ids() {
    let (shown, own) = ("AAAAAAAAAAAAAAAAAAAAAA", "AQEBAQEBAQEBAQEBAQEBAQ");
    let known = BTreeMap::from([(shown.to_owned(), own.to_owned())]);
    let line = |id: &str| format!("{{\"connectionId\":\"{id}\"}}");
    let none = BTreeMap::new();
    assert_eq!(ids_of(&line(shown), &line(own), &none).as_ref(), Some(&known));
    let another = "AgICAgICAgICAgICAgICAg";
    assert_eq!(ids_of(&line(shown), &line(another), &known), None);
    assert!(
        ids_of("in /tmp/…. Ctrl-C ends it", "in /tmp/posthorn-1. Ctrl-C ends it", &none).is_some()
    );
    assert!(ids_of("in /tmp/…", "at /tmp/x", &none).is_none());
    assert!(ids_of("done", "done!", &none).is_none());
}

/// The processes that a shell runs in the foreground.
fn children(shell: &Child) -> Vec<Pid> {
    let Some(pid) = shell.id() else { return Vec::new() };
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
    let children = children.unwrap_or_default();
    children.split_whitespace().filter_map(|pid| Some(Pid::from_raw(pid.parse().ok()?))).collect()
}

/// Copies a folder, and replaces the addresses in its files.
fn copy(from: &Path, to: &Path, address: &str) {
    std::fs::create_dir_all(to).expect("a folder can be created");
    for entry in std::fs::read_dir(from).expect("a folder can be listed") {
        let entry = entry.expect("an entry can be read");
        // The stage `courier` leaves its builds there, and a reader their packages and stubs.
        if ["target", "node_modules", "posthorn"].iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        if entry.path().is_dir() {
            copy(&entry.path(), &to.join(entry.file_name()), address);
            continue;
        }
        let text = std::fs::read_to_string(entry.path()).expect("examples are text");
        let text = text.replace("127.0.0.1", address);
        std::fs::write(to.join(entry.file_name()), text).expect("a file can be written");
    }
}
