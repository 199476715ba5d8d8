//! Implements the JSON Schema keyword `pattern`, with a search whose work is charged to a
//! [`Meter`], in *steps*. It replaces the search of the `jsonschema` crate ("the library").
//!
//! The library can limit a pattern's size, but cannot stop a search or report its work. Charging
//! the worst case, length times size, would reject valid messages: `^(\w+ ){1,5000}$` has over ten
//! thousand states, of which a search needs only a few at a time.
//!
//! A pattern is compiled to an NFA. A search takes time in proportion to the text and to the
//! *width*: the number of NFA states that are active together. A DFA is faster, because each of its
//! states stands for one such set, but it can be huge. So there are three ways to search:
//!
//! 1. Most patterns have a small DFA, which is built completely when they are compiled: a
//!    [`PatternTable`].
//! 2. For the others, a search builds the part of the DFA that it needs, and is charged for that.
//!    The part lasts for one message, because the charges must not depend on earlier messages.
//! 3. A DFA cannot decide a *Unicode boundary* in a text that is not ASCII. The NFA is then
//!    simulated directly. `\b` covers only ASCII, so these boundaries are Rust's `\<`, `\>` and
//!    `\b{…}`. The library accepts them where it does not check a pattern's syntax, as in
//!    `patternProperties`.
//!
//! The library still searches for the patterns of `patternProperties` itself. For these, this
//! module only estimates the time and the memory.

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

use crate::model::brackets::escape_first_brackets;
use crate::model::meter::Meter;
use crate::model::metered::{Metered, MeteredJson};
use crate::model::pattern_table::{PatternTable, active_states};

/// The memory that a pattern may take beyond its limit, for each byte of its source. So a pattern
/// without repetitions always fits.
const BYTES_PER_SOURCE_BYTE: usize = 64;
/// How many bytes of text a DFA searches in one step.
const TEXT_BYTES_PER_STEP: usize = 4;
/// How many bytes of a DFA can be built in one step.
const MEMORY_BYTES_PER_STEP: usize = 2;
/// The fixed cost of a search.
const SEARCH_STEPS: usize = 2;
/// The fixed cost of a search by the library.
const LIBRARY_SEARCH_STEPS: usize = 4;
/// How many NFA states can be prepared for a simulation in one step.
const PREPARED_STATES_PER_STEP: usize = 8;
/// The estimated memory of any pattern, besides its source and its compiled form.
const PATTERN_OVERHEAD_BYTES: usize = 2048;
/// The memory of all DFAs that one validation builds. Beyond it, states are dropped and built
/// again.
const BUILT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The cost of building a transition, besides one step for each active state.
const TRANSITION_STEPS: usize = 16;
/// The cost of an assertion such as `\<`, which looks up two characters.
const ASSERTION_STEPS: usize = 3;
/// The least memory of a pattern that the library compiles itself, with the caches of several
/// threads.
const LIBRARY_BYTES_MIN: usize = 256 * 1024;
/// Besides `LIBRARY_BYTES_MIN`, the library's form of a pattern takes this multiple of
/// [`Pattern::bytes`].
const LIBRARY_MULTIPLE: usize = 8;

/// The patterns of one schema. Each is compiled once.
#[derive(Clone)]
pub(super) struct Patterns {
    /// The memory limit of each pattern.
    bytes_max: usize,
    /// The patterns by their source. `None` stands for one that cannot be compiled.
    compiled: Arc<Mutex<BTreeMap<Box<str>, Option<Arc<Pattern>>>>>,
}

/// A compiled regular expression.
pub(super) struct Pattern {
    source: Box<str>,
    matcher: Matcher,
}

enum Matcher {
    /// A pattern such as `^[a-z]{1,5000}$`, which only counts characters of one class.
    Class(RepeatedClass),
    Automaton(Box<Automaton>),
}

/// The forms in which a general pattern can be searched.
struct Automaton {
    /// The lazy DFA, whose states are built during a search.
    dfa: DFA,
    /// The complete DFA, unless it is too large.
    table: Option<PatternTable>,
}

/// The partial DFAs that one validation has built, except the one that is in use.
#[derive(Default)]
pub(super) struct PartialDfas {
    /// The DFAs, by the address of their pattern.
    built: BTreeMap<usize, Box<PartialDfa>>,
    /// The memory of these DFAs.
    bytes: usize,
}

/// The states of one pattern's lazy DFA that a validation has built so far.
struct PartialDfa {
    cache: Cache,
    /// An upper bound for the largest set of active states so far. A set takes at least a byte for
    /// each state.
    width: usize,
}

impl Patterns {
    pub(super) fn new(bytes_max: usize) -> Patterns {
        Patterns { bytes_max, compiled: Arc::default() }
    }

    /// Compiles a pattern, or finds it among those compiled before. Returns `None` if it is
    /// invalid, unsupported or too large.
    pub(super) fn compile(&self, source: &str) -> Option<Arc<Pattern>> {
        self.compiled
            .lock()
            .entry(source.into())
            .or_insert_with(|| Pattern::compile(source, self.bytes_max).map(Arc::new))
            .clone()
    }

    /// Creates the validator for one occurrence of the keyword `pattern`.
    pub(super) fn keyword(
        &self,
        source: &Value,
    ) -> Result<Box<dyn for<'a> Keyword<'a, MeteredJson>>, ValidationError<'static>> {
        match source.as_str().and_then(|source| self.compile(source)) {
            Some(pattern) => Ok(Box::new(pattern)),
            None => Err(ValidationError::custom(format!(r#"{source} is not a "regex""#))),
        }
    }

    /// Returns one of the patterns so far in which a class begins with `]`.
    pub(super) fn find_unescaped_bracket(&self) -> Option<Box<str>> {
        let compiled = self.compiled.lock();
        compiled.keys().find(|source| escape_first_brackets(source) != ***source).cloned()
    }

    /// Estimates the memory of all patterns.
    pub(super) fn bytes(&self) -> usize {
        let compiled = self.compiled.lock();
        compiled.values().flatten().map(|pattern| pattern.bytes() + pattern.table_bytes()).sum()
    }
}

impl Pattern {
    fn compile(source: &str, bytes_max: usize) -> Option<Pattern> {
        let translated = jsonschema_regex::to_standard_regex(source).ok()?;
        let bytes_max = bytes_max + source.len() * BYTES_PER_SOURCE_BYTE;
        // Some patterns have an equivalent form that is cheaper to search.
        let matcher = match jsonschema_regex::search_form(source, &translated) {
            Some(Search::RepeatedClass(class)) => Matcher::Class(class),
            Some(Search::Collapsed(shorter)) => compile_automaton(&shorter, bytes_max)?,
            None => compile_automaton(&translated, bytes_max)?,
        };
        Some(Pattern { source: source.into(), matcher })
    }

    /// Estimates the memory of one place in the schema at which the library searches for this
    /// pattern by itself.
    pub(super) fn library_bytes(&self) -> usize {
        let is_literal = jsonschema_regex::analyze_pattern(&self.source).is_some();
        match self.matcher {
            Matcher::Automaton(_) if !is_literal => {
                LIBRARY_BYTES_MIN + LIBRARY_MULTIPLE * self.bytes()
            }
            Matcher::Automaton(_) | Matcher::Class(_) => self.bytes(),
        }
    }

    /// The memory of the pattern without its table.
    fn bytes(&self) -> usize {
        let compiled = match &self.matcher {
            Matcher::Class(_) => size_of::<Pattern>() + self.source.len() * BYTES_PER_SOURCE_BYTE,
            // The NFA's vectors may have grown to twice their length.
            Matcher::Automaton(automaton) => {
                size_of::<Automaton>() + 2 * automaton.dfa.get_nfa().memory_usage()
            }
        };
        PATTERN_OVERHEAD_BYTES + self.source.len() + compiled
    }

    fn table(&self) -> Option<&PatternTable> {
        match &self.matcher {
            Matcher::Class(_) => None,
            Matcher::Automaton(automaton) => automaton.table.as_ref(),
        }
    }

    fn table_bytes(&self) -> usize {
        self.table().map_or(0, PatternTable::bytes)
    }

    /// The most states that can be active together, if that is known without a text.
    pub(super) fn width_max(&self) -> Option<usize> {
        match &self.matcher {
            Matcher::Class(_) => Some(1),
            Matcher::Automaton(automaton) => automaton.table.as_ref()?.width_max(),
        }
    }

    /// Charges for the worst case of a search by the library. That depends on the width for this
    /// text, so this first searches the text itself, and charges for that too.
    pub(super) fn charge_slowest_search(&self, text: &str, meter: &Meter<'_>) {
        meter.charge(SEARCH_STEPS + text.len() / TEXT_BYTES_PER_STEP);
        let (_, width) = self.search(text, meter);
        meter.charge(library_steps(text, width));
    }

    /// Whether the pattern matches. The table decides if it can.
    fn is_match(&self, text: &str, meter: &Meter<'_>) -> bool {
        meter.charge(SEARCH_STEPS + text.len() / TEXT_BYTES_PER_STEP);
        match self.table().and_then(|table| table.is_match(text)) {
            Some(is_match) => is_match,
            None => {
                let (is_match, _) = self.search(text, meter);
                is_match
            }
        }
    }

    /// Searches without the table. Returns whether the pattern matches, and an upper bound for the
    /// width.
    fn search(&self, text: &str, meter: &Meter<'_>) -> (bool, usize) {
        let Automaton { dfa, .. } = match &self.matcher {
            Matcher::Class(class) => return (class.is_match(text), 1),
            Matcher::Automaton(automaton) => &**automaton,
        };

        let partial_dfas = &mut *meter.searches.borrow_mut();
        let key = std::ptr::from_ref(self).addr();
        let mut partial = partial_dfas.take(key).unwrap_or_else(|| {
            let cache = dfa.create_cache();
            meter.charge(TRANSITION_STEPS + cache.memory_usage() / MEMORY_BYTES_PER_STEP);
            Box::new(PartialDfa { cache, width: 0 })
        });

        let is_match = partial.search(dfa, text, meter, partial_dfas);
        let width = partial.width;
        partial_dfas.put(key, partial);
        match is_match {
            Some(is_match) => (is_match, width),
            None => search_without_dfa(dfa.get_nfa(), text, meter),
        }
    }
}

impl PartialDfas {
    /// Removes a pattern's DFA while it is in use.
    fn take(&mut self, key: usize) -> Option<Box<PartialDfa>> {
        let built = self.built.remove(&key)?;
        self.bytes -= built.cache.memory_usage();
        Some(built)
    }

    /// Stores a pattern's DFA after a search.
    fn put(&mut self, key: usize, built: Box<PartialDfa>) {
        self.evict_for(&built);
        self.bytes += built.cache.memory_usage();
        self.built.insert(key, built);
    }

    /// Drops all DFAs if they leave too little memory for the one that is in use.
    fn evict_for(&mut self, in_use: &PartialDfa) {
        if self.bytes + in_use.cache.memory_usage() > BUILT_BYTES_MAX {
            *self = PartialDfas::default();
        }
    }
}

impl PartialDfa {
    /// Searches the text, and builds the missing states. Returns whether the pattern matches, or
    /// `None` if the pattern has a Unicode boundary and the text is not ASCII.
    fn search(
        &mut self,
        dfa: &DFA,
        text: &str,
        meter: &Meter<'_>,
        others: &mut PartialDfas,
    ) -> Option<bool> {
        let input = Input::new(text);
        let mut state =
            self.build(dfa, meter, |cache| dfa.start_state_forward(cache, &input).ok())?;
        for byte in text.bytes() {
            // A tagged state ends the search: it is a match, a dead end, or a reason to quit.
            if state.is_tagged() {
                break;
            }
            let cached = dfa.next_state_untagged(&self.cache, state, byte);
            state = if cached.is_unknown() {
                meter.charge(TRANSITION_STEPS + self.width);
                others.evict_for(self);
                self.build(dfa, meter, |cache| dfa.next_state(cache, state, byte).ok())?
            } else {
                cached
            };
        }
        if !state.is_tagged() {
            state = self.build(dfa, meter, |cache| dfa.next_eoi_state(cache, state).ok())?;
        }
        if state.is_quit() { None } else { Some(state.is_match()) }
    }

    /// Takes a transition, and charges for the state that it may add to the DFA.
    fn build(
        &mut self,
        dfa: &DFA,
        meter: &Meter<'_>,
        transition: impl FnOnce(&mut Cache) -> Option<LazyStateID>,
    ) -> Option<LazyStateID> {
        let bytes_before = self.cache.memory_usage();
        let state = transition(&mut self.cache);
        let added_bytes = self.cache.memory_usage().saturating_sub(bytes_before);
        self.width = self.width.max(active_states(dfa, added_bytes));
        meter.charge(added_bytes / MEMORY_BYTES_PER_STEP);
        state
    }
}

impl<'a> Keyword<'a, MeteredJson> for Arc<Pattern> {
    fn is_valid(&self, Metered { value, meter }: Metered<'a>) -> bool {
        meter.on_look();
        value.as_str().is_none_or(|text| self.is_match(text, meter))
    }

    fn validate(&self, instance: Metered<'a>) -> Result<(), ValidationError<'a>> {
        if self.is_valid(instance) {
            return Ok(());
        }
        Err(ValidationError::custom(format!(r#"value does not match "{}""#, self.source)))
    }
}

/// Compiles a pattern to automata. Returns `None` if it is invalid or too large.
fn compile_automaton(source: &str, bytes_max: usize) -> Option<Matcher> {
    // `\B` also holds between the bytes of one character, where no match may start.
    let source =
        if source.contains(r"(?-u:\B)") { &format!(r"\A(?s:.)*?(?:{source})") } else { source };
    let config = thompson::Config::new().which_captures(WhichCaptures::None);
    let nfa =
        NFA::compiler().configure(config.nfa_size_limit(Some(bytes_max))).build(source).ok()?;

    let config = DFA::config()
        .unicode_word_boundary(true)
        .cache_capacity(BUILT_BYTES_MAX)
        .skip_cache_capacity_check(true);
    let dfa = DFA::builder().configure(config).build_from_nfa(nfa).ok()?;

    // `bytes_max` also limits the time for building the table. The patterns of one deployed
    // definition share a memory limit, so that limits their total time, too. In a definition from a
    // node's files, each pattern has its own limit.
    let table = PatternTable::build(&dfa, bytes_max / MEMORY_BYTES_PER_STEP);
    Some(Matcher::Automaton(Box::new(Automaton { dfa, table })))
}

/// The charge for a search by the library, which may follow `width` states for each byte.
pub(super) fn library_steps(text: &str, width: usize) -> usize {
    LIBRARY_SEARCH_STEPS + text.len() * width / TEXT_BYTES_PER_STEP
}

/// Simulates the NFA, by following all active states for each byte.
///
/// Returns whether the pattern matches, and the largest number of active states.
fn search_without_dfa(nfa: &NFA, text: &str, meter: &Meter<'_>) -> (bool, usize) {
    meter.charge(TRANSITION_STEPS + nfa.states().len() / PREPARED_STATES_PER_STEP);
    // For each state: the last position in the text at which it was visited.
    let mut visited_at = vec![usize::MAX; nfa.states().len()];
    let mut active = Vec::new();
    let mut active_after_byte = Vec::new();
    let mut width = 0;

    for at in 0..=text.len() {
        let byte = text.as_bytes().get(at).copied();
        // A match may begin at any character.
        if text.is_char_boundary(at) {
            active.push(nfa.start_anchored());
        }

        // Follow the active states. A transition that consumes no byte adds its target to `active`
        // at once.
        let mut visits = 0;
        while let Some(id) = active.pop() {
            visits += 1;
            if visited_at[id.as_usize()] == at {
                continue;
            }
            visited_at[id.as_usize()] = at;
            match nfa.state(id) {
                State::ByteRange { trans } => {
                    if byte.is_some_and(|byte| trans.matches_byte(byte)) {
                        active_after_byte.push(trans.next);
                    }
                }
                State::Sparse(transitions) => {
                    active_after_byte.extend(byte.and_then(|byte| transitions.matches_byte(byte)));
                }
                State::Dense(transitions) => {
                    active_after_byte.extend(byte.and_then(|byte| transitions.matches_byte(byte)));
                }
                State::Look { look, next } => {
                    meter.charge(ASSERTION_STEPS);
                    if nfa.look_matcher().matches(*look, text.as_bytes(), at) {
                        active.push(*next);
                    }
                }
                State::Union { alternates } => active.extend(alternates),
                State::BinaryUnion { alt1, alt2 } => active.extend([alt1, alt2]),
                State::Capture { next, .. } => active.push(*next),
                State::Fail => (),
                State::Match { .. } => return (true, width.max(visits)),
            }
        }

        meter.charge(1 + visits);
        width = width.max(visits);
        std::mem::swap(&mut active, &mut active_after_byte);
    }
    (false, width)
}
