//! Tests of the entries that the leader writes for commands and imported appends, and of its refusals.

use flexlog_protocol::transfer::Phase::{Closed, Closing, Dropped, Importing, Open};
use flexlog_protocol::transfer::{Command, Finish, HOLD_MICROS, Phase, PhaseChange, Placement, Scope};

use super::*;

fn enter(color: Color, attempt: u64, phase: Phase) -> Command {
    Command::Enter(PhaseChange { color, attempt, phase })
}

fn finish(color: Color, attempt: u64, own_end: SeqNum, end: SeqNum) -> Command {
    Command::Finish(Finish { color, attempt, own_end, end, next: Epoch(3), trim: None })
}

impl Rig {
    /// A serving leader whose log has `color` in `phase` of attempt 5, with numbers up to `end`.
    fn with(color: Color, phase: Phase, end: SeqNum) -> Self {
        let (phases, colors) =
            (vec![PhaseChange { color, attempt: 5, phase }], vec![ColorEnd::narrow(color, end, false)]);
        Self::recovered(&SealReport { phases, colors, ..report(&[], &[]) })
    }

    fn recovered(report: &SealReport) -> Self {
        let mut rig = Self::sealing();
        [A, B, C].into_iter().for_each(|member| _ = rig.receive(member, ToLeader::Sealed(Box::new(report.clone()))));
        rig.written();
        rig.seal(3);
        rig
    }

    /// Flushes, has all members acknowledge, and returns the bodies of the new entries.
    fn written(&mut self) -> Vec<Body> {
        let bodies = self.flush().into_iter().filter_map(|output| match output {
            Output::Member { to: A, message: LeaderEnvelope { message: ToMember::Entries { entries, .. }, .. } } => {
                Some(entries)
            }
            _ => None,
        });
        let bodies = bodies.flatten().map(|entry| entry.body.clone()).collect();
        self.ack_all(self.leader.status().last.0);
        bodies
    }

    fn command(&mut self, command: Command) -> Vec<Body> {
        self.receive(A, ToLeader::Command(command));
        self.written()
    }

    fn refuses(&mut self, command: Command) -> bool {
        self.receive(A, ToLeader::Command(command.clone()));
        let is_refused = self.flush().contains(&to(A, ToMember::Refused(command)));
        self.ack_all(self.leader.status().last.0);
        is_refused
    }

    fn import(&mut self, color: Color, seq: u64, after: SeqNum, first: SeqNum) -> Vec<Body> {
        self.receive(A, ToLeader::Placed { token: token(seq), color, placement: Placement { after, first } });
        self.stage_on_all(&[staged(color, seq, 1)]);
        self.written()
    }
}

fn numbered(color: Color, seq: u64, first: SeqNum) -> Body {
    Body::Assign(vec![Assign::one(token(seq), color, first, 1)])
}

#[test]
fn a_change_of_phase_needs_the_phase_before_it_and_no_later_attempt() {
    let end = n(2, 4);
    let allowed = [
        (Importing, enter(RED, 5, Importing)),
        (Importing, enter(RED, 1, Dropped)),
        (Importing, finish(RED, 5, end, end)),
        (Open, finish(RED, 5, end, end)),
        (Open, enter(RED, 6, Closed)),
        (Closed, enter(RED, 5, Open)),
        (Closed, enter(RED, 1, Dropped)),
    ];
    for (phase, command) in allowed {
        assert!(!Rig::with(RED, phase, end).refuses(command.clone()), "{command:?} when {phase:?}");
    }
    let refused = [
        (Importing, enter(RED, 4, Importing)),
        (Importing, enter(RED, 6, Open)),
        (Importing, enter(RED, 6, Closed)),
        (Importing, finish(RED, 4, end, end)),
        (Importing, finish(RED, 5, n(2, 3), n(2, 3))),
        (Importing, Command::SetTags { color: RED, attempt: 4, tags: Vec::new() }),
        (Open, Command::SetTags { color: RED, attempt: 5, tags: Vec::new() }),
        (Open, enter(RED, 6, Importing)),
        (Open, enter(RED, 5, Closed)),
        (Open, enter(RED, 6, Closing)),
        (Open, enter(RED, 6, Dropped)),
        (Closed, enter(RED, 4, Open)),
        (Dropped, enter(RED, 6, Open)),
    ];
    for (phase, command) in refused {
        assert!(Rig::with(RED, phase, end).refuses(command.clone()), "{command:?} when {phase:?}");
    }
}

#[test]
fn a_color_is_closed_or_dropped_only_after_its_staged_appends_are_numbered() {
    for phase in [Closed, Dropped] {
        let mut rig = Rig::with(RED, Closing, n(3, 0));
        rig.stage_on_all(&[staged(RED, 1, 1)]);
        assert_eq!(rig.command(enter(RED, 5, phase)), []);
        rig.input(grant(1, RED, n(3, 0), 1, None));
        assert_eq!(rig.written(), [numbered(RED, 1, n(3, 0))]);
        assert_eq!(rig.written()[0], Body::Command(enter(RED, 5, phase)));
    }
}

#[test]
fn a_color_is_dropped_before_it_is_trimmed() {
    let written = Rig::with(RED, Closed, n(2, 4)).command(enter(RED, 5, Dropped));
    assert_eq!(written, [Body::Command(enter(RED, 5, Dropped)), Body::Trim { color: RED, upto: n(2, 3) }]);
}

#[test]
fn an_append_that_comes_while_a_color_is_closed_is_numbered_when_it_opens() {
    let mut rig = Rig::with(RED, Closed, n(2, 4));
    rig.stage_on_all(&[staged(RED, 1, 1)]);
    assert!(!rig.flush().contains(&order(1, RED, 1)));
    rig.receive(A, ToLeader::Command(enter(RED, 5, Open)));
    assert!(rig.flush().contains(&order(1, RED, 1)));
}

#[test]
fn a_closed_color_has_no_tail() {
    let mut rig = Rig::with(RED, Closed, n(2, 4));
    rig.receive(A, ToLeader::TailAsk { ask: 7, color: RED });
    rig.flush();
    rig.input(Input::Parent(FromParent::Tails { round: 1, tails: vec![(RED, n(9, 0), Some(n(2, 4)))] }));
    assert_eq!([A, B, C].map(|member| rig.receive(member, ToLeader::Confirmed { round: 1 })).concat(), []);
    assert_eq!(rig.written(), []);
}

#[test]
fn the_stable_of_a_closed_color_stays_at_its_end_until_it_opens() {
    let mut rig = Rig::with(WIDE, Closed, n(2, 4));
    let stable = |upto| to(A, ToMember::Stable { upto: vec![(WIDE, upto)], commit: Lsn(11) });
    rig.input(Input::Parent(FromParent::Stable(vec![(WIDE, n(9, 0))])));
    assert!(rig.flush().contains(&stable(n(2, 4))));
    rig.receive(A, ToLeader::Command(enter(WIDE, 5, Open)));
    assert!(rig.flush().contains(&stable(n(9, 0))));
}

#[test]
fn an_imported_append_continues_at_its_colors_end() {
    let mut rig = Rig::with(RED, Importing, n(2, 4));
    assert_eq!(rig.import(RED, 1, n(2, 5), n(2, 5)), [], "the one before it is missing");
    assert_eq!(rig.import(RED, 2, n(2, 4), n(2, 3)), []);
    assert_eq!(rig.import(RED, 3, n(2, 4), n(2, 6)), [lost(4, 2), numbered(RED, 3, n(2, 6))]);
}

/// A leader that recovers an import whose last entry is an epoch end.
fn ended(color: Color, end: SeqNum) -> Rig {
    Rig::recovered(&SealReport {
        phases: vec![PhaseChange { color, attempt: 5, phase: Importing }],
        colors: vec![ColorEnd::narrow(color, n(1, 4), false)],
        ..report(&[entry(11, 2, Body::EpochEnd { color, end, next: Epoch(2) })], &[])
    })
}

#[test]
fn nothing_is_imported_into_an_epoch_that_has_ended() {
    let mut rig = ended(RED, n(1, 4));
    assert_eq!(rig.import(RED, 1, n(1, 4), n(1, 4)), []);
    assert_eq!(rig.import(RED, 2, n(1, 4), n(2, 0)).pop(), Some(numbered(RED, 2, n(2, 0))));
}

#[test]
fn an_interrupted_finish_can_be_repeated() {
    let mut rig = ended(WIDE, n(1, 9));
    assert_eq!(rig.import(WIDE, 1, n(1, 9), n(1, 9)), []);
    assert!(rig.refuses(finish(WIDE, 5, n(1, 4), n(1, 8))));
    assert!(!rig.refuses(finish(WIDE, 5, n(1, 4), n(1, 9))));
}

#[test]
fn numbers_that_were_imported_before_a_failover_do_not_hold_back_the_stable_mark() {
    let own = vec![Range { first: n(1, 0), count: 4 }];
    let mut rig = Rig::recovered(&SealReport {
        phases: vec![PhaseChange { color: WIDE, attempt: 5, phase: Importing }],
        colors: vec![ColorEnd { own, ..ColorEnd::narrow(WIDE, n(1, 4), false) }],
        ..report(&[], &[])
    });
    assert!(!rig.refuses(finish(WIDE, 5, n(1, 4), n(1, 9))));
    let colors = vec![ColorEnd::narrow(WIDE, n(1, 9), true)];
    assert_eq!(rig.seal(4)[0], Output::Parent(ToParent::Sealed { by: by(4), nth: 0, colors, missing: [].into() }));
}

#[test]
fn a_hold_delays_numbering_until_its_snapshot_or_deadline() {
    let snapshot = |id| Command::Snapshot { id, scope: Scope::All, is_held: true };
    let mut rig = Rig::serving();
    assert!(!rig.refuses(Command::Hold(1)) && rig.refuses(Command::Hold(2)) && rig.refuses(snapshot(2)));
    rig.stage_on_all(&[staged(RED, 1, 1)]);
    assert!(!rig.flush().contains(&order(1, RED, 1)));
    rig.receive(A, ToLeader::Command(snapshot(1)));
    assert!(rig.flush().contains(&order(1, RED, 1)));
    assert!(!rig.refuses(Command::Hold(3)));
    rig.now = rig.now.after(HOLD_MICROS);
    rig.input(Input::Tick);
    assert!(rig.refuses(snapshot(3)));
}

#[test]
fn appends_to_a_forgotten_color_are_neither_awaited_nor_numbered() {
    let forget = Command::Enter(PhaseChange::forget(RED));
    let mut writer = Rig::with(RED, Dropped, n(2, 4));
    writer.receive(A, ToLeader::Persisted(vec![staged(RED, 1, 1)]));
    assert_eq!(writer.command(forget.clone()), [Body::Command(forget.clone())]);

    // Only one member has not learned that the entry is committed.
    let behind = report(&[entry(11, 2, Body::Command(forget))], &[staged(RED, 1, 1)]);
    let ahead = SealReport { last: behind.last, commit: Lsn(11), ..report(&[], &[]) };
    let mut successor = Rig::sealing();
    for (member, report) in [(A, ahead.clone()), (B, behind), (C, ahead)] {
        successor.receive(member, ToLeader::Sealed(Box::new(report)));
    }
    successor.written();
    successor.seal(3);

    for mut rig in [writer, successor] {
        rig.flush();
        assert_eq!(rig.leader.status().pending, 0);
        rig.stage_on_all(&[staged(RED, 1, 1), staged(BLUE, 2, 1)]);
        assert_eq!(rig.flush(), [order(1, BLUE, 1)]);
        let written = [enter(RED, 5, Dropped), Command::Enter(PhaseChange::forget(RED))];
        assert_eq!(rig.command(enter(RED, 5, Dropped)), written.map(Body::Command));
    }
}

#[test]
fn a_stale_release_delays_its_color_until_the_next_check_or_a_deadline() {
    let release = |checked_at| {
        let tags = vec![flexlog_protocol::Tag::new("a").unwrap(); Command::MAX_TAGS + 1];
        ToLeader::Release(flexlog_protocol::quota::Release { ask: 1, color: RED, tags, checked_at })
    };
    let outcome = |is_written, last| to(A, ToMember::ReleaseOutcome { ask: 1, is_written, last });
    for is_checked_again in [true, false] {
        let mut rig = Rig::with(RED, Open, n(3, 0));
        let before = rig.leader.status().last;
        rig.stage_on_all(&[staged(RED, 1, 1)]);
        rig.flush();
        rig.input(grant(1, RED, n(3, 0), 1, None));
        rig.receive(A, release(before));
        assert!(rig.flush().contains(&outcome(false, before.next())));
        rig.stage_on_all(&[staged(RED, 2, 1)]);
        assert!(!rig.flush().contains(&order(2, RED, 1)));
        if is_checked_again {
            rig.receive(A, release(before.next()));
        } else {
            rig.now = rig.now.after(50_000);
            rig.input(Input::Tick);
        }
        let outputs = rig.flush();
        assert!(outputs.contains(&order(2, RED, 1)));
        assert_eq!(outputs.contains(&outcome(true, Lsn(before.0 + 3))), is_checked_again);
    }
}

#[test]
fn removals_stay_below_the_end_and_leave_space_for_appends() {
    let written = |phase, end| {
        let mut rig = Rig::with(RED, phase, n(3, end));
        let before = rig.leader.status().last;
        let ranges = (0..2000).map(|at| n(3, 2 * at)..n(3, 2 * at + 1)).collect();
        rig.receive(A, ToLeader::Remove { color: RED, ranges });
        rig.flush();
        rig.leader.status().last.0 - before.0
    };
    assert_eq!([written(Open, 10), written(Open, 4000), written(Closed, 10)], [5, 512, 0]);
}
