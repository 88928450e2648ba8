//! Idempotency keys. A key becomes a tag of its records, and the append counts on condition that no record had that tag.
//!
//! So the log itself decides which of two requests with one key is the first, whatever nodes they came to and whatever was restarted
//! in between. The other one reads the records under the tag, and is a retry if they are its own.

use std::sync::atomic::{AtomicUsize, Ordering};

use flexlog_client::{AppendError, Color, Log, SeqNum, SpentTags, Tag};
use flexlog_protocol::limits::MAX_TOKEN_BYTES;
use quick_cache::sync::Cache;

use crate::append::{Append, Outcome};
use crate::problem::{Code, Problem};
use crate::read::{Direction, Scan};

/// What the tag of a key begins with; a hash of the key follows.
pub(crate) const PREFIX: &str = "idempotency-key:";
const MAX_KEY_BYTES: usize = 255;
/// Keys that a caller is remembered to have used.
const MAX_RECENT: usize = 4096;
/// After so many keys the spent ones of a color are forgotten, up to 4096 at a time. It is a prime, so that colors which take turns
/// all get theirs.
const SWEEP_EVERY: usize = 1021;

pub(crate) fn tag_of(key: &[u8]) -> Result<Tag, Problem> {
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        return Err(Problem::bad_request(format!("an Idempotency-Key has 1 to {MAX_KEY_BYTES} bytes")));
    }
    Ok(Tag::new(format!("{PREFIX}{}", &blake3::hash(key).to_hex()[..32]))?)
}

pub(crate) fn is_key(tag: &Tag) -> bool {
    tag.as_bytes().starts_with(PREFIX.as_bytes())
}

/// The keys of one caller. Nothing here is needed for a key to hold.
pub(crate) struct Keys {
    /// An append whose condition is false leaves holes. These keys are looked for first, so that most retries leave none; to look for
    /// every key would search all of a color's files for each new one.
    recent: Cache<(Color, Tag), ()>,
    used: AtomicUsize,
}

impl Default for Keys {
    fn default() -> Self {
        Self { recent: Cache::new(MAX_RECENT), used: 0.into() }
    }
}

impl Keys {
    pub(crate) async fn append(&self, append: &Append, key: &Tag, log: &Log) -> Result<Outcome, Problem> {
        if log.color().is_wide() {
            // Only to hear of a move to one shard.
            let _ = log.tail().await;
        }
        if log.color().is_wide() {
            let problem = Problem::new(Code::UNSUPPORTED, "an Idempotency-Key needs a color that is on one shard");
            return Err(problem.next_step("Leave the key out, or create the color with width 1."));
        }
        let replay = |first| Ok(Outcome { first, is_replay: true });
        let recent = (log.color(), key.clone());
        if self.recent.contains_key(&recent) {
            match earlier(append, key, log).await {
                Ok(Some(first)) => return replay(first),
                Err(problem) if problem.is(Code::KEY_REUSED) => return Err(problem),
                // The condition will tell.
                Ok(None) | Err(_) => {}
            }
        }
        self.recent.insert(recent, ());
        if self.used.fetch_add(1, Ordering::Relaxed) % SWEEP_EVERY == SWEEP_EVERY - 1 {
            tokio::spawn(sweep(log.clone()));
        }
        let (last, failed) = match append.submit(log).await {
            Ok(first) => return Ok(Outcome { first, is_replay: false }),
            Err(failed @ AppendError::ConditionFailed { last, .. }) => (last, failed),
            Err(error) => {
                let mut problem = Problem::from(error);
                problem.is_retryable |= problem.is_outcome_unknown;
                return Err(problem);
            }
        };
        // Where the records are trimmed, or may not be read, the condition has told where they end: if it is the only one.
        let by_condition = last.filter(|_| append.conditions.len() == 1).and_then(|last| first_of(append, last));
        match (earlier(append, key, log).await, by_condition) {
            (Ok(Some(first)), _) | (Ok(None), Some(first)) => replay(first),
            (Err(problem), Some(first)) if problem.is(Code::DENIED) => replay(first),
            (Ok(None), None) => Err(failed.into()),
            (Err(problem), _) => Err(problem),
        }
    }
}

/// The first number of this append, if it ends with `last`.
fn first_of(append: &Append, last: SeqNum) -> Option<SeqNum> {
    Some(SeqNum::new(last.epoch(), last.counter().checked_sub(append.records.len() as u32 - 1)?))
}

/// The first number of the records that have the key, if there are any. They must be those of `append`, as far as they are not trimmed.
async fn earlier(append: &Append, key: &Tag, log: &Log) -> Result<Option<SeqNum>, Problem> {
    let (range, limit) = (SeqNum::MIN..log.tail().await?, append.records.len() + 1);
    let scan =
        Scan { tag: Some(key.clone()), range, direction: Direction::Backwards, limit, bytes: MAX_TOKEN_BYTES + 1 };
    let found = scan.run(log).await?;
    let Some((last, _)) = found.records.last() else { return Ok(None) };
    let is_same = found
        .records
        .iter()
        .rev()
        .zip(append.records.iter().rev())
        .all(|((_, theirs), ours)| theirs.payload() == ours.payload() && theirs.tags() == ours.tags());
    let first = first_of(append, *last).filter(|first| match found.records.len().cmp(&append.records.len()) {
        std::cmp::Ordering::Equal => is_same,
        std::cmp::Ordering::Less => is_same && found.trimmed.is_some_and(|point| point >= *first),
        std::cmp::Ordering::Greater => false,
    });
    let reused = || Problem::new(Code::KEY_REUSED, format!("this key came with other records before, up to {last}"));
    first.map(Some).ok_or_else(reused)
}

/// Has the shard forget keys whose records are trimmed, so that their places are free for other tags.
pub(crate) async fn sweep(log: Log) {
    let swept = async {
        let SpentTags { point, tags } = log.spent_tags().await?;
        Ok::<(), Problem>(log.forget_tags(tags.into_iter().filter(is_key).collect::<Vec<_>>(), point).await?)
    };
    if let Err(problem) = swept.await {
        tracing::info!(color = log.name(), ?problem, "spent idempotency keys stay: `flexlog forget` removes them");
    }
}
