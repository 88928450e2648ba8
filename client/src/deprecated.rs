//! Names from earlier releases, each implemented by its successor. They will not be removed.

#![allow(deprecated)]

use std::num::NonZeroU32;
use std::ops::Range;
use std::time::Duration;

use crate::{
    AtomicAppendError, Client, ClientBuilder, ColorError, ColorInfo, ColorSpec, Log, Record, RetentionChange, SeqNum,
};

/// The old name of [`ClientBuilder`].
#[deprecated = "use `ClientBuilder`"]
pub type Builder = ClientBuilder;

/// The input of [`Client::create_color`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[deprecated = "use `ColorSpec`"]
pub struct ColorOptions {
    /// The name of the position that assigns the color's numbers. By default the cluster chooses.
    pub owner: Option<String>,
    /// The number of shards; 0 means 1.
    pub width: u32,
    /// How long its records are kept.
    pub retention: RetentionChange,
}

impl ClientBuilder {
    /// The old name of [`ClientBuilder::append_timeout`].
    #[deprecated = "use `append_timeout`"]
    #[must_use]
    pub fn append_deadline(self, deadline: Duration) -> Self {
        self.append_timeout(deadline)
    }

    /// The old name of [`ClientBuilder::request_timeout`].
    #[deprecated = "use `request_timeout`"]
    #[must_use]
    pub fn deadline(self, deadline: Duration) -> Self {
        self.request_timeout(deadline)
    }

    /// The old name of [`ClientBuilder::connect_timeout`].
    #[deprecated = "use `connect_timeout`"]
    #[must_use]
    pub fn connect_deadline(self, deadline: Duration) -> Self {
        self.connect_timeout(deadline)
    }
}

impl Client {
    /// The old form of [`Client::ensure_color`], with the same errors.
    #[deprecated = "use `ensure_color`"]
    pub async fn create_color(&self, name: &str, options: ColorOptions) -> Result<ColorInfo, ColorError> {
        let ColorOptions { owner, width, retention } = options;
        self.ensure_color(ColorSpec {
            name: name.to_owned(),
            owner,
            width: NonZeroU32::new(width),
            retention,
            labels: crate::Labels::new(),
        })
        .await
    }

    /// The old name of [`Client::append_atomic`], with the same errors.
    #[deprecated = "use `append_atomic`"]
    pub async fn append_together<'a>(
        &self,
        parts: impl IntoIterator<Item = (&'a Log, Vec<Record>)>,
    ) -> Result<Vec<Range<SeqNum>>, AtomicAppendError> {
        self.append_atomic(parts).await
    }
}
