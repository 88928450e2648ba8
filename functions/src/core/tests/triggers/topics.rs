//! Consumers of topics, and dead letters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use flexlog_protocol::Record;

use super::consumers::records_of;
use super::fleet::{Fleet, IS_BROKEN, KEYED, rig};
use super::schedules::each_second;
use super::source::{Cluster, REMOVED};
use crate::core::record::{Entry, Event};
use crate::core::sim::World;
use crate::core::tests::rig::{Checked, holds, same};
use crate::planted::Bug;
use crate::{Consumer, ConsumerInfo};

/// The payloads of each key, in order.
type ByKey = BTreeMap<String, Vec<String>>;

impl Fleet<'_> {
    fn grow(&self, partitions: usize) {
        self.cluster.change(|state| state.partitions.resize_with(partitions - 1, || Cluster::new(&self.rig.world)));
    }

    /// Appends a record after a hole.
    fn produce(&self, sent: &mut ByKey, partition: u64, word: &str) {
        self.produce_for(sent, partition, format!("{partition}-{}", self.random_below(2)), word);
    }

    fn produce_for(&self, sent: &mut ByKey, partition: u64, key: String, word: &str) {
        let payloads = sent.entry(key.clone()).or_default();
        let payload = format!("{key} {} {word}", payloads.len());
        payloads.push(payload.clone());
        let record = Record::new(payload).unwrap().with_headers([("kafka.key", Some(key))]).unwrap();
        let color = self.cluster.partition(partition as usize).unwrap();
        color.change(|state| state.records.extend([Record::new(REMOVED).unwrap(), record]));
    }

    /// Waits until all calls have ended, and checks that those of each key did so in the order of `sent`.
    fn has_consumed(&mut self, sent: &ByKey) -> Checked<ConsumerInfo> {
        let info = self.until(|fleet| {
            let info = fleet.consumer()?;
            same((info.lag_records, &info.problem), (Some(0), &None))?;
            same(fleet.calls().iter().all(|call| call.ended.is_some()), true).map(|()| info)
        })?;
        let mut calls = self.calls();
        calls.sort_by_key(|call| call.ended);
        let mut got = ByKey::new();
        for call in calls.iter().filter(|call| call.function == KEYED) {
            let payloads = records_of(call).into_iter().filter_map(|record| record.text);
            got.entry(call.key.clone().unwrap()).or_default().extend(payloads);
        }
        same(&got, sent).map(|()| info)
    }
}

#[test]
fn a_growing_compacted_topic_is_read_once_and_in_order_for_each_key() {
    holds(
        |seed| rig(World::new(seed)),
        6,
        &[],
        |rig| {
            let mut fleet = Fleet::new(rig);
            let mut sent = ByKey::new();
            fleet.set_consumer(&Consumer::named("color", KEYED).topic().batch(3).max_in_flight(8))?;
            for partitions in [3, 40] {
                fleet.grow(partitions as usize);
                fleet.pass_with(5000, |fleet| {
                    fleet.disturb();
                    if fleet.random_below(15) == 0 {
                        fleet.produce(&mut sent, fleet.random_below(partitions), "");
                    }
                });
            }
            let info = fleet.has_consumed(&sent)?;
            same((info.partitions, info.gaps), (Some(40), 0))
        },
    );
}

#[test]
fn positions_survive_in_a_checkpoint_and_a_recreated_topic_is_one_gap() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        2,
        &[Bug::ForgetsCheckpoint],
        |rig| {
            let mut fleet = Fleet::new(rig);
            let mut sent = ByKey::new();
            fleet.grow(40);
            fleet.produce(&mut ByKey::new(), 39, "before its start");
            fleet.set_consumer(&Consumer::named("color", KEYED).topic().start_at_end().skip_gaps())?;
            fleet.pass(3000);
            fleet.outage(1000);
            fleet.produce(&mut sent, 39, "");
            same(fleet.has_consumed(&sent)?.gaps, 0)?;
            for partition in 0..40 {
                let color = fleet.cluster.partition(partition).unwrap();
                color.change(|state| (state.id, state.trimmed) = (Some(2), state.records.len()));
            }
            fleet.grow(5);
            fleet.produce(&mut sent, 4, "");
            same(fleet.has_consumed(&sent)?.gaps, 1)
        },
    );
}

#[test]
fn a_round_writes_no_more_for_ten_times_the_partitions() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        1,
        &[],
        |rig| {
            let mut fleet = Fleet::new(rig);
            let mut sent = ByKey::new();
            fleet.set_consumer(&Consumer::named("color", KEYED).topic())?;
            for partitions in [100, 1000] {
                fleet.grow(partitions);
                fleet.pass(5000);
                let (_, before) = fleet.rig.world.extent();
                fleet.produce(&mut sent, partitions as u64 - 1, "");
                fleet.has_consumed(&sent)?;
                let mut bytes = 0;
                for (_, payload) in &fleet.rig.world.log()[before..] {
                    if matches!(Entry::of(payload)?.event, Event::Set { .. }) {
                        bytes += payload.len();
                    }
                }
                same(bytes, bytes.clamp(1, 300))?;
            }
            Ok(())
        },
    );
}

#[test]
fn each_failing_record_becomes_one_dead_letter_whatever_fails() {
    holds(
        |seed| rig(World::new(seed)),
        10,
        &[Bug::DropsDeadLetters],
        |rig| {
            let mut fleet = Fleet::new(rig);
            let mut sent = ByKey::new();
            fleet.grow(2);
            fleet.set_consumer(
                &Consumer::named("color", KEYED).topic().dead_letter("dead").attempts(2).max_in_flight(4),
            )?;
            fleet.pass_with(6000, |fleet| {
                fleet.disturb();
                if fleet.random_below(30) == 0 {
                    let word = ["works", "fails", "panics", "retries"][fleet.random_below(4) as usize];
                    fleet.produce(&mut sent, fleet.random_below(2), word);
                }
            });
            fleet.has_consumed(&sent)?;
            let (letters, _) = fleet.rig.world.foreign();
            let mut letters: Vec<_> =
                letters.iter().map(|payload| String::from_utf8_lossy(payload).into_owned()).collect();
            letters.sort_by_key(|payload| payload[..3].to_owned());
            same(letters, sent.into_values().flatten().filter(|payload| !payload.ends_with("works")).collect())
        },
    );
}

#[test]
fn records_ticks_and_their_callees_get_the_same_ids_after_a_restore() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        2,
        &[],
        |first| {
            let mut fleet = Fleet::new(first);
            fleet.set_consumer(&Consumer::named("color", KEYED).topic())?;
            fleet.set_schedule(each_second())?;
            fleet.pass(2000);
            let backups = [(); 2].map(|()| fleet.rig.world.restored());
            let before: BTreeSet<_> = fleet.calls().iter().map(|call| call.id).collect();
            let end = fleet.now() + 8000;
            let run = |fleet: &mut Fleet, word| {
                let mut sent = ByKey::new();
                for _ in 0..3 {
                    fleet.produce_for(&mut sent, 0, "k".to_owned(), word);
                }
                fleet.pass(end - fleet.now());
                let calls = fleet.calls().into_iter().filter(|call| !before.contains(&call.id));
                let (ticks, others): (Vec<_>, Vec<_>) = calls.partition(|call| call.input.contains("schedule"));
                let ticks: Vec<_> = ticks.iter().take(5).map(|call| call.id).collect();
                (ticks, others.iter().map(|call| call.id).collect::<BTreeSet<_>>())
            };
            let (ticks, calls) = run(&mut fleet, "delegates");
            same((ticks.len(), calls.len()), (5, 9))?;
            // The second cluster has other records under the same numbers.
            for (world, (word, shared)) in backups.into_iter().zip([("delegates", 9), ("delegates too", 0)]) {
                let mut restored = rig(world);
                let (new_ticks, new_calls) = run(&mut Fleet::new(&mut restored), word);
                restored.world.end();
                same((&new_ticks, new_calls.len(), new_calls.intersection(&calls).count()), (&ticks, 9, shared))?;
            }
            Ok(())
        },
    );
}

#[test]
fn a_crash_in_a_replay_makes_no_dead_letter() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        2,
        &[Bug::ReplayCrashFails],
        |rig| {
            IS_BROKEN.set(false);
            let mut fleet = Fleet::new(rig);
            let mut sent = ByKey::new();
            fleet.set_consumer(&Consumer::named("color", KEYED).topic().dead_letter("dead"))?;
            fleet.produce(&mut sent, 0, "waits");
            fleet.pass(3000);
            let id = fleet.calls()[0].id;
            fleet.rig.repaired.push(id);
            IS_BROKEN.set(true);
            fleet.outage(1000);
            fleet.pass(4000);
            fleet.ask(async move |it| it.engine.send_signal(&id.into(), "go", "null").await)?;
            fleet.until(|fleet| same(fleet.consumer()?.stuck, 1))?;
            IS_BROKEN.set(false);
            fleet.ask(async move |it| it.engine.admin().retry(id, None, None).await)?;
            fleet.has_consumed(&sent)?;
            same(fleet.rig.world.foreign().0.len(), 0)
        },
    );
}

#[test]
fn a_key_that_moves_to_another_partition_during_a_lag_keeps_its_order() {
    holds(
        |seed| rig(World::new(seed).reliable()),
        2,
        &[],
        |rig| {
            let mut fleet = Fleet::new(rig);
            fleet.set_consumer(&Consumer::named("color", KEYED).topic().max_in_flight(1))?;
            let mut payloads = Vec::new();
            for (partitions, partition, records) in [(1, 0, 150), (3, 2, 10), (4, 1, 10)] {
                fleet.grow(partitions);
                let color = fleet.cluster.partition(partition).unwrap();
                for _ in 0..records {
                    let time = UNIX_EPOCH + Duration::from_millis(1 + payloads.len() as u64);
                    let payload = payloads.len().to_string();
                    let record =
                        Record::new(payload.clone()).unwrap().with_headers([("kafka.key", Some("k".to_owned()))]);
                    color.change(|state| {
                        state.records.extend([record.unwrap().with_time(time), Record::new(REMOVED).unwrap()])
                    });
                    payloads.push(payload);
                }
                if partitions == 1 {
                    fleet.pass(500);
                }
            }
            fleet.has_consumed(&ByKey::from([("k".to_owned(), payloads)])).map(drop)
        },
    );
}
