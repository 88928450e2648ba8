//! Compaction by key.

use flexlog_protocol::api::Failure;
use flexlog_protocol::compaction::{self, Compaction, TombstoneHorizon};

use crate::error::ColorError;
use crate::log::Log;
use crate::shell::ColorSpec;

impl ColorSpec {
    /// Makes the color a compacted one, if it is new. That needs the role `trim` besides `append`.
    #[must_use]
    pub fn compaction(mut self, policy: &Compaction) -> Self {
        compaction::set(&mut self.labels, Some(policy));
        self
    }
}

impl Log {
    /// The color's compaction policy, if it has one.
    ///
    /// # Errors
    /// [`ColorError`].
    pub async fn compaction(&self) -> Result<Option<Compaction>, ColorError> {
        Compaction::of(&self.labels().await?).map_err(|why| self.invalid_label(why))
    }

    /// Starts, changes or ends the color's compaction. It also applies to existing records.
    ///
    /// ```no_run
    /// # async fn example(log: flexlog_client::Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let policy = flexlog_client::Compaction::default();
    /// log.set_compaction(Some(&policy)).await?;
    /// log.append_record(policy.record("ada", Some("London".into()))?).await?;
    /// log.append_record(policy.record("ada", None)?).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Log::replace_labels`]; `Unsupported` for an invalid policy.
    pub async fn set_compaction(&self, policy: Option<&Compaction>) -> Result<(), ColorError> {
        policy.map_or(Ok(()), Compaction::check).map_err(|why| self.invalid_label(why))?;
        self.update_labels(|labels| compaction::set(labels, policy)).await.map(drop)
    }

    /// How far tombstones may have been removed. A reader gets it before and after reading, and asks
    /// [`TombstoneHorizon::has_overtaken`] whether it was too slow.
    ///
    /// # Errors
    /// [`ColorError`].
    pub async fn tombstone_horizon(&self) -> Result<TombstoneHorizon, ColorError> {
        TombstoneHorizon::of(&self.labels().await?).map_err(|why| self.invalid_label(why))
    }

    fn invalid_label(&self, why: Failure) -> ColorError {
        ColorError::Failed { color: self.name().to_owned(), address: self.handle().address(), why }
    }
}
