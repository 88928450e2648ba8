//! Each record starts one call, or lies in a reported gap.

use std::collections::HashMap;

use flexlog_protocol::{Record, TraceContext};

use super::fleet::{Fleet, KEYED, PLAIN, Started, error_with, rig};
use super::source::{SourceBug, number, position};
use super::unconditional::UnconditionalSwap;
use crate::core::sim::World;
use crate::core::tests::rig::{Checked, Rig, holds, same};
use crate::core::triggers::Unserved;
use crate::{ConsumedRecord, Consumer, ConsumerInfo, Order};

const TAGS: [&[&str]; 6] = [&["a"], &["b"], &["c"], &["a", "b"], &["b", "a"], &[]];

pub fn records_of(call: &Started) -> Vec<ConsumedRecord> {
    serde_json::from_str(&call.input).unwrap_or_else(|_| vec![serde_json::from_str(&call.input).unwrap()])
}

fn positions_of(call: &Started) -> Vec<usize> {
    records_of(call).iter().map(|record| position(record.number.parse().unwrap())).collect()
}

impl Fleet<'_> {
    pub fn set_consumer(&mut self, consumer: &Consumer) -> Checked {
        let consumer = consumer.clone();
        self.ask(async |triggers| triggers.set_consumer("c", consumer, Unserved::Accept).await)
    }

    pub fn consumer(&mut self) -> Checked<ConsumerInfo> {
        self.ask(async |triggers| triggers.consumers(None).await)?.pop().ok_or_else(|| "no consumer".to_owned())
    }

    fn append(&self, count: u64) {
        (0..count).for_each(|_| self.cluster.append(TAGS[self.random_below(6) as usize]));
    }

    fn drain(&mut self) -> Checked<ConsumerInfo> {
        self.until(|fleet| {
            let info = fleet.consumer()?;
            same((info.lag_records, info.in_flight, &info.problem), (Some(0), 0, &None))?;
            let end = fleet.cluster.change(|state| number(state.records.len()));
            same(info.next == end.to_string() || end == number(0), true)?;
            same(fleet.calls().iter().all(|call| call.ended.is_some()), true).map(|()| info)
        })
    }

    fn has_problem(&mut self, part: &str) -> Checked {
        self.until(|fleet| match fleet.consumer()?.problem {
            Some(problem) if problem.contains(part) => Ok(()),
            other => Err(format!("the problem is {other:?}, not '{part}'")),
        })
    }

    /// The positions of the records that have started calls, after checking that none has started two.
    fn consumed(&self) -> Checked<Vec<usize>> {
        let mut all: Vec<_> = self.calls().iter().flat_map(positions_of).collect();
        all.sort_unstable();
        all.windows(2).find(|pair| pair[0] == pair[1]).map_or(Ok(()), |pair| Err(format!("twice: {}", pair[0])))?;
        Ok(all)
    }

    /// Checks the keys, their order, the batch size and the calls in flight.
    fn check_calls(&self, consumer: &Consumer) -> Checked {
        let calls = self.calls();
        let mut last_of_key: HashMap<_, &Started> = HashMap::new();
        for (nth, call) in calls.iter().enumerate() {
            let in_flight = calls[..nth].iter().filter(|earlier| earlier.ended > Some(call.began)).count();
            same(in_flight < consumer.max_in_flight, true)?;
            same((1..=consumer.batch.unwrap_or(1)).contains(&records_of(call).len()), true)?;
            same(positions_of(call).is_sorted(), true)?;
            for record in records_of(call) {
                let tag =
                    record.tags.into_iter().find(|tag| Some(tag) != consumer.tag.as_ref()).or(consumer.tag.clone());
                let key = match consumer.order {
                    Order::None => None,
                    Order::Tag => Some(tag.unwrap_or_default()),
                    Order::Key => Some(String::new()),
                    Order::Total => Some("c".to_owned()),
                };
                same(&call.key, &key)?;
            }
            if let Some(previous) = call.key.as_ref().and_then(|key| last_of_key.insert(key, call)) {
                same(positions_of(previous).last() < positions_of(call).first() && previous.ended < call.ended, true)?;
            }
        }
        Ok(())
    }
}

fn random_consumer(fleet: &Fleet) -> Consumer {
    let order = [Order::None, Order::Tag, Order::Total][fleet.random_below(3) as usize];
    Consumer {
        batch: (fleet.random_below(2) == 0).then_some(4),
        tag: (fleet.random_below(3) == 0).then(|| "a".to_owned()),
        max_in_flight: 2 + fleet.random_below(8) as usize,
        order,
        ..Consumer::named("color", if order == Order::None { PLAIN } else { KEYED })
    }
}

fn under_faults(rig: &mut Rig) -> Checked {
    let mut fleet = Fleet::new(rig);
    fleet.append(10);
    let first = [0, 10][fleet.random_below(2) as usize];
    let consumer = if first == 0 { random_consumer(&fleet) } else { random_consumer(&fleet).start_at_end() };
    for _ in 0..2 {
        fleet.set_consumer(&consumer)?;
        fleet.pass_with(6000, |fleet| {
            fleet.disturb();
            fleet.append(if fleet.random_below(80) == 0 { fleet.random_below(8) } else { 0 });
        });
    }
    fleet.consumed()?;
    let info = fleet.drain()?;
    let is_selected = |record: &Record| consumer.tag.is_none() || record.tags().iter().any(|tag| tag.as_bytes() == "a");
    let records = fleet.cluster.change(|state| state.records.clone());
    let expected: Vec<_> = (first..records.len()).filter(|at| is_selected(&records[*at])).collect();
    same(&fleet.consumed()?, &expected)?;
    same((info.records, info.calls, info.gaps), (expected.len() as u64, fleet.calls().len() as u64, 0))?;
    fleet.check_calls(&consumer)?;
    same(fleet.ask(async |triggers| triggers.remove_consumer("c").await)?, true)?;
    fleet.append(10);
    fleet.pass(4000);
    same(fleet.consumed()?, expected)
}

#[test]
fn each_record_starts_one_call_whatever_fails_and_none_after_the_removal() {
    holds(|seed| rig(World::new(seed)), 30, &[], under_faults);
    for error in [error_with(UnconditionalSwap, under_faults), error_with(SourceBug::ResumesEarly, under_faults)] {
        assert!(error.starts_with("twice"), "{error}");
    }
}

fn with_trims(rig: &mut Rig) -> Checked {
    let mut fleet = Fleet::new(rig);
    fleet.set_consumer(&Consumer::named("color", PLAIN).max_in_flight(3).skip_gaps())?;
    fleet.pass_with(8000, |fleet| {
        fleet.disturb();
        fleet.append(if fleet.random_below(80) == 0 { fleet.random_below(12) } else { 0 });
        if fleet.random_below(150) == 0 {
            fleet.cluster.change(|state| state.trimmed = state.records.len());
        }
    });
    fleet.append(1);
    let info = fleet.drain()?;
    let consumed = fleet.consumed()?;
    let holes = consumed.windows(2).filter(|pair| pair[0] + 1 < pair[1]).count() + usize::from(consumed[0] > 0);
    if info.gaps < holes as u64 || (holes == 0 && info.gaps > 0) {
        return Err(format!("{holes} holes, and {} gaps are reported", info.gaps));
    }
    let (trimmed, end) = fleet.cluster.change(|state| (state.trimmed, state.records.len()));
    same(consumed.ends_with(&(trimmed..end).collect::<Vec<_>>()), true)
}

#[test]
fn trimmed_records_are_reported_as_a_gap() {
    holds(|seed| rig(World::new(seed)), 15, &[], with_trims);
    let error = error_with(SourceBug::HidesTrims, with_trims);
    assert!(error.ends_with("0 gaps are reported"), "{error}");
}

fn calm(script: fn(&mut Rig) -> Checked) {
    holds(|seed| rig(World::new(seed).reliable()), 3, &[], script);
}

#[test]
fn a_consumer_stops_at_a_gap_until_it_is_set_to_skip_it() {
    calm(|rig| {
        let mut fleet = Fleet::new(rig);
        fleet.append(4);
        // What is trimmed before the consumer exists is no gap.
        fleet.cluster.change(|state| state.trimmed = 2);
        let consumer = Consumer::named("color", PLAIN);
        fleet.set_consumer(&consumer)?;
        fleet.drain()?;
        fleet.append(4);
        fleet.cluster.change(|state| state.trimmed = 6);
        fleet.has_problem("was trimmed from 1.4 to 1.5")?;
        fleet.pass(3000);
        let info = fleet.consumer()?;
        same((fleet.consumed()?, info.lag_records, info.lag_seconds >= Some(3.0)), (vec![2, 3], Some(2), true))?;
        fleet.set_consumer(&consumer.skip_gaps())?;
        same((fleet.drain()?.gaps, fleet.consumed()?), (1, vec![2, 3, 6, 7]))
    });
}

#[test]
fn a_trim_of_other_tags_that_the_consumer_has_passed_is_no_gap() {
    calm(|rig| {
        let mut fleet = Fleet::new(rig);
        fleet.set_consumer(&Consumer::named("color", PLAIN).tag("a"))?;
        fleet.pass_with(5000, |fleet| fleet.cluster.append(&["b"]));
        fleet.cluster.change(|state| state.trimmed = 100);
        fleet.outage(1000);
        fleet.cluster.append(&["a"]);
        same((fleet.drain()?.gaps, fleet.consumed()?), (0, vec![500]))
    });
}

#[test]
fn a_consumer_waits_for_a_missing_or_forbidden_color_and_reports_a_new_one() {
    calm(|rig| {
        let mut fleet = Fleet::new(rig);
        fleet.cluster.change(|state| state.id = None);
        fleet.set_consumer(&Consumer::named("color", PLAIN).start_at_end().skip_gaps())?;
        fleet.has_problem("there is no color 'color'")?;
        fleet.cluster.change(|state| state.id = Some(1));
        fleet.append(2);
        fleet.drain()?;
        fleet.cluster.change(|state| state.is_forbidden = true);
        fleet.append(1);
        fleet.has_problem("no right to read")?;
        fleet.cluster.change(|state| state.is_forbidden = false);
        same(fleet.drain()?.gaps, 0)?;
        fleet.append(2);
        fleet.cluster.change(|state| (state.id, state.trimmed) = (Some(2), 5));
        fleet.append(1);
        let info = fleet.drain()?;
        same((info.gaps, fleet.consumed()?), (1, vec![0, 1, 2, 5]))?;
        same(info.last_gap.is_some_and(|gap| gap.contains("was recreated or restored") && gap.contains("1.3")), true)
    });
}

#[test]
fn a_consumer_waits_until_a_new_color_reaches_its_start() {
    calm(|rig| {
        let mut fleet = Fleet::new(rig);
        fleet.cluster.change(|state| state.id = None);
        fleet.set_consumer(&Consumer::named("color", PLAIN).start_at(number(3)))?;
        fleet.cluster.change(|state| state.id = Some(1));
        fleet.append(1);
        fleet.has_problem("has not reached 1.3")?;
        fleet.append(4);
        same((fleet.drain()?.gaps, fleet.consumed()?), (0, vec![3, 4]))
    });
}

#[test]
fn a_backlog_goes_in_batches_that_continue_the_trace() {
    calm(|rig| {
        let mut fleet = Fleet::new(rig);
        let context = TraceContext::new([1; 16], [2; 8], 1).unwrap();
        fleet.cluster.change(|state| state.records.push(Record::new("").unwrap().with_trace_context(context)));
        fleet.append(999);
        let consumer = Consumer::named("color", PLAIN).batch(100).max_in_flight(2);
        fleet.set_consumer(&consumer)?;
        let info = fleet.drain()?;
        // The simulated color delivers ten records at a time, on average.
        same((info.records, info.calls < 200), (1000, true))?;
        same(fleet.calls()[0].trace.as_ref().map(|trace| (trace.trace_id, trace.parent_id)), Some(([1; 16], [2; 8])))?;
        // The others begin traces of their own.
        same(fleet.calls()[1].trace.is_some_and(|trace| trace.trace_id != [1; 16]), true)?;
        fleet.check_calls(&consumer)
    });
}

#[test]
fn the_number_of_consumers_is_bounded() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        1,
        &[],
        |rig| {
            let refused = Fleet::new(rig).ask(async |triggers| {
                for nth in (0..100).chain([0, 100]) {
                    triggers
                        .set_consumer(&format!("c{nth}"), Consumer::named("color", PLAIN), Unserved::Refuse)
                        .await?;
                }
                Ok(())
            });
            same(refused, Err("the application has 100 consumers, its limit: remove one first".to_owned()))
        },
    );
}
