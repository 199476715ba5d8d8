//! Leaves a ban the same in all cells, although two changes may reach them in different orders.
//!
//! Each call checks afterwards that its change holds in all cells or in none, and otherwise makes
//! it again. The call that ends last sees all changes.

use std::time::Duration;

/// How often a change is made while others undo it in some cells.
const ROUNDS_MAX: u32 = 5;
/// The pause before the next round is random, and at most this many times as long as the last.
const PAUSE_FACTOR_MAX: u32 = 2;

/// One call. It begins with its change in all cells.
#[derive(Debug, Default)]
pub struct Agreement {
    rounds: u32,
    is_checking: bool,
    total: Effect,
}

/// The answer of one cell.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Effect {
    pub closed: u64,
    /// There was a ban to lift.
    pub existed: bool,
    /// The answer to a check.
    pub holds: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Ask all cells whether the change holds.
    Check,
    /// Make the change again after this pause.
    Repeat(Duration),
    Agreed(Effect),
    /// The cells may differ.
    GiveUp,
}

impl Agreement {
    /// All cells have answered, which took this long since the last change began.
    pub fn on_answers(&mut self, answers: &[Effect], took: Duration, random: u8) -> Step {
        self.is_checking = !self.is_checking;
        if self.is_checking {
            self.rounds += 1;
            self.total.closed += answers.iter().map(|own| own.closed).sum::<u64>();
            self.total.existed |= answers.iter().any(|own| own.existed);
            Step::Check
        } else if answers.iter().all(|own| own.holds == answers[0].holds) {
            Step::Agreed(self.total)
        } else if self.rounds == ROUNDS_MAX {
            Step::GiveUp
        } else {
            Step::Repeat(took * PAUSE_FACTOR_MAX * u32::from(random) / u32::from(u8::MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::bans::tests::{ban, key};
    use crate::bans::{Ban, Bans};

    struct Call {
        change: Option<Ban>,
        agreement: Agreement,
        step: Step,
        answers: [Option<Effect>; 3],
    }

    impl Call {
        fn new(change: Option<Ban>) -> Call {
            Call {
                change,
                agreement: Agreement::default(),
                step: Step::Repeat(Duration::ZERO),
                answers: [None; 3],
            }
        }

        fn arrive(&mut self, cell: usize, bans: &mut Bans) {
            if self.answers[cell].is_some() {
                return;
            }
            let key = key("chat", "user ann");
            let mut effect = Effect::default();
            match (self.step, &self.change) {
                (Step::Repeat(_), Some(ban)) => bans.put(&key, ban.clone()).unwrap(),
                (Step::Repeat(_), None) => effect.existed = bans.lift(&key),
                (Step::Check, change) => effect.holds = bans.holds(&key, change.as_ref(), 0),
                (Step::Agreed(_) | Step::GiveUp, _) => return,
            }
            self.answers[cell] = Some(effect);
            if let Some(answers) = self.answers.into_iter().collect::<Option<Vec<_>>>() {
                self.step = self.agreement.on_answers(&answers, Duration::ZERO, 0);
                self.answers = [None; 3];
            }
        }
    }

    proptest! {
        #[test]
        fn cells_are_equal_once_all_calls_have_agreed(
            arrivals in prop::collection::vec((0..3_usize, 0..3_usize), 300),
        ) {
            let mut cells = <[Bans; 3]>::default();
            let mut calls = [Some(ban(0, 10)), Some(ban(0, 20)), None].map(Call::new);
            for (call, cell) in arrivals {
                calls[call].arrive(cell, &mut cells[cell]);
            }
            prop_assume!(calls.iter().all(|call| matches!(call.step, Step::Agreed(_))));
            prop_assert!(cells.iter().all(|bans| *bans == cells[0]));
        }
    }

    #[test]
    fn a_call_that_is_undone_in_each_round_gives_up() {
        let answers = [true, false].map(|holds| Effect { holds, ..Effect::default() });
        let mut agreement = Agreement::default();
        let steps =
            [(); 10].map(|()| agreement.on_answers(&answers, Duration::from_secs(1), u8::MAX));
        assert_eq!(steps[7..], [Step::Repeat(Duration::from_secs(2)), Step::Check, Step::GiveUp]);
    }
}
