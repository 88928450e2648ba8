//! [`Client`], and the requests about colors and the cluster.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use flexlog_net::ConnectError;
use flexlog_protocol::api::{Answer, ColorInfo, Failure, Placement, Request, RequestId, RetentionChange, Status};
use flexlog_protocol::{ClusterId, Labels, SeqNum};

use super::{ClientBuilder, Handle};
use crate::core::To;
use crate::error::{CallError, ColorError, ReadError, StatusError};
use crate::log::Log;

/// A client of a FlexLog cluster. It connects to each node that it needs, and reconnects automatically.
///
/// In a child of `fork`, the parent's clients fail with `Stopped`. The child connects on a tokio runtime of its own,
/// and must neither run nor drop the parent's.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use flexlog_client::Client;
///
/// let client = Client::connect("127.0.0.1:7480").await?;
/// for color in client.colors().await? {
///     println!("{}", color.name);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) handle: Arc<Handle>,
}

/// The desired settings of a color; see [`Client::ensure_color`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ColorSpec {
    /// The color's name.
    pub name: String,
    /// The name of the position that assigns its numbers. By default the cluster chooses.
    pub owner: Option<String>,
    /// The number of shards, one by default.
    pub width: Option<NonZeroU32>,
    /// How long the records of a new color are kept.
    pub retention: RetentionChange,
    /// The labels of a new color.
    pub labels: Labels,
}

impl ColorSpec {
    /// The color `name`, with default settings.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            owner: None,
            width: None,
            retention: RetentionChange::default(),
            labels: Labels::new(),
        }
    }

    /// Sets the position that assigns the color's numbers, by its name or by its zone, such as `eu/fra`.
    #[must_use]
    pub fn owner(self, position: impl Into<String>) -> Self {
        Self { owner: Some(position.into()), ..self }
    }

    /// Sets the number of shards.
    #[must_use]
    pub fn width(self, shards: impl Into<Option<NonZeroU32>>) -> Self {
        Self { width: shards.into(), ..self }
    }

    /// Sets how long records are kept.
    #[must_use]
    pub fn retention(self, retention: RetentionChange) -> Self {
        Self { retention, ..self }
    }

    /// Adds a label, which the color gets only if it is new.
    #[must_use]
    pub fn label(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(name.into(), value.into());
        self
    }
}

/// The most requests that [`Client::tails`] has in flight.
const MAX_TAILS: usize = 1024;

impl Client {
    /// Connects to a cluster by TCP, with the default timeouts. `addresses` is a comma-separated list of its nodes,
    /// each `host:port` or `host`.
    ///
    /// Must be called on a tokio runtime, and the client works as long as that runtime does.
    ///
    /// # Errors
    /// [`ConnectError`], after one attempt at each address. Once connected, the client reconnects automatically.
    pub async fn connect(addresses: impl Into<String>) -> Result<Self, ConnectError> {
        Self::builder().connect(addresses).await
    }

    /// Returns a builder, for a client with custom settings.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// use flexlog_client::Client;
    ///
    /// let client = Client::builder().append_timeout(Duration::from_secs(2)).connect("log.example:7480").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Closes the client and all its handles. Waits until appends in flight finish or time out, and until the decision
    /// of each atomic append has reached all its colors. Then closes its sessions and disconnects. Requests through
    /// other handles fail with `Stopped` meanwhile and afterwards.
    ///
    /// Dropping the last handle does the same in the background, while the runtime is running. A session that is not
    /// closed occupies a slot at its shard until it expires.
    pub async fn close(self) {
        self.handle.close().await;
    }

    /// Like [`Client::close`], but waits for at most `timeout`, and then drops the connections.
    ///
    /// Returns `false` if appends were still in flight then. They fail with `Stopped`, and may be in the log.
    pub async fn close_within(self, timeout: Duration) -> bool {
        self.handle.close_within(timeout).await
    }

    /// The cluster that the client is connected to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.handle.cluster()
    }

    /// The address of the node that answered first.
    #[must_use]
    pub fn address(&self) -> String {
        self.handle.address()
    }

    /// The log of the color `name`, which is created if there is none.
    ///
    /// # Errors
    /// [`ColorError`] if the name is invalid, the cluster has too many colors, or no node answers.
    pub async fn color(&self, name: &str) -> Result<Log, ColorError> {
        self.lookup(name, Some(Placement::default())).await
    }

    /// The log of the color `name`, if there is one.
    ///
    /// # Errors
    /// As [`Client::color`], and [`ColorError::is_no_such_color`].
    pub async fn existing_color(&self, name: &str) -> Result<Log, ColorError> {
        self.lookup(name, None).await
    }

    /// The metadata of the existing color `name`, including its retention.
    ///
    /// # Errors
    /// As [`Client::existing_color`].
    pub async fn color_info(&self, name: &str) -> Result<ColorInfo, ColorError> {
        self.ask_color(name, None, RetentionChange::default()).await
    }

    /// Changes how long the records of the existing color `name` are kept. Returns the resulting metadata.
    ///
    /// # Errors
    /// As [`Client::existing_color`]. After [`ColorError::NoAnswer`] the change may have been made; retrying is safe.
    pub async fn set_retention(&self, name: &str, retention: RetentionChange) -> Result<ColorInfo, ColorError> {
        self.ask_color(name, None, retention).await
    }

    async fn lookup(&self, name: &str, create: Option<Placement>) -> Result<Log, ColorError> {
        self.log(&self.ask_color(name, create, RetentionChange::default()).await?)
    }

    /// The log of a color whose metadata this client has returned, for example from [`Client::colors`].
    ///
    /// # Errors
    /// [`ColorError`] if the color has no replica.
    pub fn log(&self, color: &ColorInfo) -> Result<Log, ColorError> {
        if color.shards.is_empty() || color.shards.iter().any(|shard| shard.view.members.is_empty()) {
            let why = Failure::Unsupported("colors that are on no replica".into());
            return Err(ColorError::Failed { color: color.name.clone(), address: self.address(), why });
        }
        let shards = color.shards.iter().map(|shard| shard.shard).collect();
        Ok(Log::new(Arc::clone(&self.handle), color.color, color.name.clone(), shards))
    }

    /// A client with connections of its own, since each carries a limited number of subscriptions. Their window is
    /// about `window` bytes.
    #[doc(hidden)]
    #[must_use]
    pub fn for_subscriptions(&self, window: u64) -> Self {
        Self { handle: self.handle.fork_with_window(window) }
    }

    /// The [`Log::tail`] of each log, in order, requested concurrently.
    ///
    /// # Errors
    /// The [`ReadError`] of the first log that fails.
    pub async fn tails(&self, logs: &[Log]) -> Result<Vec<SeqNum>, ReadError> {
        Ok(self.tails_or_held(logs).await?.into_iter().map(|(tail, _)| tail).collect())
    }

    /// Like [`Client::tails`], each with whether an open transaction begins there.
    #[doc(hidden)]
    pub async fn tails_or_held(&self, logs: &[Log]) -> Result<Vec<(SeqNum, bool)>, ReadError> {
        let (mut asked, mut tails) = (VecDeque::new(), Vec::with_capacity(logs.len()));
        let mut rest = logs.iter();
        loop {
            asked.extend(rest.by_ref().take(MAX_TAILS - asked.len()).map(|log| (log, log.ask_marked_tail())));
            let Some((log, tail)) = asked.pop_front() else { return Ok(tails) };
            tails.push(log.visible_tail(tail.await?).await?);
        }
    }

    /// Sends a request that concerns the whole cluster.
    pub(crate) async fn ask(&self, request: impl FnOnce(RequestId) -> Request) -> Result<Answer, CallError> {
        self.handle.call(self.handle.deadline(), To::Home, request).await
    }

    pub(crate) async fn ask_color(
        &self,
        name: &str,
        create: Option<Placement>,
        retention: RetentionChange,
    ) -> Result<ColorInfo, ColorError> {
        let error = |error| ColorError::new(error, self.address(), name.to_owned());
        match self.ask(|id| Request::Lookup { id, name: name.to_owned(), create, retention }).await.map_err(error)? {
            // A node that does not support retention would silently ignore the change.
            Answer::Color { info, .. } if retention.apply(info.retention) == info.retention => {
                self.handle.looked_up(&info).await.map_err(error)?;
                Ok(info)
            }
            _ => Err(error(CallError::Unexpected)),
        }
    }

    /// All colors of the cluster, in order of their names.
    ///
    /// # Errors
    /// [`ColorError`], without a name.
    pub async fn colors(&self) -> Result<Vec<ColorInfo>, ColorError> {
        let mut all: Vec<ColorInfo> = Vec::new();
        loop {
            let page = self.colors_after(all.last().map(|last| last.name.clone())).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// One page of the colors whose names sort after `after`, in order; empty after the last. For clusters with too
    /// many colors to list at once.
    ///
    /// # Errors
    /// [`ColorError`], without a name.
    pub async fn colors_after(&self, after: Option<String>) -> Result<Vec<ColorInfo>, ColorError> {
        let error = |error| ColorError::new(error, self.address(), String::new());
        let floor = after.clone();
        match self.ask(|id| Request::Colors { id, after }).await.map_err(error)? {
            // A page that does not advance would be requested forever.
            Answer::Colors { colors, .. } if colors.first().is_none_or(|first| Some(&first.name) > floor.as_ref()) => {
                Ok(colors)
            }
            _ => Err(error(CallError::Unexpected)),
        }
    }

    /// The status that the node reports.
    ///
    /// # Errors
    /// [`StatusError`].
    pub async fn status(&self) -> Result<Status, StatusError> {
        let error = |error| StatusError::new(error, self.address());
        match self.ask(|id| Request::Status { id }).await.map_err(error)? {
            Answer::Status { status, .. } => Ok(*status),
            _ => Err(error(CallError::Unexpected)),
        }
    }
}
