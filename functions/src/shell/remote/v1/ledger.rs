//! What the handler has said so far, and the comparison of new replies with that. It does no I/O.

use std::collections::{BTreeSet, HashSet};

use super::messages::{self, Reply};
use super::transcript::Point;
use crate::shell::remote::fields::Json;

/// How many old requests a call may repeat after its pauses: at first, and for each checkpoint. So the number of
/// requests stays linear in a call that pauses at every step.
const FIRST_ALLOWANCE: usize = 64;
const ALLOWANCE_PER_CHECKPOINT: usize = 2;

struct Entry {
    json: Json,
    what: String,
    /// The number of answers before this operation's.
    answered_after: Option<usize>,
}

/// A request whose reply had new operations.
#[derive(Clone, Copy)]
pub(super) struct Checkpoint {
    pub point: Point,
    answers: usize,
    operations: usize,
}

#[derive(Default)]
pub(super) struct Ledger {
    entries: Vec<Entry>,
    open: BTreeSet<u32>,
    answers: usize,
    checkpoints: Vec<Checkpoint>,
    /// The first checkpoint whose request was never repeated.
    untested: usize,
    /// The part of the allowance that is spent.
    spent: usize,
}

/// How the reply to a repeated request differs from the first.
pub(super) struct Difference {
    pub why: String,
    /// The operations have the same kinds and subjects.
    pub is_in_arguments: bool,
}

impl Ledger {
    /// Adds an operation, and returns its number.
    pub fn add(&mut self, json: Json, what: String) -> u32 {
        let op = self.entries.len() as u32;
        self.entries.push(Entry { json, what, answered_after: None });
        self.open.insert(op);
        op
    }

    pub fn what(&self, op: u32) -> &str {
        &self.entries[op as usize].what
    }

    pub fn answer(&mut self, op: u32) {
        self.entries[op as usize].answered_after = Some(self.answers);
        self.answers += 1;
        self.open.remove(&op);
    }

    pub fn open_count(&self) -> usize {
        self.open.len()
    }

    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Checks that a reply's list begins with the open operations, except those in `answered`. Returns the rest.
    pub fn new_operations(&self, listed: Vec<Json>, answered: &HashSet<u32>) -> Result<Vec<Json>, String> {
        let mut listed = listed.into_iter();
        for op in self.open.iter().filter(|op| !answered.contains(op)) {
            let before = &self.entries[*op as usize].json;
            let now = listed.next();
            if !now.as_ref().is_some_and(|now| messages::is_same_value(before, now)) {
                let now = now.as_ref().map_or("missing", |now| now.get());
                return Err(format!(
                    "it contradicts an earlier reply: its operation {op} was {:.200}, has no answer, and is {now:.200} now",
                    before.get()
                ));
            }
        }
        Ok(listed.collect())
    }

    /// Records the request at `point`, once its reply's operations were added.
    pub fn add_checkpoint(&mut self, point: Point) {
        self.checkpoints.push(Checkpoint { point, answers: self.answers, operations: self.entries.len() });
    }

    /// The requests to repeat, to see whether the code has changed: those since the last such test, and after a pause
    /// the earlier ones too. Beyond the allowance, these are evenly spaced.
    pub fn take_sample(&mut self, has_paused: bool) -> Vec<Checkpoint> {
        let (tested, untested) = self.checkpoints.split_at(self.untested);
        let allowance = FIRST_ALLOWANCE + ALLOWANCE_PER_CHECKPOINT * self.checkpoints.len() - self.spent;
        let count = if has_paused { allowance.min(tested.len()) } else { 0 };
        self.spent += count;
        self.untested = self.checkpoints.len();
        (0..count).map(|nth| &tested[nth * tested.len() / count]).chain(untested).copied().collect()
    }

    /// Compares the reply to a repeated request with the first.
    pub fn compare(&self, checkpoint: Checkpoint, reply: &Reply) -> Option<Difference> {
        let was_open = |entry: &&Entry| entry.answered_after.is_none_or(|count| count >= checkpoint.answers);
        let entries = self.entries[..checkpoint.operations].iter();
        let before: Vec<_> = entries.filter(was_open).map(|entry| &entry.json).collect();
        let (now, missing) = match reply {
            Reply::Do(listed) => (&listed[..], "nothing more"),
            Reply::Done(_) | Reply::Fail(_) => (&[][..], "it ends"),
        };
        let pairs = || before.iter().zip(now);
        let same = pairs().take_while(|(before, now)| messages::is_same_step(before, now)).count();
        if same == before.len().max(now.len()) {
            return None;
        }
        let why = format!(
            "its code has changed, or is not deterministic: after {} answers it made {:.200}, and now {:.200}",
            checkpoint.answers,
            before.get(same).map_or("nothing more", |json| json.get()),
            now.get(same).map_or(missing, |json| json.get()),
        );
        let is_in_arguments = before.len() == now.len() && pairs().all(|(a, b)| messages::is_same_kind(a, b));
        Some(Difference { why, is_in_arguments })
    }
}
