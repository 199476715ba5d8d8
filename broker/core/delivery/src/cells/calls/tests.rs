//! Tests how a node treats another cell, depending on that cell's responses to probes.

use std::collections::BTreeSet;

use super::links::StageCall;
use super::*;
use crate::Delivery;
use crate::tests::*;

/// The links to one other cell, which responds to each call at once.
#[derive(Default)]
struct TestLinks {
    /// The response to probes. `None` if they fail.
    rules: Mutex<Option<CellRules>>,
    events: Mutex<Vec<CellEvent>>,
}

#[test]
fn a_cell_that_has_not_responded_to_a_probe_gets_calls() {
    let (node, links) = linked_node(None);
    node.host.pass_ms(1000);
    assert_eq!(call(&node, RequiredCells::All), Ok(()));
    assert_eq!(*links.events.lock(), []);
}

#[test]
fn a_cell_that_does_not_replicate_is_incompatible_until_it_does() {
    // This is the response of a cell that holds protocol version 5.
    let (node, links) = linked_node(Some(CellRules::default()));
    let error = DeliverError::cell_unavailable(other_cell(), CellFault::Incompatible);
    assert!(error.to_string().contains("remove `cluster.protocol_version_max`"), "{error}");
    assert_eq!(call(&node, RequiredCells::Present), Err(CellFailure::Failed(error)));

    node.host.pass_ms(6000);
    assert_eq!(call(&node, RequiredCells::Present), Err(CellFailure::Skipped));
    assert_eq!(call(&node, RequiredCells::All), Err(CellFailure::Failed(error)));

    *links.rules.lock() = Some(CellRules { number: 1, version: 6, ..CellRules::default() });
    node.host.pass_ms(2000);
    assert_eq!(call(&node, RequiredCells::All), Ok(()));
    let events = [CellEvent::Incompatible, CellEvent::Absent, CellEvent::Returned];
    assert_eq!(*links.events.lock(), events);
}

/// Returns a node that has sent its first probe.
fn linked_node(rules: Option<CellRules>) -> (Arc<Delivery<TestHost>>, Arc<TestLinks>) {
    let node = node(&[HERE]);
    let links = Arc::new(TestLinks { rules: Mutex::new(rules), ..TestLinks::default() });
    node.cells().connect(links.clone());
    node.cells().review();
    node.host.pass_ms(0);
    (node, links)
}

fn call(node: &Delivery<TestHost>, required_cells: RequiredCells) -> Result<(), CellFailure> {
    let topic = group(KEPT);
    let deletion = StageCall::Deletion { audience: topic.audience.clone(), key: None };
    let request = CellRequest::Stage(deletion);
    let call = CellCall { topic, request, required_cells, deadline: node.host.deadline() };
    let results = Results::new();
    node.cells().call(other_cell(), &call, results.map(|outcome: CellOutcome| outcome.map(drop)));
    results.take().remove(0)
}

fn other_cell() -> CellId {
    CellId::new(1).expect("it is a valid number")
}

impl CellLinks for TestLinks {
    fn local(&self) -> CellId {
        CellId::default()
    }

    fn linked(&self) -> Vec<CellId> {
        vec![other_cell()]
    }

    fn retired(&self) -> Vec<CellId> {
        Vec::new()
    }

    fn spanning_apis(&self) -> BTreeSet<Arc<str>> {
        [group(KEPT).api].into()
    }

    fn spans(&self, _: &Topic) -> bool {
        true
    }

    fn send(&self, _: CellId, call: &CellCall, then: BoxThen<BroadcastOutcome>) {
        if !matches!(call.request, CellRequest::Probe) {
            then(Ok(Reached::default()));
            return;
        }
        let rules = self.rules.lock().clone().ok_or(DeliverError::Unknown);
        then(rules.map(|rules| Reached::from_replication(rules.encode_to_vec().into())));
    }

    fn is_full(&self, _: &str) -> bool {
        false
    }

    fn withdraw(&self, _: CellId, _: &Arc<str>) {}

    fn on_event(&self, _: CellId, _: &Arc<str>, event: CellEvent) {
        self.events.lock().push(event);
    }

    fn on_unconfirmed_histories(&self, _: &BTreeMap<CellId, usize>) {}
}
