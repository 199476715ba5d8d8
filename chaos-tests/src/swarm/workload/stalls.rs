//! Records when the machine itself is a fault, because it lacks CPU time or its disk is busy.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Shared;
use crate::swarm::history::{Event, SECOND, Time, micros};

const INTERVAL: Duration = Duration::from_millis(50);
/// Nodes first react to a peer that has been silent for 300 ms.
const DELAY_MAX: Time = SECOND / 4;

pub(super) async fn watch(shared: Arc<Shared>) {
    let file = Arc::new(tempfile::tempfile().expect("a file can be created"));
    loop {
        let due = shared.history.now() + micros(INTERVAL);
        sleep(INTERVAL).await;
        let file = file.clone();
        let sync = move || (&*file).write_all(b".").and_then(|()| file.sync_data());
        let Ok(synced) = spawn_blocking(sync).await else { return };
        synced.expect("the disk has room");
        if shared.history.now() > due + DELAY_MAX {
            shared.history.record(Event::Stalled(due));
        }
    }
}
