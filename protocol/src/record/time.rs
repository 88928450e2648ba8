//! Converts a record's time to and from `SystemTime`. Nothing here reads a clock.

use std::num::NonZeroU64;
use std::time::{Duration, SystemTime};

use super::{Record, UnixNanos};

impl From<SystemTime> for UnixNanos {
    /// Clamps the time to the representable range.
    fn from(time: SystemTime) -> Self {
        let nanos = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();
        Self(NonZeroU64::new(u64::try_from(nanos).unwrap_or(u64::MAX)).unwrap_or(NonZeroU64::MIN))
    }
}

impl From<UnixNanos> for SystemTime {
    fn from(time: UnixNanos) -> Self {
        Self::UNIX_EPOCH + Duration::from_nanos(time.0.get())
    }
}

impl Record {
    /// The submission time by the writer's clock, or the time that the writer set. Times imply no order: a later record
    /// may have an earlier time.
    ///
    /// `None` before the record is appended, or if its writer or replica ran a release without times.
    #[must_use]
    pub fn time(&self) -> Option<SystemTime> {
        self.attributes().time.map(SystemTime::from)
    }

    /// Sets the time, which an append preserves. It is clamped to the years 1970 to 2554.
    #[must_use]
    pub fn with_time(mut self, time: SystemTime) -> Self {
        self.change_attributes(|attributes| attributes.time = Some(time.into()));
        self
    }
}
