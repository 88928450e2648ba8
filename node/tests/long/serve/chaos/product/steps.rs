//! What each feature does to a color.

mod faults;
mod transactions;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use flexlog_client::{Condition, SeqNum};
use flexlog_testkit::wait::poll;
use flexlog_testkit::{Seeded, json_lines};
use kafka_protocol::messages::IncrementalAlterConfigsRequest;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};

pub use self::transactions::Transaction;
use super::cluster::kafka_result;
use super::features::{Feature, Step};
use super::model::{DELETE_RETENTION, MAX_AGE, MAX_BYTES, Model, Permission, Place, Register, Stored};
use super::readers::{READERS, Read, Reader, SMALL_BYTES};
use super::records::{Item, KEY_HEADER, TAG_PREFIX, TAGS, TOMBSTONE_HEADER, tag};
use super::writers::{Failure, Writer};
use super::{Color, NAMES, Round, describe, lock, one_in, pick};
use crate::kafka::client::{delete_records_request, s};

/// Counts of [large](Item::large) appends that exceed a segment, and the buffers of a reader.
const SEGMENT_APPENDS: u64 = 18;
const BUFFER_APPENDS: u64 = 11;
const KEPT_BACKUPS: usize = 2;
/// Kafka's code for this type of resource.
const TOPIC: i8 = 2;
/// More than a label or a client remembers.
const MANY_EPOCHS: usize = 18;
const NEED_ONE_SHARD: [Feature; 6] =
    [Feature::Release, Feature::Retry, Feature::Atomic, Feature::Transaction, Feature::TagTrim, Feature::FullDisk];
const ALLOW_TWO_SHARDS: [Feature; 8] = [
    Feature::Condition,
    Feature::Trim,
    Feature::SizeBound,
    Feature::AgeBound,
    Feature::Compaction,
    Feature::Segment,
    Feature::Cursor,
    Feature::Restore,
];

#[derive(Clone)]
pub struct Backup {
    id: u64,
    began: Instant,
    colors: Vec<(Model, BTreeSet<Feature>)>,
}

/// Gives background work a chance. If it takes longer, the step tests less, but does not fail.
fn happens_soon(condition: impl FnMut() -> bool) -> bool {
    poll(Duration::from_secs(5), Duration::from_millis(250), condition).is_ok()
}

impl Round<'_> {
    /// Uses a feature, after changing a color for which the product would refuse it.
    pub fn apply(&self, step: &Step, random: &mut Seeded) {
        let color = &*self.colors().swap_remove(step.color);
        if NEED_ONE_SHARD.contains(&step.feature) && color.has(Feature::Wide) {
            self.move_away(color);
        }
        match step.feature {
            Feature::Condition => self.use_conditions(color, random),
            Feature::Release => self.release(color, random),
            Feature::Retry => self.repeat_append(color, random),
            Feature::Atomic => self.append_atomic(random),
            Feature::Transaction => self.transact(random),
            Feature::Trim => self.trim(color, None, pick(random, &[10, 50, 100]), random),
            Feature::TagTrim => self.trim(color, Some(pick(random, &TAGS)), pick(random, &[50, 100]), random),
            Feature::SizeBound | Feature::AgeBound | Feature::Compaction => {
                let is_on = !one_in(random, 3) || !color.has(step.feature);
                self.configure(color, step.feature, is_on, pick(random, &["1s", "1s", "none"]));
            }
            Feature::Segment => self.set_segment(color, random),
            Feature::Cursor => self.resume_cursor(color),
            Feature::SlowReader => self.read_slowly(color, step, random),
            Feature::Move => self.move_around(color, step, random),
            Feature::Wide => self.widen(step, random),
            Feature::Deletion => self.recreate(step.color, random),
            Feature::Files => self.fill_segment(color, random),
            Feature::Backup => self.back_up(),
            // A restore asks for the upgrade of all nodes.
            Feature::Restore if !self.is_upgraded.load(Ordering::Relaxed) => {}
            Feature::Restore => self.restore(step.color, random),
            Feature::FullDisk => self.fill_disks(step.color, random),
            Feature::Crash => self.crash(step, random),
            Feature::Absence => self.absence(step, random),
            Feature::Upgrade => self.upgrade(random),
            Feature::Finalize => self.finalize(),
            Feature::Native | Feature::Http | Feature::Kafka | Feature::Tags | Feature::Topic | Feature::Archive => {
                unreachable!("{:?} has no steps of its own", step.feature)
            }
        }
    }

    /// Uses one of these features in the middle of a step.
    fn interleave(&self, step: &Step, features: &[Feature], random: &mut Seeded) {
        let inner = Step { feature: pick(random, features), color: step.color, seed: random.draw() };
        self.cluster.note(format!("-- meanwhile {:?}", inner.feature));
        self.apply(&inner, &mut Seeded::new(inner.seed));
    }

    fn set_on_all(&self, feature: Feature) {
        for color in self.colors() {
            color.set(feature, true);
        }
    }

    fn open(&self, name: &'static str, model: Model, features: BTreeSet<Feature>) -> Arc<Color> {
        let cluster = &self.cluster;
        let log =
            cluster.retry("the color opens", || cluster.block_on(cluster.client.existing_color(name))).uncommitted();
        let (model, features) = (Mutex::new(model), Mutex::new(features));
        Arc::new(Color { name, log, model, features, writer: Mutex::default(), is_deleted: RwLock::default() })
    }

    pub fn create(&self, name: &'static str, random: &mut Seeded) -> Arc<Color> {
        if one_in(random, 3) {
            self.cluster.note(format!("{name}: created as a topic"));
            self.cluster.retry("a new topic", || {
                self.cluster.kafka(name, true)?;
                self.cluster.block_on(self.cluster.client.color_info(name)).map_err(describe)
            });
            return self.open(name, Model::default(), [Feature::Topic].into());
        }
        self.cluster.run(&format!("color create {name}"));
        self.open(name, Model::default(), BTreeSet::new())
    }

    /// Deletes a color, and puts another under its name, whose new records must get higher numbers.
    fn replace(&self, index: usize, create: impl FnOnce() -> Arc<Color>) {
        let old = &self.colors()[index];
        *old.is_deleted.write().unwrap() = true;
        self.check(old, &Read::all(Reader::Feed));
        self.cluster.note(format!("{}: deleted", old.name));
        self.cluster.retry("a deletion", || self.cluster.block_on(self.cluster.client.delete_color(old.name)));
        let new = create();
        new.model().end = old.model().end;
        lock(&self.colors)[index] = new;
    }

    fn recreate(&self, index: usize, random: &mut Seeded) {
        let old = &self.colors()[index];
        self.replace(index, || self.create(old.name, random));
        let new = &self.colors()[index];
        self.check(new, &Read::all(Reader::Feed));
        for color in [old, new] {
            color.set(Feature::Deletion, true);
        }
        lock(self.pairs).count(&lock(&old.features));
    }

    /// Appends on a true condition, and returns that condition, which is then false.
    fn advance_register(
        &self,
        color: &Color,
        writer: fn(Option<Condition>) -> Writer,
        random: &mut Seeded,
    ) -> Condition {
        self.cluster.retry("a conditional append", || {
            let mut item = Item::plain(random).remove(0);
            // After a failure the last number may be unknown, so the next attempt takes a new tag.
            let register = color.model().register.take();
            let register = register.unwrap_or(Register { tag: format!("{TAG_PREFIX}{}", item.id), last: None });
            item.tags = vec![register.tag.clone()];
            let condition = Condition::Tag { tag: tag(&register.tag), last: register.last };
            let outcome = self.try_append(color, &writer(Some(condition.clone())), &[item]);
            assert!(!matches!(outcome, Err(Failure::FalseCondition)), "{condition:?} is true, but failed");
            if let Ok(Place::Number(last)) = outcome {
                color.model().register = Some(Register { last: Some(last), ..register });
            }
            outcome.map(|_| condition)
        })
    }

    fn use_conditions(&self, color: &Color, random: &mut Seeded) {
        let writer = if one_in(random, 2) { Writer::Native } else { Writer::Http };
        let attempts = pick(random, &[1, 5]);
        let outdated = if one_in(random, 3) || color.has(Feature::Wide) {
            let tail = self.cluster.retry("a tail", || self.cluster.block_on(color.log.tail()));
            self.append_any(color, random);
            Condition::Tail(tail)
        } else {
            self.advance_register(color, writer, random)
        };
        for _ in 0..attempts {
            let outcome = self.send(color, &writer(Some(outdated.clone())), &Item::large(0, &[]));
            assert!(outcome.is_err(), "{outdated:?} is false, but held");
        }
        color.set(Feature::Condition, true);
    }

    fn release(&self, color: &Color, random: &mut Seeded) {
        self.advance_register(color, Writer::Native, random);
        let register = color.model().register.take().unwrap();
        let tagged = color.log.tag(tag(&register.tag));
        self.cluster.retry("a release", || self.cluster.block_on(tagged.release(register.last.unwrap())));
        color.model().register = Some(Register { last: None, ..register });
        color.set(Feature::Release, true);
    }

    /// Each answer must name the same place, which the model checks.
    fn repeat_append(&self, color: &Color, random: &mut Seeded) {
        let _writer = lock(&color.writer);
        let items = if one_in(random, 2) { Item::large(0, &[]) } else { Item::plain(random) };
        let (is_kafka, purges) = (one_in(random, 2), one_in(random, 4));
        let writer = if is_kafka { Writer::Kafka((items[0].id as i64, 0, 0)) } else { Writer::HttpOnce(items[0].id) };
        // The state of a Kafka producer outlives its records. An idempotency key does not.
        if color.model().may(Permission::ExpireByAge) && !is_kafka {
            return;
        }
        color.model().send(&items, &Stored::default());
        for attempt in 0..4 {
            let first = self.cluster.retry("an idempotent append", || self.send(color, &writer, &items));
            self.record_outcome(color, &items, Ok(first));
            if attempt == 0 && purges && is_kafka {
                self.check(color, &Read::all(Reader::Feed));
                self.trim(color, None, 100, random);
            }
        }
        color.set(Feature::Retry, true);
    }

    fn append_atomic(&self, random: &mut Seeded) {
        let colors = self.colors();
        let narrow: Vec<&Color> = colors.iter().map(Arc::as_ref).filter(|color| !color.has(Feature::Wide)).collect();
        for _ in 0..8 {
            self.cluster.retry("an atomic append", || self.try_append_atomic(&narrow, random));
        }
        for color in narrow {
            color.set(Feature::Atomic, true);
        }
    }

    fn trim(&self, color: &Color, by_tag: Option<&str>, percent: u64, random: &mut Seeded) {
        let (cluster, name, port) = (&self.cluster, color.name, random.below(3));
        let Some((upto, offset)) = color.model().position_at(percent) else { return };
        color.model().request_trim(by_tag, upto);
        cluster.note(format!("{name}: trim of {by_tag:?} up to {upto}, offset {offset:?}, port {port}"));
        cluster.retry("a trim", || match (by_tag, port, offset) {
            (Some(by_tag), ..) => cluster.block_on(color.log.tag(tag(by_tag)).trim(upto)).map_err(describe),
            (None, 0, Some(offset)) => {
                let response = cluster.kafka(name, false)?.try_call(2, &delete_records_request(name, offset + 1));
                kafka_result(response.ok_or("no response")?.topics[0].partitions[0].error_code, ())
            }
            (None, 1, _) => {
                let line = format!("POST /v1/colors/{name}/trim?upto={upto}");
                cluster.http()?.call(&line, "", "").map(drop).map_err(describe)
            }
            (None, ..) => cluster.block_on(color.log.trim(upto)).map(drop).map_err(describe),
        });
        color.model().confirm_trim(by_tag, upto);
        color.set(if by_tag.is_some() { Feature::TagTrim } else { Feature::Trim }, true);
    }

    /// Turns a bound or compaction on or off.
    fn configure(&self, color: &Color, setting: Feature, is_on: bool, max_lag: &str) {
        let (permission, on, off) = match setting {
            Feature::SizeBound => (Permission::ExpireBySize, format!("--max-bytes {MAX_BYTES}B"), "--max-bytes none"),
            Feature::AgeBound => (Permission::ExpireByAge, format!("--max-age {MAX_AGE:?}"), "--max-age none"),
            _ => {
                let headers = format!("--key-header {KEY_HEADER} --tombstone-header {TOMBSTONE_HEADER}");
                let periods = format!("--delete-retention {DELETE_RETENTION:?} --max-lag {max_lag}");
                (Permission::Compact, format!("--compact {headers} {periods}"), "--no-compact")
            }
        };
        if is_on {
            color.model().permissions.insert(permission);
        }
        self.cluster.run(&format!("color set {} {}", color.name, if is_on { &on } else { off }));
        color.set(setting, is_on);
    }

    fn set_segment(&self, color: &Color, random: &mut Seeded) {
        let settings = [("segment.ms", ["1", "2000", "604800000"]), ("segment.bytes", ["100", "200000", "1073741824"])];
        let (name, values) = pick(random, &settings);
        let value = pick(random, &values);
        self.cluster.note(format!("{}: {name}={value}", color.name));
        let setting = AlterableConfig::default().with_name(s(name)).with_value(Some(s(value)));
        let topic = AlterConfigsResource::default().with_resource_type(TOPIC).with_resource_name(s(color.name));
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![topic.with_configs(vec![setting])]);
        self.cluster.retry("a topic's setting", || {
            let response = self.cluster.kafka(color.name, false)?.try_call(1, &request);
            kafka_result(response.ok_or("no response")?.responses[0].error_code, ())
        });
        color.set(Feature::Segment, true);
    }

    fn resume_cursor(&self, color: &Color) {
        let cluster = &self.cluster;
        let load = || cluster.retry("a cursor", || cluster.block_on(color.log.cursor("reader")));
        let saved = load().position();
        assert_eq!(saved, color.model().cursor, "the cursor of {}", color.name);
        let next = cluster.retry("a tail", || cluster.block_on(color.log.tail()));
        self.check(color, &Read { from: saved.unwrap_or(SeqNum::MIN), ..Read::all(Reader::Feed) });
        cluster.retry("the cursor is saved", || cluster.block_on(load().save(next)));
        color.model().cursor = Some(next);
        color.set(Feature::Cursor, true);
    }

    fn append_large(&self, color: &Color, count: u64, random: &mut Seeded) {
        let tags = &TAGS[..random.below(2) as usize];
        for group in 0..count {
            self.append(color, || Item::large(group, tags));
        }
    }

    fn read_slowly(&self, color: &Color, step: &Step, random: &mut Seeded) {
        let reader = if one_in(random, 4) { Reader::Command } else { pick(random, &READERS) };
        if matches!(reader, Reader::Feed | Reader::CommittedFeed | Reader::Command) {
            self.append_large(color, BUFFER_APPENDS, random);
        }
        let count = || self.cluster.block_on(color.log.stats()).map(|stats| stats.count).ok();
        let mut meanwhile = || {
            let keys = color.model().newest_keys(30);
            self.append(color, || keys.iter().map(|key| Item::new(key.clone(), 10)).collect());
            if color.has(Feature::Compaction) {
                let before = count();
                happens_soon(|| count() < before);
            }
            let changes = [Feature::Trim, Feature::TagTrim, Feature::Move, Feature::Atomic, Feature::Transaction];
            self.interleave(step, &changes, random);
        };
        // A reader that was overtaken may report an error.
        if self.try_check(color, &Read::all(reader), &mut meanwhile).is_ok() {
            color.set(Feature::SlowReader, true);
        }
    }

    fn move_away(&self, color: &Color) {
        let info = json_lines(&self.cluster.run(&format!("info {} --json", color.name))).remove(0);
        let shard = 1 + info["shards"][0].as_u64().unwrap() % 2;
        self.cluster.run(&format!("color move {} --shard {shard}", color.name));
        color.set(Feature::Wide, false);
        color.set(Feature::Move, true);
    }

    /// Each move begins an epoch, so a series gives the color the history of many failovers.
    fn move_around(&self, color: &Color, step: &Step, random: &mut Seeded) {
        let moves = if one_in(random, 3) && color.model().bytes() < SMALL_BYTES { MANY_EPOCHS } else { 1 };
        for _ in 1..moves {
            self.move_away(color);
            self.append_any(color, random);
            self.check(color, &Read::draw(color, random));
            if one_in(random, 3) {
                self.interleave(step, &[Feature::TagTrim, Feature::Release, Feature::Cursor], random);
            }
        }
        self.move_away(color);
    }

    /// Many steps make a color narrow again or replace it, so this one brings others along.
    fn widen(&self, step: &Step, random: &mut Seeded) {
        if self.colors()[step.color].has(Feature::TagTrim) {
            self.recreate(step.color, random);
        }
        self.interleave(step, &[Feature::Release, Feature::Retry, Feature::Atomic, Feature::Transaction], random);
        self.end_transaction(random);
        let color = &self.colors()[step.color];
        color.model().register = None;
        self.cluster.run(&format!("color move {} --shard 1 --shard 2", color.name));
        color.set(Feature::Wide, true);
        if self.cluster.archive.is_some() && !color.has(Feature::Archive) {
            self.fill_segment(color, random);
        }
        for _ in 0..2 {
            self.interleave(step, &ALLOW_TWO_SHARDS, random);
        }
    }

    fn fill_segment(&self, color: &Color, random: &mut Seeded) {
        let objects = self.cluster.archived_objects();
        let shards = if color.has(Feature::Wide) { 2 } else { 1 };
        self.append_large(color, shards * SEGMENT_APPENDS, random);
        color.set(Feature::Files, true);
        if self.cluster.archive.is_some() && happens_soon(|| !self.cluster.archived_objects().is_subset(&objects)) {
            color.set(Feature::Archive, true);
        }
    }

    fn backup_folder(&self) -> String {
        self.cluster.nodes.scratch().join("backups").display().to_string()
    }

    fn back_up(&self) {
        let began = Instant::now();
        let report = json_lines(&self.cluster.run(&format!("backup {} --json", self.backup_folder()))).remove(0);
        let id = report["backup"].as_u64().unwrap();
        self.set_on_all(Feature::Backup);
        let copy = |color: &Arc<Color>| (color.model().copy_since(began), lock(&color.features).clone());
        let mut backups = lock(&self.backups);
        backups.push(Backup { id, began, colors: self.colors().iter().map(copy).collect() });
        if backups.len() > KEPT_BACKUPS {
            self.cluster.run(&format!("backup {} --keep {KEPT_BACKUPS}", self.backup_folder()));
            // An attempt that failed may have left a partial backup, which counts too.
            backups.retain(|backup| backup.id + KEPT_BACKUPS as u64 > id);
        }
    }

    /// Replaces a color by its own backup, or by that of another color.
    fn restore(&self, index: usize, random: &mut Seeded) {
        if one_in(random, 2) || lock(&self.backups).is_empty() {
            self.back_up();
        }
        let mut backup = pick(random, &lock(&self.backups));
        let source = if one_in(random, 4) { (index + 1) % NAMES.len() } else { index };
        let (model, mut features) = backup.colors.swap_remove(source);
        features.insert(Feature::Restore);
        let mut line = format!("restore {} --id {} --color {}", self.backup_folder(), backup.id, NAMES[source]);
        if source != index {
            line += &format!(" --rename {}", NAMES[index]);
        }
        self.replace(index, || {
            self.cluster.run(&line);
            self.open(NAMES[index], model.copy_since(backup.began), features)
        });
    }
}
