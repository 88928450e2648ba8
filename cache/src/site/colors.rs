//! A site's two colors: its history, and its snapshots.
//!
//! In the history marks have the tags `mark` and `color-ID`. The id reveals a restore, which creates another color.
//!
//! A snapshot is split into records. Each begins with the number of records that follow it (4 bytes, little-endian),
//! and has the tags `chunk` and its snapshot's: `site-ID` for a site's first mark, else `mark-POSITION`.

use std::fmt::Display;
use std::sync::Arc;
use std::time::SystemTime;

use flexlog_cache_core::site::{Beginning, FormatError, Ledger, Mark, Position, Record};
use flexlog_client::{self as log, Client, Condition, Event, FeedOptions, Log, NextOutcome, SeqNum, Tag};

use super::SiteError;

const CHUNK_BYTES: usize = 1_000_000;
const CHUNK_TAG: &str = "chunk";
const MARK_TAG: &str = "mark";
const COLOR_TAG: &str = "color-";

pub(super) fn failed(error: impl Display) -> SiteError {
    SiteError::Log(error.to_string())
}

pub(super) fn number(position: Position) -> SeqNum {
    SeqNum::from_raw(position.0)
}

pub(super) fn position(number: SeqNum) -> Position {
    Position(number.to_raw())
}

fn tag(text: String) -> Result<Tag, SiteError> {
    Tag::new(text).map_err(failed)
}

/// Converts a history's record to a record of the log, with its tags.
pub(super) fn for_log(history: &Log, bytes: Arc<[u8]>) -> Result<log::Record, SiteError> {
    let tags = if Record::is_mark(&bytes) {
        vec![tag(MARK_TAG.to_owned())?, tag(format!("{COLOR_TAG}{}", history.color().0))?]
    } else {
        Vec::new()
    };
    log::Record::with_tags(log::Bytes::from_owner(bytes), tags).map_err(failed)
}

/// The name of a mark's snapshot.
pub(super) fn snapshot_name(at: Position, mark: Option<&Mark>) -> String {
    mark.filter(|mark| mark.is_first)
        .map_or_else(|| format!("mark-{}", number(at)), |mark| format!("site-{}", mark.site))
}

#[derive(Debug, Clone)]
pub(super) struct Colors {
    pub(super) history: Log,
    snapshots: Log,
    address: String,
}

impl Colors {
    pub(super) async fn open(client: &Client, name: &str) -> Result<Self, SiteError> {
        match client.existing_color(name).await {
            Err(error) if error.is_no_such_color() => {
                Err(SiteError::NoSite { address: client.address(), name: name.to_owned() })
            }
            history => Self::with(client, history.map_err(failed)?).await,
        }
    }

    pub(super) async fn create(client: &Client, name: &str) -> Result<Self, SiteError> {
        Self::with(client, client.color(name).await.map_err(failed)?).await
    }

    async fn with(client: &Client, history: Log) -> Result<Self, SiteError> {
        let snapshots = client.color(&format!("{}.snap", history.name())).await.map_err(failed)?;
        Ok(Self { history, snapshots, address: client.address() })
    }

    fn no_site(&self) -> SiteError {
        SiteError::NoSite { address: self.address.clone(), name: self.history.name().to_owned() }
    }

    pub(super) fn unreadable(&self, at: SeqNum, why: impl Display) -> SiteError {
        let what = format!("record {at} of color '{}'", self.history.name());
        SiteError::Unreadable { what, address: self.address.clone(), why: why.to_string() }
    }

    /// The history's first mark, treating the records before `start` as trimmed.
    pub(super) async fn first(&self, start: Position) -> Result<(Position, Mark), SiteError> {
        let mut from = number(start);
        loop {
            match self.history.read_next(from).await.map_err(failed)? {
                NextOutcome::Trimmed { point } => from = point.above(),
                NextOutcome::NotYet { .. } => return Err(self.no_site()),
                NextOutcome::Record { number, record } => {
                    return match Record::decode(record.payload()) {
                        Ok(Record::Mark(mark)) => Ok((position(number), *mark)),
                        Ok(_) => Err(self.unreadable(number, TRIMMED)),
                        Err(error) => Err(self.unreadable(number, error)),
                    };
                }
            }
        }
    }

    /// The newest mark, and when it was written.
    pub(super) async fn newest(&self) -> Result<(Mark, Option<SystemTime>), SiteError> {
        let Some((number, record)) = self.history.tag(tag(MARK_TAG.to_owned())?).last().await.map_err(failed)? else {
            return Err(self.no_site());
        };
        match Record::decode(record.payload()) {
            Ok(Record::Mark(mark)) => Ok((*mark, record.time())),
            outcome => Err(self.unreadable(number, outcome.err().unwrap_or(FormatError::Foreign))),
        }
    }

    /// Whether the newest mark was written to another color. False if the mark does not name its color.
    pub(super) async fn is_restored(&self) -> Result<bool, SiteError> {
        let newest = self.history.tag(tag(MARK_TAG.to_owned())?).last().await.map_err(failed)?;
        let id_in = |tag: &Tag| str::from_utf8(tag.as_bytes()).ok()?.strip_prefix(COLOR_TAG)?.parse().ok();
        let Some(id) = newest.and_then(|(_, record)| record.tags().iter().find_map(id_in)) else { return Ok(false) };
        Ok(!self.history.is_same_color(log::Color(id)).await.map_err(failed)?)
    }

    /// The first mark with its snapshot.
    pub(super) async fn load(&self) -> Result<((Position, Mark), Ledger), SiteError> {
        self.load_from(Position::default()).await
    }

    /// Like [`Colors::load`], treating the records before `start` as trimmed.
    pub(super) async fn load_from(&self, start: Position) -> Result<((Position, Mark), Ledger), SiteError> {
        let mut first = self.first(start).await?;
        loop {
            let name = snapshot_name(first.0, Some(&first.1));
            let chunks = self.snapshots.tag(tag(name.clone())?).read_all(SeqNum::MIN).await.map_err(failed)?.records;
            let decoded = tokio::task::spawn_blocking(move || join(chunks).map(|bytes| Ledger::decode(&bytes)));
            let why = match decoded.await.map_err(failed)? {
                Some(Ok(ledger)) if *ledger.vector() == first.1.vector => return Ok((first, ledger)),
                Some(Err(error @ FormatError::Newer(_))) => error.to_string(),
                // The writer may have trimmed it meanwhile.
                _ => match self.first(start).await? {
                    later if later.0 != first.0 => {
                        first = later;
                        continue;
                    }
                    _ => format!("is incomplete, so the history {TRIMMED}"),
                },
            };
            let what = format!("the snapshot '{name}' of color '{}'", self.snapshots.name());
            return Err(SiteError::Unreadable { what, address: self.address.clone(), why });
        }
    }

    /// Writes a snapshot, and returns its size in bytes.
    pub(super) async fn write_snapshot(&self, name: String, ledger: Box<Ledger>) -> Result<usize, SiteError> {
        let bytes = tokio::task::spawn_blocking(move || ledger.encode()).await.map_err(failed)?;
        let tags = vec![tag(name)?, tag(CHUNK_TAG.to_owned())?];
        let chunks = bytes.chunks(CHUNK_BYTES);
        let mut last = None;
        for (chunk, left) in chunks.clone().zip((0..chunks.len() as u32).rev()) {
            let record = log::Record::with_tags([&left.to_le_bytes(), chunk].concat(), tags.clone()).map_err(failed)?;
            match (self.snapshots.append_record(record).await, last) {
                (Ok(number), _) => last = Some(number),
                (Err(error), None) => return Err(failed(error)),
                (Err(error), Some(last)) => {
                    // A record is removed once all of its tags are trimmed. If this fails, the next trim of snapshots
                    // removes it.
                    for tag in tags {
                        _ = self.snapshots.tag(tag).trim(last).await;
                    }
                    return Err(failed(error));
                }
            }
        }
        Ok(bytes.len())
    }

    /// Writes a site's first snapshot and mark, if the history's tail is still this.
    pub(super) async fn begin(
        &self,
        Beginning { mark, ledger }: Beginning,
        tail: SeqNum,
    ) -> Result<Position, SiteError> {
        self.write_snapshot(snapshot_name(Position(0), Some(&mark)), Box::new(ledger)).await?;
        let record = for_log(&self.history, Record::Mark(Box::new(mark)).encode().into())?;
        match self.history.append_if(record.clone(), Condition::Tail(tail)).await {
            // The tail belonged to an epoch that has ended since.
            Err(log::AppendError::ConditionFailed { .. }) => {
                let NextOutcome::NotYet { tail } = self.history.read_next(tail).await.map_err(failed)? else {
                    return Err(SiteError::Refused(format!(
                        "something else appends to color '{}': stop it, and try again",
                        self.history.name()
                    )));
                };
                self.history.append_if(record, Condition::Tail(tail)).await
            }
            outcome => outcome,
        }
        .map(position)
        .map_err(failed)
    }

    /// Trims the history before a mark, and the snapshots of earlier marks.
    pub(super) async fn trim(&self, mark: Position) -> Result<(), SiteError> {
        let Some(before) = number(mark).below() else { return Ok(()) };
        self.history.trim(before).await.map_err(failed)?;
        let options = FeedOptions::from(SeqNum::MIN).without_payloads([tag(CHUNK_TAG.to_owned())?]);
        let mut feed = self.snapshots.feed(options).await.map_err(failed)?;
        let mut last_old = None;
        let mark_of = |tag: &Tag| str::from_utf8(tag.as_bytes()).ok()?.strip_prefix("mark-")?.parse::<SeqNum>().ok();
        loop {
            match feed.next().await.map_err(failed)? {
                Event::Record { record, .. } if record.tags().iter().filter_map(mark_of).any(|of| of > before) => break,
                Event::Record { number, .. } => last_old = Some(number),
                Event::Trimmed { .. } => {}
                // The mark is the site's first, or a later trim has already gone further.
                Event::Progress { .. } => return Ok(()),
            }
        }
        let Some(last_old) = last_old else { return Ok(()) };
        self.snapshots.trim(last_old).await.map(drop).map_err(failed)
    }
}

const TRIMMED: &str = "was trimmed by something other than the site: turn off retention on its colors, delete \
                       them, and add it as a new site";

/// Concatenates the chunks; `None` unless they are exactly one complete snapshot.
fn join(chunks: Vec<(SeqNum, log::Record)>) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let count = u32::try_from(chunks.len()).ok()?;
    for ((_, chunk), left) in chunks.into_iter().zip((0..count).rev()) {
        bytes.extend_from_slice(chunk.payload().strip_prefix(&left.to_le_bytes())?);
    }
    Some(bytes)
}
