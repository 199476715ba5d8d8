//! Runs the tests of the Go module in `clients/go`, which start their own clusters.

use posthorn_chaos::process::binary;
use posthorn_chaos::{processors, tools};
use tokio::process::Command;

#[tokio::test]
async fn the_module_passes_its_tests() {
    processors::reserve();
    passes(go_test().arg("./...")).await;
}

#[tokio::test]
async fn stubs_and_examples_for_other_languages_work() {
    let python = tools::python(&["grpcio-tools==1.86.0"]).await;
    let node = tools::node(&["@grpc/grpc-js@1.14.7", "@grpc/proto-loader@0.8.1"]).await.command();
    processors::reserve();
    let mut command = go_test();
    command.envs(node.as_std().get_envs().filter_map(|(name, value)| Some((name, value?))));
    let path = format!("{}:{}", python.programs().display(), std::env::var("PATH").unwrap());
    passes(command.env("PATH", path).args(["-tags", "recipes", "./internal/recipes"])).await;
}

fn go_test() -> Command {
    let mut command = tools::installed("go");
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/go"));
    command.env("POSTHORN_UNDER_TEST", binary());
    // Go's cache of results would not notice a change of the binary.
    command.args(["test", "-v", "-count=1", "-parallel=2", "-timeout=5m"]);
    command
}

async fn passes(command: &mut Command) {
    let output = command.output().await.unwrap();
    let [said, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    println!("{said}");
    assert!(output.status.success() && said.contains("--- PASS"), "{errors}");
}
