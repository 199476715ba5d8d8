//! Runs the tests of the Go module in `clients/go`, which start their own clusters.

use posthorn_chaos::libraries::{assert_go_passes, current_source, go_test};
use posthorn_chaos::tools;

#[tokio::test]
async fn the_module_passes_its_tests() {
    assert_go_passes(go_test(current_source()).arg("./...")).await;
}

#[tokio::test]
async fn stubs_and_examples_for_other_languages_work() {
    let python = tools::python("grpc").await;
    let node = tools::node("grpc").await.command();
    let mut command = go_test(current_source());
    command.envs(node.as_std().get_envs().filter_map(|(name, value)| Some((name, value?))));
    let path = format!("{}:{}", python.programs().display(), std::env::var("PATH").unwrap());
    assert_go_passes(command.env("PATH", path).args(["-tags", "recipes", "./internal/recipes"]))
        .await;
}
