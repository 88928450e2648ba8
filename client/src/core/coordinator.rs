//! The coordinator of an atomic append to several colors (I8): a pure state machine for its two-phase commit.
//! `Client::append_atomic` drives it.
//!
//! 1. All parts are appended at once, each conditional on the same decision. They are numbered like any append, but
//!    readers do not see them until their color has recorded the decision.
//! 2. When all parts are acknowledged, the coordinator proposes a commit at the decision's shard. The first decision
//!    recorded there is final. Only this client proposes a commit; a reader that has waited too long proposes an abort.
//! 3. Colors on the decision's shard know the decision from then on. Each of the other colors records it, and when all
//!    have, the decision is deleted.
//!
//! If a part fails, no commit is ever proposed, so the abort is known at once: the colors record it, and the decision's
//! shard stores nothing.
//!
//! The outcome is known as soon as the decision is. Step 3 only saves readers from asking for the decision themselves.

use flexlog_protocol::SeqNum;
use flexlog_protocol::api::Failure;

use super::AppendFailure;

/// Why an atomic append did not commit, or may not have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TogetherFailure {
    /// This part was not acknowledged, so no part commits.
    Part(usize, AppendFailure),
    /// A reader aborted it first, or the decision's session expired.
    Aborted,
    /// *Unknown*: the decision's shard has not answered.
    Unknown,
}

/// The driver's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Propose a decision at the decision's shard, and pass the result to [`Together::decided`].
    Decide {
        /// Whether to propose a commit rather than an abort.
        commit: bool,
    },
    /// There will be no commit: record the abort in each part's color, and call [`Together::resolved`].
    Abort,
    /// Record the decision in each color that is not on the decision's shard, and call [`Together::resolved`].
    Resolve {
        /// Whether the decision is a commit.
        commit: bool,
    },
    /// Delete the decision. This is the last step.
    Forget,
    /// Nothing is left to do.
    Nothing,
}

/// An append to several colors whose parts all have an outcome.
#[derive(Debug)]
pub struct Together {
    /// The first number of each part; `None` for a part that was not acknowledged.
    numbers: Vec<Option<SeqNum>>,
    step: Step,
    outcome: Option<Result<Vec<SeqNum>, TogetherFailure>>,
    /// Why the commit was refused, if it was.
    refusal: Option<Failure>,
}

impl Together {
    /// Starts from the outcomes of the parts, of which there is at least one.
    #[must_use]
    pub fn new(parts: Vec<Result<SeqNum, AppendFailure>>) -> Self {
        let numbers = parts.iter().map(|part| part.as_ref().ok().copied()).collect();
        let failed = parts.into_iter().enumerate().find_map(|(part, outcome)| Some((part, outcome.err()?)));
        match failed {
            None => Self { numbers, step: Step::Decide { commit: true }, outcome: None, refusal: None },
            Some((part, why)) => {
                let outcome = Some(Err(TogetherFailure::Part(part, why)));
                Self { numbers, step: Step::Abort, outcome, refusal: None }
            }
        }
    }

    /// The action to take now.
    #[must_use]
    pub fn step(&self) -> &Step {
        &self.step
    }

    /// The result for the caller, once it is known.
    #[must_use]
    pub fn outcome(&self) -> Option<&Result<Vec<SeqNum>, TogetherFailure>> {
        self.outcome.as_ref()
    }

    /// Reports whether the recorded decision is a commit; `None` if the request timed out.
    pub fn decided(&mut self, recorded: Option<bool>) {
        let Step::Decide { commit: asked } = self.step else { return };
        let outcome = match recorded {
            Some(true) => Ok(self.numbers.iter().flatten().copied().collect()),
            Some(false) => match self.refusal.take() {
                Some(why) => Err(TogetherFailure::Part(0, AppendFailure::NoSession(why))),
                None => Err(TogetherFailure::Aborted),
            },
            // The commit may or may not be recorded. Proposing an abort forces a decision, and returns it.
            None if asked => return self.step = Step::Decide { commit: false },
            None => Err(TogetherFailure::Unknown),
        };
        // An outcome never changes once it is set.
        self.outcome.get_or_insert(outcome);
        self.step = recorded.map_or(Step::Nothing, |commit| Step::Resolve { commit });
    }

    /// Reports that a member has refused the proposal. Another member may have accepted an earlier copy of it.
    pub fn refused(&mut self, why: Failure) {
        self.refusal = Some(why);
        self.decided(None);
    }

    /// The caller stops waiting. The remaining steps still run.
    pub fn give_up(&mut self) {
        self.outcome.get_or_insert(Err(TogetherFailure::Unknown));
    }

    /// Reports whether all colors have recorded the decision.
    pub fn resolved(&mut self, all: bool) {
        // An abort is kept until its session ends, to block a commit that is still in flight.
        self.step = if all && self.step == (Step::Resolve { commit: true }) { Step::Forget } else { Step::Nothing };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flexlog_protocol::Epoch;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed, TestError, TestRunner};

    use super::*;

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    fn appended() -> Together {
        Together::new(vec![Ok(n(3)), Ok(n(5))])
    }

    #[test]
    fn all_parts_commit_once_the_decision_is_recorded() {
        let mut together = appended();
        assert_eq!((together.step(), together.outcome()), (&Step::Decide { commit: true }, None));
        together.decided(Some(true));
        assert_eq!(together.outcome(), Some(&Ok(vec![n(3), n(5)])));
        assert_eq!(together.step(), &Step::Resolve { commit: true });
        together.resolved(true);
        assert_eq!(together.step(), &Step::Forget);
    }

    #[test]
    fn a_decision_is_kept_until_all_colors_have_noted_it() {
        let mut together = appended();
        together.decided(Some(true));
        together.resolved(false);
        assert_eq!(together.step(), &Step::Nothing);
    }

    #[test]
    fn a_failed_or_unacknowledged_part_aborts_all() {
        for why in [AppendFailure::Full, AppendFailure::Deadline] {
            let mut together = Together::new(vec![Ok(n(3)), Err(why.clone())]);
            assert_eq!(together.outcome(), Some(&Err(TogetherFailure::Part(1, why))));
            assert_eq!(together.step(), &Step::Abort);
            together.resolved(true);
            assert_eq!(together.step(), &Step::Nothing);
        }
    }

    #[test]
    fn somebody_else_may_have_decided() {
        let mut together = appended();
        together.decided(Some(false));
        assert_eq!(together.outcome(), Some(&Err(TogetherFailure::Aborted)));
        assert_eq!(together.step(), &Step::Resolve { commit: false });
    }

    #[test]
    fn after_a_timeout_the_decision_is_requested_again() {
        for recorded in [true, false] {
            for is_waited_for in [true, false] {
                let mut together = appended();
                together.decided(None);
                assert_eq!((together.step(), together.outcome()), (&Step::Decide { commit: false }, None));
                if !is_waited_for {
                    together.give_up();
                }
                together.decided(Some(recorded));
                let known = if recorded { Ok(vec![n(3), n(5)]) } else { Err(TogetherFailure::Aborted) };
                let unknown = Err(TogetherFailure::Unknown);
                assert_eq!(together.outcome(), Some(if is_waited_for { &known } else { &unknown }));
                assert_eq!(together.step(), &Step::Resolve { commit: recorded });
            }
        }
        let mut together = appended();
        together.decided(None);
        together.decided(None);
        assert_eq!((together.step(), together.outcome()), (&Step::Nothing, Some(&Err(TogetherFailure::Unknown))));
    }

    /// What the shards have recorded about one decision with two parts.
    #[derive(Default)]
    struct Shards {
        decision: Option<bool>,
        is_session_closed: bool,
        /// The stored parts, and the decision that their colors have recorded.
        parts: BTreeMap<usize, Option<bool>>,
        /// Notes that timed out and are still in flight.
        late: Vec<Step>,
    }

    impl Shards {
        /// The first part is on the decision's shard.
        fn decide(&mut self, commit: bool) -> bool {
            let recorded = match self.decision {
                Some(recorded) => recorded,
                None if self.is_session_closed => false,
                None => *self.decision.insert(commit),
            };
            self.resolve(0, recorded);
            recorded
        }

        fn resolve(&mut self, part: usize, commit: bool) {
            if let Some(noted) = self.parts.get_mut(&part) {
                noted.get_or_insert(commit);
            }
        }

        /// A reader that has waited for too long.
        fn meet(&mut self, part: usize) {
            let recorded = self.decide(false);
            self.resolve(part, recorded);
        }

        fn note(&mut self, step: &Step) -> Option<bool> {
            match step {
                Step::Decide { commit } => return Some(self.decide(*commit)),
                Step::Resolve { commit } => self.resolve(1, *commit),
                Step::Abort => (0..2).for_each(|part| self.resolve(part, false)),
                Step::Forget => self.decision = None,
                Step::Nothing => {}
            }
            None
        }
    }

    /// Runs two parts, each of which may be stored and may be acknowledged. Each step's note or answer may be lost, and
    /// readers and delayed notes interleave with the steps.
    fn run(parts: (u8, u8), choices: &[u8], forget_early: bool) -> Result<(), TestCaseError> {
        let mut shards = Shards::default();
        let outcome = |part: usize, kind: u8| match kind {
            0 => Err(AppendFailure::Full),
            1 | 2 => Err(AppendFailure::Deadline),
            _ => Ok(n(part as u32)),
        };
        let kinds = [parts.0, parts.1];
        // An unacknowledged part may be stored, now or later.
        let there = |kind: u8| kind >= 2;
        shards.parts = (0..2).filter(|part| there(kinds[*part])).map(|part| (part, None)).collect();
        let mut together = Together::new((0..2).map(|part| outcome(part, kinds[part])).collect());
        let mut choices = choices.iter().copied().chain(std::iter::repeat(255));
        while *together.step() != Step::Nothing {
            let choice = choices.next().unwrap_or(255);
            let step = together.step().clone();
            match choice {
                0..=40 => shards.meet(usize::from(choice % 2)),
                41..=48 => shards.is_session_closed = true,
                49 | 50 => together.give_up(),
                51..=80 if !shards.late.is_empty() => {
                    let late = shards.late.remove(usize::from(choice) % shards.late.len());
                    shards.note(&late);
                }
                _ => {
                    let (arrives, is_answered) = (choice % 4 != 1, choice % 4 > 1);
                    let said = if arrives { shards.note(&step) } else { None };
                    if !arrives {
                        shards.late.push(step.clone());
                    }
                    match step {
                        Step::Decide { .. } => together.decided(said.filter(|_| is_answered)),
                        Step::Resolve { .. } | Step::Abort => together.resolved(is_answered || forget_early),
                        Step::Forget | Step::Nothing => break,
                    }
                }
            }
        }
        for part in [0, 1] {
            shards.meet(part);
        }
        let noted: Vec<_> = shards.parts.values().map(|noted| *noted == Some(true)).collect();
        prop_assert!(noted.windows(2).all(|pair| pair[0] == pair[1]), "one color has it, the other has not: {noted:?}");
        match together.outcome() {
            Some(Ok(numbers)) => {
                prop_assert!(numbers.len() == 2 && noted == [true, true], "reported commit: {noted:?}")
            }
            Some(Err(TogetherFailure::Unknown)) => {}
            Some(Err(why)) => prop_assert!(!noted.contains(&true), "reported abort: {why:?}"),
            None => return Err(TestCaseError::fail("no outcome was reported")),
        }
        Ok(())
    }

    fn cases() -> impl Strategy<Value = ((u8, u8), Vec<u8>)> {
        ((0_u8..12, 0_u8..12), vec(any::<u8>(), 0..12))
    }

    proptest! {
        #![proptest_config(Config { cases: 20_000, ..Config::default() })]
        #[test]
        fn all_colors_have_it_or_none(case in cases()) {
            run(case.0, &case.1, false)?;
        }
    }

    /// The check above detects a coordinator that deletes the decision before all colors have recorded it.
    #[test]
    fn a_decision_deleted_too_early_is_detected() {
        let mut runner = TestRunner::new(Config {
            cases: 20_000,
            failure_persistence: None,
            rng_seed: RngSeed::Fixed(1),
            ..Config::default()
        });
        let found = runner.run(&cases(), |case| run(case.0, &case.1, true));
        let Err(TestError::Fail(why, _)) = found else { panic!("not found: {found:?}") };
        let why = why.to_string();
        assert!(why.contains("one color has it") || why.contains("reported commit"), "{why}");
    }
}
