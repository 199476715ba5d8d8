//! Tests the catch-up of one history between several cells. Each keeps nine messages for a minute.

use std::collections::BTreeSet;
use std::ops::Range;

use posthorn_types::ids::CellId;
use posthorn_types::message::post::Post;
use posthorn_types::message::websocket::Message;

use super::*;
use crate::histories::partitions::calls::{self, BudgetPressure, CallSource, HistoryCallContext};
use crate::histories::partitions::histories::HistoryStore;
use crate::histories::partitions::origins::StampSequence;
use crate::peers::rpc::Call;
use crate::tests::{KEPT, RETENTION, group};

/// The key of every gap.
const GAP: u64 = 999;

/// The history in one cell, with its standby's copy.
#[derive(Default)]
struct Cell {
    number: u32,
    /// The number of the one cell that this cell lists.
    other: u32,
    now: u32,
    /// Whether the cell has nodes that do not accept the entries of retired cells.
    is_old: bool,
    history: History,
    standby: HistoryStore,
    sequence: StampSequence,
}

#[test]
fn a_catch_up_evicts_no_message_that_is_still_owed() {
    let [mut first, mut second] = [Cell::new(0, 1), Cell::new(1, 0)];
    first.publish(1..10);
    second.publish(11..19);
    first.copy_to(&mut second);
    second.publish(19..20);
    let standby = second.standby.get(&group(KEPT)).expect("a copy");
    assert_eq!(standby.offset_before_oldest(), 0);
    second.copy_to(&mut first);
    assert_eq!(first.keys(), Vec::from_iter(11..20));
    assert_eq!(second.keys(), [2, 3, 4, 5, 6, 7, 8, 9, 19]);
}

#[test]
fn a_history_that_owes_messages_has_room_for_those_of_all_cells_and_no_more() {
    let [mut first, mut second] = [Cell::new(0, 1), Cell::new(1, 0)];
    first.publish(1..10);
    second.publish(11..20);
    first.copy_to(&mut second);
    second.publish(20..40);
    assert!(second.keys().len() <= 18, "{:?}", second.keys());
}

#[test]
fn a_copied_message_keeps_its_age() {
    let [mut first, mut second] = [Cell::new(0, 1), Cell::new(1, 0)];
    first.publish(1..2);
    first.now += 50;
    first.copy_to(&mut second);
    second.now += 10;
    assert_eq!(second.keys(), [1]);
    second.now += 1;
    assert!(second.keys().is_empty());
}

#[test]
fn the_rest_of_a_retired_cell_reaches_a_new_cell_without_a_gap() {
    for number in [0, 2] {
        let mut survivor = survivor();
        survivor.publish(11..18);
        survivor.now += 10;
        survivor.other = number;
        let mut new = Cell::new(number, 1);
        new.sequence = StampSequence::default();
        survivor.copy_to(&mut new);
        assert_eq!(new.keys(), [2, 3, 11, 12, 13, 14, 15, 16, 17]);
        assert!(!survivor.history.origins.owes_retired(number));
        new.publish(21..22);
        new.copy_to(&mut survivor);
        assert_eq!(survivor.keys(), [3, 11, 12, 13, 14, 15, 16, 17, 21]);
        assert_eq!(new.history.last, 10);
    }
}

#[test]
fn readers_get_a_gap_for_the_messages_of_a_retired_cell_that_they_have_missed() {
    let mut third = Cell::new(2, 1);
    third.keys();
    let mut survivor = survivor();
    survivor.history.drop_oldest();
    survivor.now += 10;
    third.now += 10;
    survivor.copy_to(&mut third);
    assert_eq!(third.keys(), [GAP, 2, 3]);
}

#[test]
fn a_cell_that_holds_version_6_is_owed_retired_entries_until_it_ends_the_hold() {
    let mut survivor = survivor();
    survivor.other = 0;
    let mut new = Cell { is_old: true, sequence: StampSequence::default(), ..Cell::new(0, 1) };
    survivor.copy_to(&mut new);
    assert!(new.keys().is_empty() && survivor.history.origins.owes_retired(0));
    new.is_old = false;
    survivor.copy_to(&mut new);
    assert_eq!(new.keys(), [1, 2, 3]);
}

#[test]
fn a_retirement_that_is_taken_back_repeats_nothing() {
    let [mut first, mut second] = [Cell::new(0, 1), Cell::new(1, 0)];
    first.publish(1..3);
    first.copy_to(&mut second);
    second.publish(3..4);
    second.copy_to(&mut first);
    second.retire(0);
    second.copy_to(&mut first);
    first.publish(4..5);
    first.copy_to(&mut second);
    assert_eq!([first.keys(), second.keys()], [[1, 2, 3, 4]; 2]);
    assert_eq!(second.history.origins.newest_retired_entries().count(), 0);
}

#[test]
fn a_history_survives_any_number_of_replacements_with_few_origins() {
    let mut old = Cell::new(0, 1);
    for key in 1..100 {
        let mut new =
            Cell { sequence: StampSequence::default(), ..Cell::new(old.other, old.number) };
        new.sequence.begin(|| key << 40);
        old.publish(key..key + 1);
        old.now += 3;
        old.copy_to(&mut new);
        new.retire(old.number);
        old = new;
    }
    assert_eq!(old.keys(), Vec::from_iter(91..100));
    assert!(old.history.origins.0.len() <= RETIRED_MAX);
}

#[test]
fn a_new_cluster_with_the_number_of_a_removed_cell_is_owed_everything() {
    let mut old = Cell::new(0, 1);
    old.publish(1..3);
    old.copy_to(&mut Cell::new(1, 0));
    old.review(&[], &[]);
    assert!(old.history.origins.owes(0, 1));
    let mut new = Cell::new(1, 0);
    old.copy_to(&mut new);
    assert_eq!(new.keys(), [1, 2]);
}

#[test]
fn after_a_loss_only_a_cell_that_cannot_have_had_the_retired_entries_gets_them() {
    for (number, expected) in [(2, &[4, GAP][..]), (3, &[1, 2, 3, 4])] {
        let mut survivor = survivor();
        survivor.publish(4..5);
        survivor.other = number;
        let mut restarted = Cell::new(number, 1);
        restarted.sequence.on_loss(restarted.now);
        survivor.copy_to(&mut restarted);
        assert_eq!(restarted.keys(), expected);
    }
}

/// Returns cell 1, which lists cell 2. It has three messages of cell 0, which is retired.
fn survivor() -> Cell {
    let [mut first, mut second] = [Cell::new(0, 1), Cell::new(1, 2)];
    first.publish(1..4);
    first.copy_to(&mut second);
    second.retire(0);
    second
}

impl Cell {
    fn new(number: u32, other: u32) -> Cell {
        let mut cell = Cell { number, other, now: 1000, ..Cell::default() };
        cell.sequence.begin(|| u64::from(number + 1) << 32);
        cell
    }

    fn publish(&mut self, keys: Range<u64>) {
        let body = Some(entry::encode(&Post::new(Message::text("")), &BTreeSet::new()));
        let entry = |key| Entry { key, body: body.clone(), wants_stamp: true, ..Entry::default() };
        self.call(Call { entries: keys.map(entry).collect(), ..Call::default() });
    }

    fn retire(&mut self, cell: u32) {
        let linked = CellId::new(self.other).filter(|_| self.other != cell);
        self.review(linked.as_slice(), CellId::new(cell).as_slice());
    }

    fn review(&mut self, linked: &[CellId], retired: &[CellId]) {
        let kept = self.history.offset_before_oldest()..self.history.last;
        self.history.origins.review_cells(linked, retired, kept);
    }

    /// Runs a catch-up with one page.
    fn copy_to(&mut self, target: &mut Cell) {
        let mut request = target.step(Exchange::default());
        request.holdings.as_mut().expect("holdings").page_bytes = 9999;
        let confirmation = target.step(self.step(request));
        self.step(confirmation);
    }

    fn keys(&mut self) -> Vec<u64> {
        self.call(Call::default());
        (self.history.offset_before_oldest()..self.history.last)
            .map(|last| self.history.key(last + 1))
            .collect()
    }

    fn step(&mut self, mut step: Exchange) -> Exchange {
        let entries = std::mem::take(&mut step.entries);
        assert!(is_valid(self.number, &step, &entries));
        let call = Call { entries, exchange: Some(Box::new(step)), ..Call::default() };
        *self.call(call).exchange.expect("an answer")
    }

    fn call(&mut self, mut call: Call) -> Reply {
        let now = self.now;
        let circumstances = HistoryCallContext {
            now,
            source: CallSource::Caller,
            pressure: BudgetPressure::None,
            is_copying: false,
            unique_number: &|| GAP,
        };
        self.sequence.begin(circumstances.unique_number);
        let mut here = LocalCell {
            cell: self.number,
            now,
            sequence: &mut self.sequence,
            linked: Vec::from_iter(CellId::new(self.other)),
            inherits: !self.is_old,
        };
        call.retention = RETENTION;
        let (reply, part) =
            calls::perform(&group(KEPT), &mut self.history, &mut call, &circumstances, &mut here);
        part.iter().for_each(|part| self.standby.apply(now, part));
        reply
    }
}
