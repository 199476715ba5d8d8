//! Asks the other nodes which of two conflicting API files they accept. A node with a new disk cannot know which came first.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use posthorn_engine::operator::Operator;
use tokio_util::sync::CancellationToken;

use super::Definitions;

/// Between looks at whether the node has joined. Backends may call from then on.
const JOIN_INTERVAL: Duration = Duration::from_millis(10);
const ASK_INTERVAL: Duration = Duration::from_secs(2);

/// Never returns. Cancels `asking` once the node has applied the first answers, or at once if it has no question.
pub(crate) async fn follow_other_nodes(
    definitions: Arc<Definitions>,
    operator: Arc<Operator>,
    asking: CancellationToken,
) {
    let mut applied = None;
    loop {
        if definitions.config().verdicts.is_undecided {
            while operator.not_ready().is_some() {
                tokio::time::sleep(JOIN_INTERVAL).await;
            }
            let nodes = operator.survey().await.nodes.into_iter();
            let accepted: BTreeSet<_> = nodes.flat_map(|node| node.accepted_api_files).collect();
            if applied.as_ref() != Some(&accepted) {
                applied = Some(accepted.clone());
                let definitions = definitions.clone();
                // One of the files stays rejected, which the node reports already.
                let reload = move || drop(definitions.reload_with(accepted));
                let _ = tokio::task::spawn_blocking(reload).await;
            }
        } else {
            applied = None;
        }
        asking.cancel();
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}
