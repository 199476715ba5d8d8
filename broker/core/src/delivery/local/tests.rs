//! Fan-out, and the end of connections.

use posthorn_types::message::outcome::DeliverError;
use posthorn_types::message::publication::PublicationId;

use super::*;
use crate::delivery::request::Total;
use crate::delivery::tests::*;

#[test]
fn a_publish_with_a_key_is_queued_once_and_only_for_members() {
    let (node, results) = (node(&[HERE]), Results::new());
    let handles = [open(&node, 1, "room"), open(&node, 2, "hall")];
    for (number, text) in (1..).zip(["same", "same", "different"]) {
        let request = publish("room", text);
        let id =
            PublicationId { publisher: OTHER, topic: request.topic.id(), number, key: Some(7) };
        let outgoing =
            Outgoing::for_topic(request.command.post().unwrap(), &request.topic, Some(id));
        let then = results.map(|total: Total| total.map(|reached| reached.accepted));
        assert!(fan_out::fan_out(&node.local, &request, &outgoing, || 0, then).is_empty());
    }
    assert_eq!(results.take(), [Ok(1), Ok(1), Err(DeliverError::KeyReused)]);
    assert_eq!(handles.map(|handle| handle.details().session.unwrap().unacknowledged), [1, 0]);
}

#[test]
fn the_directory_names_this_run_until_the_last_member_has_ended() {
    let node = node(&[HERE]);
    for (handle, left) in [(open(&node, 1, "room"), 1), (open(&node, 2, "room"), 0)] {
        node.local.end(&handle);
        node.host.pass_ms(0);
        let runs = node.host.directory(|all| all.runs_with(group("room").id()).count());
        assert_eq!((runs, node.registry.len()), (left, left));
    }
}
