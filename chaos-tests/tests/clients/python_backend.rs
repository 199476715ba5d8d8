//! The library for Python backends and the fleet tutorial pass their tests, with the library installed as a package.

use posthorn_chaos::libraries::{assert_python_passes, current_source};
use posthorn_chaos::tools;
use tempfile::TempDir;

#[tokio::test]
async fn the_library_passes_its_tests() {
    assert_python_passes(current_source(), &current_source().join("clients/python/tests")).await;
}

#[tokio::test]
async fn the_fleet_tutorial_passes_its_tests_outside_the_checkout() {
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    let mut copy = tools::installed("cp");
    copy.arg("-R").arg(current_source().join("docs/examples/fleet")).arg(folder.path());
    assert!(copy.status().await.unwrap().success());
    assert_python_passes(current_source(), &folder.path().join("fleet")).await;
}
