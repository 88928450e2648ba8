use proptest::prelude::*;

use super::*;

const DETECT: u64 = 600;
const BEAT: u64 = DETECT / BEATS;
const ME: Uuid = Uuid::from_u128(7);

fn config() -> CandidateConfig {
    CandidateConfig { uuid: ME, address: "me:1".into(), is_first: false, is_alone: false, detect_micros: DETECT }
}

fn holder(epoch: u32) -> Holder {
    Holder { epoch: Epoch(epoch), uuid: Uuid::from_u128(100 + u128::from(epoch)), address: format!("h{epoch}:1") }
}

fn mine(epoch: u32) -> Holder {
    Holder { epoch: Epoch(epoch), uuid: ME, address: "me:1".into() }
}

fn beat(epoch: u32) -> Output {
    Output::Beat { epoch: Epoch(epoch), address: format!("h{epoch}:1") }
}

/// A standby that has monitored the holder of epoch 1 since time 0.
fn waiting() -> Standby {
    let mut standby = Standby::new(config(), 1);
    assert_eq!(standby.handle(Time(0), Input::Told(Some(holder(1)))), [beat(1)]);
    standby
}

/// Ticks at each deadline until there is an output other than a heartbeat; returns the time and the outputs.
fn silence(standby: &mut Standby) -> (Time, Vec<Output>) {
    for _ in 0..100 {
        let now = standby.next_deadline().unwrap();
        let mut out = standby.handle(now, Input::Tick);
        out.retain(|output| !matches!(output, Output::Beat { .. }));
        if !out.is_empty() {
            return (now, out);
        }
    }
    panic!("no output other than heartbeats: {standby:?}");
}

#[test]
fn the_primary_claims_a_vacant_position_at_once_and_a_standby_after_the_timeout() {
    let mut first = Standby::new(CandidateConfig { is_first: true, ..config() }, 1);
    assert_eq!(first.next_deadline(), None);
    assert_eq!(first.handle(Time(5), Input::Told(None)), [Output::Claim(None)]);
    assert_eq!(first.handle(Time(6), Input::Claimed(Epoch(1))), [Output::Lead(Epoch(1))]);
    assert_eq!((first.holds(), first.next_deadline()), (Some(Epoch(1)), None));

    let mut standby = Standby::new(config(), 1);
    assert_eq!(standby.handle(Time(0), Input::Told(None)), []);
    let (at, out) = silence(&mut standby);
    assert_eq!(out, [Output::Read]);
    assert!(at >= Time(DETECT) && at <= Time(DETECT + BEAT), "{at:?}");
    assert_eq!(standby.handle(at, Input::Read(None)), [Output::Claim(None)]);
}

#[test]
fn a_position_held_at_the_same_address_is_claimed_at_once() {
    let before = Holder { address: "me:1".into(), ..holder(3) };
    for is_first in [true, false] {
        let mut standby = Standby::new(CandidateConfig { is_first, ..config() }, 1);
        let out = standby.handle(Time(0), Input::Told(Some(before.clone())));
        assert_eq!(out, [Output::Claim(Some(Epoch(3)))]);
    }
    let mut alone = Standby::new(CandidateConfig { is_alone: true, is_first: true, ..config() }, 1);
    assert_eq!(alone.handle(Time(0), Input::Told(Some(holder(3)))), [Output::Claim(Some(Epoch(3)))]);
    let mut first = Standby::new(CandidateConfig { is_first: true, ..config() }, 1);
    assert_eq!(first.handle(Time(0), Input::Told(Some(holder(3)))), [beat(3)]);
}

#[test]
fn a_holder_that_answers_is_left_alone() {
    let mut standby = waiting();
    assert!(!standby.stands_by());
    assert_eq!(standby.handle(Time(1), Input::Answered(Epoch(1))), [Output::StandBy]);
    for beats in 1..50 {
        let now = standby.next_deadline().unwrap();
        assert_eq!(standby.handle(now, Input::Tick), [beat(1)]);
        // One answer in five arrives.
        if beats % 5 == 0 {
            assert_eq!(standby.handle(now, Input::Answered(Epoch(1))), []);
        }
    }
    assert!(standby.stands_by() && standby.holds().is_none());
}

#[test]
fn a_silent_holder_is_replaced_after_it_was_read_again() {
    let mut standby = waiting();
    standby.handle(Time(1), Input::Answered(Epoch(1)));
    // An answer from an earlier holder does not count for this one.
    standby.handle(Time(2), Input::Answered(Epoch(0)));
    let (at, out) = silence(&mut standby);
    assert_eq!(out, [Output::Read]);
    assert!(at >= Time(DETECT) && at <= Time(DETECT + BEAT), "{at:?}");
    assert_eq!(standby.handle(at, Input::Told(Some(holder(1)))), [], "only a fresh read leads to a claim");
    assert_eq!(standby.handle(at, Input::Read(Some(holder(1)))), [Output::Claim(Some(Epoch(1)))]);
    assert_eq!(standby.handle(at, Input::Claimed(Epoch(4))), [Output::Lead(Epoch(4))]);
    // The metadata watch reports the same claim.
    assert_eq!(standby.handle(at, Input::Told(Some(mine(4)))), []);
    assert_eq!(standby.holds(), Some(Epoch(4)));
}

#[test]
fn an_answer_during_backoff_cancels_the_takeover() {
    for reads in [false, true] {
        let mut standby = waiting();
        let (at, _) = silence(&mut standby);
        if !reads {
            standby = waiting();
            while !matches!(&standby.phase, Phase::Waiting(Waiting { step: Step::BackingOff { .. }, .. })) {
                let now = standby.next_deadline().unwrap();
                standby.handle(now, Input::Tick);
            }
        }
        assert_eq!(standby.handle(at, Input::Answered(Epoch(1))), [Output::StandBy]);
        assert_eq!(standby.handle(at, Input::Read(Some(holder(1)))), []);
        assert!(standby.next_deadline().unwrap() > Time(DETECT));
    }
}

#[test]
fn a_standby_follows_a_faster_standby() {
    let mut standby = waiting();
    let (at, _) = silence(&mut standby);
    assert_eq!(standby.handle(at, Input::Read(Some(holder(2)))), [beat(2)]);
    // A new holder gets the full detection time.
    assert_eq!(standby.next_deadline(), Some(at.after(BEAT)));
    let (later, out) = silence(&mut standby);
    assert_eq!(out, [Output::Read]);
    assert!(later >= at.after(DETECT));
    // Another standby wins at the last moment.
    assert_eq!(standby.handle(later, Input::Read(Some(holder(2)))), [Output::Claim(Some(Epoch(2)))]);
    assert_eq!(standby.handle(later, Input::Lost), [Output::Read]);
    assert_eq!(standby.handle(later, Input::Read(Some(holder(3)))), [beat(3)]);
}

#[test]
fn a_paused_standby_does_not_suspect_the_holder() {
    let mut standby = waiting();
    standby.handle(Time(1), Input::Answered(Epoch(1)));
    // After a long pause there is one tick, not one for each missed deadline.
    let long = Time(1000 * DETECT);
    assert_eq!(standby.handle(long, Input::Tick), [beat(1)]);
    assert_eq!(standby.next_deadline(), Some(long.after(CALM_INTERVALS * BEAT)));
    assert_eq!(standby.handle(long.after(1), Input::Answered(Epoch(1))), []);
    let (at, _) = silence(&mut standby);
    assert!(at > long.after(DETECT));
}

#[test]
fn a_holder_steps_down_for_a_newer_holder() {
    let mut standby = Standby::new(CandidateConfig { is_first: true, ..config() }, 1);
    standby.handle(Time(0), Input::Told(None));
    standby.handle(Time(0), Input::Claimed(Epoch(2)));
    assert_eq!(standby.handle(Time(1), Input::Told(Some(holder(1)))), [], "from before its claim");
    assert_eq!(standby.handle(Time(2), Input::Told(Some(holder(3)))), [Output::Depose, beat(3)]);
    assert_eq!((standby.holds(), standby.stands_by()), (None, false));
    assert_eq!(standby.handle(Time(3), Input::Answered(Epoch(3))), [Output::StandBy]);
    // It takes over again.
    let (at, _) = silence(&mut standby);
    assert_eq!(standby.handle(at, Input::Read(Some(holder(3)))), [Output::Claim(Some(Epoch(3)))]);
    assert_eq!(standby.handle(at, Input::Claimed(Epoch(4))), [Output::Lead(Epoch(4))]);
}

#[test]
fn a_standby_retries_while_the_metadata_is_unreachable() {
    let mut standby = waiting();
    for _ in 0..3 {
        let (at, out) = silence(&mut standby);
        assert_eq!(out, [Output::Read]);
        assert_eq!(standby.handle(at, Input::Away), []);
    }
    let (at, _) = silence(&mut standby);
    assert_eq!(standby.handle(at, Input::Read(Some(holder(1)))), [Output::Claim(Some(Epoch(1)))]);
    assert_eq!(standby.handle(at, Input::Away), []);
    // The claim succeeded although it was not answered.
    assert_eq!(standby.handle(at, Input::Told(Some(mine(5)))), [Output::Lead(Epoch(5))]);
}

#[test]
fn a_holder_claims_again_when_asked_one_claim_at_a_time() {
    let mut standby = Standby::new(CandidateConfig { is_alone: true, ..config() }, 1);
    assert_eq!(standby.handle(Time(0), Input::Again), [], "it holds nothing yet");
    standby.handle(Time(0), Input::Told(None));
    assert_eq!(standby.handle(Time(0), Input::Again), []);
    standby.handle(Time(0), Input::Claimed(Epoch(1)));
    assert_eq!(standby.handle(Time(1), Input::Again), [Output::Claim(Some(Epoch(1)))]);
    assert_eq!(standby.handle(Time(1), Input::Again), []);
    let again = [Output::Lead(Epoch(2)), Output::Claim(Some(Epoch(2)))];
    assert_eq!(standby.handle(Time(2), Input::Claimed(Epoch(2))), again);
    assert_eq!(standby.handle(Time(3), Input::Away), []);
    let at = standby.next_deadline().unwrap();
    assert_eq!(at, Time(3 + CLAIM_RETRY_MICROS));
    assert_eq!(standby.handle(at, Input::Tick), [Output::Claim(Some(Epoch(2)))]);
    assert_eq!(standby.handle(at, Input::Lost), [Output::Read]);
    assert_eq!(standby.handle(at, Input::Read(Some(holder(3)))), [Output::Depose, beat(3)]);
}

/// An event in a group of candidates that share the metadata.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// This many heartbeat intervals pass. Running holders answer their heartbeats.
    Pass(u8),
    /// A process is paused, or resumed.
    Pause(usize),
    Resume(usize),
    /// A process is notified of the holder in the metadata.
    Notify(usize),
    /// The metadata becomes unreachable, or reachable again.
    Unreachable(bool),
    /// A process is asked to claim again.
    Again(usize),
}

fn step() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => (1_u8..20).prop_map(Event::Pass),
        2 => (0_usize..3).prop_map(Event::Pause),
        2 => (0_usize..3).prop_map(Event::Resume),
        2 => (0_usize..3).prop_map(Event::Notify),
        1 => any::<bool>().prop_map(Event::Unreachable),
        1 => (0_usize..3).prop_map(Event::Again),
    ]
}

struct Group {
    processes: Vec<(Standby, bool)>,
    holder: Option<Holder>,
    epochs: u32,
    unreachable: bool,
    /// Two processes that cannot reach each other.
    broken_link: Option<[usize; 2]>,
    has_witnesses: bool,
    now: Time,
}

impl Group {
    fn new() -> Self {
        let process = |n: usize| {
            let config = CandidateConfig {
                uuid: Uuid::from_u128(n as u128),
                address: format!("p{n}:1"),
                is_first: n == 0,
                is_alone: false,
                detect_micros: DETECT,
            };
            (Standby::new(config, n as u64), true)
        };
        Self {
            processes: (0..3).map(process).collect(),
            holder: None,
            epochs: 0,
            unreachable: false,
            broken_link: None,
            has_witnesses: true,
            now: Time(0),
        }
    }

    /// Whether the holder of an epoch answers process `from`.
    fn answers(&self, from: usize, epoch: Epoch) -> bool {
        let holder = self.processes.iter().position(|(other, runs)| *runs && other.holds() == Some(epoch));
        holder.is_some_and(|to| self.broken_link != Some([from.min(to), from.max(to)]))
    }

    fn deliver(&mut self, n: usize, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            let before = self.processes[n].0.holds();
            for output in self.processes[n].0.handle(self.now, input) {
                match output {
                    Output::Beat { epoch, .. } => {
                        if self.answers(n, epoch) {
                            inputs.push(Input::Answered(epoch));
                        } else if self.has_witnesses
                            && self.processes[n].0.wants_witnesses(self.now)
                            && (0..self.processes.len()).any(|witness| self.answers(witness, epoch))
                        {
                            self.processes[n].0.vouch_since(self.now, epoch, self.now);
                        }
                    }
                    Output::Read if self.unreachable => inputs.push(Input::Away),
                    Output::Read => {
                        if let Some(epoch) = self.processes[n].0.unheard_holder().map(|holder| holder.epoch)
                            && self.has_witnesses
                            && (0..self.processes.len()).any(|witness| self.answers(witness, epoch))
                        {
                            self.processes[n].0.vouch(self.now, epoch);
                        }
                        inputs.push(Input::Read(self.holder.clone()));
                    }
                    Output::Claim(_) if self.unreachable => inputs.push(Input::Away),
                    Output::Claim(from) => {
                        if self.holder.as_ref().map(|holder| holder.epoch) == from {
                            self.epochs += 1;
                            let config = &self.processes[n].0.config;
                            let uuid = config.uuid;
                            let address = config.address.clone();
                            self.holder = Some(Holder { epoch: Epoch(self.epochs), uuid, address });
                            inputs.push(Input::Claimed(Epoch(self.epochs)));
                        } else {
                            inputs.push(Input::Lost);
                        }
                    }
                    Output::Lead(epoch) => assert!(before.is_none_or(|before| before < epoch)),
                    Output::Depose => assert!(before.is_some()),
                    Output::StandBy => {}
                }
            }
        }
    }

    fn pass(&mut self) {
        self.now = self.now.after(BEAT);
        for n in 0..self.processes.len() {
            if self.processes[n].1 && self.processes[n].0.next_deadline().is_some_and(|due| due <= self.now) {
                self.deliver(n, Input::Tick);
            }
        }
    }
}

proptest! {
    /// Under any events, no process holds an epoch that it was not given and no two hold the same one. Once all
    /// processes run and the metadata is reachable, one holds the position, the metadata names it, and the others stand
    /// by.
    #[test]
    fn exactly_one_candidate_eventually_holds_the_position(steps in proptest::collection::vec(step(), 0..60)) {
        let mut group = Group::new();
        for n in 0..3 {
            group.deliver(n, Input::Told(None));
        }
        for step in steps {
            match step {
                Event::Pass(beats) => (0..beats).for_each(|_| group.pass()),
                Event::Pause(n) => group.processes[n].1 = false,
                Event::Resume(n) => group.processes[n].1 = true,
                Event::Unreachable(unreachable) => group.unreachable = unreachable,
                Event::Notify(n) if group.processes[n].1 && !group.unreachable => {
                    group.deliver(n, Input::Told(group.holder.clone()));
                }
                Event::Again(n) if group.processes[n].1 => group.deliver(n, Input::Again),
                Event::Notify(_) | Event::Again(_) => {}
            }
            let mut held: Vec<Epoch> = group.processes.iter().filter_map(|(process, _)| process.holds()).collect();
            held.sort_unstable();
            prop_assert!(held.windows(2).all(|pair| pair[0] < pair[1]), "{held:?}");
            prop_assert!(held.last().is_none_or(|last| *last <= Epoch(group.epochs)));
        }
        group.unreachable = false;
        for n in 0..3 {
            group.processes[n].1 = true;
            group.deliver(n, Input::Told(group.holder.clone()));
        }
        // Enough time for detection, backoff, the claim and a heartbeat to the new holder. Failed claims wait longer
        // before their retry.
        group.now = group.now.after(CLAIM_RETRY_MICROS);
        for _ in 0..4 * BEATS {
            group.pass();
            for n in 0..3 {
                group.deliver(n, Input::Told(group.holder.clone()));
            }
        }
        let holder = group.holder.as_ref().map(|holder| holder.epoch);
        let holding: Vec<_> = group.processes.iter().filter_map(|(process, _)| process.holds()).collect();
        prop_assert_eq!(holding, holder.into_iter().collect::<Vec<_>>());
        prop_assert_eq!(group.processes.iter().filter(|(process, _)| process.stands_by()).count(), 2);
    }
}

#[test]
fn a_holder_that_has_answered_and_now_refuses_connections_is_replaced_at_once() {
    let mut standby = waiting();
    assert_eq!(standby.holder_is_down(Epoch(1)), [], "it may still be starting");
    standby.handle(Time(1), Input::Answered(Epoch(1)));
    assert_eq!(standby.holder_is_down(Epoch(0)), [], "an earlier holder");
    assert_eq!(standby.holder_is_down(Epoch(1)), [Output::Claim(Some(Epoch(1)))]);
    assert_eq!(standby.holder_is_down(Epoch(1)), [], "the claim is in flight");

    let mut slow = Standby::new(CandidateConfig { detect_micros: DEFAULT_DETECT_MS * 1000 + 1, ..config() }, 1);
    slow.handle(Time(0), Input::Told(Some(holder(1))));
    slow.handle(Time(1), Input::Answered(Epoch(1)));
    assert_eq!(slow.holder_is_down(Epoch(1)), []);
}

/// The failovers in so many heartbeat intervals after the link between the holder and a standby has broken.
fn failovers_with_a_broken_link(intervals: u64, has_witnesses: bool) -> u32 {
    let mut group = Group { has_witnesses, ..Group::new() };
    for _ in 0..intervals {
        for n in 0..3 {
            group.deliver(n, Input::Told(group.holder.clone()));
        }
        group.broken_link = Some([0, 1]);
        group.pass();
    }
    group.epochs - 1
}

#[test]
fn a_broken_link_causes_one_failover_however_long_it_lasts() {
    assert_eq!([100, 1000].map(|intervals| failovers_with_a_broken_link(intervals, true)), [1, 1]);
    assert!(failovers_with_a_broken_link(100, false) > 3, "the planted bug: no witness is asked");
}

#[test]
fn a_holder_that_only_witnesses_heard_is_replaced_once_they_do_not() {
    let mut standby = waiting();
    let (at, _) = silence(&mut standby);
    assert_eq!(standby.vouch(at, Epoch(0)), [], "an earlier holder");
    assert_eq!(standby.vouch(at, Epoch(1)), [Output::StandBy]);
    assert_eq!(standby.holder_is_down(Epoch(1)), [], "a firewall may refuse only this process");
    for _ in 0..SPARE_ROUNDS {
        let (now, _) = silence(&mut standby);
        assert_eq!(standby.handle(now, Input::Read(Some(holder(1)))), []);
    }
    let (later, _) = silence(&mut standby);
    assert!(later >= at.after(VOUCHED_FOR * DETECT));
    assert_eq!(standby.unheard_holder(), Some(&holder(1)));
    assert_eq!(standby.handle(later, Input::Read(Some(holder(1)))), [Output::Claim(Some(Epoch(1)))]);
}

#[test]
fn a_removed_standby_claims_only_when_it_is_asked_to() {
    let mut standby = waiting();
    standby.handle(Time(1), Input::Answered(Epoch(1)));
    let (at, _) = silence(&mut standby);
    assert!(standby.set_eligible(false));
    assert_eq!(standby.handle(at, Input::Read(Some(holder(1)))), []);
    assert_eq!(standby.holder_is_down(Epoch(1)), []);
    for _ in 0..10 * BEATS {
        assert_eq!(standby.handle(standby.next_deadline().unwrap(), Input::Tick), [beat(1)]);
    }
    assert_eq!(standby.handle(at, Input::TakeOver), [Output::Claim(Some(Epoch(1)))]);
}

#[test]
fn a_reserve_gives_the_other_standbys_one_detection_time() {
    let [usual, reserve] = [false, true].map(|is_reserve| {
        let mut standby = waiting();
        standby.set_reserve(is_reserve);
        standby.handle(Time(1), Input::Answered(Epoch(1)));
        if is_reserve {
            assert_eq!(standby.holder_is_down(Epoch(1)), []);
        }
        let (at, _) = silence(&mut standby);
        assert_eq!(standby.handle(at, Input::Read(Some(holder(1)))), [Output::Claim(Some(Epoch(1)))]);
        at
    });
    assert_eq!(reserve, usual.after(DETECT));
}

/// The time from the holder's last answer to its detection, after answered heartbeats that were this late.
fn detection_after(delays: &[u64]) -> u64 {
    let mut standby = waiting();
    let mut now = Time(0);
    standby.handle(now, Input::Answered(Epoch(1)));
    for delay in delays {
        now = standby.next_deadline().unwrap().after(*delay);
        standby.handle(now, Input::Tick);
        standby.handle(now, Input::Answered(Epoch(1)));
        assert_eq!(standby.next_deadline(), Some(now.after(DETECT / 3)), "three heartbeats in a detection time");
    }
    silence(&mut standby).0.0 - now.0
}

#[test]
fn only_repeated_and_recent_delays_lengthen_the_detection() {
    let usual = detection_after(&[0]);
    assert!((DETECT..=DETECT + 2 * BEAT).contains(&usual), "{usual}");
    assert_eq!(detection_after(&[20 * DETECT]), usual);
    assert_eq!(detection_after(&[vec![DETECT], vec![0; 15], vec![DETECT]].concat()), usual);
    assert_eq!(detection_after(&[DETECT; 2]) / DETECT, 3);
    assert_eq!(detection_after(&[20 * DETECT; 2]) / DETECT, 10);
    assert_eq!(detection_after(&[vec![DETECT; 2], vec![0; 100]].concat()), usual);
}

#[test]
fn a_flapping_link_causes_one_failover() {
    let failovers = |flaps: u64, has_witnesses| {
        let mut group = Group { has_witnesses, ..Group::new() };
        for interval in 0..flaps * 200 {
            for n in 0..3 {
                group.deliver(n, Input::Told(group.holder.clone()));
            }
            group.broken_link = (interval % 200 >= 180).then_some([0, 1]);
            group.pass();
        }
        group.epochs - 1
    };
    assert_eq!([10, 100].map(|flaps| failovers(flaps, true)), [1, 1]);
    assert!(failovers(10, false) >= 10, "the planted bug: no witness is asked");
}

#[test]
fn a_witness_that_the_holder_has_overtaken_delays_no_failover() {
    let mut standby = waiting();
    standby.handle(Time(2), Input::Answered(Epoch(1)));
    standby.vouch_since(Time(3), Epoch(1), Time(1));
    assert_eq!(standby.holder_is_down(Epoch(1)), [Output::Claim(Some(Epoch(1)))]);
}
