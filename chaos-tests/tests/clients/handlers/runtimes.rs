//! Functions have the same outcome under `posthorn dev` as under AWS's own runtime clients.

use std::fs;
use std::path::Path;

use posthorn_chaos::{tools, within};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use super::{Dev, FILES, folder_with};

const EVENT: &str = r#"{"body":"grüße\u2028","count":1.5}"#;

#[derive(Debug, PartialEq)]
enum Outcome {
    Returned(String),
    Failed { kind: Value, message: Option<Value>, keys: Vec<String> },
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_in_javascript_run_as_under_the_current_runtime_client() {
    // The first ends the process after its result. The second is a name only for `--handler`.
    let skipped = ["throwsLater", "default"];
    compare_javascript("aws-lambda-ric@4.0.2", "package/index.mjs", &[], &skipped).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_for_an_older_runtime_run_as_under_the_last_client_with_callbacks() {
    let older = ["--env=AWS_EXECUTION_ENV=AWS_Lambda_nodejs22.x"];
    compare_javascript("aws-lambda-ric@3.3.0", "package/dist/index.mjs", &older, &[]).await;
}

/// `main` is the path of the client's program in its package.
async fn compare_javascript(client: &str, main: &str, options: &[&str], skipped: &[&str]) {
    let package = TempDir::new().unwrap();
    // An installation would compile the native part.
    let script = "npm pack --silent --prefer-offline \"$0\" && tar -xzf *.tgz \"$1\"";
    let mut unpack = Command::new("sh");
    unpack.args(["-c", script, client, main]).current_dir(package.path());
    let unpacked = unpack.output().await.unwrap();
    assert!(unpacked.status.success(), "{unpacked:?}");
    let folder = folder_with(&[
        ("src/nested.js", "exports.routes = { send: async () => require('src/name.json') };"),
        ("src/name.json", "\"nested\""),
        ("module.mjs", "const one = await 1; export default async () => one;"),
        ("object.mjs", "export default { handler: async () => 1 };"),
        ("compiled.js", "exports.__esModule = true; exports.default = async () => 1;"),
        ("attached.js", "module.exports = Object.assign(() => {}, { run: async () => 1 });"),
        ("callback.js", "exports.run = (_event, _context, callback) => callback(null, 1);"),
        ("syntax.js", "(]"),
        ("imports.js", "require('absent');"),
        ("throws.js", "throw new RangeError('early');"),
    ]);
    let handlers = [
        "src/nested.routes.send",
        "module.default",
        "module.absent",
        "object.handler",
        "compiled.default",
        "attached.run",
        "callback.run",
        "src/../module.default",
        "syntax.a",
        "imports.a",
        "throws.a",
    ];
    let client = package.path().join(main);
    let judge = |arguments: [&str; 3]| {
        let mut command = tools::installed("node");
        command.arg(Path::new(FILES).join("aws_runtime.cjs")).args(arguments).arg(&client);
        // Lambda, not its runtime client, adds the code's root.
        command.env("NODE_PATH", ".");
        command
    };
    compare(folder, "table.cjs", skipped, &handlers, options, judge).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn functions_in_python_run_as_under_the_aws_runtime_client() {
    let python = tools::python("lambda-runtime").await;
    let folder = folder_with(&[
        ("app/__init__.py", "NAME = 'app'\ndef send(event, context): return __name__"),
        ("app/routes.py", "from . import NAME\ndef send(event, context): return [NAME, __name__]"),
        ("syntax.py", "(]"),
        ("imports.py", "import absent"),
        ("throws.py", "raise ValueError('early')"),
    ]);
    let handlers = [
        "app.send",
        "app.routes.send",
        "app/routes.send",
        "app.absent",
        "syntax.a",
        "imports.a",
        "throws.a",
    ];
    let judge = |arguments: [&str; 3]| {
        let mut command = python.command("python");
        command.arg("-B").arg(Path::new(FILES).join("aws_runtime.py")).args(arguments);
        command
    };
    compare(folder, "table.py", &[], &handlers, &[], judge).await;
}

/// Runs each function of `table` with `--handler`, and each of `handlers` with `--function`.
async fn compare(
    folder: TempDir,
    table: &str,
    skipped: &[&str],
    handlers: &[&str],
    options: &[&str],
    judge: impl Fn([&str; 3]) -> Command,
) {
    let code = fs::read_to_string(Path::new(FILES).join(table)).unwrap();
    fs::write(folder.path().join(table), &code).unwrap();
    let names = function_names(&code).filter(|name| !skipped.contains(name));
    let mut cases: Vec<_> = names.map(|name| (name.to_owned(), format!("table.{name}"))).collect();
    assert!(cases.len() > 10, "{cases:?}");
    let mut arguments = vec![format!("--handler={table}")];
    for (index, handler) in handlers.iter().enumerate() {
        arguments.push(format!("--function=mapped-{index}=.:{handler}"));
        cases.push((format!("mapped-{index}"), (*handler).to_owned()));
    }
    let arguments: Vec<_> =
        arguments.iter().map(String::as_str).chain(options.iter().copied()).collect();
    let dev = Dev::start(folder, &arguments, &[]).await;
    for (name, handler) in cases {
        let mut command = judge([&handler, EVENT, "outcome"]);
        command.current_dir(dev.folder.path()).envs([
            ("AWS_LAMBDA_FUNCTION_NAME", &*name),
            ("AWS_LAMBDA_FUNCTION_VERSION", "$LATEST"),
            ("AWS_LAMBDA_FUNCTION_MEMORY_SIZE", "128"),
            ("AWS_LAMBDA_LOG_GROUP_NAME", &format!("/aws/lambda/{name}")),
            ("AWS_LAMBDA_LOG_STREAM_NAME", "stream"),
        ]);
        let output = within("the runtime client", command.output()).await.unwrap();
        assert!(output.status.success(), "{handler}: {output:?}");
        let (is_error, body): (bool, String) = serde_json::from_str(&dev.read("outcome")).unwrap();
        fs::remove_file(dev.path("outcome")).unwrap();
        let reply = dev.invoke(&name, EVENT).await;
        let has_failed = reply.header("x-amz-function-error").is_some();
        assert_eq!(Outcome::new(has_failed, reply.body), Outcome::new(is_error, body), "{handler}");
    }
}

fn function_names(code: &str) -> impl Iterator<Item = &str> {
    let starts =
        code.lines().filter_map(|line| line.strip_prefix("exports.").or(line.strip_prefix("def ")));
    starts.filter_map(|rest| rest.split([' ', '(']).next())
}

impl Outcome {
    fn new(is_error: bool, body: String) -> Outcome {
        if !is_error {
            return Outcome::Returned(body);
        }
        let error: Value = serde_json::from_str(&body).unwrap();
        let kind = error["errorType"].clone();
        // For errors of the runtime, `posthorn dev` has its own messages, with remedies.
        let is_own = !kind.as_str().unwrap().starts_with("Runtime.");
        let mut keys: Vec<_> = error.as_object().unwrap().keys().cloned().collect();
        keys.sort();
        Outcome::Failed { kind, message: is_own.then(|| error["errorMessage"].clone()), keys }
    }
}
