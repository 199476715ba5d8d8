//! `posthorn dev --handler` runs Lambda functions in Node.js and Python, and `posthorn dev` lets APIs call them.

mod compiled;
mod functions;
mod runtimes;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::unique_loopback_ip;
use posthorn_chaos::failures::assert_no_panic;
use posthorn_chaos::management::{ManagementClient, ManagementResponse};
use posthorn_chaos::process::{binary, spawn_dev};
use posthorn_chaos::{eventually, tools, within};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/handlers");
const MOODS: [&str; 2] = ["moods.cjs", "moods.py"];
const OLDER_RUNTIME: (&str, &str) = ("AWS_EXECUTION_ENV", "AWS_Lambda_nodejs22.x");
const ARN: &str = "arn:aws:lambda:eu-west-1:123456789012:function:handler:live";

/// One node, in a folder with its output and a copy of the handler.
struct Dev {
    process: Child,
    ip: String,
    folder: TempDir,
}

#[tokio::test(flavor = "multi_thread")]
async fn each_sdk_posts_back_without_settings() {
    let node = tools::node("lambda-layer").await.command();
    let modules = node.as_std().get_envs().find_map(|(_, value)| value?.to_str()).unwrap();
    let python = tools::python("boto3").await.programs();
    let path = format!("{}:{}", python.display(), std::env::var("PATH").unwrap());
    for file in ["sdk_v2.cjs", "sdk_v3.mjs", "sdk_boto3.py"] {
        let dev =
            Dev::with_handler(file, &[("NODE_PATH", modules), ("PATH", &path), OLDER_RUNTIME])
                .await;
        let mut client = dev.client().await;
        assert_eq!(ask(&mut client, "grüße\u{2028}").await, "posted grüße\u{2028}", "{file}");
        assert_eq!(client.text().await, "returned");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_are_printed_and_the_next_call_runs_the_current_code() {
    for file in MOODS {
        let dev = Dev::with_handler(file, &[]).await;
        let mut client = dev.client().await;
        assert_eq!(ask(&mut client, "\u{1b}[2J").await, "first");
        dev.await_output(&format!("{file} | got \u{fffd}[2J")).await;
        let pid = ask(&mut client, "pid").await;
        dev.assert_fails(&mut client, "throw", "Error: out of cheese").await;
        assert_eq!(ask(&mut client, "pid").await, pid);
        dev.assert_fails(&mut client, "exit", "the handler stopped (exit status: 7)").await;
        assert_eq!(ask(&mut client, "hello").await, "first");

        let code = dev.read(file);
        fs::write(dev.path(file), "(]").unwrap();
        dev.assert_fails(&mut client, "hello", "SyntaxError").await;
        fs::write(dev.path(file), code.replace("handler", "other")).unwrap();
        dev.assert_fails(&mut client, "hello", "has no function `handler`. It has: other").await;
        fs::write(dev.path(file), code.replace("first", "again")).unwrap();
        assert_eq!(ask(&mut client, "hello").await, "again");

        let pid = ask(&mut client, "pid").await;
        fs::create_dir(dev.path("library")).unwrap();
        fs::write(dev.path("library").join(file), "").unwrap();
        assert_ne!(ask(&mut client, "pid").await, pid);
        await_end(&pid).await;
        assert_eq!(dev.read("stdout").lines().count(), 1, "standard output has only the JSON");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_never_calls_back_returns_null() {
    let dev = Dev::with_handler(MOODS[0], &[OLDER_RUNTIME]).await;
    let code =
        "exports.handler = ({ body }, _, done) => { if (body != 'skip') done(null, { body }) }";
    fs::write(dev.path(MOODS[0]), code).unwrap();
    let mut client = dev.client().await;
    dev.assert_fails(&mut client, "skip", "the response is not a JSON object").await;
    assert_eq!(ask(&mut client, "next").await, "next");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_for_a_callback_says_how_to_choose_an_older_runtime() {
    for code in
        ["(event, _, done) => done(null, event)", "(event, context) => context.succeed(event)"]
    {
        let dev = Dev::with_handler(MOODS[0], &[]).await;
        fs::write(dev.path(MOODS[0]), format!("exports.handler = {code}")).unwrap();
        let remedy = format!("add --env {}={}", OLDER_RUNTIME.0, OLDER_RUNTIME.1);
        dev.assert_fails(&mut dev.client().await, "hello", &remedy).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_overlap_in_separate_processes_which_ctrl_c_ends_after_the_last() {
    for file in MOODS {
        let mut dev = Dev::with_handler(file, &[]).await;
        let mut waiting = dev.client().await;
        let mut other = dev.client().await;
        let pid = ask(&mut other, "pid").await;
        waiting.send("wait").await;
        dev.await_output("got wait").await;
        assert_eq!(ask(&mut other, "release").await, "first");
        assert_eq!(waiting.text().await, "wait", "the other call did not change its variable");
        assert_eq!(ask(&mut other, "pid").await, pid);
        dev.end(Signal::SIGINT).await;
        assert_eq!(dev.read("stderr").matches("got $disconnect").count(), 2);
        assert_eq!(dev.read("stderr").matches("loaded functions").count(), 2);
        await_end(&pid).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_handler_ends_if_dev_is_killed_or_the_function_hangs() {
    for file in MOODS {
        for (message, signal) in [("wait", Signal::SIGKILL), ("spin", Signal::SIGTERM)] {
            let mut dev = Dev::with_handler(file, &[]).await;
            let pid = dev.body_of("handler", "pid").await;
            // A node would wait for the result of its own call before it shuts down.
            dev.invoke_asynchronously("handler", message).await;
            dev.await_output(&format!("got {message}")).await;
            dev.end(signal).await;
            await_end(&pid).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_handler_gets_a_dummy_key_and_no_metadata_address() {
    let own = [
        ("AWS_ACCESS_KEY_ID", "mine"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_DEFAULT_REGION", "eu-west-1"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "unused"),
    ];
    let dev = Dev::with_handler(MOODS[0], &own).await;
    let mut client = dev.client().await;
    assert_eq!(ask(&mut client, "AWS_ACCESS_KEY_ID").await, "posthorn-dev");
    assert_eq!(ask(&mut client, "AWS_REGION").await, "eu-west-1");
    assert_eq!(ask(&mut client, "AWS_EC2_METADATA_DISABLED").await, "true");
    assert_eq!(ask(&mut client, "AWS_CONTAINER_CREDENTIALS_FULL_URI").await, "first");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_needs_the_endpoints_secret_path() {
    let dev = Dev::with_handler(MOODS[0], &[]).await;
    let (server, secret) = dev.endpoint();
    for (prefix, status) in [("", 403), ("/guess", 403), (&*format!("/{secret}"), 200)] {
        let path = format!("{prefix}/2015-03-31/functions/handler/invocations");
        assert_eq!(server.post(&path, br#"{"body":"hello"}"#).await.status, status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_cannot_run_is_named() {
    for (file, error) in [
        ("absent.js", "absent.js: No such file"),
        ("../handlers.rs", "must be a .js, .cjs, .mjs or .py file"),
        ("moods.cjs", "cannot start `node`"),
        ("moods.py", "cannot start `python3`"),
    ] {
        let mut command = Command::new(binary());
        command.args(["dev", "--ip", &unique_loopback_ip().to_string(), "--handler", file]);
        command.current_dir(FILES).env("PATH", FILES).kill_on_drop(true);
        let output = within("the error", command.output()).await.unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && printed.contains(error), "{printed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_handler_only_local_backends_are_granted() {
    let dev = Dev::start(TempDir::new().unwrap(), &[], &[]).await;
    let secret = Command::new(binary()).arg("secret").output().await.unwrap().stdout;
    fs::write(dev.path("data/secrets/signing"), secret).unwrap();
    let http = |host: &str| {
        let uri = format!("http://{host}:9000/");
        json!({ "integration_type": "HTTP_EVENT", "integration_uri": uri, "signing_secret_files": ["signing"] })
    };
    for host in ["localhost", "127.0.0.1", "[::1]", &dev.ip] {
        dev.deploy(&http(host)).await.unwrap();
    }
    for integration in [http("backend.invalid"), function()] {
        let error = dev.deploy(&integration).await.unwrap_err();
        assert!(error.contains("integration_uri"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_granted_beyond_loopback() {
    tools::assert_root("create a network namespace");
    let script = "PATH=$PATH:/usr/sbin:/sbin; ip link set lo up && ip address add 192.0.2.1 dev lo && exec \"$@\"";
    for (ip, api) in [("192.0.2.1", None), ("127.0.0.1", Some("192.0.2.1:8081"))] {
        let folder = TempDir::new().unwrap();
        let mut command = tools::installed("unshare");
        command.args(["--net", "sh", "-c", script, "sh"]).arg(binary());
        command.args(["dev", "--nodes", "1", "--ip", ip, "--data-dir"]).arg(folder.path());
        command.envs(api.map(|address| ("POSTHORN_API__LISTEN", address)));
        let (_dev, line) = spawn_dev(command).await;
        assert_eq!(line, "posthorn: the cluster is ready");
        let config = fs::read_to_string(folder.path().join("node-0.yaml")).unwrap();
        assert!(!config.contains("deployed_apis"), "{config}");
    }
}

impl Dev {
    async fn with_handler(file: &str, environment: &[(&str, &str)]) -> Dev {
        let folder = TempDir::new().unwrap();
        fs::copy(Path::new(FILES).join(file), folder.path().join(file)).unwrap();
        let dev = Dev::start(folder, &["--handler", file], environment).await;
        dev.deploy(&function()).await.unwrap();
        dev
    }

    async fn start(folder: TempDir, arguments: &[&str], environment: &[(&str, &str)]) -> Dev {
        let ip = unique_loopback_ip().to_string();
        let create = |name| fs::File::create(folder.path().join(name)).unwrap();
        let mut command = Command::new(binary());
        command.args(["dev", "--nodes", "1", "--json", "--data-dir", "data", "--ip", &ip]);
        command.args(arguments).current_dir(folder.path());
        command.env_clear().env("HOME", folder.path()).env("PATH", std::env::var("PATH").unwrap());
        command.envs(environment.iter().copied());
        command.stdin(Stdio::null()).stdout(create("stdout")).stderr(create("stderr"));
        let process = command.process_group(0).kill_on_drop(true).spawn().unwrap();
        let dev = Dev { process, ip, folder };
        let ready = || async { serde_json::from_str::<Value>(&dev.read("stdout")).ok() };
        eventually("the node to be ready", ready).await;
        dev
    }

    /// The error is the response's body.
    async fn deploy(&self, integration: &Value) -> Result<(), String> {
        let target = "integrations/backend";
        let document = json!({ "apis": { "chat": {
            "routes": {
                "$default": { "target": target, "route_response_selection_expression": "$default" },
                "$disconnect": { "target": target },
            },
            "integrations": { "backend": integration },
            "stages": { "dev": { "clients": ["plain"] } },
        } } });
        let request =
            json!({ "apiId": "chat", "stages": ["dev"], "document": document.to_string() });
        let mut curl = tools::installed("curl");
        curl.args([
            "--silent",
            "--noproxy",
            "*",
            "--fail-with-body",
            "--json",
            &request.to_string(),
        ]);
        curl.arg(format!("http://{}:8081/posthorn.v1.DeploymentService/Deploy", self.ip));
        let output = within("the deployment", curl.output()).await.unwrap();
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8(output.stdout).unwrap())
        }
    }

    /// Returns the server of the Invoke API, and its secret path.
    fn endpoint(&self) -> (ManagementClient, String) {
        let config: Value = serde_saphyr::from_str(&self.read("data/node-0.yaml")).unwrap();
        let endpoint = config["aws"]["lambda_endpoint"].as_str().unwrap();
        let (address, secret) = endpoint.trim_start_matches("http://").split_once('/').unwrap();
        (ManagementClient::new(address.parse::<SocketAddr>().unwrap()), secret.to_owned())
    }

    /// Calls a function as a node does.
    async fn invoke(&self, name: &str, event: &str) -> ManagementResponse {
        let (server, secret) = self.endpoint();
        let path = format!("/{secret}/2015-03-31/functions/{name}/invocations");
        server.post(&path, event.as_bytes()).await
    }

    async fn invoke_asynchronously(&self, name: &str, message: &str) {
        let (server, secret) = self.endpoint();
        let path = format!("/{secret}/2015-03-31/functions/{name}/invocations");
        let event = json!({ "body": message }).to_string();
        let headers = [("x-amz-invocation-type", "Event")];
        assert_eq!(server.call("POST", &path, &headers, event.as_bytes()).await.status, 202);
    }

    async fn body_of(&self, name: &str, message: &str) -> String {
        let reply = self.invoke(name, &json!({ "body": message }).to_string()).await;
        let result: Value = serde_json::from_str(&reply.body).unwrap();
        result["body"].as_str().unwrap_or_else(|| panic!("{name}: {result}")).to_owned()
    }

    async fn client(&self) -> Client {
        Client::connect(&format!("ws://{}:8080/chat/dev", self.ip)).await.unwrap()
    }

    async fn assert_fails(&self, client: &mut Client, message: &str, printed: &str) {
        let reply = ask(client, message).await;
        assert!(reply.contains("Internal server error"), "{reply}");
        self.await_output(printed).await;
    }

    async fn await_output(&self, text: &str) {
        eventually(text, || async { self.read("stderr").contains(text).then_some(()) }).await;
    }

    /// Signals the whole process group, as a terminal does.
    async fn end(&mut self, signal: Signal) {
        killpg(Pid::from_raw(self.process.id().unwrap().cast_signed()), signal).unwrap();
        within("the end", self.process.wait()).await.unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let output = self.read("stderr");
        if std::thread::panicking() {
            eprintln!("---- posthorn dev\n{output}");
        }
        assert_no_panic("posthorn dev", &output);
    }
}

/// Each file is a path and its text.
fn folder_with(files: &[(&str, &str)]) -> TempDir {
    let folder = TempDir::new().unwrap();
    for (path, text) in files {
        let path = folder.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    folder
}

fn function() -> Value {
    json!({ "integration_type": "AWS_PROXY", "integration_uri": ARN })
}

async fn ask(client: &mut Client, message: &str) -> String {
    client.send(message).await;
    client.text().await
}

/// A process that has ended has no command line, even before its parent waits for it.
async fn await_end(pid: &str) {
    let path = format!("/proc/{}/cmdline", pid.parse::<u32>().unwrap());
    let has_ended = || async { fs::read(&path).unwrap_or_default().is_empty().then_some(()) };
    eventually("the handler to end", has_ended).await;
}
