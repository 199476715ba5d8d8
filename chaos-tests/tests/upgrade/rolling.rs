//! Nodes go from the last release to this one and back, under load.

use std::process::Command;

use posthorn_chaos::releases::V0_3;
use posthorn_chaos::upgrade::roll;

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_the_last_release_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(V0_3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_get_whole_histories_while_nodes_change_their_release() {
    roll::with_histories(V0_3).await;
}

#[test]
fn the_last_release_states_its_version() {
    let binary = V0_3.launch().release.expect("a release has a binary");
    let output = Command::new(binary).arg("version").output().expect("the binary starts");
    assert!(String::from_utf8_lossy(&output.stdout).contains(V0_3.version), "{output:?}");
}
