//! Finds the matches of a program in a text, by backtracking that never repeats a failure.
//!
//! The search marks each branch that it takes at a position. If it gets there again, that attempt
//! has failed before. The marks beyond a match stay valid for the next one. So `<[^>]*>|<` reads to
//! the end of `<<<<` only once, and not once for each match.

use std::ops::Range;

use regex_automata::util::look::LookMatcher;

use crate::budget::{Budget, OverBudget};
use crate::pattern::program::{Action, END, Place, Program};

const INSTRUCTION_STEPS: usize = 7;
/// For an instruction that looks up a character beyond ASCII in a table.
const UNICODE_STEPS: usize = 25;
const UNSET: u32 = u32::MAX;

/// Holds memory of the budget until its [`end`](Search::end).
pub(crate) struct Search<'a> {
    program: &'a Program,
    text: &'a str,
    /// Where the next match may begin.
    from: usize,
    last_end: Option<usize>,
    marks: Marks,
    /// The actions to take if the current attempt fails. The last is first.
    pending: Vec<Pending>,
    /// The start and end of each group. Empty if groups are skipped.
    slots: Vec<u32>,
    looks: LookMatcher,
}

/// Whether a search notes where groups match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Groups {
    Capture,
    Skip,
}

/// A row for each position from `base` on, with a bit for each branch.
struct Marks {
    bits: Vec<u8>,
    base: usize,
    row_bytes: usize,
}

#[derive(Clone, Copy)]
enum Pending {
    Try { place: Place, at: u32 },
    Restore { slot: u16, to: u32 },
}

impl<'a> Search<'a> {
    pub(super) fn new(program: &'a Program, text: &'a str, groups: Groups) -> Search<'a> {
        let slots = if groups == Groups::Capture { 2 * program.groups } else { 0 };
        Search {
            program,
            text,
            from: 0,
            last_end: None,
            marks: Marks { bits: Vec::new(), base: 0, row_bytes: program.branches.div_ceil(8) },
            pending: Vec::new(),
            slots: vec![UNSET; slots],
            looks: LookMatcher::new(),
        }
    }

    /// The next match. An empty one directly after another match is skipped.
    pub fn next(&mut self, budget: &mut Budget) -> Result<Option<Range<usize>>, OverBudget> {
        if self.text.len() >= UNSET as usize {
            return Err(OverBudget);
        }
        budget.pay(20 + self.slots.len())?;
        self.slots.fill(UNSET);
        while let Some(start) = self.next_start(budget)? {
            self.from = start + 1;
            self.marks.forget_before(start);
            let Some(end) = self.match_at(start, budget)? else { continue };
            // The marks that led to this match are no failures.
            budget.pay(self.marks.row_bytes / 8)?;
            self.marks.clear_row(end);
            self.pending.clear();
            if self.last_end.replace(end) == Some(end) {
                budget.pay(self.slots.len())?;
                self.slots.fill(UNSET);
                continue;
            }
            self.from = self.from.max(end);
            if let [first, last, ..] = &mut *self.slots {
                *first = start as u32;
                *last = end as u32;
            }
            return Ok(Some(start..end));
        }
        Ok(None)
    }

    pub fn end(self, budget: &mut Budget) {
        budget.release(self.marks.bits.capacity() + self.pending.capacity() * size_of::<Pending>());
    }

    /// The text that a group has captured in the last match.
    pub fn group(&self, number: usize) -> Option<&'a str> {
        let slots = self.slots.chunks(2).nth(number)?;
        self.text.get(slots[0] as usize..slots[1] as usize)
    }

    pub fn group_named(&self, name: &str) -> Option<&'a str> {
        self.group(*self.program.group_names.get(name)?)
    }

    /// The next character at which a match can begin.
    fn next_start(&self, budget: &mut Budget) -> Result<Option<usize>, OverBudget> {
        let first = &self.program.instructions[usize::from(self.program.start)].first;
        let last = if self.program.is_anchored { 0 } else { self.text.len() };
        let bytes = self.text.as_bytes();
        let mut at = self.from;
        while at < last && !(first.contains(bytes[at]) && self.text.is_char_boundary(at)) {
            at += 1;
        }
        budget.pay(INSTRUCTION_STEPS + 2 * (at - self.from))?;
        Ok((at <= last).then_some(at))
    }

    /// The end of the match that begins here.
    fn match_at(&mut self, start: usize, budget: &mut Budget) -> Result<Option<usize>, OverBudget> {
        let mut end = self.follow(self.program.start, start, budget)?;
        while end.is_none() {
            match self.pending.pop() {
                Some(Pending::Try { place, at }) => {
                    end = self.follow(place, at as usize, budget)?;
                }
                Some(Pending::Restore { slot, to }) => self.slots[usize::from(slot)] = to,
                None => break,
            }
        }
        Ok(end)
    }

    /// Follows the first choice of each branch, up to a match or a failure.
    fn follow(
        &mut self,
        mut place: Place,
        mut at: usize,
        budget: &mut Budget,
    ) -> Result<Option<usize>, OverBudget> {
        let program = self.program;
        loop {
            budget.pay(INSTRUCTION_STEPS)?;
            let instruction = &program.instructions[usize::from(place)];
            let byte = self.byte_at(at);
            if !instruction.first.contains(byte) {
                return Ok(None);
            }
            place = match &instruction.action {
                Action::Class { class, next } if !byte.is_ascii() => {
                    budget.pay(UNICODE_STEPS)?;
                    let Some(bytes) = self.read_character(*class, at) else { return Ok(None) };
                    at += bytes;
                    *next
                }
                Action::Byte { next } | Action::Class { next, .. } => {
                    at += 1;
                    *next
                }
                Action::Look { look, next } => {
                    let is_ascii = self.byte_at(at.saturating_sub(1)).is_ascii() && byte.is_ascii();
                    budget.pay(if is_ascii { 30 } else { 3 * UNICODE_STEPS })?;
                    if !self.looks.matches(*look, self.text.as_bytes(), at) {
                        return Ok(None);
                    }
                    *next
                }
                Action::Save { slot, next } => {
                    if let Some(position) = self.slots.get_mut(usize::from(*slot)) {
                        let to = std::mem::replace(position, at as u32);
                        budget.push(&mut self.pending, Pending::Restore { slot: *slot, to })?;
                    }
                    *next
                }
                Action::Branch { number, choices } => {
                    if !self.marks.insert(*number, at, budget)? {
                        return Ok(None);
                    }
                    let Some(choice) = self.choose(choices, at, budget)? else { return Ok(None) };
                    choice
                }
                Action::Match => return Ok(Some(at)),
            };
        }
    }

    /// Returns the first choice that can read the next byte, and keeps the others for later.
    #[inline]
    fn choose(
        &mut self,
        choices: &[Place],
        at: usize,
        budget: &mut Budget,
    ) -> Result<Option<Place>, OverBudget> {
        budget.pay(2 * choices.len())?;
        let byte = self.byte_at(at);
        let mut chosen = None;
        for choice in choices.iter().rev() {
            if self.program.instructions[usize::from(*choice)].first.contains(byte)
                && let Some(place) = chosen.replace(*choice)
            {
                budget.push(&mut self.pending, Pending::Try { place, at: at as u32 })?;
            }
        }
        Ok(chosen)
    }

    /// The length of the character here, if it is in the class.
    fn read_character(&self, class: u16, at: usize) -> Option<usize> {
        let character = self.text.get(at..)?.chars().next()?;
        let ranges = &self.program.classes[usize::from(class)];
        let (low, _) = ranges.get(ranges.partition_point(|(_, high)| *high < character))?;
        (*low <= character).then(|| character.len_utf8())
    }

    #[inline]
    fn byte_at(&self, at: usize) -> u8 {
        self.text.as_bytes().get(at).copied().unwrap_or(END)
    }
}

impl Marks {
    /// Returns false if the mark was there.
    #[inline]
    fn insert(&mut self, branch: u16, at: usize, budget: &mut Budget) -> Result<bool, OverBudget> {
        let row = (at - self.base) * self.row_bytes;
        if row >= self.bits.len() {
            // A few more rows, so that the next positions need not get here.
            let length = row + self.row_bytes * (1 + 32 / self.row_bytes);
            let more = length - self.bits.len();
            budget.pay(10 + more / 8)?;
            budget.reserve(&mut self.bits, more)?;
            self.bits.resize(length, 0);
        }
        let bits = &mut self.bits[row + usize::from(branch / 8)];
        let bit = 1 << (branch % 8);
        let is_new = *bits & bit == 0;
        *bits |= bit;
        Ok(is_new)
    }

    /// Reuses the memory once all rows are before `start`.
    fn forget_before(&mut self, start: usize) {
        if (start - self.base) * self.row_bytes >= self.bits.len() {
            self.bits.clear();
            self.base = start;
        }
    }

    fn clear_row(&mut self, at: usize) {
        let row = (at - self.base) * self.row_bytes;
        if let Some(bits) = self.bits.get_mut(row..row + self.row_bytes) {
            bits.fill(0);
        }
    }
}
