//! The posts and connections of a history, by cell.

use std::collections::BTreeMap;

use crate::history::{Event, Kind, Outcome, Record};

/// The longest time in microseconds from the answer "gone" until the client sees the end of its connection.
const NOTICED_WITHIN: u64 = 2_000_000;

#[derive(Default)]
pub struct Observed {
    /// Those that have ended.
    pub posts: Vec<Posted>,
    /// Those that clients have opened, by their IDs.
    pub connections: BTreeMap<String, Connection>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Posted {
    /// The node that the sender has called.
    pub node: usize,
    pub connection: String,
    pub begun_at: u64,
    pub ended_at: u64,
    pub outcome: Outcome,
}

#[derive(Debug, Default)]
pub struct Connection {
    /// When its client began to leave, or saw the end.
    pub ended_at: Option<u64>,
    /// Whether the backend has got its `$disconnect`.
    pub is_disconnected: bool,
}

/// The cell that a connection ID names.
pub fn cell_of(id: &str) -> usize {
    match id.bytes().next() {
        Some(letter @ b'g'..=b'z') => usize::from(letter - b'f'),
        Some(_) | None => 0,
    }
}

impl Observed {
    pub fn of(records: &[Record]) -> Observed {
        let mut observed = Observed::default();
        let mut ids = BTreeMap::new();
        let mut begun = BTreeMap::new();
        for Record { at, event } in records {
            match event {
                Event::Opened { client, connection } => {
                    ids.insert(client, connection);
                    observed.connections.insert(connection.clone(), Connection::default());
                }
                Event::CloseBegin { client } | Event::Closed { client, .. } => {
                    let connection = observed.connections.get_mut(ids[client]);
                    connection.expect("it was opened").ended_at.get_or_insert(*at);
                }
                Event::Called { kind: Kind::Disconnect, connection, .. } => {
                    if let Some(connection) = observed.connections.get_mut(connection) {
                        connection.is_disconnected = true;
                    }
                }
                Event::PostBegin { sender, sequence, connection, node } => {
                    let post = Posted {
                        node: *node,
                        connection: connection.clone(),
                        begun_at: *at,
                        ended_at: *at,
                        outcome: Outcome::Silence,
                    };
                    begun.insert((sender, sequence), post);
                }
                Event::PostEnd { sender, sequence, outcome } => {
                    let post = begun.remove(&(sender, sequence)).expect("it has begun");
                    observed.posts.push(Posted { ended_at: *at, outcome: *outcome, ..post });
                }
                _ => (),
            }
        }
        observed
    }

    /// The posts that were answered with "gone" although their client stayed connected. All clients must have left.
    pub fn gone_too_early(&self) -> Vec<Posted> {
        let is_early = |post: &&Posted| {
            let ended_at = self.connections[&post.connection].ended_at.unwrap_or(u64::MAX);
            post.outcome == Outcome::Gone && post.ended_at + NOTICED_WITHIN < ended_at
        };
        self.posts.iter().filter(is_early).cloned().collect()
    }

    pub fn connections_of(&self, cell: usize) -> impl Iterator<Item = &Connection> {
        let own = self.connections.iter().filter(move |(id, _)| cell_of(id) == cell);
        own.map(|(_, connection)| connection)
    }

    /// How many posts through a node to the clients of a cell were accepted since this time.
    pub fn accepted(&self, node: usize, cell: usize, since: u64) -> usize {
        let is_meant = |post: &&Posted| {
            post.node == node && cell_of(&post.connection) == cell && post.begun_at >= since
        };
        self.posts.iter().filter(is_meant).filter(|post| post.outcome == Outcome::Ok).count()
    }

    /// How often each outcome has occurred.
    pub fn outcomes(&self) -> BTreeMap<Outcome, usize> {
        let mut outcomes = BTreeMap::new();
        for post in &self.posts {
            *outcomes.entry(post.outcome).or_default() += 1;
        }
        outcomes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_that_stays_is_gone_too_early() {
        let connection = "h".repeat(22);
        let early = |closed_at| {
            let begin = Event::PostBegin {
                sender: 0,
                sequence: 0,
                connection: connection.clone(),
                node: 0,
            };
            let end = Event::PostEnd { sender: 0, sequence: 0, outcome: Outcome::Gone };
            let records = [
                Record {
                    at: 0,
                    event: Event::Opened { client: 1, connection: connection.clone() },
                },
                Record { at: 1, event: begin },
                Record { at: 2, event: end },
                Record { at: closed_at, event: Event::CloseBegin { client: 1 } },
            ];
            Observed::of(&records).gone_too_early().len()
        };
        assert_eq!([early(3), early(3 + NOTICED_WITHIN)], [0, 1]);
    }
}
