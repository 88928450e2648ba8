//! A simulation of one shard in time, with a steady load and one faulty member: bounds on latency and on view changes.

use std::collections::BTreeMap;

use super::*;

const MILLISECOND: u64 = 1_000;
const SECOND: u64 = 1_000_000;
const SYNC_MICROS: u64 = 5 * MILLISECOND;
const LINK_MICROS: u64 = 100;
const FAULT_AT: Time = Time(30 * SECOND);

/// What is wrong with a replica, in milliseconds.
#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    Syncs(u64),
    /// Each way.
    Link(u64),
    /// The disk, or the whole process, stands still for this long in each second.
    DiskStalls(u64),
    Stalls(u64),
    /// One message in this many is retransmitted after 200 ms.
    Loss(u64),
}

enum Event {
    Write,
    Member(ReplicaId, ToLeader),
    ViewApplied,
}

struct Run {
    faulty: ReplicaId,
    fault: Fault,
    /// How long the fault lasts, and the whole run from its start.
    fault_micros: u64,
    micros: u64,
    write_every: u64,
    /// Every sync of every member takes up to this many microseconds longer, and one in a hundred ten times that.
    noise: u64,
    /// The delay each way between the leader and the members other than its anchor.
    distance: u64,
    view_change_micros: u64,
    /// Plants a bug: the leader has only its timeout.
    is_blind: bool,
}

#[derive(Debug, Default)]
struct Outcome {
    view_changes: usize,
    /// Of the writes since the fault began, in microseconds.
    latencies: Vec<u64>,
    members: Vec<ReplicaId>,
    slow: Option<ReplicaId>,
}

impl Outcome {
    fn mean(&self) -> u64 {
        self.latencies.iter().sum::<u64>() / self.latencies.len() as u64
    }
}

/// The state of a [`Run`].
struct Simulation<'a> {
    run: &'a Run,
    rig: Rig,
    events: BTreeMap<(Time, u64), Event>,
    random: u64,
    /// For each replica, the start and end of its latest sync, and when its latest message arrives.
    syncs: BTreeMap<ReplicaId, (Time, Time)>,
    arrivals: BTreeMap<(ReplicaId, bool), Time>,
    scheduled: u64,
    outcome: Outcome,
}

impl Run {
    fn lasting(faulty: ReplicaId, fault: Fault) -> Self {
        let micros = 600 * SECOND;
        Self {
            faulty,
            fault,
            fault_micros: u64::MAX,
            micros,
            write_every: 100 * MILLISECOND,
            noise: 0,
            distance: LINK_MICROS,
            view_change_micros: 2 * SYNC_MICROS,
            is_blind: false,
        }
    }

    fn play(&self) -> Outcome {
        let mut rig = Rig::serving(&[A, B, C], 2);
        if !self.is_blind {
            rig.leader = rig.leader.with_fast_path(Some(A));
        }
        let mut simulation = Simulation {
            run: self,
            rig,
            events: BTreeMap::new(),
            random: 1,
            syncs: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            scheduled: 0,
            outcome: Outcome::default(),
        };
        simulation.play();
        let leader = &simulation.rig.leader;
        let slow = leader.slow_replica(simulation.rig.now).map(|(replica, ..)| replica);
        Outcome { members: leader.view().members.clone(), slow, ..simulation.outcome }
    }
}

impl Simulation<'_> {
    fn play(&mut self) {
        let mut writes = VecDeque::new();
        self.schedule(START, Event::Write);
        while self.rig.now < FAULT_AT.after(self.run.micros) {
            let next = self.events.first_key_value().map(|((at, _), _)| *at).unwrap();
            let deadline = self.rig.leader.next_deadline().filter(|at| *at < next);
            self.rig.now = self.rig.now.max(deadline.unwrap_or(next));
            let event = if deadline.is_some() { None } else { self.events.pop_first().map(|(_, event)| event) };
            let mut outputs = match event {
                None => self.rig.input(Input::Tick),
                Some(Event::Member(from, message)) => self.rig.receive(from, message),
                Some(Event::ViewApplied) => self.rig.input(Input::View(ViewOutcome::Applied)),
                Some(Event::Write) => {
                    let pause = self.run.write_every / 2 + self.draw(self.run.write_every);
                    self.schedule(self.rig.now.after(pause), Event::Write);
                    writes.push_back((self.rig.now, self.rig.leader.last_lsn()));
                    self.rig.receive(B, ToLeader::OpenSession { nonce: Uuid::nil() })
                }
            };
            outputs.extend(self.rig.flush());
            for output in outputs {
                self.execute(output);
            }
            let commit = self.rig.leader.status().commit;
            while let Some((at, _)) = writes.pop_front_if(|(_, before)| *before < commit) {
                if at >= FAULT_AT {
                    self.outcome.latencies.push(self.rig.now.0 - at.0);
                }
            }
        }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % below.max(1)
    }

    fn schedule(&mut self, at: Time, event: Event) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    fn execute(&mut self, output: Output) {
        let (to, message) = match output {
            Output::Member { to, message } => (to, message.message),
            Output::ChangeView { .. } => {
                self.outcome.view_changes += 1;
                return self.schedule(self.rig.now.after(self.run.view_change_micros), Event::ViewApplied);
            }
            Output::ClaimAgain => panic!("the leader gives up"),
            _ => return,
        };
        let (answer, needs_sync) = match message {
            ToMember::Confirm { round } => (ToLeader::Confirmed { round }, false),
            ToMember::Seal => (ToLeader::Sealed(Box::new(report(10))), false),
            ToMember::Learn { behind, .. } => (ToLeader::Learned { upto: behind }, true),
            ToMember::Entries { entries, .. } if !entries.is_empty() => {
                (ToLeader::Acked(entries[entries.len() - 1].lsn), true)
            }
            _ => return,
        };
        let received = self.transmit(to, self.rig.now);
        let ready = if needs_sync { self.sync(to, received) } else { received };
        let arrival = self.transmit(to, ready);
        let latest = self.arrivals.entry((to, needs_sync)).or_default();
        *latest = arrival.max(*latest);
        let arrival = *latest;
        self.schedule(arrival, Event::Member(to, answer));
    }

    fn fault_of(&self, replica: ReplicaId, at: Time) -> Fault {
        let is_active = replica == self.run.faulty && FAULT_AT <= at && at < FAULT_AT.after(self.run.fault_micros);
        if is_active { self.run.fault } else { Fault::None }
    }

    fn transmit(&mut self, replica: ReplicaId, at: Time) -> Time {
        let distance = if replica == A { LINK_MICROS } else { self.run.distance };
        match self.fault_of(replica, at) {
            Fault::Link(millis) => at.after(millis * MILLISECOND),
            Fault::Stalls(millis) => after_stall(at, millis).after(distance),
            Fault::Loss(one_in) if self.draw(one_in) == 0 => at.after(200 * MILLISECOND),
            _ => at.after(distance),
        }
    }

    /// A write shares the next sync that has not begun.
    fn sync(&mut self, replica: ReplicaId, at: Time) -> Time {
        let (began, ends) = self.syncs.get(&replica).copied().unwrap_or_default();
        if at <= began {
            return ends;
        }
        let start = at.max(ends);
        let noise = self.draw(self.run.noise) * if self.draw(100) == 0 { 10 } else { 1 };
        let end = match self.fault_of(replica, start) {
            Fault::Syncs(millis) => start.after(millis * MILLISECOND),
            Fault::DiskStalls(millis) => after_stall(start, millis).after(SYNC_MICROS),
            _ => start.after(SYNC_MICROS + noise),
        };
        self.syncs.insert(replica, (start, end));
        end
    }
}

fn after_stall(at: Time, millis: u64) -> Time {
    at.max(Time(at.0 / SECOND * SECOND + millis * MILLISECOND))
}

#[test]
fn a_lasting_fault_costs_little_latency_and_at_most_two_view_changes() {
    let healthy = Run { micros: 10 * SECOND, ..Run::lasting(C, Fault::None) }.play().mean();
    let disks = [Fault::Syncs(20), Fault::Syncs(100), Fault::Syncs(1000), Fault::DiskStalls(200)];
    let others = [Fault::Link(50), Fault::Stalls(200), Fault::Loss(20)];
    let cases = disks.into_iter().chain(others).map(|fault| (C, fault)).chain(disks.map(|fault| (A, fault)));
    for (faulty, fault) in cases {
        let outcome = Run::lasting(faulty, fault).play();
        let summary = (faulty, fault, outcome.view_changes, outcome.mean());
        assert!((1..=2).contains(&outcome.view_changes) && outcome.mean() <= healthy * 3 / 2, "{summary:?}");
        assert_eq!(outcome.slow, Some(faulty), "{summary:?}");
    }
    let blind = Run { is_blind: true, micros: 10 * SECOND, ..Run::lasting(C, Fault::Syncs(100)) };
    assert!(blind.play().mean() > 10 * healthy);
}

#[test]
fn a_member_that_answers_again_before_its_drop_is_applied_is_on_probation_too() {
    let outcome = Run { view_change_micros: 300 * MILLISECOND, ..Run::lasting(C, Fault::Stalls(200)) }.play();
    assert_eq!((outcome.view_changes, outcome.slow), (1, Some(C)));
}

#[test]
fn a_slow_recovery_does_not_excuse_a_late_member() {
    let mut rig = Rig::sealing(&[A, B, C], 2);
    rig.leader = rig.leader.with_fast_path(Some(A));
    for member in [A, B, C] {
        rig.receive(member, ToLeader::Sealed(Box::new(SealReport { view: None, ..report(10) })));
    }
    rig.flush();
    rig.wait(100 * MILLISECOND);
    [A, B, C].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(11))));
    rig.flush();
    rig.input(Input::Parent(FromParent::Seal { by: me(), nth: 0 }));
    rig.receive(B, ToLeader::OpenSession { nonce: Uuid::nil() });
    rig.flush();
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    rig.flush();
    let is_probed = rig.wait(50 * MILLISECOND).iter().any(|output| {
        matches!(output, Output::Member { to: C, message: LeaderEnvelope { message: ToMember::Confirm { .. }, .. } })
    });
    assert!(is_probed, "the wait for C is not overdue");
}

#[test]
fn a_member_that_freezes_costs_80_ms_and_returns_after_its_probation() {
    let frozen = |micros| Run { fault_micros: 900 * MILLISECOND, micros, ..Run::lasting(C, Fault::Stalls(900)) }.play();
    let outcome = frozen(10 * SECOND);
    assert!(outcome.latencies.iter().all(|micros| *micros <= 80 * MILLISECOND), "{outcome:?}");
    assert_eq!((outcome.view_changes, outcome.members, outcome.slow), (2, vec![A, B, C], None));
    assert_eq!(frozen(2 * SECOND).members, [A, B]);
}

#[test]
fn a_member_that_freezes_after_its_last_acknowledgement_is_dropped_within_150_ms() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.leader = rig.leader.with_fast_path(Some(A));
    rig.receive(B, ToLeader::OpenSession { nonce: Uuid::nil() });
    rig.flush();
    let last = rig.leader.last_lsn();
    [A, B, C].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(last)));
    let mut outputs = rig.flush();
    for _ in 0..150 {
        for output in rig.wait(MILLISECOND) {
            if let Output::Member { to: to @ (A | B), message } = &output
                && let ToMember::Confirm { round } = message.message
            {
                rig.receive(*to, ToLeader::Confirmed { round });
            }
            outputs.push(output);
        }
        outputs.extend(rig.flush());
    }
    assert!(outputs.contains(&change(view(1, &[A, B, C]), view(2, &[A, B]))), "{outputs:?}");
}

#[test]
fn distant_members_both_stay_after_one_has_frozen() {
    for distance in [7, 15, 60].map(|millis| millis * MILLISECOND) {
        let run = Run { distance, fault_micros: 900 * MILLISECOND, ..Run::lasting(C, Fault::Stalls(900)) };
        assert_eq!(Run { micros: 2 * SECOND, ..run }.play().slow, None, "{distance}");
        let outcome = run.play();
        assert_eq!((outcome.view_changes, outcome.members), (2, vec![A, B, C]), "{distance}");
    }
}

#[test]
fn an_idle_shard_keeps_a_slow_replica_out_and_admits_it_once_it_is_fast() {
    let run = |fault_micros| {
        Run { fault_micros, write_every: 200 * SECOND, micros: 400 * SECOND, ..Run::lasting(C, Fault::Syncs(400)) }
            .play()
    };
    let lasting = run(u64::MAX);
    assert_eq!((lasting.view_changes, lasting.members), (1, vec![A, B]));
    let healed = run(370 * SECOND);
    assert_eq!((healed.view_changes, healed.members), (2, vec![A, B, C]));
}

#[test]
fn equally_noisy_members_stay() {
    for (write_every, micros) in [(100 * MILLISECOND, 3600 * SECOND), (2 * MILLISECOND, 100 * SECOND)] {
        // With syncs of up to 600 ms, a run of bad luck drops one member once.
        for (noise, allowed) in [(5 * MILLISECOND, 0), (20 * MILLISECOND, 0), (60 * MILLISECOND, 2)] {
            let outcome = Run { noise, write_every, micros, ..Run::lasting(C, Fault::None) }.play();
            assert!(outcome.view_changes <= allowed, "{write_every} {noise}: {}", outcome.view_changes);
        }
    }
}

/// A leader that has dropped C as slow, and has sealed it as a learner.
fn sealing_a_slow_replica(anchor: ReplicaId) -> Rig {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.leader = rig.leader.with_fast_path(Some(anchor));
    rig.leader.drop_slow(rig.now, C);
    rig.wait(100 * MILLISECOND);
    rig.input(Input::View(ViewOutcome::Applied));
    rig.flush();
    [A, B].iter().for_each(|member| _ = rig.receive(*member, ToLeader::Acked(Lsn(12))));
    rig.flush();
    assert!(rig.wait(200 * MILLISECOND).contains(&to(C, ToMember::Seal)));
    rig
}

#[test]
fn a_replica_on_probation_copies_from_the_leaders_own_process() {
    for loses_its_seal in [false, true] {
        let mut rig = sealing_a_slow_replica(B);
        if loses_its_seal {
            rig.input(Input::Lost(C));
            rig.input(Input::Present(C));
            assert!(rig.wait(200 * MILLISECOND).contains(&to(C, ToMember::Seal)));
        }
        let outputs = rig.receive(C, ToLeader::Sealed(Box::new(report(10))));
        assert_eq!(outputs, [to(C, ToMember::Learn { from: B, behind: Lsn(12) })], "{loses_its_seal}");
    }
}

#[test]
fn a_replica_that_was_late_because_it_stopped_has_no_probation() {
    let mut rig = sealing_a_slow_replica(A);
    rig.leader.suspect(rig.now, C);
    rig.receive(C, ToLeader::Sealed(Box::new(report(10))));
    rig.receive(C, ToLeader::Learned { upto: Lsn(12) });
    assert!(rig.flush().contains(&change(view(2, &[A, B]), view(3, &[A, B, C]))));
}

#[test]
fn a_stalled_shard_waits_for_a_learner_that_is_slower_than_the_timeout() {
    let mut rig = Rig::serving(&[A, B, C], 2);
    rig.leader = rig.leader.with_fast_path(Some(A));
    rig.leader.drop_slow(rig.now, C);
    rig.wait(100 * MILLISECOND);
    rig.input(Input::View(ViewOutcome::Applied));
    rig.flush();
    rig.receive(A, ToLeader::Acked(Lsn(12)));
    rig.leader.suspect(rig.now, B);
    rig.wait(200 * MILLISECOND);
    rig.receive(C, ToLeader::Sealed(Box::new(report(10))));
    rig.receive(C, ToLeader::Learned { upto: Lsn(11) });
    rig.flush();
    rig.wait(REPLICA_TIMEOUT_MICROS * 3 / 2);
    let last = ToLeader::Acked(rig.leader.last_lsn());
    [A, C].iter().for_each(|member| _ = rig.receive(*member, last.clone()));
    assert!(rig.flush().contains(&change(view(2, &[A, B]), view(3, &[A, B, C]))));
}

#[test]
fn a_slow_replica_joins_at_once_if_a_member_fails_or_wants_to_leave() {
    for is_leaving in [false, true] {
        let mut rig = sealing_a_slow_replica(A);
        rig.receive(C, ToLeader::Sealed(Box::new(report(10))));
        rig.receive(C, ToLeader::Learned { upto: Lsn(12) });
        let join = change(view(2, &[A, B]), view(3, &[A, B, C]));
        assert!(!rig.flush().contains(&join));
        if is_leaving {
            rig.input(Input::Replicas(vec![A, C]));
        } else {
            rig.stage_on(1, &[A]);
            rig.leader.suspect(rig.now, B);
        }
        let has_joined = (0..10).any(|_| {
            let last = ToLeader::Acked(rig.leader.last_lsn());
            [A, C].iter().for_each(|member| _ = rig.receive(*member, last.clone()));
            rig.flush().contains(&join) || rig.wait(MILLISECOND).contains(&join)
        });
        assert!(has_joined, "{is_leaving}");
    }
}
