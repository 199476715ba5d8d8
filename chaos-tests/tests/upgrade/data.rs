//! Data directories that earlier releases wrote open whole. The suite `releases` records the archives in `data`.

mod documents;

use posthorn_chaos::releases;
use posthorn_chaos::upgrade::stored;

#[tokio::test(flavor = "multi_thread")]
async fn pending_disconnects_in_snapshot_and_log_keep_their_context() {
    for release in releases::ALL {
        stored::assert_opens_whole(release, &stored::archive(release)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sync_marker_reveals_a_log_that_has_lost_entries() {
    for release in releases::ALL {
        stored::assert_loss_is_noticed(release, &stored::archive(release)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sync_marker_reveals_a_lost_journal() {
    for release in releases::ALL.into_iter().filter(|release| release.has_journal()) {
        stored::assert_journal_is_needed(release, &stored::archive(release)).await;
    }
}
