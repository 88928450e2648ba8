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
//! It has no persistent state: after a restart it scans each color with keys once, and then whenever it is trimmed. Those
//! whose keys may expire are scanned in turns, a bounded number each second unless that frees keys.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use flexlog_planted::planted_bug;
use flexlog_protocol::ages::TRIMMED_MILLIS;
use flexlog_protocol::quota::{
    EXPIRED_KEYS_TAG, INDEXED_DIGEST_PREFIX, KEY_PREFIX, MAX_RELEASED_TAGS, PRODUCER_PREFIX,
};
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Note, SeqNum, Tag, Time, limit};
use flexlog_replica::Replica;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{ColorSettings, Host, Job, JobError, JobRequest, Scope, Settings, call_all};

const PLAN_EVERY_MILLIS: u64 = 1000;
/// The interval between batches while scans remain.
const BATCH_EVERY: Duration = Duration::from_millis(50);
/// The most tags, colors and requests for a release in one batch.
const MAX_TAGS: usize = MAX_RELEASED_TAGS;
const MAX_COLORS: usize = 256;
const MAX_RELEASES: usize = 16;
/// The most colors that one turn looks at, and the most of them that it scans.
const MAX_LOOKS: usize = 8192;
const MAX_SCANS: usize = 1024;
/// Slots are short from this use on. It is below the level at which `status` warns and shares apply.
const SHORT_PERCENT: usize = 25;
/// The default of Kafka's `producer.id.expiration.ms`, in seconds.
const PRODUCER_IDLE_SECS: u64 = 86_400;
/// How long a producer's state outlasts its last batch, in seconds. Clients retry for two to five minutes by default.
const PRODUCER_RETRY_SECS: u64 = TRIMMED_MILLIS / 1000;
/// A pass over all colors with keys or producers begins in one of this many plans.
const SCAN_ALL_EVERY: u64 = 600;
/// The cluster's level from which all members know [`EXPIRED_KEYS_TAG`].
const EXPIRED_KEYS_LEVEL: u32 = 5;
/// The lowest tag above those of all producers.
const AFTER_PRODUCERS: &str = "idempotency-key:kafka;";

/// The reason why a tag loses its slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Reason {
    Trimmed,
    TrimmedProducer,
    ExpiredKey,
    IdleProducer,
}

impl Reason {
    /// Up to `limit` tags that it applies to. `idle` lists the tags without a number above `upto`, from a given one on.
    fn select<I>(self, idle: impl Fn(&'static str) -> I, upto: SeqNum, limit: usize) -> Vec<Tag>
    where
        I: Iterator<Item = (Vec<u8>, SeqNum)>,
    {
        let under =
            |from, prefix: &'static str| idle(from).take_while(move |(tag, _)| tag.starts_with(prefix.as_bytes()));
        let before = under(KEY_PREFIX, KEY_PREFIX).take_while(|(tag, _)| tag[..] < *PRODUCER_PREFIX.as_bytes());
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
        found.into_iter().flat_map(|(tag, _)| Tag::new(tag)).collect()
    }

    /// Like [`Self::select`], for the tags of `color` from `from` on. `None` if it found none before a page was missing.
    fn find(self, member: &Replica, color: Color, from: &[u8], upto: SeqNum, limit: usize) -> Option<Vec<Tag>> {
        let has_missed = &Cell::new(false);
        let idle = |start: &str| {
            let tags = member.idle_tags(color, start.as_bytes().max(from), upto);
            tags.map_while(|tag| tag.inspect_err(|_| has_missed.set(true)).ok().filter(|_| !has_missed.get()))
        };
        Some(self.select(idle, upto, limit)).filter(|tags| !tags.is_empty() || !has_missed.get())
    }
}

/// The job, with the progress of its scans.
#[derive(Debug, Default)]
pub struct KeyExpiry {
    /// The colors that may have tags to free, in order and as a set.
    scans: VecDeque<Color>,
    queued: FxHashSet<Color>,
    /// The last tag that each unfinished scan has found. Starting over would never reach the last pages.
    reached: FxHashMap<(Color, Reason), Tag>,
    /// The next color of the pass over those whose keys may expire, and of the pass over all if one is running.
    next_expiring: Color,
    next_of_all: Option<Color>,
    /// Whether a scan has found tags since the last turn.
    has_found: bool,
    plans: u64,
    next_plan: Time,
    /// Whether slots are short, as of the last plan.
    is_short: bool,
    /// The cluster's level.
    level: u32,
}

impl<H: Host> Job<H> for KeyExpiry {
    const NAME: &'static str = "key-expiry";
    const SCOPE: Scope = Scope::FirstMember;

    async fn turn(&mut self, host: &H) -> Result<Duration, JobError> {
        let (now, plan_every) = (host.now(), limit!(PLAN_EVERY_MILLIS));
        self.level = host.level();
        let requests = {
            let mut engine = host.engine();
            let (Some(member), growth) = engine.member_and_growth() else {
                *self = Self::default();
                return Ok(Duration::from_millis(plan_every));
            };
            let settings = host.state().settings.borrow();
            if self.next_plan <= now {
                self.next_plan = now.after(plan_every * 1000);
                self.plan(member, &settings, growth.take_trimmed());
            }
            let mut timeline = host.state().timeline.borrow_mut();
            self.sweep(member, &settings, |color, secs| timeline.older_than(member, now, color, secs))
        };
        if let Err(why) = call_all(host, requests).await {
            self.next_of_all.get_or_insert_default();
            return Err(format!("cannot free idempotency keys: {why}").into());
        }
        Ok(if self.scans.is_empty() { Duration::from_micros(self.next_plan.0 - now.0) } else { BATCH_EVERY })
    }
}

impl KeyExpiry {
    /// Plans a scan of the colors that were `trimmed`, and takes a turn.
    fn plan(&mut self, member: &Replica, settings: &Settings, trimmed: BTreeSet<Color>) {
        for color in trimmed {
            if member.has_had_keys(color) {
                self.queue(color);
            }
        }
        self.is_short = member.tag_fill_percent() >= SHORT_PERCENT;
        if self.plans.is_multiple_of(SCAN_ALL_EVERY) {
            self.next_of_all.get_or_insert_default();
        }
        self.plans += 1;
        self.take_turn(member, settings);
    }

    fn queue(&mut self, color: Color) {
        self.scans.extend(self.queued.insert(color).then_some(color));
    }

    /// Queues the next colors of both passes.
    fn take_turn(&mut self, member: &Replica, settings: &Settings) {
        self.has_found = false;
        if let Some(from) = self.next_of_all {
            self.next_of_all = self.queue_some(member.key_history(from));
        }
        if self.is_short || settings.has_lifetimes() {
            let expires = |color| (color, self.is_short || settings.get(color).key_lifetime.is_some());
            let colors = Vec::from_iter(member.keyed_colors(self.next_expiring).take(MAX_LOOKS + 1).map(expires));
            self.next_expiring = self.queue_some(colors.into_iter()).unwrap_or_default();
        }
    }

    /// Queues the first colors that are due. Returns the color at which it has stopped.
    fn queue_some(&mut self, colors: impl Iterator<Item = (Color, bool)>) -> Option<Color> {
        let most = (self.scans.len() + MAX_SCANS).min(4 * MAX_SCANS);
        for (looks, (color, is_due)) in colors.enumerate() {
            if looks == MAX_LOOKS || self.scans.len() >= most {
                return Some(color);
            }
            if is_due {
                self.queue(color);
            }
        }
        None
    }

    /// The age in seconds at which a color's tags are released for this reason, if they are.
    fn max_age(&self, settings: &ColorSettings, reason: Reason) -> Option<u64> {
        let of_pins = settings.policy.is_some().then_some(PRODUCER_IDLE_SECS);
        let lifetime = settings.key_lifetime.map(u64::from);
        planted_bug!(KeysExpireEarly => let lifetime = lifetime.map(|secs| secs / 4));
        match reason {
            Reason::ExpiredKey => lifetime.or(of_pins),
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
        let live = Reason::ExpiredKey.find(member, color, &[], held, 1);
        let upto = if live.is_some_and(|live| live.is_empty()) { held } else { expired?.min(held) };
        (done < Some(upto)).then_some(Note::TrimTag { color, tag, upto, forget: false })
    }

    /// The requests that free the next batch of tags. `older_than` gives a number up to which a color's records have at
    /// least an age in seconds.
    fn sweep(
        &mut self,
        member: &Replica,
        settings: &Settings,
        mut older_than: impl FnMut(Color, u64) -> Option<SeqNum>,
    ) -> Vec<JobRequest> {
        let mut requests = Vec::new();
        let mut selected = 0;
        let mut releases = 0;
        for _ in 0..self.scans.len().min(MAX_COLORS) {
            let color = self.scans.pop_front().inspect(|color| _ = self.queued.remove(color));
            let Some(color) = color.filter(|color| member.phase(*color) == Phase::Open) else { continue };
            let mut is_finished = true;
            for reason in [Reason::Trimmed, Reason::TrimmedProducer, Reason::ExpiredKey, Reason::IdleProducer] {
                let reached = self.reached.remove(&(color, reason));
                let upto = match reason {
                    Reason::Trimmed => member.trim_point(color),
                    Reason::TrimmedProducer => {
                        let may_have = |point: &_| reason.find(member, color, &[], *point, 1) != Some(Vec::new());
                        let point = member.trim_point(color).filter(may_have);
                        point.and_then(|point| Some(older_than(color, PRODUCER_RETRY_SECS)?.min(point)))
                    }
                    _ => self.max_age(settings.get(color), reason).and_then(|age| older_than(color, age)),
                };
                let Some(upto) = upto else { continue };
                let from = reached.as_ref().map_or(&[][..], |tag| tag.as_bytes());
                let tags = reason.find(member, color, from, upto, MAX_TAGS - selected);
                // A scan ends when it finds nothing from the start.
                if reached.is_none() && tags.as_ref().is_some_and(Vec::is_empty) {
                    continue;
                }
                is_finished = false;
                self.queue(color);
                let reached = tags.as_ref().map_or(reached, |tags| tags.last().cloned());
                self.reached.extend(reached.map(|tag| ((color, reason), tag)));
                let Some(tags) = tags.filter(|tags| !tags.is_empty()) else { break };
                selected += tags.len();
                if matches!(reason, Reason::Trimmed | Reason::TrimmedProducer) {
                    let notes = tags.into_iter().map(|tag| Note::TrimTag { color, tag, upto, forget: true });
                    requests.extend(notes.map(JobRequest::Note));
                } else {
                    requests.push(JobRequest::ReleaseTags { color, tags, upto });
                    releases += 1;
                }
                self.has_found = true;
                break;
            }
            if is_finished {
                let expired =
                    self.max_age(settings.get(color), Reason::ExpiredKey).and_then(|age| older_than(color, age));
                if let Some(note) = self.trim_of_expired_keys(member, color, expired) {
                    requests.push(JobRequest::Note(note));
                    selected += 1;
                }
            }
            if selected == MAX_TAGS || releases == MAX_RELEASES {
                break;
            }
        }
        self.reached.retain(|(color, _), _| self.queued.contains(color));
        if self.has_found && self.scans.is_empty() {
            self.take_turn(member, settings);
        }
        requests
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    #[test]
    fn each_reason_selects_its_own_tags_without_visiting_the_others() {
        for producers in [100, 1000] {
            let keys = ["+digest", "0", "z"].map(|name| format!("{KEY_PREFIX}{name}"));
            let mut all = Vec::from_iter((0..producers).map(|id| format!("{PRODUCER_PREFIX}{id:04}")));
            let first_producers = all[..4].to_vec();
            all.extend(keys.iter().cloned().chain(["a".to_owned(), "z".to_owned()]));
            all.sort();
            let visited = Cell::new(0);
            let idle = |from: &'static str| {
                let rest = all.iter().skip_while(move |tag| tag.as_str() < from);
                rest.map(|tag| (tag.clone().into_bytes(), SeqNum::MIN)).inspect(|_| visited.set(visited.get() + 1))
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
            let job = KeyExpiry { is_short, ..KeyExpiry::default() };
            let settings = ColorSettings { key_lifetime: NonZeroU64::new(lifetime), ..ColorSettings::default() };
            [Reason::ExpiredKey, Reason::IdleProducer].map(|reason| job.max_age(&settings, reason))
        };
        assert_eq!(ages(false, 5), [Some(5), None]);
        assert_eq!(ages(true, 0), [None, Some(86_400)]);
    }

    #[test]
    fn a_turn_is_bounded_and_the_turns_reach_every_color_once() {
        for (count, every) in [(3000, 1), (30_000, 1), (30_000, 50)] {
            let (mut sweeper, mut scanned, mut next) = (KeyExpiry::default(), Vec::new(), Some(Color(0)));
            while let Some(Color(from)) = next {
                let mut colors = (from..count).map(|color| (Color(color), color % every == 0));
                next = sweeper.queue_some(&mut colors);
                assert!((count - from) as usize - colors.count() <= MAX_LOOKS + 1 && sweeper.scans.len() <= MAX_SCANS);
                scanned.extend(sweeper.scans.drain(..));
            }
            assert!(scanned.into_iter().eq((0..count).step_by(every as usize).map(Color)));
        }
    }

    #[test]
    fn only_in_a_compacted_color_do_keys_and_producers_expire_by_default() {
        let job = KeyExpiry::default();
        let mut compacted = ColorSettings { policy: Some("".into()), ..ColorSettings::default() };
        for reason in [Reason::ExpiredKey, Reason::IdleProducer] {
            assert_eq!([&compacted, &ColorSettings::default()].map(|it| job.max_age(it, reason)), [Some(86_400), None]);
        }
        compacted.key_lifetime = NonZeroU64::new(5);
        assert_eq!(job.max_age(&compacted, Reason::ExpiredKey), Some(5));
    }
}
