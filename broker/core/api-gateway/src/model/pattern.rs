//! The keyword `pattern`, with a search whose work can be counted.
//!
//! A search takes time in proportion to the text and to the states of the pattern that are active
//! together. Usual patterns have few, and keep returning to the same sets of them. So the search
//! builds a DFA as it goes, and is charged for what it builds. The DFA lasts for one message.

use std::collections::BTreeMap;
use std::sync::Arc;

use jsonschema::{Keyword, ValidationError};
use jsonschema_regex::{RepeatedClass, Search};
use posthorn_types::sync::Mutex;
use regex_automata::Input;
use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, NFA, State, WhichCaptures};
use serde_json::Value;

use crate::model::meter::Meter;
use crate::model::metered::{Metered, MeteredJson};

/// Beyond the limit, so that a pattern without repetitions always fits.
const BYTES_PER_SOURCE_BYTE: usize = 64;
const TEXT_BYTES_PER_STEP: usize = 4;
/// So the limit of steps also limits the memory of all DFAs.
const MEMORY_BYTES_PER_STEP: usize = 2;
/// For a new transition, besides its states.
const TRANSITION_STEPS: usize = 16;
/// For `\b`, which looks up two characters.
const LOOK_STEPS: usize = 3;
/// The library's own form of a pattern, with the caches of several threads.
const LIBRARY_BYTES_MIN: usize = 256 * 1024;
const LIBRARY_MULTIPLE: usize = 8;

/// The patterns of one schema. Each is compiled once.
#[derive(Clone)]
pub(super) struct Patterns {
    bytes_max: usize,
    compiled: Arc<Mutex<BTreeMap<Box<str>, Option<Arc<Pattern>>>>>,
}

pub(super) struct Pattern {
    source: Box<str>,
    matcher: Matcher,
}

enum Matcher {
    /// Such as `^[a-z]{1,5000}$`, which only counts characters.
    Class(RepeatedClass),
    Automaton(Box<DFA>),
}

/// The DFAs of one validation, by the address of their pattern.
#[derive(Default)]
pub(super) struct Searches(BTreeMap<usize, Built>);

struct Built {
    cache: Cache,
    /// The largest set of active states so far. A set takes at least a byte for each.
    width: usize,
}

impl Patterns {
    pub(super) fn new(bytes_max: usize) -> Patterns {
        Patterns { bytes_max, compiled: Arc::default() }
    }

    /// Returns `None` for an invalid, unsupported or too large pattern.
    pub(super) fn compile(&self, source: &str) -> Option<Arc<Pattern>> {
        let compile = || Pattern::compile(source, self.bytes_max).map(Arc::new);
        self.compiled.lock().entry(source.into()).or_insert_with(compile).clone()
    }

    pub(super) fn keyword(
        &self,
        source: &Value,
    ) -> Result<Box<dyn for<'a> Keyword<'a, MeteredJson>>, ValidationError<'static>> {
        match source.as_str().and_then(|source| self.compile(source)) {
            Some(pattern) => Ok(Box::new(pattern)),
            None => Err(ValidationError::custom(format!(r#"{source} is not a "regex""#))),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.compiled.lock().values().flatten().map(|pattern| pattern.bytes()).sum()
    }
}

impl Pattern {
    fn compile(source: &str, bytes_max: usize) -> Option<Pattern> {
        let translated = jsonschema_regex::to_rust_regex(source).ok()?;
        let bytes_max = bytes_max + source.len() * BYTES_PER_SOURCE_BYTE;
        let matcher = match jsonschema_regex::search_form(source, &translated) {
            Some(Search::RepeatedClass(class)) => Matcher::Class(class),
            Some(Search::Collapsed(shorter)) => automaton(&shorter, bytes_max)?,
            None => automaton(&translated, bytes_max)?,
        };
        Some(Pattern { source: source.into(), matcher })
    }

    /// The memory of each place where the library searches for this pattern by itself.
    pub(super) fn library_bytes(&self) -> usize {
        let is_literal = jsonschema_regex::analyze_pattern(&self.source).is_some();
        match self.matcher {
            Matcher::Automaton(_) if !is_literal => {
                LIBRARY_BYTES_MIN + LIBRARY_MULTIPLE * self.bytes()
            }
            Matcher::Automaton(_) | Matcher::Class(_) => self.bytes(),
        }
    }

    fn bytes(&self) -> usize {
        let compiled = match &self.matcher {
            Matcher::Class(_) => size_of::<Pattern>() + self.source.len() * BYTES_PER_SOURCE_BYTE,
            // Its lists may have grown to twice their length.
            Matcher::Automaton(dfa) => size_of::<DFA>() + 2 * dfa.get_nfa().memory_usage(),
        };
        2048 + self.source.len() + compiled
    }

    /// Charges for a search by the library, which may follow each active state for each byte.
    pub(super) fn charge_slowest_search(&self, text: &str, meter: &Meter<'_>) {
        let width = self.search(text, meter).1;
        meter.charge(4 + text.len() * width / TEXT_BYTES_PER_STEP);
    }

    /// Returns whether the pattern matches, and how many states may be active together.
    fn search(&self, text: &str, meter: &Meter<'_>) -> (bool, usize) {
        meter.charge(2 + text.len() / TEXT_BYTES_PER_STEP);
        let dfa = match &self.matcher {
            Matcher::Class(class) => return (class.is_match(text), 1),
            Matcher::Automaton(dfa) => dfa,
        };
        let Searches(searches) = &mut *meter.searches.borrow_mut();
        let built = searches.entry(std::ptr::from_ref(self).addr()).or_insert_with(|| {
            let cache = dfa.create_cache();
            meter.charge(TRANSITION_STEPS + cache.memory_usage() / MEMORY_BYTES_PER_STEP);
            Built { cache, width: 0 }
        });
        match built.search(dfa, text, meter) {
            Some(is_match) => (is_match, built.width),
            None => search_without_dfa(dfa.get_nfa(), text, meter),
        }
    }
}

impl Built {
    /// Returns `None` if the pattern has `\b`, and the text is not ASCII.
    fn search(&mut self, dfa: &DFA, text: &str, meter: &Meter<'_>) -> Option<bool> {
        let input = Input::new(text);
        let mut state =
            self.build(dfa, meter, |cache| dfa.start_state_forward(cache, &input).ok())?;
        for byte in text.bytes() {
            if state.is_tagged() {
                break;
            }
            let known = dfa.next_state_untagged(&self.cache, state, byte);
            state = if known.is_unknown() {
                meter.charge(TRANSITION_STEPS + self.width);
                self.build(dfa, meter, |cache| dfa.next_state(cache, state, byte).ok())?
            } else {
                known
            };
        }
        if !state.is_tagged() {
            state = self.build(dfa, meter, |cache| dfa.next_eoi_state(cache, state).ok())?;
        }
        (!state.is_quit()).then(|| state.is_match())
    }

    /// Takes a transition, which may add a state to the DFA.
    fn build(
        &mut self,
        dfa: &DFA,
        meter: &Meter<'_>,
        transition: impl FnOnce(&mut Cache) -> Option<LazyStateID>,
    ) -> Option<LazyStateID> {
        let before = self.cache.memory_usage();
        let state = transition(&mut self.cache);
        let added = self.cache.memory_usage().saturating_sub(before);
        let row = dfa.byte_classes().alphabet_len().next_power_of_two() * size_of::<LazyStateID>();
        // Each state also has a header, and entries in a list and a table.
        self.width = self.width.max(added.saturating_sub(row + 45));
        meter.charge(added / MEMORY_BYTES_PER_STEP);
        state
    }
}

impl<'a> Keyword<'a, MeteredJson> for Arc<Pattern> {
    fn is_valid(&self, Metered { value, meter }: Metered<'a>) -> bool {
        meter.on_look();
        value.as_str().is_none_or(|text| self.search(text, meter).0)
    }

    fn validate(&self, text: Metered<'a>) -> Result<(), ValidationError<'a>> {
        if self.is_valid(text) {
            return Ok(());
        }
        Err(ValidationError::custom(format!(r#"value does not match "{}""#, self.source)))
    }
}

fn automaton(source: &str, bytes_max: usize) -> Option<Matcher> {
    let config = thompson::Config::new().which_captures(WhichCaptures::None);
    let nfa =
        NFA::compiler().configure(config.nfa_size_limit(Some(bytes_max))).build(source).ok()?;
    // Only the meter limits the DFA.
    let config = DFA::config().unicode_word_boundary(true).cache_capacity(usize::MAX / 2);
    let dfa = DFA::builder().configure(config).build_from_nfa(nfa).ok()?;
    Some(Matcher::Automaton(Box::new(dfa)))
}

/// Follows all active states for each byte. Also returns their largest number.
fn search_without_dfa(nfa: &NFA, text: &str, meter: &Meter<'_>) -> (bool, usize) {
    meter.charge(TRANSITION_STEPS + nfa.states().len() / 8);
    let mut visited_at = vec![usize::MAX; nfa.states().len()];
    let mut active = Vec::new();
    let mut next = Vec::new();
    let mut width = 0;
    for at in 0..=text.len() {
        let byte = text.as_bytes().get(at).copied();
        if text.is_char_boundary(at) {
            active.push(nfa.start_anchored());
        }
        let mut count = 0;
        while let Some(id) = active.pop() {
            count += 1;
            if std::mem::replace(&mut visited_at[id.as_usize()], at) == at {
                continue;
            }
            match nfa.state(id) {
                State::ByteRange { trans } => {
                    next.extend(byte.filter(|byte| trans.matches_byte(*byte)).map(|_| trans.next));
                }
                State::Sparse(all) => next.extend(byte.and_then(|byte| all.matches_byte(byte))),
                State::Dense(all) => next.extend(byte.and_then(|byte| all.matches_byte(byte))),
                State::Look { look, next } => {
                    meter.charge(LOOK_STEPS);
                    if nfa.look_matcher().matches(*look, text.as_bytes(), at) {
                        active.push(*next);
                    }
                }
                State::Union { alternates } => active.extend(alternates),
                State::BinaryUnion { alt1, alt2 } => active.extend([alt1, alt2]),
                State::Capture { next, .. } => active.push(*next),
                State::Fail => (),
                State::Match { .. } => return (true, width.max(count)),
            }
        }
        meter.charge(1 + count);
        width = width.max(count);
        std::mem::swap(&mut active, &mut next);
    }
    (false, width)
}
