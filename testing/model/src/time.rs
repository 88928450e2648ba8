//! Time in the log of one shard: readings of the leaders' clocks, the stamps of records, and ages that are handed on.
//!
//! **Relies on** the shard model for the log. One member applies each entry at once, since any delay only makes its
//! time later. Machines have clocks of any origin, and no step reads a wall clock.

use std::fmt;

use stateright::{Model, Property};

use crate::fault::Fault;

/// How long a reading stands for the present.
const TICK: i8 = 2;

/// How far the model goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) real_time: i8,
    pub(crate) records: usize,
    pub(crate) leaders: u8,
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} steps of time, {} records, {} leaders, a restore", self.real_time, self.records, self.leaders)
    }
}

pub(crate) struct Time {
    pub(crate) bounds: Bounds,
    pub(crate) fault: Option<Fault>,
}

/// A clock, named by its distance from the real time, and its value.
type Reading = (i8, i8);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct State {
    real: i8,
    epoch: u8,
    /// The leader's clock, whether it knows that the cluster is finalized, and its last reading in the log.
    clock: i8,
    keeps_time: bool,
    written: Option<i8>,
    /// The member's time as of the last reading; that reading with its epoch; and the real time at which it came.
    time: Option<i8>,
    last: Option<(u8, Reading)>,
    applied_at: Option<i8>,
    /// When each record was appended, and its stamp. One from before the first reading has 0.
    records: Vec<(i8, i8)>,
    /// The ages of the first records in a backup, or in a server's message that is on its way.
    ages: Option<Vec<i8>>,
    is_restored: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Wait,
    Append,
    ReadClock,
    Finalize,
    /// A failover or a reboot. The new leader may not know yet that the cluster is finalized.
    Lead {
        clock: i8,
        keeps_time: bool,
    },
    BackUp,
    /// A server that has kept exact ages before finalization sends them.
    SendProvisional,
    SetAges,
    /// The backup's records go to a new shard.
    Restore,
}

impl Time {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    /// The leader writes a reading, unless its last one still stands.
    fn tick(&self, state: &mut State) {
        let value = state.real + state.clock;
        let stands = |written| value - written < TICK || self.has(Fault::ReadingStandsForEver);
        if !state.keeps_time || state.written.is_some_and(stands) {
            return;
        }
        state.written = Some(value);
        let is_comparable = |clock| clock == state.clock || self.has(Fault::ClocksCompared);
        let previous = state.last.replace((state.epoch, (state.clock, value)));
        let elapsed = previous.filter(|(_, (clock, _))| is_comparable(*clock)).map_or(0, |(_, (_, then))| value - then);
        state.time = Some(state.time.unwrap_or(0) + elapsed.max(0));
        state.applied_at = Some(state.real);
    }

    /// The leader writes an assignment or a command. Returns the member's stamp for it.
    fn write(&self, state: &mut State) -> i8 {
        self.tick(state);
        if state.last.is_some_and(|(epoch, _)| epoch != state.epoch) && !self.has(Fault::ClocklessLeaderIgnored) {
            (state.last, state.applied_at) = (None, None);
        }
        state.time.map_or(0, |time| if self.has(Fault::StampedWithReading) { time } else { time + TICK })
    }
}

impl State {
    /// The age of each record, as the member's jobs see it.
    fn seen_ages(&self) -> impl Iterator<Item = i8> {
        let now = self.time.map(|time| time + self.applied_at.map_or(0, |at| self.real - at));
        self.records.iter().map(move |(_, stamp)| now.map_or(0, |now| now - stamp))
    }
}

impl Model for Time {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let has_no_ages = state.ages.is_none() && !state.records.is_empty();
        let possible = [
            (Action::Wait, state.real < self.bounds.real_time),
            (Action::Append, state.records.len() < self.bounds.records && !state.is_restored),
            (Action::ReadClock, state.keeps_time),
            (Action::Finalize, !state.keeps_time),
            (Action::BackUp, has_no_ages && state.keeps_time),
            (Action::SendProvisional, has_no_ages),
            (Action::SetAges, state.ages.is_some() && state.keeps_time),
            (Action::Restore, state.ages.is_some() && !state.is_restored),
        ];
        actions.extend(possible.into_iter().filter(|(_, is_possible)| *is_possible).map(|(action, _)| action));
        if state.epoch + 1 < self.bounds.leaders {
            for clock in [-3, 0, 3] {
                actions.extend([false, true].map(|keeps_time| Action::Lead { clock, keeps_time }));
            }
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Wait => state.real += 1,
            Action::Append => {
                let stamp = self.write(&mut state);
                state.records.push((state.real, stamp));
            }
            Action::ReadClock => self.tick(&mut state),
            Action::Finalize => state.keeps_time = true,
            Action::Lead { clock, keeps_time } => {
                state = State { epoch: state.epoch + 1, clock, keeps_time, written: None, ..state };
            }
            Action::BackUp => {
                self.tick(&mut state);
                let time = state.time?;
                state.ages = Some(state.records.iter().map(|(_, stamp)| (time - stamp).max(0)).collect());
            }
            Action::SendProvisional => state.ages = Some(state.records.iter().map(|(at, _)| state.real - at).collect()),
            Action::SetAges => {
                let latest = self.write(&mut state);
                let twice = if self.has(Fault::AgesAdded) { Vec::from_iter(state.seen_ages()) } else { Vec::new() };
                for (nth, ((_, stamp), age)) in state.records.iter_mut().zip(state.ages.clone()?).enumerate() {
                    *stamp = (latest - age - twice.get(nth).unwrap_or(&0)).min(*stamp);
                }
            }
            Action::Restore => {
                let State { real, epoch, clock, keeps_time, mut records, ages, .. } = state;
                records.truncate(ages.as_ref()?.len());
                state = State { real, epoch, clock, keeps_time, ages, is_restored: true, ..State::default() };
                let stamp = self.write(&mut state);
                state.records = records.into_iter().map(|(at, _)| (at, stamp)).collect();
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no record seems older than it is (I28)", |_, state: &State| {
                state.seen_ages().zip(&state.records).all(|(age, (at, _))| age <= state.real - at)
            }),
            Property::sometimes("a record ages under a later leader", |_, state: &State| {
                state.epoch > 0
                    && state.records.iter().zip(state.seen_ages()).any(|((_, stamp), age)| *stamp > 0 && age > 0)
            }),
            Property::sometimes("a restored record is older than its new shard", |_, state: &State| {
                state.is_restored && state.records.iter().any(|(_, stamp)| *stamp < 0)
            }),
        ]
    }
}
