//! The client libraries of the last release pass that release's tests against today's nodes.

use posthorn_chaos::libraries::{JavaScript, assert_go_passes, go_test};
use posthorn_chaos::releases::LAST;
use posthorn_chaos::upgrade::PROCESSORS;

#[tokio::test]
async fn the_built_javascript_library_of_the_last_release_passes_its_tests() {
    let _alone = PROCESSORS.lock().await;
    // `browser` is absent, because its pages load the library from the node, and so get today's.
    let names = ["connection", "groups", "requests", "tokens", "package", "speed"];
    JavaScript::install(&LAST.source()).await.assert_passes(&names).await;
}

#[tokio::test]
async fn the_go_module_of_the_last_release_passes_its_tests() {
    let _alone = PROCESSORS.lock().await;
    // The tests of the other packages start no node.
    assert_go_passes(go_test(&LAST.source()).arg(".")).await;
}
