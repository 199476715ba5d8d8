//! Upgrades from the real binaries of all earlier releases. Needs git and the history of the repository. Building them
//! takes long, so only `.ci/run all` has this suite.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod arrivals;
mod first_cell;
mod first_deployment;
mod first_release;
mod precedence;

use posthorn_chaos::releases::{self, Release, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7};
use posthorn_chaos::upgrade::{
    self, cells, deployments, large_broadcasts, late_attempts, mixed_cells, roll, stored,
};

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_release_0_2_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(V0_2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_release_0_3_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(V0_3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_get_whole_histories_while_nodes_come_from_release_0_3() {
    roll::with_histories(V0_3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_release_0_4_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(V0_4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_get_whole_histories_while_nodes_come_from_release_0_4() {
    roll::with_histories(V0_4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_release_0_4_and_of_this_one_elect_each_other_and_hand_over() {
    roll::with_elections(V0_4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_release_0_5_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(V0_5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_get_whole_histories_while_nodes_come_from_release_0_5() {
    roll::with_histories(V0_5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_values_never_go_back_while_nodes_come_from_release_0_5() {
    roll::with_values(V0_5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_release_0_5_and_of_this_one_elect_each_other_and_hand_over() {
    roll::with_elections(V0_5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_groups_lose_nothing_in_kills_before_and_after_the_protocol_of_0_5_ends() {
    large_broadcasts::assert_nothing_is_lost(V0_5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_changes_have_no_effect_beside_a_node_of_release_0_5() {
    late_attempts::assert_fenced_for_audiences(V0_5).await;
    late_attempts::assert_fenced_for_a_connection(V0_5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_release_0_6_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_get_whole_histories_while_nodes_come_from_release_0_6() {
    roll::with_histories(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_values_never_go_back_while_nodes_come_from_release_0_6() {
    roll::with_values(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_release_0_6_and_of_this_one_elect_each_other_and_hand_over() {
    roll::with_elections(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_cells_come_from_release_0_6_and_keep_their_links_messages_and_bans() {
    cells::roll(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_groups_lose_nothing_in_kills_before_and_after_the_protocol_of_0_6_ends() {
    large_broadcasts::assert_nothing_is_lost(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_changes_have_no_effect_beside_a_node_of_release_0_6() {
    late_attempts::assert_fenced_for_audiences(V0_6).await;
    late_attempts::assert_fenced_for_a_connection(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn arrivals_are_reported_beside_a_node_of_release_0_6() {
    upgrade::arrivals::assert_are_reported(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_learn_of_a_gap_beside_a_cell_of_release_0_6() {
    mixed_cells::assert_gaps_are_reported(V0_6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_release_0_7_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_get_whole_histories_while_nodes_come_from_release_0_7() {
    roll::with_histories(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn latest_values_never_go_back_while_nodes_come_from_release_0_7() {
    roll::with_values(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_release_0_7_and_of_this_one_elect_each_other_and_hand_over() {
    roll::with_elections(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_cells_come_from_release_0_7_and_keep_their_links_messages_and_bans() {
    cells::roll(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_groups_lose_nothing_in_kills_before_and_after_the_protocol_of_0_7_ends() {
    large_broadcasts::assert_nothing_is_lost(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_changes_have_no_effect_beside_a_node_of_release_0_7() {
    late_attempts::assert_fenced_for_audiences(V0_7).await;
    late_attempts::assert_fenced_for_a_connection(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn arrivals_are_reported_beside_a_node_of_release_0_7() {
    upgrade::arrivals::assert_are_reported(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cells_of_release_0_7_and_of_this_one_catch_up_with_each_other() {
    mixed_cells::assert_catch_up(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_and_rollbacks_work_while_nodes_come_from_release_0_7() {
    deployments::roll(V0_7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_that_the_last_release_has_just_written_opens_whole() {
    record_and_open(releases::LAST).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_that_each_older_release_has_just_written_opens_whole() {
    for release in releases::ALL.into_iter().filter(|release| *release != releases::LAST) {
        record_and_open(release).await;
    }
}

/// With `UPDATE=1`, it also stores the archive if the suite `upgrade` lacks it.
async fn record_and_open(release: Release) {
    let folder = tempfile::tempdir().expect("the folder can be created");
    let archive = folder.path().join(release.version);
    stored::record(release, &archive).await;
    stored::assert_opens_whole(release, &archive).await;
    stored::assert_loss_is_noticed(release, &archive).await;
    if release.has_journal() {
        stored::assert_journal_is_needed(release, &archive).await;
    }
    if std::env::var_os("UPDATE").is_some() && !stored::archive(release).exists() {
        std::fs::copy(archive, stored::archive(release)).expect("the archive can be copied");
    }
}
