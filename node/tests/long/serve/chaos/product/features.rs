//! The features, the order in which a seed uses them, and the count of their pairs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use flexlog_testkit::Seeded;

use super::{NAMES, one_in};

/// Declares the enum and its table together, so that no feature can be left out of the pairs.
macro_rules! features {
    ($($(#[$doc:meta])* $name:ident: $steps:literal,)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Feature {
            $($(#[$doc])* $name,)*
        }

        const FEATURES: &[(Feature, u64)] = &[$((Feature::$name, $steps),)*];
    };
}

// Each feature, with its average number of steps on ten colors. Those without steps come with others, or with the seed.
features! {
    Native: 0,
    Http: 0,
    Kafka: 0,
    /// A read by tag.
    Tags: 0,
    /// A Kafka client has created the color.
    Topic: 0,
    Condition: 12,
    Release: 5,
    /// An idempotent append is sent several times.
    Retry: 8,
    Atomic: 8,
    /// A transaction of Kafka, which stays open during some further steps.
    Transaction: 10,
    Trim: 5,
    TagTrim: 14,
    SizeBound: 7,
    AgeBound: 4,
    Compaction: 14,
    /// Kafka's settings that spare the newest records from compaction.
    Segment: 8,
    Cursor: 12,
    /// A reader pauses while the color changes.
    SlowReader: 8,
    Move: 8,
    Wide: 5,
    Deletion: 2,
    /// Enough appends to move records to SSD files.
    Files: 6,
    Archive: 0,
    Backup: 6,
    Restore: 6,
    FullDisk: 4,
    /// Nodes are killed during another step. A single one may be frozen first.
    Crash: 5,
    /// A node misses other steps, and may return empty.
    Absence: 4,
    Upgrade: 0,
    Finalize: 0,
}

/// The pairs that the product refuses, in the order of the table.
const IMPOSSIBLE: [(Feature, Feature); 1] = [(Feature::TagTrim, Feature::Wide)];

pub struct Step {
    pub feature: Feature,
    pub color: usize,
    /// Each step has its own, so that timing cannot change the choices of later ones.
    pub seed: u64,
}

pub struct Schedule {
    pub seed: u64,
    pub has_archive: bool,
    /// The cluster begins with the previous release.
    pub has_upgrade: bool,
    pub steps: Vec<Step>,
}

impl Schedule {
    /// Each color lacks some features, since one feature can hide the faults of another, as a trim does.
    pub fn draw(seed: u64) -> Self {
        let random = &mut Seeded::new(seed);
        let mut steps = Vec::new();
        for color in 0..NAMES.len() {
            for &(feature, weight) in FEATURES {
                if one_in(random, 3) {
                    continue;
                }
                for _ in 0..(3 * weight + random.below(20)) / 20 {
                    steps.push(Step { feature, color, seed: random.draw() });
                }
            }
        }
        steps.sort_by_key(|step| step.seed);
        let has_upgrade = seed.is_multiple_of(3);
        if has_upgrade {
            for (part, feature) in [(4, Feature::Upgrade), (2, Feature::Finalize)] {
                let at = steps.len() / part;
                steps.insert(at, Step { feature, color: 0, seed: random.draw() });
                // By chance a color is hardly ever wide just then.
                if one_in(random, 2) {
                    steps.insert(at, Step { feature: Feature::Wide, color: 0, seed: random.draw() });
                }
            }
        }
        if let Ok(names) = std::env::var("FLEXLOG_CHAOS_FEATURES") {
            let chosen: Vec<Feature> = names.split(',').map(named).collect();
            steps.retain(|step| chosen.contains(&step.feature));
        }
        Self { seed, has_archive: !seed.is_multiple_of(2), has_upgrade, steps }
    }
}

fn all() -> impl Iterator<Item = Feature> + Clone {
    FEATURES.iter().map(|(feature, _)| *feature)
}

fn named(name: &str) -> Feature {
    let feature = all().find(|feature| format!("{feature:?}") == name);
    feature.unwrap_or_else(|| panic!("there is no feature '{name}': choose from {:?}", Vec::from_iter(all())))
}

fn pairs_of(features: impl Iterator<Item = Feature> + Clone) -> impl Iterator<Item = (Feature, Feature)> {
    let pairs = features.clone().flat_map(move |one| features.clone().map(move |other| (one, other)));
    pairs.filter(|pair| pair.0 < pair.1 && !IMPOSSIBLE.contains(pair))
}

/// For each pair of features, the number of checks of a color that had both.
#[derive(Default)]
pub struct Pairs(BTreeMap<(Feature, Feature), u64>);

impl Pairs {
    pub fn count(&mut self, features: &BTreeSet<Feature>) {
        for pair in pairs_of(features.iter().copied()) {
            *self.0.entry(pair).or_default() += 1;
        }
    }

    pub fn missing(&self) -> Vec<(Feature, Feature)> {
        pairs_of(all()).filter(|pair| !self.0.contains_key(pair)).collect()
    }
}

impl fmt::Display for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts: Vec<_> = pairs_of(all()).map(|pair| (self.0.get(&pair).copied().unwrap_or(0), pair)).collect();
        counts.sort_unstable();
        write!(f, "{} of {} pairs of features met; the rarest: {:?}", self.0.len(), counts.len(), &counts[..6])
    }
}

#[test]
fn features_must_meet_on_one_color() {
    let mut pairs = Pairs::default();
    for absent in [Feature::Trim, Feature::Move] {
        pairs.count(&all().filter(|feature| *feature != absent).collect());
    }
    assert_eq!(pairs.missing(), [(Feature::Trim, Feature::Move)]);
}
