//! The part of `posthorn cluster status` about other *cells*, which are separate clusters. Each
//! node has its own *link* to each cell, over which it forwards calls.

use std::collections::{BTreeMap, BTreeSet};

use posthorn_base::clock::epoch_ms;
use posthorn_proto::v1::{CellLink, CellLinkState, NodeState, NodeStatus};
use serde_json::{Value, json};

use crate::cli::print::{self, Colour, Table, TableCell, non_empty, plain};

pub(super) fn json_of(link: &CellLink) -> Value {
    json!({
        "cell": link.cell_id,
        "url": non_empty(&link.url),
        "state": name_of(link.state()),
        "error": non_empty(&link.error),
        "is_absent": link.is_absent,
        "since_ms": link.since_ms,
        "round_trip_us": link.round_trip_us,
        "waiting_calls": link.waiting_calls,
        "cluster_id": non_empty(&link.cluster_id),
        "node": is_up(link).then_some(link.node_id),
        "software": non_empty(&link.software),
        "definitions_digest": non_empty(&link.definitions_digest),
    })
}

/// Returns a table with a row for each other cell, and a line for each cause of a missing link. The
/// text is empty without other cells.
pub(super) fn text_of(nodes: &[NodeStatus], is_coloured: bool) -> String {
    let nodes: Vec<_> =
        nodes.iter().filter(|node| node.state() != NodeState::Unreachable).collect();
    let cells: BTreeSet<_> =
        nodes.iter().flat_map(|node| &node.cell_links).map(|link| link.cell_id).collect();
    if cells.is_empty() {
        return String::new();
    }

    let mut table = Table::new(&["CELL", "LINK", "FOR", "ROUND TRIP", "WAITING", "VERSION", "URL"]);
    let mut remarks = String::new();
    for cell in cells {
        let links: Vec<_> = nodes.iter().filter_map(|node| link_of(node, cell)).collect();
        table.push(row_of(cell, &links, nodes.len()));
        remarks.extend(remarks_on(cell, &nodes));
        remarks.extend(remark_on_absence(cell, &nodes));
    }
    format!("\n{}{remarks}", table.render(is_coloured))
}

/// Summarizes the links to one cell. `nodes` is the number of nodes that should have one.
fn row_of(cell: u32, links: &[&CellLink], nodes: usize) -> Vec<TableCell> {
    let up = links.iter().filter(|link| is_up(link)).count();
    let state = if links.iter().all(|link| is_retired(link)) {
        "retired".to_owned().into()
    } else if up == 0 {
        TableCell::coloured("down", Colour::Red)
    } else if up == nodes {
        TableCell::coloured("up", Colour::Green)
    } else {
        TableCell::coloured(format!("up at {up} of {nodes} nodes"), Colour::Yellow)
    };
    let changed_ms = links.iter().filter(|link| !is_retired(link)).map(|link| link.since_ms).max();
    let age_ms = changed_ms.map(|at_ms| epoch_ms().saturating_sub(at_ms.unsigned_abs()));
    let round_trip_us = links.iter().filter_map(|link| link.round_trip_us).max();
    vec![
        cell.to_string().into(),
        state,
        age_ms.map(print::duration).into(),
        round_trip_us.map(|us| format!("{:.1} ms", us as f64 / 1000.0)).into(),
        links.iter().map(|link| link.waiting_calls).sum::<u64>().to_string().into(),
        distinct(links.iter().map(|link| &*link.software)).into(),
        distinct(links.iter().map(|link| &*link.url)).into(),
    ]
}

/// Explains why nodes have no link to a cell. Nodes with the same cause share a line.
fn remarks_on(cell: u32, nodes: &[&NodeStatus]) -> Vec<String> {
    let is_retired_everywhere = nodes.iter().filter_map(|node| link_of(node, cell)).all(is_retired);
    if is_retired_everywhere {
        return Vec::new();
    }

    let mut troubles = BTreeMap::<&str, Vec<u32>>::new();
    for node in nodes {
        let trouble = match link_of(node, cell) {
            None if node.cell_id.is_none() => {
                "there is no section `cell`, so its connections count as gone"
            }
            None => "it is not listed in `cell.others`",
            Some(link) if is_up(link) => continue,
            Some(link) if is_retired(link) => {
                "it is marked as retired, so its connections count as gone"
            }
            Some(link) if link.error.is_empty() => name_of(link.state()),
            Some(link) => &link.error,
        };
        troubles.entry(trouble).or_default().push(node.node_id);
    }

    let lines = troubles.iter().map(|(trouble, nodes)| {
        format!("no link to cell {cell} at {}: {}\n", print::nodes(nodes), plain(trouble))
    });
    lines.collect()
}

/// Names the nodes for which a cell is *absent*, if there are any. No call of some API has
/// succeeded there for a few seconds, so most of that API's publishes skip the cell.
fn remark_on_absence(cell: u32, nodes: &[&NodeStatus]) -> Option<String> {
    let skipping =
        nodes.iter().filter(|node| link_of(node, cell).is_some_and(|link| link.is_absent));
    let ids: Vec<_> = skipping.map(|node| node.node_id).collect();
    if ids.is_empty() {
        return None;
    }
    Some(format!("cell {cell} is unreachable from {}: publishes skip it\n", print::nodes(&ids)))
}

fn link_of(node: &NodeStatus, cell: u32) -> Option<&CellLink> {
    node.cell_links.iter().find(|link| link.cell_id == cell)
}

/// Joins the different texts that are not empty. Returns `None` if there are none.
fn distinct<'a>(texts: impl Iterator<Item = &'a str>) -> Option<String> {
    let texts: BTreeSet<_> = texts.filter(|text| !text.is_empty()).collect();
    (!texts.is_empty()).then(|| Vec::from_iter(texts).join(", "))
}

fn is_up(link: &CellLink) -> bool {
    link.state() == CellLinkState::Up
}

/// Whether the operator has marked the link's cell as permanently shut down.
fn is_retired(link: &CellLink) -> bool {
    link.state() == CellLinkState::Retired
}

fn name_of(state: CellLinkState) -> &'static str {
    match state {
        CellLinkState::Unspecified => "unknown",
        CellLinkState::Connecting => "connecting",
        CellLinkState::Up => "up",
        CellLinkState::Down => "down",
        CellLinkState::Retired => "retired",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u32, state: CellLinkState, error: &str) -> NodeStatus {
        let link = CellLink {
            cell_id: 1,
            state: state.into(),
            error: error.to_owned(),
            ..CellLink::default()
        };
        NodeStatus { node_id, cell_id: Some(0), cell_links: vec![link], ..NodeStatus::default() }
    }

    #[test]
    fn each_node_without_a_link_is_named_with_its_cause() {
        let nodes = [
            node(0, CellLinkState::Up, ""),
            node(1, CellLinkState::Down, "refused\n"),
            node(2, CellLinkState::Down, "refused\n"),
            node(3, CellLinkState::Retired, ""),
            NodeStatus { node_id: 4, cell_id: Some(0), ..NodeStatus::default() },
            NodeStatus { node_id: 5, ..NodeStatus::default() },
            NodeStatus {
                node_id: 6,
                state: NodeState::Unreachable.into(),
                ..NodeStatus::default()
            },
        ];
        let text = text_of(&nodes, print::is_coloured());
        assert!(text.contains("up at 1 of 6 nodes"), "{text}");
        let remarks = [
            "no link to cell 1 at node 3: it is marked as retired, so its connections count as gone",
            "no link to cell 1 at node 4: it is not listed in `cell.others`",
            "no link to cell 1 at nodes 1, 2: refused\u{fffd}",
            "no link to cell 1 at node 5: there is no section `cell`, so its connections count as gone",
        ];
        assert_eq!(text.lines().skip(3).collect::<Vec<_>>(), remarks);
    }
}
