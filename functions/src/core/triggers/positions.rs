//! A consumer's progress, and its position in each partition. A color is one partition.
//!
//! Every round rewrites the cursor, so that has only the positions that have moved lately. Once they are many, the same
//! append writes all positions as a *checkpoint*.

use std::collections::BTreeMap;

use flexlog_planted::planted_bug;
use flexlog_protocol::{Color, SeqNum};
use serde::{Deserialize, Serialize};

use super::consumer::Consumer;
use super::definition::{checkpoint_name, decode, encode, prefix};
use super::environment::SourceId;
use crate::core::calling::CallError;
use crate::core::engine::Engine;
use crate::core::settings::Space;

/// The square root of the most partitions, which about minimizes the bytes of an average round.
const MAX_MOVED: usize = 32;

/// [`Progress::next`], [`Progress::color`] and [`Progress::cluster`].
type Fields = (u64, Option<u64>, Option<u32>);
/// Positions by partition.
type Stored = BTreeMap<u32, Fields>;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The [`Position`] in partition 0.
    next: u64,
    color: Option<u64>,
    cluster: Option<u32>,
    pub records: u64,
    pub calls: u64,
    pub omitted: u64,
    pub gaps: u64,
    pub last_gap: Option<String>,
    /// The positions in other partitions that are newer than the checkpoint.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    moved: Stored,
    /// Drawn for each checkpoint, so that equal cursors mean equal positions.
    #[serde(skip_serializing_if = "Option::is_none")]
    checkpoint: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Position {
    /// Every record below this number has started a call, or lies in a reported gap.
    pub next: SeqNum,
    /// The id of the color that `next` belongs to. `None` until the color exists.
    pub color: Option<SourceId>,
}

impl Position {
    fn from_fields((next, color, cluster): Fields) -> Self {
        Self { next: SeqNum::from_raw(next), color: color.map(|color| SourceId { color: Color(color), cluster }) }
    }

    fn to_fields(self) -> Fields {
        (self.next.to_raw(), self.color.map(|id| id.color.0), self.color.and_then(|id| id.cluster))
    }
}

/// A progress with its checkpoint.
#[derive(Default)]
pub(super) struct Positions {
    pub progress: Progress,
    checkpoint: Stored,
}

impl Positions {
    /// The checkpoint may be newer than `progress`. Then the cursor has moved, and a commit fails.
    pub async fn load(engine: &Engine, consumer: &str, progress: Progress) -> Result<Self, CallError> {
        let has_checkpoint = progress.checkpoint.is_some();
        planted_bug!(ForgetsCheckpoint => let has_checkpoint = false);
        if !has_checkpoint {
            return Ok(Self { progress, checkpoint: Stored::new() });
        }
        let name = checkpoint_name(&(prefix::<Consumer>() + consumer));
        let removed =
            || CallError::Conflict(format!("consumer '{consumer}' has no positions: remove it, and set it again"));
        let json = engine.read_stored(Space::Cursors, &name).await?.value.ok_or_else(removed)?;
        Ok(Self { progress, checkpoint: decode(&name, &json)? })
    }

    pub fn get(&self, partition: u32) -> Position {
        let fields = match partition {
            0 => (self.progress.next, self.progress.color, self.progress.cluster),
            _ => {
                let stored = self.progress.moved.get(&partition).or_else(|| self.checkpoint.get(&partition));
                stored.copied().unwrap_or((SeqNum::MIN.to_raw(), None, None))
            }
        };
        Position::from_fields(fields)
    }

    pub fn set(&mut self, partition: u32, position: Position) {
        if partition == 0 {
            (self.progress.next, self.progress.color, self.progress.cluster) = position.to_fields();
        } else if position != self.get(partition) {
            self.progress.moved.insert(partition, position.to_fields());
        }
    }

    pub fn reach(&mut self, partition: u32, next: SeqNum) {
        let position = self.get(partition);
        self.set(partition, Position { next: next.max(position.next), ..position });
    }

    /// Makes a checkpoint if one is due. It must be committed together with the progress.
    pub fn take_checkpoint(&mut self, engine: &Engine) -> Result<Option<String>, CallError> {
        if self.progress.moved.len() <= MAX_MOVED {
            return Ok(None);
        }
        self.checkpoint.append(&mut self.progress.moved);
        self.progress.checkpoint = Some(engine.host.random() as u64);
        encode(&self.checkpoint).map(Some)
    }
}

impl Progress {
    /// Where partition 0 continues.
    pub fn next(&self) -> SeqNum {
        SeqNum::from_raw(self.next)
    }
}
