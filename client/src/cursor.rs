//! [`Cursor`]: a consumer's named position in a color.
//!
//! Each save is a record of the color `NAME.cursors`, tagged with the cursor's name: the next number (8 bytes,
//! little-endian) and the consumer's id (16 bytes). It is conditional on the previous save, so the slower of two
//! consumers gets an error. Older saves are trimmed periodically.

use flexlog_protocol::api::cursors_of;
use flexlog_protocol::{RecordError, SeqNum, Tag};
use uuid::Uuid;

use crate::error::{AppendError, ColorError, ReadError, is_transient_refusal};
use crate::log::Log;
use crate::position::Start;
use crate::shell::Client;
use crate::subscription::Subscription;
use crate::tagged::Tagged;

/// The number of saves between trims of the older ones.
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
        /// Why the name is invalid.
        source: RecordError,
    },
    /// The color that stores the cursors cannot be opened.
    #[error("cannot load the cursor: {0}")]
    Color(#[from] ColorError),
    /// The saved position cannot be read.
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

    /// Always `false`: loading does not change a cursor.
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
        "another consumer has taken over cursor '{name}' of color '{color}': stop, or load it again and resume from \
         there"
    )]
    Lost {
        /// The cursor's name.
        name: String,
        /// The color's name.
        color: String,
    },
    /// The append failed. Saving again is safe, whatever its outcome.
    #[error("cannot save the cursor: {0}")]
    Append(#[from] AppendError),
    /// The last save cannot be read. Nothing was saved.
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

    /// Whether the position may have been saved despite the error.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Append(error) if error.is_outcome_unknown())
    }
}

/// A consumer's position in a color, kept in the cluster under a name, and as durable as records are.
///
/// A name has one consumer at a time: the last to load and save it. The previous consumer's next save fails.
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
///         Event::Trimmed { .. } => {} // only at the start of a new cursor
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
    /// Distinguishes this consumer's saves in doubt from those of others.
    owner: Uuid,
    position: Option<SeqNum>,
    /// The number of the last known save.
    last: Option<SeqNum>,
    /// A save after `last` has an unknown outcome.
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
        // Check before, so that a deleted color gets no cursors, and after, so that these are not its successor's.
        client.check_not_deleted(self).await?;
        let kept = client.color(&cursors_of(self.name())).await?.tag(tag);
        client.check_not_deleted(self).await?;
        let mut cursor = Cursor {
            log: self.clone(),
            name: name.to_owned(),
            kept,
            owner: Uuid::nil(),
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
    /// The cursor's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The number at which to resume, as last loaded or saved; `None` if it was never saved.
    #[must_use]
    pub fn position(&self) -> Option<SeqNum> {
        self.position
    }

    /// Subscribes from the position, or from the beginning if there is none. The subscription fails if the position is
    /// above the color's tail, or if records are trimmed before it has delivered them. [`Subscription::skip_trimmed`]
    /// accepts that loss instead.
    #[must_use]
    pub fn subscribe(&self) -> Subscription {
        let from = self.position.unwrap_or(SeqNum::MIN);
        self.log.follow_unchecked(None, from, &[]).checking(Start::Saved(from)).fail_on_trim()
    }

    /// Reloads the cursor, taking it over from the consumer that saved it last. Returns the position.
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

    /// Saves the number at which to resume: one above the last processed record, or that of an [`Event::Progress`].
    ///
    /// # Errors
    /// [`SaveError::Lost`] if another consumer has saved it meanwhile. After other errors the outcome may be unknown,
    /// and saving again is safe.
    ///
    /// [`Event::Progress`]: crate::Event::Progress
    pub async fn save(&mut self, next: SeqNum) -> Result<(), SaveError> {
        if !self.is_in_doubt {
            // Clones of a memory snapshot would share an earlier id, and take each other's saves for their own.
            self.owner = Uuid::new_v4();
        }
        let mut payload = next.to_raw().to_le_bytes().to_vec();
        payload.extend(self.owner.as_bytes());
        let number = loop {
            // Set first, because the future may be dropped before the answer.
            let was_in_doubt = std::mem::replace(&mut self.is_in_doubt, true);
            match self.kept.append_after(self.last, &payload).await {
                Ok(number) => break number,
                Err(AppendError::ConditionFailed { .. }) => {
                    // If the save in doubt succeeded, retry after it.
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
        self.position = Some(next);
        self.is_in_doubt = false;
        self.saves += 1;
        if let Some(before) = before.filter(|_| self.saves.is_multiple_of(TRIM_EVERY)) {
            // The save succeeded, and the next trim makes up for a failed one.
            let _ = self.kept.trim(before).await;
        }
        Ok(())
    }
}

/// Decodes a save into its position and its consumer's id.
fn parse(payload: &[u8]) -> Option<(SeqNum, Uuid)> {
    let (position, owner) = payload.split_first_chunk::<8>()?;
    Some((SeqNum::from_raw(u64::from_le_bytes(*position)), Uuid::from_slice(owner).ok()?))
}
