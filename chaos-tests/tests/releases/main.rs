//! Upgrades from the real binaries of all earlier releases. Needs git and the history of the repository. Building them
//! takes long, so `.ci/run` leaves this suite out.

mod first_release;

use posthorn_chaos::releases::{self, V0_2};
use posthorn_chaos::upgrade::{roll, stored};

#[tokio::test(flavor = "multi_thread")]
async fn nodes_go_from_release_0_2_to_this_one_and_back_and_clients_lose_nothing() {
    roll::with_posts(V0_2).await;
}

/// With `UPDATE=1`, it also stores the archives that the suite `upgrade` lacks.
#[tokio::test(flavor = "multi_thread")]
async fn data_that_each_release_has_just_written_opens_whole() {
    let folder = tempfile::tempdir().unwrap();
    for release in releases::ALL {
        let archive = folder.path().join(release.version);
        stored::record(release, &archive).await;
        stored::assert_opens_whole(&archive).await;
        stored::assert_loss_is_noticed(&archive).await;
        if std::env::var_os("UPDATE").is_some() && !stored::archive(release).exists() {
            std::fs::copy(archive, stored::archive(release)).unwrap();
        }
    }
}
