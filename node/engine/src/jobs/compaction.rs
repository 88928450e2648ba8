//! Executes the steps of the [cleaner](crate::cleaner)'s turns, and tells it which records tags need.

use std::cell::Cell;

use flexlog_planted::planted_bug;
use flexlog_protocol::ages::{Age, Ages};
use flexlog_protocol::quota::{KAFKA_LEADER_TAG, KEY_PREFIX, PRODUCER_PREFIX, producer_of_state};
use flexlog_protocol::transfer::Command;
use flexlog_protocol::{Color, Compaction, Record, SeqNum, limit};
use flexlog_replica::{Miss, Replica};

use super::clock::{command_all, latest_time};
use super::{Host, Timeline};
use crate::cleaner::{Compacted, MAX_KEYS, Observation, Progress, Removal, Segment, Step, Turn};

/// The bytes after which a read lets the server's other tasks run.
const SLICE_BYTES: u64 = 64 << 10;
/// What a record counts besides its size, so that a budget also bounds the number of keys.
const RECORD_COST: u64 = 128;

/// Why a turn ended early.
#[derive(Debug)]
pub enum TurnError {
    /// It has exceeded its budget.
    TooLong,
    /// The policy has changed, or another server cleans now.
    Unwanted,
    Failed(String),
    /// No pass can succeed until the color is trimmed or changed.
    Impossible(String),
}

impl TurnError {
    pub fn failed(error: impl ToString) -> Self {
        Self::Failed(error.to_string())
    }
}

/// A color as its clients and the metadata see it.
#[expect(async_fn_in_trait, reason = "jobs stay on their server's thread")]
pub trait ColorAccess {
    type Reader: Reader;

    /// The number above its last committed record.
    async fn end(&self) -> Result<SeqNum, TurnError>;
    fn read(&self, from: SeqNum) -> Self::Reader;
    /// Checks that the metadata still has the turn's policy and segment.
    async fn confirm(&self) -> Result<(), TurnError>;
    /// See [`Step::Announce`].
    async fn announce(&self, below: SeqNum) -> Result<(), TurnError>;
    /// See [`Step::Remove`].
    async fn remove(&self, removal: &Removal) -> Result<(), TurnError>;
}

/// The committed records of a color, in order.
#[expect(async_fn_in_trait, reason = "jobs stay on their server's thread")]
pub trait Reader {
    /// The next record, if it is below `end`.
    async fn next(&mut self, end: SeqNum) -> Result<Option<(SeqNum, Record)>, TurnError>;
    /// Shows some records that follow and have arrived, unless it has shown them before.
    fn peek(&mut self, see: impl FnMut(SeqNum, &Record));
}

/// Whether a tag needs a record, and for how long.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pin {
    Free,
    /// Until an idempotency key or a producer expires.
    Expiring,
    Lasting,
}

/// One turn of one color.
pub struct ColorTurn<'a, H> {
    pub host: &'a H,
    pub color: Color,
    /// The policy, and its text in the [settings](super::Settings).
    pub policy: &'a Compaction,
    pub text: &'a str,
    pub segment: Segment,
    /// Whether the times of the color's progress are [provisional](Timeline::is_provisional).
    pub is_provisional: bool,
    /// The bytes that it may still read.
    pub budget: u64,
}

impl<H: Host> ColorTurn<'_, H> {
    /// Runs the turn to its end, and tells retention the result. Returns the new progress, and when the next turn is
    /// due if the color does not change.
    ///
    /// # Errors
    /// The turn ended early.
    pub async fn run(
        mut self,
        access: &impl ColorAccess,
        progress: Progress,
    ) -> Result<(Progress, Option<u64>), TurnError> {
        let max_bytes = self.host.state().settings.borrow().get(self.color).max_bytes();
        let outcome = self.take_steps(access, progress, max_bytes).await;
        let compacted = match &outcome {
            Ok((progress, _)) => progress.compacted(),
            // The bound must not wait for a pass, and its trims may make one possible.
            Err(TurnError::Impossible(_)) => max_bytes.map(Compacted::all),
            Err(_) => return outcome,
        };
        self.check_wanted()?;
        self.host.state().settings.borrow_mut().set_compacted(self.color, compacted);
        outcome
    }

    fn member<T>(&self, read: impl FnOnce(&Replica) -> T) -> Result<T, TurnError> {
        self.host.engine().current_member().map(read).ok_or(TurnError::Unwanted)
    }

    fn check_wanted(&self) -> Result<(), TurnError> {
        let has_policy = self.host.state().settings.borrow().get(self.color).policy.as_deref() == Some(self.text);
        let has_other_time =
            self.host.engine().replicas().all(|it| Timeline::is_provisional(it) != self.is_provisional);
        if has_policy && !has_other_time { Ok(()) } else { Err(TurnError::Unwanted) }
    }

    fn now(&self) -> Result<u64, TurnError> {
        self.member(|member| Timeline::now(member, self.host.now()).max(0).cast_unsigned())
    }

    /// The stamps of the records below `end`. A wide color's last records may be on other shards.
    async fn ages(&self, end: SeqNum) -> Result<Ages, TurnError> {
        let (host, color) = (self.host, self.color);
        let read = || self.member(|member| host.state().timeline.borrow_mut().ages(member, host.now(), color));
        let is_needed = !self.policy.min_lag.is_zero() || !self.segment.age.is_zero();
        if color.is_wide() && is_needed && read()?.end() < end {
            if self.is_provisional {
                host.state().timeline.borrow_mut().stamp(host.now(), color, end);
            } else {
                let command = Command::SetAges { color, ages: vec![Age { end, millis: 0 }] };
                command_all(host, vec![command]).await.map_err(TurnError::failed)?;
            }
        }
        read()
    }

    async fn take_steps(
        &mut self,
        access: &impl ColorAccess,
        progress: Progress,
        max_bytes: Option<u64>,
    ) -> Result<(Progress, Option<u64>), TurnError> {
        let end = access.end().await?;
        let ages = self.ages(end).await?;
        let tag_slots = self.member(|member| member.tag_slots_of(self.color) as u64)?;
        let seen = Observation { end, tag_slots, segment: self.segment, max_bytes, now: self.now()? };
        let mut turn =
            Turn::new(self.policy.clone(), progress, seen, ages.clone(), self.host.random(), limit!(MAX_KEYS));
        let (mut is_confirmed, mut paused) = (false, None);
        loop {
            self.check_wanted()?;
            // A failover must not end a long turn.
            match turn.step(self.now().unwrap_or(seen.now)) {
                Step::Read(numbers) => {
                    // A sweep pauses for each removal. A new reader would fetch a whole window again.
                    let continued = paused.take().filter(|(_, next)| *next == numbers.start);
                    let mut reader = continued.map_or_else(|| access.read(numbers.start), |(reader, _)| reader);
                    paused = self.read(&mut reader, &mut turn, numbers.end).await?.map(|next| (reader, next));
                }
                Step::Announce(below) => access.announce(below).await?,
                Step::Remove(removal) => {
                    // This server may not have learned yet that the policy had ended before these records came.
                    if !std::mem::replace(&mut is_confirmed, true) {
                        access.confirm().await?;
                    }
                    if let Ok(false) = self.member(|member| member.has_space_to_compact(self.color, &removal.ranges)) {
                        let why = "its shard has too many gaps: trim a compacted color, or move it to another shard";
                        return Err(TurnError::Impossible(why.to_owned()));
                    }
                    access.remove(&removal).await?;
                }
                Step::ReadClock => {
                    turn.on_clock(latest_time(self.host).await.map_err(TurnError::failed)?.max(0).cast_unsigned());
                }
                Step::Done(progress) => {
                    let deadline = progress.deadline(self.policy, &ages);
                    return Ok((*progress, deadline));
                }
            }
        }
    }

    /// Passes the records below `end` to the turn. If that stops early, returns the number at which `reader` continues.
    async fn read(
        &mut self,
        reader: &mut impl Reader,
        turn: &mut Turn,
        end: SeqNum,
    ) -> Result<Option<SeqNum>, TurnError> {
        let mut slice = 0;
        while let Some((number, record)) = reader.next(end).await? {
            let cost = record.stored_len() as u64 + RECORD_COST;
            self.budget = self.budget.checked_sub(cost).ok_or(TurnError::TooLong)?;
            if turn.is_sweeping() && !record.tags().is_empty() {
                self.read_pages(number, &record, reader).await?;
            }
            let pin = Cell::new(Some(Pin::Free));
            let continues = turn.record(number, &record, || {
                pin.set(self.pin_of(number, &record));
                pin.get() != Some(Pin::Free)
            });
            if pin.get().ok_or(TurnError::Unwanted)? == Pin::Expiring {
                turn.defer(number, &record);
            }
            if !continues {
                return Ok(Some(number.above()));
            }
            slice += cost;
            if slice >= SLICE_BYTES {
                slice = 0;
                self.host.yield_now().await;
                self.check_wanted()?;
            }
        }
        Ok(None)
    }

    /// Requests the pages that [`Self::pin_of`] lacks for a record.
    fn misses(&self, number: SeqNum, record: &Record) -> Vec<Miss> {
        let engine = self.host.engine();
        let Some(member) = engine.current_member().filter(|member| member.has_pages()) else { return Vec::new() };
        record.tags().iter().filter_map(|tag| member.is_last_of_tag(self.color, tag, number).err()).collect()
    }

    /// Waits for those pages. The pages of the next records are read with them.
    async fn read_pages(&self, number: SeqNum, record: &Record, reader: &mut impl Reader) -> Result<(), TurnError> {
        let mut waited = self.misses(number, record);
        if !waited.is_empty() {
            reader.peek(|number, record| _ = self.misses(number, record));
        }
        while waited.iter().any(|miss| !miss.is_over()) {
            if !self.host.wait_for_pages(&waited).await {
                return Err(TurnError::failed("the pages of its tags cannot be read: see the server's log"));
            }
            // Others may have left the cache meanwhile.
            waited.extend(self.misses(number, record));
        }
        Ok(())
    }

    /// Whether a record is the last of a tag with a slot: conditional writers and retries read it. `None` if the
    /// member cannot tell now.
    fn pin_of(&self, number: SeqNum, record: &Record) -> Option<Pin> {
        // The tags of a wide color have no slots.
        if self.color.is_wide() {
            return Some(Pin::Free);
        }
        planted_bug!(CompactionIgnoresTags => return Some(Pin::Free));
        let engine = self.host.engine();
        // The leader of a Kafka partition needs only its slot, and so does a producer with a state tag.
        let has_state = record.tags().iter().any(|tag| producer_of_state(tag.as_bytes()).is_some());
        let needs_only_slot =
            |tag: &[u8]| tag == KAFKA_LEADER_TAG.as_bytes() || has_state && tag.starts_with(PRODUCER_PREFIX.as_bytes());
        let mut pin = Pin::Free;
        for tag in record.tags().iter().filter(|tag| !needs_only_slot(tag.as_bytes())) {
            if engine.current_member()?.is_last_of_tag(self.color, tag, number).ok()?? {
                let expires = tag.as_bytes().starts_with(KEY_PREFIX.as_bytes());
                pin = pin.max(if expires { Pin::Expiring } else { Pin::Lasting });
            }
        }
        Some(pin)
    }
}
