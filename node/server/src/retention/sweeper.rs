//! Frees the tag slots of idempotency keys and Kafka producers, as a client would.
//!
//! | tag | is | once |
//! |---|---|---|
//! | a key | forgotten | its records are trimmed |
//! | a producer | forgotten | its records are trimmed, and it has been idle for too long to retry |
//! | a key | released | it is older than its color's key lifetime |
//! | a producer | released | it has been idle for a day, while slots are short |
//! | either | released | its color is compacted, and it is a day old and has no lifetime: it pins a record there |
//!
//! A released key must not hold a record whose other tags are trimmed. So in a color with trimmed tags,
//! [`EXPIRED_KEYS_TAG`] is trimmed up to a number below which no key has a slot.
//!
//! It has no persistent state: after a restart it scans each color with keys once, and then whenever its trim point has
//! moved or its tags may have expired. Colors take turns. Ages come from the time index, which errs towards keeping.

use std::collections::VecDeque;
use std::mem;
use std::num::NonZeroU64;

use flexlog_engine::OWN;
use flexlog_protocol::api::{Answer, Request, RequestId};
use flexlog_protocol::quota::{
    EXPIRED_KEYS_TAG, INDEXED_DIGEST_PREFIX, KEY_PREFIX, MAX_RELEASED_TAGS, PRODUCER_PREFIX,
};
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Lsn, Note, SeqNum, Tag};
use flexlog_replica::Replica;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::engine::Engine;
use crate::logging;

/// The id of the sweeper's requests. The enforcer uses color ids, which never get this high.
const ID: RequestId = RequestId::MAX;
/// The most tags, colors and requests for a release in one batch.
const MAX_TAGS: usize = MAX_RELEASED_TAGS;
const MAX_COLORS: usize = 256;
const MAX_RELEASES: usize = 16;
/// Slots are short from this use on. It is below the level at which `status` warns and shares apply.
const SHORT_PERCENT: usize = 25;
/// The default of Kafka's `producer.id.expiration.ms`, in seconds.
const PRODUCER_IDLE_SECS: u64 = 86_400;
/// How long a producer's state outlasts its last batch, in seconds. Clients retry for two to five minutes by default.
const PRODUCER_RETRY_SECS: u64 = 900;
/// All colors with keys or producers are scanned in one of this many plans.
const SCAN_ALL_EVERY: u64 = 600;
/// The cluster's level from which all members know [`EXPIRED_KEYS_TAG`].
const EXPIRED_KEYS_LEVEL: u32 = 5;
/// The lowest tag above those of all producers.
const AFTER_PRODUCERS: &str = "idempotency-key:kafka;";

/// The reason why a tag loses its slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reason {
    Trimmed,
    TrimmedProducer,
    ExpiredKey,
    IdleProducer,
}

impl Reason {
    /// Up to `limit` tags that it applies to. `idle` lists the tags without a number above `upto`, from a given one on.
    fn select<'a, I>(self, idle: impl Fn(&'static str) -> I, upto: SeqNum, limit: usize) -> Vec<Tag>
    where
        I: Iterator<Item = (&'a [u8], SeqNum)>,
    {
        let under =
            |from, prefix: &'static str| idle(from).take_while(move |(tag, _)| tag.starts_with(prefix.as_bytes()));
        let before = under(KEY_PREFIX, KEY_PREFIX).take_while(|(tag, _)| *tag < PRODUCER_PREFIX.as_bytes());
        let keys = before.chain(under(AFTER_PRODUCERS, KEY_PREFIX));
        let found: Vec<_> = match self {
            Self::Trimmed => {
                // An indexed digest also applies to the record after its own.
                let spent =
                    keys.filter(|(tag, last)| *last < upto || !tag.starts_with(INDEXED_DIGEST_PREFIX.as_bytes()));
                spent.take(limit).collect()
            }
            Self::ExpiredKey => keys.take(limit).collect(),
            Self::TrimmedProducer | Self::IdleProducer => under(PRODUCER_PREFIX, PRODUCER_PREFIX).take(limit).collect(),
        };
        found.into_iter().flat_map(|(tag, _)| Tag::new(tag.to_vec())).collect()
    }
}

/// The progress of the scans for spent keys.
#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    /// Each color's trim point when its last scan was planned.
    planned: FxHashMap<Color, SeqNum>,
    /// The commit index of the last plan, unless that may have left a color out.
    planned_at: Option<Lsn>,
    /// The colors that may have tags to free.
    scans: VecDeque<Color>,
    /// The colors' key lifetimes, in seconds.
    pub(crate) lifetimes: FxHashMap<Color, NonZeroU64>,
    pub(crate) compacted: FxHashSet<Color>,
    plans: u64,
    /// Whether slots are short, as of the last plan.
    is_short: bool,
    /// The cluster's level.
    pub(crate) level: u32,
    unanswered: usize,
}

impl Sweeper {
    pub(crate) fn is_idle(&self) -> bool {
        self.scans.is_empty()
    }

    pub(crate) fn set_lifetime(&mut self, color: Color, lifetime: Option<NonZeroU64>) {
        match lifetime {
            Some(seconds) => self.lifetimes.insert(color, seconds),
            None => self.lifetimes.remove(&color),
        };
    }

    /// Plans a scan of each color that was trimmed since its last one, or whose tags expire. `member` is `None` if
    /// another server sweeps.
    pub(crate) fn plan(&mut self, member: Option<&Replica>) {
        let Some(member) = member else {
            *self = Self {
                unanswered: self.unanswered,
                lifetimes: mem::take(&mut self.lifetimes),
                compacted: mem::take(&mut self.compacted),
                ..Self::default()
            };
            return;
        };
        let open = member.keyed_colors().filter(|color| member.phase(*color) == Phase::Open);
        self.plan_at(member.commit(), open.map(|color| (color, member.trim_point(color))));

        self.is_short = member.tag_fill_percent() >= SHORT_PERCENT;
        let mut expiring = FxHashSet::default();
        if self.is_short || self.plans.is_multiple_of(SCAN_ALL_EVERY) {
            expiring.extend(member.keyed_colors().chain(self.compacted.iter().copied()));
        }
        expiring.extend(self.lifetimes.keys().copied());
        self.plans += 1;
        for color in &self.scans {
            expiring.remove(color);
        }
        self.scans.extend(expiring.into_iter().filter(|color| member.tag_slots_of(*color) > 0));
    }

    fn plan_at(&mut self, commit: Lsn, trim_points: impl Iterator<Item = (Color, Option<SeqNum>)>) {
        // Trim points and phases change only when an entry commits.
        if self.planned_at == Some(commit) {
            return;
        }
        self.planned_at = self.is_idle().then_some(commit);
        let before = mem::take(&mut self.planned);
        let scanning: FxHashSet<Color> = self.scans.iter().copied().collect();
        for (color, trim_point) in trim_points {
            let mut planned = before.get(&color).copied();
            if planned != trim_point && !scanning.contains(&color) {
                planned = trim_point;
                self.scans.push_back(color);
            }
            self.planned.extend(planned.map(|point| (color, point)));
        }
    }

    /// The age in seconds at which tags of `color` are released for this reason, if they are.
    fn max_age(&self, color: Color, reason: Reason) -> Option<u64> {
        let of_pins = self.compacted.contains(&color).then_some(PRODUCER_IDLE_SECS);
        match reason {
            Reason::ExpiredKey => self.lifetimes.get(&color).map(|seconds| seconds.get()).or(of_pins),
            Reason::IdleProducer if self.is_short => Some(PRODUCER_IDLE_SECS),
            Reason::IdleProducer => of_pins,
            _ => None,
        }
    }

    /// The trim that lets the released keys of `color` hold no more records, if one is due. The keys up to `expired`
    /// have no slots.
    fn trim_of_expired_keys(&self, member: &Replica, color: Color, expired: Option<SeqNum>) -> Option<Note> {
        if self.level < EXPIRED_KEYS_LEVEL {
            return None;
        }
        let tag = Tag::new(EXPIRED_KEYS_TAG).ok()?;
        let (done, held) = member.held_by_released_keys(color, &tag)?;
        let live = Reason::ExpiredKey.select(|from| member.idle_tags(color, from.as_bytes(), held), held, 1);
        let upto = if live.is_empty() { held } else { expired?.min(held) };
        (done < Some(upto)).then_some(Note::TrimTag { color, tag, upto, forget: false })
    }

    /// Frees the next batch of tags, once the previous batch is answered. `older_than` gives a number up to which a
    /// color's records have at least an age in seconds.
    pub(super) fn sweep(&mut self, engine: &mut Engine, mut older_than: impl FnMut(Color, u64) -> Option<SeqNum>) {
        let Some(member) = engine.current_member().filter(|_| self.unanswered == 0) else { return };
        let shard = member.shard();
        let mut requests = Vec::new();
        let mut selected = 0;
        let mut releases = 0;
        for _ in 0..self.scans.len().min(MAX_COLORS) {
            let Some(color) = self.scans.pop_front().filter(|color| member.phase(*color) == Phase::Open) else {
                continue;
            };
            let select = |reason: Reason, upto, limit| {
                reason.select(|from| member.idle_tags(color, from.as_bytes(), upto), upto, limit)
            };
            let selected_before = selected;
            for reason in [Reason::Trimmed, Reason::TrimmedProducer, Reason::ExpiredKey, Reason::IdleProducer] {
                let upto = match reason {
                    Reason::Trimmed => member.trim_point(color),
                    Reason::TrimmedProducer => {
                        let point = member.trim_point(color).filter(|point| !select(reason, *point, 1).is_empty());
                        point.and_then(|point| Some(older_than(color, PRODUCER_RETRY_SECS)?.min(point)))
                    }
                    _ => self.max_age(color, reason).and_then(|age| older_than(color, age)),
                };
                let Some(upto) = upto else { continue };
                let tags = select(reason, upto, MAX_TAGS - selected);
                if tags.is_empty() {
                    continue;
                }
                selected += tags.len();
                if matches!(reason, Reason::Trimmed | Reason::TrimmedProducer) {
                    let notes = tags.into_iter().map(|tag| Note::TrimTag { color, tag, upto, forget: true });
                    requests.extend(notes.map(|note| Request::Note { id: ID, shard, note }));
                } else {
                    requests.push(Request::ReleaseTags { id: ID, color, tags, upto });
                    releases += 1;
                }
                // A scan ends when it finds nothing.
                self.scans.push_back(color);
                break;
            }
            if selected == selected_before {
                let expired = self.max_age(color, Reason::ExpiredKey).and_then(|age| older_than(color, age));
                if let Some(note) = self.trim_of_expired_keys(member, color, expired) {
                    requests.push(Request::Note { id: ID, shard, note });
                    selected += 1;
                }
            }
            if selected == MAX_TAGS || releases == MAX_RELEASES {
                break;
            }
        }
        self.unanswered = requests.len();
        for request in requests {
            engine.request(OWN, request);
        }
    }

    /// Consumes an answer to one of the sweeper's requests, and returns any other.
    pub(super) fn answered(&mut self, answer: Answer) -> Option<Answer> {
        match answer {
            Answer::Noted { id: ID, .. } => {}
            Answer::Failed { id: ID, why, .. } => {
                logging::debug!(%why, "cannot free an idempotency key now; will retry");
                self.planned.clear();
                self.planned_at = None;
            }
            other => return Some(other),
        }
        self.unanswered = self.unanswered.saturating_sub(1);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for `count` colors that are trimmed up to the commit index, and returns how many were visited.
    fn plan(sweeper: &mut Sweeper, commit: u64, count: usize) -> usize {
        let mut points = (0..count).map(|color| (Color(color as u64), Some(SeqNum::from_raw(commit))));
        sweeper.plan_at(Lsn(commit), &mut points);
        count - points.len()
    }

    #[test]
    fn each_reason_selects_its_own_tags_without_visiting_the_others() {
        for producers in [100, 1000] {
            let keys = ["+digest", "0", "z"].map(|name| format!("{KEY_PREFIX}{name}"));
            let mut all = Vec::from_iter((0..producers).map(|id| format!("{PRODUCER_PREFIX}{id:04}")));
            let first_producers = all[..4].to_vec();
            all.extend(keys.iter().cloned().chain(["a".to_owned(), "z".to_owned()]));
            all.sort();
            let visited = std::cell::Cell::new(0);
            let idle = |from: &'static str| {
                let rest = all.iter().skip_while(move |tag| tag.as_str() < from);
                rest.map(|tag| (tag.as_bytes(), SeqNum::MIN)).inspect(|_| visited.set(visited.get() + 1))
            };
            let select = |reason: Reason| {
                let tags = reason.select(idle, SeqNum::MIN, 4);
                Vec::from_iter(tags.iter().map(|tag| String::from_utf8_lossy(tag.as_bytes()).into_owned()))
            };
            assert_eq!(select(Reason::ExpiredKey), keys);
            assert_eq!(select(Reason::IdleProducer), first_producers);
            assert_eq!(select(Reason::Trimmed), keys[1..]);
            assert_eq!(visited.get(), 14);
        }
    }

    #[test]
    fn producers_expire_only_while_slots_are_short() {
        let ages = |is_short, lifetime| {
            let mut sweeper = Sweeper { is_short, ..Sweeper::default() };
            sweeper.set_lifetime(Color(1), NonZeroU64::new(lifetime));
            [Reason::ExpiredKey, Reason::IdleProducer].map(|reason| sweeper.max_age(Color(1), reason))
        };
        assert_eq!(ages(false, 5), [Some(5), None]);
        assert_eq!(ages(true, 0), [None, Some(86_400)]);
    }

    #[test]
    fn an_idle_shard_visits_no_color_and_misses_no_trim() {
        for count in [100, 1000] {
            let mut sweeper = Sweeper::default();
            assert_eq!([1, 1, 2].map(|commit| plan(&mut sweeper, commit, count)), [count, 0, count]);
            // The second trim came during the scans, so they are repeated when they have ended.
            for expected in [count, 0] {
                sweeper.scans.clear();
                assert_eq!(plan(&mut sweeper, 2, count), expected);
                assert_eq!(sweeper.scans.len(), expected);
            }
        }
    }

    #[test]
    fn only_in_a_compacted_color_do_keys_and_producers_expire_by_default() {
        let mut sweeper = Sweeper::default();
        sweeper.compacted.insert(Color(1));
        for reason in [Reason::ExpiredKey, Reason::IdleProducer] {
            assert_eq!([1, 2].map(|color| sweeper.max_age(Color(color), reason)), [Some(86_400), None]);
        }
        sweeper.set_lifetime(Color(1), NonZeroU64::new(5));
        assert_eq!(sweeper.max_age(Color(1), Reason::ExpiredKey), Some(5));
    }
}
