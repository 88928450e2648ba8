//! Idempotency keys. A key becomes a tag of its records, and the append is conditional on that tag being unused.
//!
//! The log therefore decides which of two requests with one key is the first, across nodes and restarts. The second is
//! acknowledged only if all its records are proven equal to the stored ones. A trim may remove the start of a batch
//! while its key still holds, so a batch also stores a digest of all its records, as a tag:
//!
//! | append | digest |
//! |---|---|
//! | one record, or stored by an older release | none: the records are compared |
//! | a batch with space for another tag | *inline*: added to the last record |
//! | any other batch | *indexed*: replaces the key on the second to last record, and outlives it in a tag slot |
//!
//! With an indexed digest, the key is the first tag of the last record. That distinguishes it from a single record.
//!
//! A key that has outlived its lifetime has no slot. Its records keep the tag, but no longer make a request a retry.

pub(crate) mod atomic;

use flexlog_client::{AppendError, Color, Condition, Log, PrevOutcome, ReadOutcome, Record, SeqNum, SpentTags, Tag};
use flexlog_protocol::limits::{BASE_TAGS, MAX_TAG_BYTES, MAX_TOKEN_BYTES};
pub(crate) use flexlog_protocol::quota::KEY_PREFIX as PREFIX;
use flexlog_protocol::quota::{INDEXED_DIGEST_PREFIX, INLINE_DIGEST_PREFIX, PRODUCER_PREFIX};
use quick_cache::sync::Cache;

use crate::append::{Append, Outcome};
use crate::call::Call;
use crate::caller::Caller;
use crate::problem::{Code, Problem};
use crate::{late, rate};

const MAX_KEY_BYTES: usize = 255;
/// The length of the tags of keys and digests.
const TAG_BYTES: usize = PREFIX.len() + 32;
/// The most keys remembered for one caller.
const MAX_RECENT: usize = 4096;

pub(crate) fn tag_of(key: &[u8]) -> Result<Tag, Problem> {
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        return Err(Problem::bad_request(format!("an Idempotency-Key has 1 to {MAX_KEY_BYTES} bytes")));
    }
    hash_tag(PREFIX, blake3::hash(key))
}

fn hash_tag(prefix: &str, hash: blake3::Hash) -> Result<Tag, Problem> {
    Ok(Tag::new(format!("{prefix}{}", &hash.to_hex()[..TAG_BYTES - prefix.len()]))?)
}

/// Whether a tag is a key or a digest.
pub(crate) fn is_key(tag: &Tag) -> bool {
    tag.as_bytes().starts_with(PREFIX.as_bytes())
}

/// The keys that one caller has used recently. They are looked up before appending, because a false condition leaves
/// holes. Looking up every key would search all of a color's files for each new one.
pub(crate) struct Keys(Cache<(Color, Tag), ()>);

impl Default for Keys {
    fn default() -> Self {
        Self(Cache::new(MAX_RECENT))
    }
}

/// Appends the records, unless their key has appended them before.
pub(crate) async fn append(call: &Call, append: &Append, key: &Tag, log: &Log) -> Result<Outcome, Problem> {
    let caller = &*call.caller;
    if log.color().is_wide() {
        // The color may have been moved to one shard, or deleted, which any request reveals.
        match log.tail().await.map_err(Problem::from) {
            Err(problem) if problem.is(Code::NO_SUCH_COLOR) || problem.is_retryable => return Err(problem),
            _ => {}
        }
    }
    if log.color().is_wide() {
        let problem = Problem::new(Code::UNSUPPORTED, "an Idempotency-Key needs a color that is on one shard");
        return Err(problem.next_step("Leave the key out, or create the color with width 1."));
    }
    let keyed = Keyed { key, records: &append.records };
    let recent = (log.color(), key.clone());
    // Nothing has shown yet that the caller may append, so this reads with the caller's own rights.
    if caller.keys.0.contains_key(&recent)
        && log.has_tag_slot(key.clone()).await != Some(false)
        && let Ok(PrevOutcome::Record { number, record }) = keyed.last_stored(log).await
    {
        return keyed.replay(&verifier(caller, log).await?, number, record).await;
    }
    rate::announce(caller, log, &append.records).await?;
    caller.keys.0.insert(recent.clone(), ());
    let has_digest = append.records.len() > 1;
    let records = if has_digest { keyed.with_digest()? } else { append.records.clone() };
    let mut is_first_attempt = true;
    loop {
        late::check(call)?;
        let (met, failed) = match append.submit(log, &records).await {
            Ok(first) => return Ok(Outcome { first, is_replay: false }),
            Err(failed @ AppendError::ConditionFailed { last, .. }) => (last, failed),
            Err(error) => {
                let mut problem = Problem::from(error);
                problem.is_retryable |= problem.is_outcome_unknown;
                if !problem.is_outcome_unknown {
                    caller.keys.0.remove(&recent);
                }
                return Err(problem);
            }
        };
        let verifier = verifier(caller, log).await?;
        match keyed.last_stored(&verifier).await? {
            // Another condition has failed, and the record is from before the key was released.
            PrevOutcome::Record { number, .. }
                if append.conditions.len() > 1
                    && (met != Some(number) || verifier.has_tag_slot(key.clone()).await == Some(false)) =>
            {
                return Err(failed.into());
            }
            PrevOutcome::Record { number, record } => return keyed.replay(&verifier, number, record).await,
            // The key may have expired with its records, and not be freed yet.
            PrevOutcome::Trimmed { point } if is_first_attempt && met.is_some_and(|met| met <= point) => {
                verifier.forget_tags([key.clone()], point).await?;
            }
            _ if append.conditions.len() > 1 => return Err(failed.into()),
            _ => return Err(Problem::new(Code::KEY_REUSED, "this key was used before, and its records are gone")),
        }
        is_first_attempt = false;
    }
}

/// The same color through a client that neither roles nor rate limits restrict.
async fn verifier(caller: &Caller, log: &Log) -> Result<Log, Problem> {
    match caller.node.key_verifier().await? {
        Some(client) => Ok(client.existing_color(log.name()).await?),
        None => Ok(log.clone()),
    }
}

/// The records of a request, each with the key as its last tag.
struct Keyed<'a> {
    key: &'a Tag,
    records: &'a [Record],
}

impl Keyed<'_> {
    /// Part of the stored format: BLAKE3 of the key's tag and, for each record, its hash and any time that
    /// the caller gave it.
    fn digest(&self, prefix: &str) -> Result<Tag, Problem> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(self.key.as_bytes());
        for record in self.records {
            hasher.update(hash_of(record).as_bytes());
            if let Some(time) = record.time().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok()) {
                hasher.update(&time.as_nanos().to_le_bytes());
            }
        }
        hash_tag(prefix, hasher.finalize())
    }

    /// The records to store. They stay within every limit that they met without the digest.
    fn with_digest(&self) -> Result<Vec<Record>, Problem> {
        let mut records = self.records.to_vec();
        let bytes: usize = records.iter().map(Record::encoded_len).sum();
        let [.., previous, last] = &mut records[..] else { return Ok(records) };
        if last.tags().len() < BASE_TAGS && bytes + MAX_TAG_BYTES <= MAX_TOKEN_BYTES {
            let digest = self.digest(INLINE_DIGEST_PREFIX)?;
            change_tags(last, |tags| tags.push(digest))?;
        } else {
            let digest = self.digest(INDEXED_DIGEST_PREFIX)?;
            change_tags(previous, |tags| {
                tags.pop();
                tags.push(digest);
            })?;
            change_tags(last, |tags| tags.rotate_right(1))?;
        }
        Ok(records)
    }

    async fn last_stored(&self, log: &Log) -> Result<PrevOutcome, Problem> {
        // The append may follow an open transaction.
        Ok(log.uncommitted().tag(self.key.clone()).read_prev(SeqNum::MAX).await?)
    }

    /// The outcome of the stored append that ends with `record` at `last`, if it has the same records.
    async fn replay(&self, log: &Log, last: SeqNum, record: Record) -> Result<Outcome, Problem> {
        let reused = || Problem::new(Code::KEY_REUSED, format!("this key was used for other records, up to {last}"));
        let counter = last.counter().checked_sub(self.records.len() as u32 - 1).ok_or_else(reused)?;
        let first = SeqNum::new(last.epoch(), counter);
        if self.is_stored(log, last, record).await? { Ok(Outcome { first, is_replay: true }) } else { Err(reused()) }
    }

    /// Compares backwards from the last stored record, until a digest or the start of the append decides.
    async fn is_stored(&self, log: &Log, last: SeqNum, record: Record) -> Result<bool, Problem> {
        let mut ours = self.records.iter().rev();
        let is_indexed = record.tags().last() != Some(self.key);
        let mut stored = record;
        let mut number = last;
        loop {
            let is_same = |own: &Record| {
                hash_of(own) == hash_of(&stored) && own.time().is_none_or(|time| stored.time() == Some(time))
            };
            if !ours.next().is_some_and(is_same) {
                return Ok(false);
            }
            if has_tag_with(&stored, INLINE_DIGEST_PREFIX) {
                return Ok(stored.has_tag(&self.digest(INLINE_DIGEST_PREFIX)?));
            }
            // An append's numbers are consecutive, and within one epoch.
            let Some(previous) = number.below().filter(|_| number.counter() > 0) else { return Ok(ours.len() == 0) };
            match log.uncommitted().read(previous).await? {
                // An earlier use of a released key. A batch without a digest has one time for all its records.
                ReadOutcome::Record(record) if ours.len() == 0 && !is_indexed && record.time() != stored.time() => {
                    return Ok(true);
                }
                ReadOutcome::Record(record) if record.has_tag(self.key) => stored = record,
                ReadOutcome::Record(record) if has_tag_with(&record, INDEXED_DIGEST_PREFIX) => {
                    return Ok(record.has_tag(&self.digest(INDEXED_DIGEST_PREFIX)?));
                }
                ReadOutcome::Trimmed { .. } if is_indexed || ours.len() > 0 => {
                    return self.find_digest(log, last).await;
                }
                _ => return Ok(ours.len() == 0),
            }
            number = previous;
        }
    }

    /// Succeeds if the shard has the request's indexed digest for the append that ends at `last`.
    async fn find_digest(&self, log: &Log, last: SeqNum) -> Result<bool, Problem> {
        // A condition that is never true reports the tag's last number.
        let never = Condition::Tag { tag: self.digest(INDEXED_DIGEST_PREFIX)?, last: Some(last) };
        match log.append_if(Record::new("")?, never).await {
            Err(AppendError::ConditionFailed { last: met, .. }) if met == last.below() => Ok(true),
            Err(AppendError::ConditionFailed { .. }) | Ok(_) => {
                let detail = format!("this key was used for records up to {last} that differ, or are partly trimmed");
                Err(Problem::new(Code::KEY_REUSED, detail))
            }
            Err(error) => Err(Problem::unavailable(error)),
        }
    }
}

fn change_tags(record: &mut Record, change: impl FnOnce(&mut Vec<Tag>)) -> Result<(), Problem> {
    let mut tags = record.tags().to_vec();
    change(&mut tags);
    *record = Record::with_tags(record.payload().clone(), tags)?
        .with_headers(record.headers())?
        .with_attributes(record.attributes().clone());
    Ok(())
}

fn has_tag_with(record: &Record, prefix: &str) -> bool {
    record.tags().iter().any(|tag| tag.as_bytes().starts_with(prefix.as_bytes()))
}

/// BLAKE3 of the payload and the caller's tags, each after its length, and of any headers.
fn hash_of(record: &Record) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    let mut add = |bytes: &[u8]| _ = hasher.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
    add(record.payload());
    for tag in record.tags().iter().filter(|tag| !is_key(tag)) {
        add(tag.as_bytes());
    }
    if !record.encoded_headers().is_empty() {
        // No tag has this length.
        hasher.update(&u64::MAX.to_le_bytes()).update(record.encoded_headers());
    }
    hasher.finalize()
}

/// Frees keys whose records are trimmed, without waiting for the shard's own sweep.
pub(crate) async fn sweep(log: Log) {
    let swept = async {
        let SpentTags { point, tags } = log.spent_tags().await?;
        // A Kafka producer may still retry.
        let keys = Vec::from_iter(
            tags.into_iter().filter(|tag| is_key(tag) && !tag.as_bytes().starts_with(PRODUCER_PREFIX.as_bytes())),
        );
        Ok::<(), Problem>(log.forget_tags(keys, point).await?)
    };
    if let Err(problem) = swept.await {
        tracing::debug!(color = log.name(), ?problem, "spent idempotency keys are left to the shard's sweep");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_tags_never_change() {
        let key = tag_of(b"k").unwrap();
        let records = ["a", "b"].map(|payload| Record::with_tags(payload, vec![key.clone()]).unwrap());
        let stored = Keyed { key: &key, records: &records }.with_digest().unwrap();
        let tags = ["5cbcb0cee824b91866cd67f57a6643dd", "=2f9e17ed146845b0d3cbfb050644007"];
        assert_eq!(stored[0], records[0]);
        assert_eq!(stored[1].tags(), tags.map(|hash| Tag::new(format!("idempotency-key:{hash}")).unwrap()));
    }

    #[test]
    fn a_batch_of_the_largest_size_does_not_grow() {
        let key = tag_of(b"k").unwrap();
        let record = Record::with_tags(vec![0; MAX_TOKEN_BYTES / 4 - TAG_BYTES - 2], vec![key.clone()]).unwrap();
        let stored = Keyed { key: &key, records: &vec![record; 4] }.with_digest().unwrap();
        assert_eq!(stored.iter().map(Record::encoded_len).sum::<usize>(), MAX_TOKEN_BYTES);
        assert!(has_tag_with(&stored[2], INDEXED_DIGEST_PREFIX));
    }
}
