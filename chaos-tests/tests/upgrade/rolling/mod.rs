//! Nodes go from the last release to this one and back, under load.

mod arrivals;
mod cells;
mod large_broadcasts;
mod late_attempts;

use std::process::Command;

use posthorn_chaos::releases::LAST;
use posthorn_chaos::upgrade::roll;

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_the_last_release_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(LAST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_get_whole_histories_while_nodes_change_their_release() {
    roll::with_histories(LAST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_values_never_go_back_while_nodes_change_their_release() {
    roll::with_values(LAST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_both_releases_elect_each_other_and_hand_over() {
    roll::with_elections(LAST).await;
}

#[test]
fn the_last_release_states_its_version() {
    let binary = LAST.launch().release.expect("a release has a binary");
    let output = Command::new(binary).arg("version").output().expect("the binary starts");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(LAST.version), "{output:?}");
    assert!(printed.contains(&format!(" to {}", LAST.protocol)), "{output:?}");
}
