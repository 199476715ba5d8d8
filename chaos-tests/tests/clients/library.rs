//! Runs the tests of the JavaScript client library, which are in `clients/js/tests`.

use posthorn_chaos::process::binary;
use posthorn_chaos::{processors, tools};
use tokio::process::Command;
use tokio::sync::OnceCell;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/js");

#[tokio::test]
async fn the_library_survives_failures_in_node_js() {
    run_tests(&["connection", "groups", "requests", "tokens"]).await;
}

#[tokio::test]
async fn the_library_works_as_a_package_and_in_pages() {
    run_tests(&["package", "browser"]).await;
}

#[tokio::test]
async fn the_library_follows_a_fast_stream() {
    processors::reserve();
    run_tests(&["speed"]).await;
}

async fn run_tests(names: &[&str]) {
    static INSTALLED: OnceCell<()> = OnceCell::const_new();
    let install = async || {
        run(tools::installed("npm").args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"]))
            .await;
    };
    INSTALLED.get_or_init(install).await;
    let mut node = tools::installed("node");
    node.args(["--test", "--test-concurrency=2", "--test-timeout=180000", "--test-reporter=spec"]);
    node.args(names.iter().map(|name| format!("tests/{name}.test.js")));
    node.env("POSTHORN_UNDER_TEST", binary());
    node.env("CHROMIUM", tools::installed("chromium").as_std().get_program());
    run(&mut node).await;
}

async fn run(command: &mut Command) {
    let output = command.current_dir(FOLDER).output().await.unwrap();
    let [said, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    println!("{said}");
    assert!(output.status.success(), "{errors}");
}
