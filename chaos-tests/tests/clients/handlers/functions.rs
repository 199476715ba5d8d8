//! `posthorn dev --function` maps names to handlers, and gives each its variables and processes.

use std::fs;
use std::path::Path;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use posthorn_chaos::client::Client;
use posthorn_chaos::cluster::unique_loopback_ip;
use posthorn_chaos::process::binary;
use posthorn_chaos::server::{Reply, Server};
use posthorn_chaos::{eventually, tools, within};
use tempfile::TempDir;
use tokio::process::Command;

use super::{Dev, FILES, MOODS, ask, await_end, folder_with, function};

const BOTH: [&str; 2] =
    ["--function=handler=node:src/moods.handler", "--function=other=python:src.moods.handler"];

#[tokio::test(flavor = "multi_thread")]
async fn each_function_has_its_own_name_folder_and_variables() {
    let variables = ["--env=TABLE=shared=1", "--env=EMPTY=", "--function-env=other:TABLE=own"];
    let dev = start(&variables, &[("TABLE", "inherited")]).await;
    for (name, folder, table) in [("handler", "node", "shared=1"), ("other", "python", "own")] {
        let folder = dev.path(folder).canonicalize().unwrap().display().to_string();
        assert_eq!(dev.body_of(name, "folder").await, folder);
        assert_eq!(dev.body_of(name, "LAMBDA_TASK_ROOT").await, folder);
        assert_eq!(dev.body_of(name, "AWS_LAMBDA_FUNCTION_NAME").await, name);
        assert_eq!(dev.body_of(name, "TABLE").await, table);
        assert_eq!(dev.body_of(name, "EMPTY").await, "");
    }
    assert_eq!(dev.body_of("other%3Alive", "TABLE").await, "own");
    dev.deploy(&function()).await.unwrap();
    assert_eq!(ask(&mut dev.client().await, "_HANDLER").await, "src/moods.handler");

    let reply = dev.invoke("chat-dev-other", "{}").await;
    assert_eq!(reply.status, 404);
    assert!(reply.body.contains("--function chat-dev-other=FOLDER:HANDLER"), "{}", reply.body);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_or_an_endpoint_replaces_all_inherited_ones() {
    let inherited = [
        ("AWS_PROFILE", "production"),
        ("AWS_SESSION_TOKEN", "production"),
        ("AWS_BEARER_TOKEN_BEDROCK", "production"),
        ("AWS_ENDPOINT_URL_DYNAMODB", "http://production.invalid"),
        ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true"),
    ];
    let variables = [
        "--env=AWS_SECRET_ACCESS_KEY=secret",
        "--env=AWS_ACCESS_KEY_ID=key",
        "--env=AWS_ENDPOINT_URL=unused",
        "--env=AWS_REGION=eu-west-1",
        "--function-env=other:AWS_PROFILE=test",
    ];
    let dev = start(&variables, &inherited).await;
    for (key, _) in inherited {
        assert_eq!(dev.body_of("handler", key).await, "first", "{key} is not set");
    }
    assert_eq!(dev.body_of("handler", "AWS_SECRET_ACCESS_KEY").await, "secret");
    assert_eq!(dev.body_of("handler", "AWS_DEFAULT_REGION").await, "eu-west-1");
    assert_eq!(dev.body_of("other", "AWS_PROFILE").await, "test");
    assert_eq!(dev.body_of("other", "AWS_ACCESS_KEY_ID").await, "first");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_of_amazons_hosts_reach_the_emulator_or_the_node() {
    let emulator = Server::start(|_| Reply::new(200, "", "{}")).await;
    let python = tools::python("moto").await;
    let path = format!("{}:{}", python.programs().display(), std::env::var("PATH").unwrap());
    let [node, python] = ["hosts.cjs", "hosts.py"]
        .map(|file| fs::read_to_string(Path::new(FILES).join(file)).unwrap());
    let folder = folder_with(&[("node/hosts.cjs", &node), ("python/hosts.py", &python)]);
    let arguments = [
        "--function=node=node:hosts.handler",
        "--function=python=python:hosts.handler",
        &format!("--aws-endpoint={}", emulator.url()),
    ];
    let dev = Dev::start(folder, &arguments, &[("PATH", &path)]).await;
    let mut client = Client::connect(&format!("ws://{}:8080/dev/dev", dev.ip)).await.unwrap();
    client.send(r#"{"action":"whoami"}"#).await;
    let connection = client.json().await["connectionId"].as_str().unwrap().to_owned();
    for name in ["node", "python"] {
        assert_eq!(dev.body_of(name, &connection).await, "failed on purpose");
        let host = emulator.request().await.header("host").map(str::to_owned);
        assert_eq!(host.as_deref(), Some("dynamodb.us-east-1.amazonaws.com"));
        assert_eq!(client.text().await, name);
        dev.await_output(&format!("{name} | warning: calls of dev.execute-api")).await;
        dev.await_output(&format!("{name} returned statusCode 500, with the body")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_gets_the_users_profile_only_with_the_option() {
    // The function's reply is `first` for a variable that is not set.
    for (options, profile, file) in
        [(&[][..], "first", "/dev/null"), (&["--real-aws"], "mine", "first")]
    {
        let dev = start(options, &[("AWS_PROFILE", "mine")]).await;
        assert_eq!(dev.body_of("handler", "AWS_PROFILE").await, profile);
        assert_eq!(dev.body_of("handler", "AWS_SHARED_CREDENTIALS_FILE").await, file);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_is_killed_at_the_timeout() {
    let dev = start(&["--env=AWS_LAMBDA_FUNCTION_TIMEOUT=2"], &[]).await;
    for name in ["handler", "other"] {
        let pid = dev.body_of(name, "pid").await;
        let reply = dev.invoke(name, r#"{"body":"spin"}"#).await;
        assert!(reply.body.contains("Task timed out after 2.00 seconds"), "{}", reply.body);
        await_end(&pid).await;
        assert_eq!(dev.body_of(name, "hello").await, "first");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_beyond_the_processes_wait_and_further_calls_are_throttled() {
    const ACCEPTED: usize = 8 + 256;
    let dev = start(&[], &[]).await;
    let calls = (0..=ACCEPTED).map(|_| dev.invoke("other", r#"{"body":"wait"}"#));
    let mut calls: FuturesUnordered<_> = calls.collect();
    assert_eq!(calls.next().await.unwrap().status, 429);
    assert_eq!(dev.body_of("handler", "hello").await, "first", "other functions still run");
    fs::write(dev.path("python/released"), "").unwrap();
    let bodies: Vec<_> = calls.map(|reply| reply.body).collect().await;
    assert_eq!(bodies, vec![r#"{"body": "wait"}"#; ACCEPTED]);
    assert!(dev.read("stderr").matches("other | loaded").count() <= 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_asynchronous_call_waits_longer_than_others_and_its_crash_is_printed() {
    let dev = &start(&[], &[]).await;
    let await_calls = |count| {
        eventually("the calls", move || async move {
            (dev.read("stderr").matches("got wait").count() == count).then_some(())
        })
    };
    for _ in 0..9 {
        dev.invoke_asynchronously("other", "wait").await;
    }
    await_calls(8).await;
    // The ninth call has waited longer than this one.
    assert_eq!(dev.invoke("other", "{}").await.status, 429);
    fs::write(dev.path("python/released"), "").unwrap();
    await_calls(9).await;

    dev.invoke_asynchronously("handler", "exit").await;
    dev.await_output("handler: an asynchronous invocation failed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_of_one_file_share_variables_until_a_required_file_changes() {
    let code = "const { word } = require('./words.json');\n\
                let count = 0;\n\
                exports.one = exports.two = async (_, { functionName }) => {\n\
                  require('node:fs').writeFileSync('data.json', '{}');\n\
                  return { body: `${word} ${functionName} ${++count}` };\n\
                };";
    let folder = folder_with(&[("app.js", code), ("words.json", r#"{"word":"old"}"#)]);
    let dev = Dev::start(folder, &["--handler=app.js"], &[]).await;
    assert_eq!(dev.body_of("one", "").await, "old one 1");
    assert_eq!(dev.body_of("two", "").await, "old two 2");
    fs::write(dev.path("words.json"), r#"{"word":"new"}"#).unwrap();
    assert_eq!(dev.body_of("one", "").await, "new one 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_sdk_is_named_and_found_once_it_is_installed() {
    let common =
        "require('aws-sdk/clients/dynamodb'); exports.a = async () => ({ body: 'found' });";
    let folder = folder_with(&[
        ("common.js", common),
        ("module.mjs", "import '@aws-sdk/client-sqs'; import '@aws-sdk/lib-dynamodb';"),
        // This fails even if the machine has boto3.
        ("boto.py", "import sys; sys.modules['boto3'] = None; import boto3"),
    ]);
    let arguments = ["--function=a=.:common.a", "--function=b=.:module.b", "--function=c=.:boto.c"];
    let dev = Dev::start(folder, &arguments, &[]).await;
    for (name, remedy) in [
        ("a", "npm install --save-dev aws-sdk`"),
        ("b", "npm install --save-dev @aws-sdk/client-sqs @aws-sdk/lib-dynamodb`"),
        ("c", "-m pip install boto3`"),
    ] {
        dev.await_output(remedy).await;
        let reply = dev.invoke(name, "{}").await;
        assert!(reply.body.contains(remedy), "{}", reply.body);
    }
    fs::create_dir_all(dev.path("node_modules/aws-sdk/clients")).unwrap();
    fs::write(dev.path("node_modules/aws-sdk/clients/dynamodb.js"), "").unwrap();
    assert_eq!(dev.body_of("a", "").await, "found");
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_import_from_their_layers_and_notice_changes_there() {
    let common = "exports.run = async () =>\n\
                  ({ body: require('rules').word + require('/opt/nodejs/mark').mark });";
    let module = "import { word } from 'rules';\n\
                  import { mark } from '/opt/nodejs/mark.js';\n\
                  export const run = async () => ({ body: word + mark });";
    let python = "import rules\ndef run(event, context): return {'body': rules.WORD}";
    let folder = folder_with(&[
        ("src/common.js", common),
        ("src/module.mjs", module),
        ("src/app.py", python),
        ("base/nodejs/node_modules/rules/index.js", "exports.word = 'base';"),
        ("base/nodejs/mark.js", "exports.mark = '!';"),
        ("base/python/rules.py", "WORD = 'base!'"),
        ("top/nodejs/node_modules/rules/index.js", "exports.word = 'top';"),
        ("top/rules.py", "WORD = 'top!'"),
    ]);
    let names = ["common", "module", "app"];
    let options = names.map(|name| {
        format!("--function={name}=src:{name}.run --layer={name}=base --layer={name}=top")
    });
    let arguments: Vec<_> = options.iter().flat_map(|options| options.split(' ')).collect();
    let dev = Dev::start(folder, &arguments, &[]).await;
    for name in names {
        assert_eq!(dev.body_of(name, "").await, "top!", "{name}");
    }
    fs::remove_file(dev.path("top/rules.py")).unwrap();
    assert_eq!(dev.body_of("app", "").await, "base!");
    fs::write(dev.path("top/nodejs/node_modules/rules/index.js"), "exports.word = 'new';").unwrap();
    assert_eq!(dev.body_of("module", "").await, "new!");
    assert!(!dev.read("stderr").contains("Warning"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_survives_an_uncaught_exception_is_replaced() {
    let code = "process.on('uncaughtException', () => {});\n\
                setInterval(() => {}, 1000);\n\
                exports.run = ({ body }) => new Promise((resolve) => setTimeout(() => {\n\
                  if (body === 'throw') throw new Error('late');\n\
                  resolve({ body });\n\
                }));";
    let folder = folder_with(&[("src/app.js", code)]);
    let dev = Dev::start(folder, &["--function=app=src:app.run"], &[]).await;
    assert!(dev.invoke("app", r#"{"body":"throw"}"#).await.body.contains("late"));
    assert_eq!(dev.body_of("app", "next").await, "next");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_runs_from_its_archive_with_the_projects_packages() {
    let bundle = "import sdk from 'aws-sdk'; export const main = async () => ({ body: sdk });";
    let folder = folder_with(&[
        ("package.json", "{}"),
        ("node_modules/aws-sdk/index.js", "module.exports = 'installed';"),
        ("out/send.mjs", bundle),
    ]);
    let mut zip = tools::installed("python3");
    zip.args(["-m", "zipfile", "--create", "out/chat.zip", "out/send.mjs"]);
    assert!(zip.current_dir(folder.path()).status().await.unwrap().success());
    let dev = Dev::start(folder, &["--function=send=out/chat.zip:send.main"], &[]).await;
    assert_eq!(dev.body_of("send", "").await, "installed");
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_in_the_options_stop_the_start() {
    let folder = folder_with(&[
        ("app.js", ""),
        ("typed.ts", ""),
        ("two.js", ""),
        ("two.py", ""),
        ("script", ""),
        ("broken.zip", "text"),
        ("old-go", "_LAMBDA_SERVER_PORT"),
    ]);
    for (arguments, error) in [
        ("--function a=app.handler", "expected NAME=FOLDER:HANDLER"),
        ("--function a=.:", "expected NAME=FOLDER:HANDLER"),
        ("--function a=.:app", "has no executable app, no app.class"),
        ("--function a=.:chat.App::run", "has no chat/App.class"),
        ("--function a=.:script", "make it executable with `chmod +x`"),
        ("--function a=.:old-go", "older than 1.18: run `go get"),
        ("--function a=app.js:app.handler", "must be a folder, a .zip file or a .jar file"),
        ("--function a=broken.zip:app.handler", "broken.zip: unzip failed"),
        ("--function a=.:app.one --layer b=.", "--layer names `b`, but no --function does"),
        ("--function a=.:app.one --layer a=absent", "absent: No such file"),
        ("--account-id 12", "expected twelve digits"),
        ("--function =.:app.handler", "NAME must consist of"),
        ("--function a=absent:app.handler", "absent: No such file"),
        (
            "--function a=.:src/app.handler",
            "has no src/app.js, src/app.mjs, src/app.cjs or src/app.py",
        ),
        ("--function a=.:typed.handler", "typed.ts is TypeScript: compile it"),
        ("--handler typed.ts", "typed.ts is TypeScript: compile it"),
        ("--function a=.:two.handler", "two.py match the handler"),
        ("--function a=.:app.one --function a:live=.:app.two", "names `a` twice"),
        ("--function a=.:app.one --function-env b:KEY=1", "names `b`, but no --function does"),
        ("--function a=.:app.one --function-env KEY=a:1", "expected NAME:KEY=VALUE"),
        ("--function a=.:app.one --lambda-endpoint http://localhost:1", "cannot be used with"),
        ("--handler app.js --env KEY", "expected KEY=VALUE"),
        ("--handler app.js --env AWS_LAMBDA_FUNCTION_TIMEOUT=0", "seconds from 1 to 900"),
        ("--env KEY=1", "add --function or --handler"),
    ] {
        let mut command = Command::new(binary());
        command.args(["dev", "--ip", &unique_loopback_ip().to_string()]).args(arguments.split(' '));
        command.current_dir(folder.path()).kill_on_drop(true);
        let output = within("the error", command.output()).await.unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && printed.contains(error), "{arguments}: {printed}");
    }
}

/// Runs the functions `handler` in Node.js and `other` in Python.
async fn start(arguments: &[&str], environment: &[(&str, &str)]) -> Dev {
    Dev::start(moods(), &[&BOTH[..], arguments].concat(), environment).await
}

fn moods() -> TempDir {
    let [node, python] = MOODS.map(|file| fs::read_to_string(Path::new(FILES).join(file)).unwrap());
    folder_with(&[("node/src/moods.cjs", &node), ("python/src/moods.py", &python)])
}
