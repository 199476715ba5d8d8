//! Requests for runs that are busy, silent, or at this node.

use super::*;
use crate::delivery::tests::*;

#[test]
fn a_run_is_silent_only_while_its_probes_fail() {
    let (peers, results) = (node(&[HERE, OTHER]).peers.clone(), Results::new());
    peers.call_unless_silent(OTHER, 0, Rpc::Lease(()), Duration::MAX, results.push());
    for (probe, ended) in [
        (Ok(PeerReply::Probe), vec![]),
        (Err(Lost::NotSent), vec![Err(Lost::Unknown)]),
        (Ok(PeerReply::Probe), vec![]),
    ] {
        let is_silent = probe.is_err();
        peers.host.pass_ms(100);
        peers.host.reply("probe", probe);
        assert_eq!((peers.is_silent(OTHER), results.take()), (is_silent, ended));
    }
}

#[test]
fn a_request_for_this_node_becomes_an_event_in_a_later_turn() {
    let (host, results) = (node(&[HERE]).host.clone(), Results::new());
    let listener = |event| {
        if let PeerEvent::Loopback { then, .. } = event {
            then(Reply::default());
        }
    };
    let peers = Peers::new(&host, HERE.node, Arc::new(listener));
    peers.call(HERE, 0, Rpc::Lease(()), Duration::MAX, results.push());
    assert_eq!(results.take(), []);
    assert_eq!((host.sent(), results.take()), (vec![], vec![Ok(Reply::default())]));
}
