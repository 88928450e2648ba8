//! Slow and absent members, over many seconds.

use super::*;

const STEP_MICROS: u64 = 50_000;
const SECOND: u64 = 1_000_000;

/// Members A, B and C that answer probes at once, and everything else after their delays.
struct Run {
    /// In microseconds; `None` for a member that is absent once the leader serves.
    delays: [Option<u64>; 3],
    has_writes: bool,
    /// Turning this off plants a bug: the timeout is fixed, and no replica is on probation.
    adapts: bool,
}

impl Run {
    fn busy(millis: [u64; 3]) -> Self {
        Self { delays: millis.map(|millis| Some(millis * 1000)), has_writes: true, adapts: true }
    }

    /// The number of view changes and claims from a new leader's start on.
    fn changes(&self, seconds: u64) -> usize {
        let mut rig = Rig::sealing(&[A, B, C], 2);
        if self.adapts {
            rig.leader = rig.leader.with_fast_path(Some(A));
        }
        let mut outputs = Vec::from([A, B, C].map(|member| to(member, ToMember::Seal)));
        let mut answers = Vec::new();
        let mut changes = 0;
        for step in 0..seconds * SECOND / STEP_MICROS {
            for output in std::mem::take(&mut outputs) {
                match output {
                    Output::Member { to, message } => answers.extend(self.answer(&rig, to, message.message)),
                    Output::ChangeView { .. } => {
                        changes += 1;
                        outputs.extend(rig.input(Input::View(ViewOutcome::Applied)));
                        outputs.extend(rig.input(Input::Present(C)));
                    }
                    Output::ClaimAgain => changes += 1,
                    _ => {}
                }
            }
            let now = rig.now;
            for (_, from, answer) in answers.extract_if(.., |(at, ..)| *at <= now) {
                outputs.extend(rig.receive(from, answer));
            }
            if (step * STEP_MICROS).is_multiple_of(SECOND) {
                rig.leader.probe_members(now, &mut outputs);
            }
            if self.has_writes && (step * STEP_MICROS).is_multiple_of(5 * SECOND) {
                outputs.extend(rig.receive(A, ToLeader::OpenSession { nonce: Uuid::nil() }));
            }
            outputs.extend(rig.flush());
            outputs.extend(rig.wait(STEP_MICROS));
        }
        assert_eq!(rig.leader.status().phase, LeaderPhase::Serving);
        changes
    }

    fn answer(&self, rig: &Rig, member: ReplicaId, message: ToMember) -> Option<(Time, ReplicaId, ToLeader)> {
        let delay = self.delays[(member.0 - A.0) as usize];
        let delay = if rig.leader.status().phase == LeaderPhase::Serving { delay? } else { delay.unwrap_or(0) };
        let answer = match message {
            ToMember::Confirm { round } => return Some((rig.now, member, ToLeader::Confirmed { round })),
            ToMember::Seal => ToLeader::Sealed(Box::new(report(10))),
            ToMember::Learn { behind, .. } => ToLeader::Learned { upto: behind },
            ToMember::Entries { entries, .. } => ToLeader::Acked(entries.last()?.lsn),
            _ => return None,
        };
        Some((rig.now.after(delay), member, answer))
    }
}

#[test]
fn members_that_are_slow_together_keep_their_view() {
    for millis in [[1000, 1000, 2000], [0, 1000, 2000], [2500, 2500, 2500]] {
        let run = Run::busy(millis);
        assert_eq!([run.changes(20), run.changes(200)], [0, 0], "{millis:?}");
        assert!(Run { adapts: false, ..run }.changes(20) > 0, "{millis:?}");
    }
}

#[test]
fn a_member_that_keeps_stalling_stays_out() {
    // The entry that announces its return would be enough to stall it again.
    let run = Run { has_writes: false, ..Run::busy([0, 0, 1500]) };
    assert_eq!(run.changes(300), 1);
    assert!(Run { adapts: false, ..run }.changes(300) > 50);
}

#[test]
fn an_idle_shard_drops_only_an_absent_member() {
    let idle = Run { has_writes: false, ..Run::busy([0; 3]) };
    assert_eq!(idle.changes(40), 0);
    let absent = Run { delays: [Some(0), Some(0), None], ..idle };
    assert_eq!([absent.changes(4), absent.changes(40)], [1, 1]);
}

#[test]
fn dead_sources_are_dropped_instead_of_the_member_that_cannot_pull_from_them() {
    let mut rig = Rig::serving(&[A, B, C], 1);
    rig.stage_on(1, &[A, B]);
    rig.sources.clear();
    rig.flush();
    assert!(rig.wait(2 * REPLICA_TIMEOUT_MICROS).contains(&change(view(1, &[A, B, C]), view(2, &[C]))));
}

#[test]
fn requests_to_pull_stop_until_a_silent_member_answers() {
    let mut rig = Rig::serving(&[A, B], 2);
    rig.stage_on(1, &[A]);
    rig.flush();
    rig.wait(3 * REPLICA_TIMEOUT_MICROS);
    let sent = rig.pulls;
    rig.wait(60 * REPLICA_TIMEOUT_MICROS);
    assert_eq!(rig.pulls, sent);
    rig.receive(B, ToLeader::Confirmed { round: PROBE_ROUND });
    rig.wait(REPLICA_TIMEOUT_MICROS / 10);
    assert!(rig.pulls > sent);
}

#[test]
fn a_full_member_is_not_dropped_in_place_of_one_that_has_died_later() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.stage_on(1, &[A, C]);
    // B answers probes, but has no space for the append.
    rig.sources.push(B);
    rig.flush();
    assert_eq!(rig.wait(REPLICA_TIMEOUT_MICROS / 3), []);
    rig.sources.retain(|source| *source != C);
    let changes = rig.wait(3 * REPLICA_TIMEOUT_MICROS).into_iter().filter(|it| matches!(it, Output::ChangeView { .. }));
    assert_eq!(Vec::from_iter(changes), [change(view(1, &[A, B, C]), view(2, &[A, B]))]);
}

#[test]
fn a_leader_that_checks_late_drops_the_dead_source_and_not_the_member_that_pulls() {
    for delay in [60_000, 200_000, 400_000] {
        let mut rig = Rig::serving(&[A, B], 1);
        rig.stage_on(1, &[A]);
        rig.sources = vec![B];
        rig.flush();
        let first_change = (0..100).find_map(|_| {
            rig.now = rig.now.after(delay);
            rig.wait(1).into_iter().find(|it| matches!(it, Output::ChangeView { .. }))
        });
        assert_eq!(first_change, Some(change(view(1, &[A, B]), view(2, &[B]))), "a check every {delay} µs");
    }
}

#[test]
fn a_dead_member_is_dropped_although_a_full_one_stalls_too() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.stage_on(1, &[A]);
    rig.sources.push(B);
    rig.flush();
    assert_eq!(rig.wait(3 * REPLICA_TIMEOUT_MICROS), [change(view(1, &[A, B, C]), view(2, &[A, B]))]);
}
