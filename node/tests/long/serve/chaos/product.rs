//! The test of the whole product: seeded steps combine everything that a user can do to a color, on three nodes, while
//! other threads append and read through all ports. A reference model checks every read.
//!
//! A seed fixes the cluster and the steps, but not their timing. `docs/internals/testing.md` says how to run the test,
//! and how a feature joins it.

mod cluster;
mod features;
mod model;
mod readers;
mod records;
mod steps;
mod writers;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use flexlog_client::Log;
use flexlog_testkit::{Seeded, chaos_duration, chaos_seed, exclusive_turn, is_exhaustive};

use self::cluster::Cluster;
use self::features::{Feature, Pairs, Schedule, Step};
use self::model::Model;
use self::readers::{Read, Reader};
use self::steps::{Backup, Transaction};

const NAMES: [&str; 3] = ["red", "green", "blue"];
/// Background readers skip larger colors, and keep to this rate in bytes a millisecond.
const MAX_READ_BYTES: usize = 20 << 20;
const READ_RATE: usize = 1000;

fn pick<T: Clone>(random: &mut Seeded, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}

fn one_in(random: &mut Seeded, count: u64) -> bool {
    random.below(count) == 0
}

fn pause(random: &mut Seeded, most_millis: u64) {
    pause_between(random, 0, most_millis);
}

fn pause_between(random: &mut Seeded, least_millis: u64, most_millis: u64) {
    thread::sleep(Duration::from_millis(least_millis + random.below(most_millis - least_millis)));
}

/// Ignores poison, so that only the first failure is reported.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn describe(error: impl Display) -> String {
    error.to_string()
}

/// A color, from its creation or restore to its deletion.
struct Color {
    name: &'static str,
    log: Log,
    model: Mutex<Model>,
    /// The features that were used on it, without the settings that were turned off again.
    features: Mutex<BTreeSet<Feature>>,
    /// Held during an append, so that the model knows the order of the records.
    writer: Mutex<()>,
    /// Background threads hold this while they use the color.
    is_deleted: RwLock<bool>,
}

impl Color {
    fn model(&self) -> MutexGuard<'_, Model> {
        lock(&self.model)
    }

    fn has(&self, feature: Feature) -> bool {
        lock(&self.features).contains(&feature)
    }

    fn set(&self, feature: Feature, is_used: bool) {
        let mut features = lock(&self.features);
        if is_used {
            features.insert(feature);
        } else {
            features.remove(&feature);
        }
    }
}

/// The run of one seed.
struct Round<'a> {
    cluster: Cluster,
    colors: Mutex<Vec<Arc<Color>>>,
    backups: Mutex<Vec<Backup>>,
    /// The one that is open.
    transaction: Mutex<Option<Transaction>>,
    pairs: &'a Mutex<Pairs>,
    /// Stops the background writer.
    is_filling: AtomicBool,
    /// No node runs the previous release.
    is_upgraded: AtomicBool,
    is_over: AtomicBool,
}

impl Round<'_> {
    fn colors(&self) -> Vec<Arc<Color>> {
        lock(&self.colors).clone()
    }

    fn run(&self, schedule: &Schedule, deadline: Instant) {
        let mut random = Seeded::new(schedule.seed);
        let colors = NAMES.map(|name| self.create(name, &mut random));
        *lock(&self.colors) = colors.into();
        let [writes, reads] = [random.draw(), random.draw()];
        thread::scope(|scope| {
            scope.spawn(|| self.in_background(writes, Self::write_in_background));
            scope.spawn(|| self.in_background(reads, Self::read_in_background));
            self.cluster.guard(|| {
                for step in schedule.steps.iter().take_while(|_| Instant::now() < deadline) {
                    self.take(step);
                }
                self.end_transaction(&mut random);
            });
            self.is_over.store(true, Ordering::Relaxed);
        });
        self.cluster.settle();
        for color in self.colors() {
            for reader in [Reader::Feed, Reader::Kafka] {
                self.check(&color, &Read::all(reader));
            }
        }
        self.cluster.stop_and_verify();
    }

    /// Takes a step. Its color must then accept an append and agree with the model; only then do its pairs count.
    fn take(&self, step: &Step) {
        let random = &mut Seeded::new(step.seed);
        eprintln!("{}", self.cluster.note(format!("== {:?} on {}", step.feature, NAMES[step.color])));
        self.apply(step, random);
        let color = &self.colors()[step.color];
        self.append_any(color, random);
        self.check(color, &Read::draw(color, random));
        lock(self.pairs).count(&lock(&color.features));
        // A transaction that stayed open for long would hide the faults of compaction.
        if one_in(random, 3) {
            self.end_transaction(random);
        }
    }

    /// Repeats an action, which returns the longest pause after it in milliseconds.
    fn in_background(&self, seed: u64, action: fn(&Self, &Color, &mut Seeded) -> u64) {
        let random = &mut Seeded::new(seed);
        self.cluster.guard(|| {
            while !self.is_over.load(Ordering::Relaxed) {
                let color = pick(random, &self.colors());
                let millis = match color.is_deleted.try_read() {
                    Ok(is_deleted) if !*is_deleted => action(self, &color, random),
                    _ => 0,
                };
                pause(random, 400 + millis);
            }
        });
    }

    fn write_in_background(&self, color: &Color, random: &mut Seeded) -> u64 {
        if !self.is_filling.load(Ordering::Relaxed) {
            // The model knows the outcome, whatever it is.
            let _ = self.try_append_any(color, random);
        }
        0
    }

    fn read_in_background(&self, color: &Color, random: &mut Seeded) -> u64 {
        let bytes = color.model().bytes();
        if bytes > MAX_READ_BYTES {
            return 0;
        }
        // Faults may fail a read. The reads after each step must succeed.
        let _ = self.try_check(color, &Read::draw(color, random), &mut || ());
        (1000 + bytes / READ_RATE) as u64
    }
}

/// Runs one seed, and panics with its history if it fails. Returns `None` if the machine lacks something.
fn run_seed(seed: u64, deadline: Instant, pairs: &Mutex<Pairs>) -> Option<()> {
    let schedule = Schedule::draw(seed);
    eprintln!("FLEXLOG_CHAOS_SEED={seed}; archive: {}; upgrade: {}", schedule.has_archive, schedule.has_upgrade);
    let round = Round {
        cluster: Cluster::start(&schedule)?,
        colors: Mutex::default(),
        backups: Mutex::default(),
        transaction: Mutex::default(),
        pairs,
        is_filling: AtomicBool::new(false),
        is_upgraded: AtomicBool::new(!schedule.has_upgrade),
        is_over: AtomicBool::new(false),
    };
    round.cluster.guard(|| round.run(&schedule, deadline));
    if let Some(failure) = round.cluster.failure() {
        eprintln!("--- the history of seed {seed}:\n{}", round.cluster.history());
        resume_unwind(Box::new(failure));
    }
    Some(())
}

/// Returns the message of a panic as an error.
fn catch<T>(action: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(action)).map_err(|panic| match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(panic) => panic.downcast_ref::<&str>().copied().unwrap_or("a panic").to_owned(),
    })
}

#[test]
fn all_features_agree_with_the_model() {
    let _turn = exclusive_turn();
    let (start, duration) = (Instant::now(), chaos_duration(3600));
    let pairs = Mutex::default();
    let mut failures = Vec::new();
    // A full run may take twice its time to reach the last pairs, so that a slow machine does not fail it.
    let deadline = start + if is_exhaustive() { 2 * duration } else { duration };
    for seed in chaos_seed()..u64::MAX {
        match catch(|| run_seed(seed, deadline, &pairs)) {
            Ok(Some(())) => {}
            Ok(None) => return,
            Err(failure) => {
                let failure = format!("FLEXLOG_CHAOS_SEED={seed} failed: {failure}");
                eprintln!("{failure}");
                failures.push(failure);
            }
        }
        eprintln!("after {} s: {}", start.elapsed().as_secs(), lock(&pairs));
        let is_decided = !failures.is_empty() || lock(&pairs).missing().is_empty();
        if !is_exhaustive() || Instant::now() >= deadline || is_decided && start.elapsed() >= duration {
            break;
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let missing = lock(&pairs).missing();
    assert!(!is_exhaustive() || missing.is_empty(), "these features never met on one color: {missing:?}");
}
