//! Compiles the tree of a regular expression to instructions, by Thompson's construction.
//!
//! Repetitions have the same form as in the crate `regex`, which decides what groups capture if a
//! repeated part can be empty.

use std::collections::BTreeMap;

use regex_automata::util::look::Look;
use regex_syntax::hir::{self, Class, Hir, HirKind, Repetition};

use crate::budget::Budget;
use crate::pattern::{PatternError, invalid};

/// Maximum size of a pattern, after its repetitions are written out.
const PARTS_MAX: usize = 16 * 1024;
const PART_STEPS: usize = 40;
/// Stands for the end of the text. UTF-8 never has this byte.
pub(super) const END: u8 = 0xff;

/// The position of an instruction in its program.
pub(super) type Place = u16;

#[derive(Debug, Clone, Default)]
pub(super) struct Program {
    pub instructions: Vec<Instruction>,
    pub start: Place,
    /// Whether it matches only at the beginning of a text.
    pub is_anchored: bool,
    /// Sorted ranges of characters. The repetitions of a class share them.
    pub classes: Vec<Box<[(char, char)]>>,
    pub branches: usize,
    /// Including group 0, the whole match.
    pub groups: usize,
    pub group_names: BTreeMap<Box<str>, usize>,
}

#[derive(Debug, Clone)]
pub(super) struct Instruction {
    pub action: Action,
    /// The instruction fails unless one of these bytes is next in the text.
    pub first: ByteSet,
}

#[derive(Debug, Clone)]
pub(super) enum Action {
    /// Reads the one byte in `first`.
    Byte {
        next: Place,
    },
    /// Reads a character. For ASCII, `first` is exact.
    Class {
        class: u16,
        next: Place,
    },
    Look {
        look: Look,
        next: Place,
    },
    /// Notes the position: in slot `2 * group` the start of a group, and in the next slot its end.
    Save {
        slot: u16,
        next: Place,
    },
    /// Tries the choices in order. Branches are numbered from 0.
    Branch {
        number: u16,
        choices: Box<[Place]>,
    },
    Match,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ByteSet([u64; 4]);

struct Compiler<'a> {
    program: Program,
    /// The number and the first bytes of each class in the tree.
    known_classes: BTreeMap<*const Class, (u16, ByteSet)>,
    parts: usize,
    budget: &'a mut Budget,
}

type Compiled = Result<Place, PatternError>;

impl Program {
    pub fn compile(tree: &Hir, budget: &mut Budget) -> Result<Program, PatternError> {
        let is_anchored = tree.properties().look_set_prefix().contains(hir::Look::Start);
        let program = Program { is_anchored, groups: 1, ..Program::default() };
        let mut compiler = Compiler { program, known_classes: BTreeMap::new(), parts: 0, budget };
        let end = compiler.add(Action::Match, ByteSet::ALL)?;
        compiler.program.start = compiler.part(tree, end)?;
        while compiler.spread_first_bytes()? {}
        Ok(compiler.program)
    }
}

impl Compiler<'_> {
    /// Compiles a part that continues at `next`, and returns its start. Recurses only as deep as
    /// the parser allows.
    fn part(&mut self, part: &Hir, next: Place) -> Compiled {
        self.count_part()?;
        match part.kind() {
            HirKind::Empty => Ok(next),
            HirKind::Literal(literal) => literal
                .0
                .iter()
                .try_rfold(next, |next, byte| self.add(Action::Byte { next }, ByteSet::of(*byte))),
            HirKind::Class(class) => {
                let (class, first) = self.class(class)?;
                self.add(Action::Class { class, next }, first)
            }
            HirKind::Look(look) => {
                let look = Look::from_repr(look.as_repr());
                let look = look.ok_or_else(|| invalid("unknown assertion"))?;
                self.add(Action::Look { look, next }, ByteSet::default())
            }
            HirKind::Capture(group) => self.group(group, next),
            HirKind::Concat(parts) => {
                parts.iter().try_rfold(next, |next, one| self.part(one, next))
            }
            HirKind::Alternation(parts) => {
                let choices = parts.iter().map(|one| self.part(one, next));
                let choices = choices.collect::<Result<_, _>>()?;
                self.branch(choices)
            }
            HirKind::Repetition(repetition) => self.repetition(repetition, next),
        }
    }

    fn class(&mut self, class: &Class) -> Result<(u16, ByteSet), PatternError> {
        if let Some(known) = self.known_classes.get(&std::ptr::from_ref(class)) {
            return Ok(*known);
        }
        let ranges: Box<[(char, char)]> = match class {
            Class::Unicode(class) => class.iter().map(|ends| (ends.start(), ends.end())).collect(),
            // The parser allows only ASCII here.
            Class::Bytes(class) => {
                class.iter().map(|ends| (ends.start().into(), ends.end().into())).collect()
            }
        };
        self.budget.pay(600 + ranges.len() * 20)?;
        self.budget.hold(size_of_val(&*ranges))?;
        let mut first = ByteSet::default();
        for (low, high) in &ranges {
            (first_byte(*low)..=first_byte(*high)).for_each(|byte| first.insert(byte));
        }
        let known = (self.program.classes.len() as u16, first);
        self.program.classes.push(ranges);
        self.known_classes.insert(class, known);
        Ok(known)
    }

    fn group(&mut self, group: &hir::Capture, next: Place) -> Compiled {
        let number = group.index as usize;
        self.program.groups = self.program.groups.max(number + 1);
        if let Some(name) = &group.name {
            self.budget.pay(100 + name.len())?;
            self.program.group_names.insert(name.clone(), number);
        }
        let slot = 2 * number as u16;
        let next = self.add(Action::Save { slot: slot + 1, next }, ByteSet::default())?;
        let next = self.part(&group.sub, next)?;
        self.add(Action::Save { slot, next }, ByteSet::default())
    }

    fn repetition(&mut self, repetition: &Repetition, end: Place) -> Compiled {
        let Repetition { min, max, greedy, sub } = repetition;
        let or_end = |more| Box::from(if *greedy { [more, end] } else { [end, more] });
        let mut next = end;
        let mut required = *min;
        if let Some(max) = max {
            for _ in *min..*max {
                let more = self.part(sub, next)?;
                next = self.branch(or_end(more))?;
            }
        } else {
            let again = self.branch(Box::default())?;
            next = self.part(sub, again)?;
            if let Action::Branch { choices, .. } = self.action_mut(again) {
                *choices = or_end(next);
            }
            if required > 0 {
                required -= 1;
            } else if sub.properties().minimum_len().is_some_and(|bytes| bytes > 0) {
                next = again;
            } else {
                next = self.branch(or_end(next))?;
            }
        }
        (0..required).try_fold(next, |next, _| self.part(sub, next))
    }

    fn action_mut(&mut self, place: Place) -> &mut Action {
        &mut self.program.instructions[usize::from(place)].action
    }

    fn branch(&mut self, choices: Box<[Place]>) -> Compiled {
        let number = self.program.branches as u16;
        self.program.branches += 1;
        self.budget.hold(16 + size_of_val(&*choices))?;
        self.add(Action::Branch { number, choices }, ByteSet::default())
    }

    fn add(&mut self, action: Action, first: ByteSet) -> Compiled {
        self.count_part()?;
        let place = self.program.instructions.len() as Place;
        self.budget.push(&mut self.program.instructions, Instruction { action, first })?;
        Ok(place)
    }

    fn count_part(&mut self) -> Result<(), PatternError> {
        self.parts += 1;
        if self.parts > PARTS_MAX {
            return Err(invalid("too large: reduce the counts of its repetitions"));
        }
        Ok(self.budget.pay(PART_STEPS)?)
    }

    /// Gives instructions that read nothing the first bytes of their successors. Returns whether
    /// anything has changed. Only loops lead to later instructions, so a few rounds are enough.
    fn spread_first_bytes(&mut self) -> Result<bool, PatternError> {
        self.budget.pay(self.parts * 8)?;
        let instructions = &mut self.program.instructions;
        let mut has_changed = false;
        for place in 0..instructions.len() {
            let first_at = |place: &Place| instructions[usize::from(*place)].first;
            let first = match &instructions[place].action {
                Action::Look { look: Look::End, .. } => ByteSet::of(END),
                Action::Look { next, .. } | Action::Save { next, .. } => first_at(next),
                Action::Branch { choices, .. } => {
                    choices.iter().map(first_at).fold(ByteSet::default(), ByteSet::union)
                }
                Action::Byte { .. } | Action::Class { .. } | Action::Match => continue,
            };
            has_changed |= instructions[place].first != first;
            instructions[place].first = first;
        }
        Ok(has_changed)
    }
}

impl ByteSet {
    const ALL: ByteSet = ByteSet([u64::MAX; 4]);

    fn of(byte: u8) -> ByteSet {
        let mut set = ByteSet::default();
        set.insert(byte);
        set
    }

    fn insert(&mut self, byte: u8) {
        self.0[usize::from(byte / 64)] |= 1 << (byte % 64);
    }

    fn union(self, other: ByteSet) -> ByteSet {
        ByteSet(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }

    #[inline]
    pub fn contains(&self, byte: u8) -> bool {
        self.0[usize::from(byte / 64)] >> (byte % 64) & 1 == 1
    }
}

fn first_byte(character: char) -> u8 {
    character.encode_utf8(&mut [0; 4]).as_bytes()[0]
}
