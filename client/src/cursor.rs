//! [`Cursor`]: a consumer's position in a color, kept under a name.
//!
//! What is saved is a record of a color of its own, `NAME.cursors`, whose tag is the cursor's name: 8 bytes of the number to go
//! on at, little-endian, and 16 that name who saved it. Each is appended on condition that the one before is the last, so of two
//! that go by one name the slower one is told. What was saved before is trimmed under the tag now and then.

use flexlog_protocol::api::cursors_of;
use flexlog_protocol::{RecordError, SeqNum, Tag};
use uuid::Uuid;

use crate::error::{AppendError, ColorError, ReadError, is_transient_refusal};
use crate::log::Log;
use crate::position::Start;
use crate::shell::Client;
use crate::subscription::Subscription;
use crate::tagged::Tagged;

/// After so many saves what was saved before is forgotten.
const TRIM_EVERY: u32 = 64;

/// Why a cursor cannot be loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// Its name is too long.
    #[error("'{name}' cannot name a cursor of color '{color}', as it is kept under a tag: {source}")]
    Name {
        /// The cursor's name.
        name: String,
        /// The color's name.
        color: String,
        /// What is wrong with it.
        source: RecordError,
    },
    /// The color that it is kept in cannot be had.
    #[error("cannot load the cursor: {0}")]
    Color(#[from] ColorError),
    /// What was saved cannot be read.
    #[error("cannot load the cursor: {0}")]
    Read(#[from] ReadError),
}

impl CursorError {
    /// Whether loading it may succeed later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Name { .. } => false,
            Self::Color(error) => error.is_retryable(),
            Self::Read(error) => error.is_retryable(),
        }
    }

    /// Never: loading a cursor does not move it.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        false
    }
}

/// Why a cursor was not saved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SaveError {
    /// Another consumer has saved under this name since it was loaded here. Nothing was saved.
    #[error(
        "another consumer has taken over cursor '{name}' of color '{color}': stop, or load it again and go on from there"
    )]
    Lost {
        /// The cursor's name.
        name: String,
        /// The color's name.
        color: String,
    },
    /// It could not be appended. To save again is safe, whatever became of it.
    #[error("cannot save the cursor: {0}")]
    Append(#[from] AppendError),
    /// What was saved last cannot be read. Nothing was saved.
    #[error("cannot save the cursor: {0}")]
    Read(#[from] ReadError),
}

impl SaveError {
    /// Whether saving again may succeed. Unlike an append, that is safe after an unknown outcome.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Lost { .. } | Self::Append(AppendError::Stopped { .. }) => false,
            Self::Append(AppendError::RefusedLater { why, .. }) => is_transient_refusal(*why),
            Self::Append(error) => error.is_retryable() || error.is_outcome_unknown(),
            Self::Read(error) => error.is_retryable(),
        }
    }

    /// Whether the position may have been saved all the same.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Append(error) if error.is_outcome_unknown())
    }
}

/// A consumer's position in a color, kept in the cluster under a name, and as durable as records are.
///
/// A name has one consumer at a time: the last to load and save it. The one before is told when it saves.
///
/// ```no_run
/// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
/// use flexlog_client::Event;
///
/// let mut cursor = log.cursor("billing").await?;
/// let mut events = cursor.subscribe();
/// while let Some(event) = events.next().await {
///     match event? {
///         Event::Record { number, record } => println!("{number}: {} bytes", record.payload().len()),
///         Event::Progress { upto } => cursor.save(upto).await?,
///         Event::Trimmed { .. } => {}
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Cursor {
    log: Log,
    name: String,
    kept: Tagged,
    /// Tells what was saved here from what others saved.
    owner: Uuid,
    position: Option<SeqNum>,
    /// The number of what was saved last, as far as is known here.
    last: Option<SeqNum>,
    /// Something may have been saved here behind `last`.
    is_in_doubt: bool,
    saves: u32,
}

impl Log {
    /// Loads the cursor `name` of this color, at most 64 bytes; one that was never saved has no position.
    ///
    /// # Errors
    /// [`CursorError`].
    pub async fn cursor(&self, name: &str) -> Result<Cursor, CursorError> {
        let invalid = |source| CursorError::Name { name: name.to_owned(), color: self.name().to_owned(), source };
        let tag = Tag::new(name.to_owned()).map_err(invalid)?;
        let client = Client { handle: self.handle().clone() };
        // Before, so that a deleted color leaves nothing behind; after, so that these are not the cursors of its successor.
        client.check_not_deleted(self).await?;
        let kept = client.color(&cursors_of(self.name())).await?.tag(tag);
        client.check_not_deleted(self).await?;
        let mut cursor = Cursor {
            log: self.clone(),
            name: name.to_owned(),
            kept,
            owner: Uuid::new_v4(),
            position: None,
            last: None,
            is_in_doubt: false,
            saves: 0,
        };
        cursor.load().await?;
        Ok(cursor)
    }
}

impl Cursor {
    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The number to go on at: as it was loaded or saved here last. `None`: it was never saved.
    #[must_use]
    pub fn position(&self) -> Option<SeqNum> {
        self.position
    }

    /// The color's records from the position on; all of them where there is none.
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        let from = self.position.unwrap_or(SeqNum::MIN);
        self.log.follow_unchecked(None, from, &[]).checking(Start::Saved(from))
    }

    /// Loads it again, and takes it over from the consumer that saved it last. Returns the position.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn load(&mut self) -> Result<Option<SeqNum>, ReadError> {
        let saved = self.kept.last().await?;
        self.last = saved.as_ref().map(|(number, _)| *number);
        self.position = saved.and_then(|(_, record)| parse(record.payload())).map(|(position, _)| position);
        self.is_in_doubt = false;
        Ok(self.position)
    }

    /// Saves the number to go on at: one above the last record that was dealt with, or what [`Event::Progress`] said.
    ///
    /// # Errors
    /// [`SaveError::Lost`] where another consumer has saved it meanwhile. After other errors it may be saved or not; to save again
    /// is safe.
    ///
    /// [`Event::Progress`]: crate::Event::Progress
    pub async fn save(&mut self, next: SeqNum) -> Result<(), SaveError> {
        let mut payload = next.to_raw().to_le_bytes().to_vec();
        payload.extend(self.owner.as_bytes());
        let number = loop {
            // Until there is an answer: the future may be dropped before that.
            let was_in_doubt = std::mem::replace(&mut self.is_in_doubt, true);
            match self.kept.append_after(self.last, &payload).await {
                Ok(number) => break number,
                Err(AppendError::ConditionFailed { .. }) => {
                    // What was in doubt is there after all: this goes behind it.
                    let last = if was_in_doubt { self.kept.last().await? } else { None };
                    let is_own = |payload| parse(payload).is_some_and(|(_, owner)| owner == self.owner);
                    self.is_in_doubt = false;
                    match last {
                        Some((number, record)) if is_own(record.payload()) => self.last = Some(number),
                        _ => {
                            return Err(SaveError::Lost { name: self.name.clone(), color: self.log.name().to_owned() });
                        }
                    }
                }
                Err(error) => {
                    self.is_in_doubt = was_in_doubt || error.is_outcome_unknown();
                    return Err(error.into());
                }
            }
        };
        let before = self.last.replace(number);
        (self.position, self.is_in_doubt) = (Some(next), false);
        self.saves += 1;
        if let Some(before) = before.filter(|_| self.saves.is_multiple_of(TRIM_EVERY)) {
            // It is saved; what could not be forgotten now is next time.
            let _ = self.kept.trim(before).await;
        }
        Ok(())
    }
}

/// What was saved, and by whom.
fn parse(payload: &[u8]) -> Option<(SeqNum, Uuid)> {
    let (position, owner) = payload.split_first_chunk::<8>()?;
    Some((SeqNum::from_raw(u64::from_le_bytes(*position)), Uuid::from_slice(owner).ok()?))
}
