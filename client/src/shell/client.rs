//! [`Client`], and the requests about colors and the cluster.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;

use flexlog_protocol::api::{Answer, ColorInfo, Failure, Placement, Request, RequestId, RetentionChange, Status};
use flexlog_protocol::net::ConnectError;
use flexlog_protocol::{ClusterId, SeqNum};

use super::{ClientBuilder, Handle};
use crate::core::To;
use crate::error::{CallError, ColorError, ReadError, StatusError};
use crate::log::Log;

/// A client of a FlexLog cluster, with a connection to each node that it needs; they are made again when they break.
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

/// A color as it is to be; see [`Client::ensure_color`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ColorSpec {
    /// Its name.
    pub name: String,
    /// The name of the position that gives its numbers. Without one the cluster chooses.
    pub owner: Option<String>,
    /// How many shards it is on. Without a width, one.
    pub width: Option<NonZeroU32>,
    /// How long its records are kept.
    pub retention: RetentionChange,
}

impl ColorSpec {
    /// The color `name`, with all else left to the cluster.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), owner: None, width: None, retention: RetentionChange::default() }
    }

    /// With this owner.
    #[must_use]
    pub fn owner(self, position: impl Into<String>) -> Self {
        Self { owner: Some(position.into()), ..self }
    }

    /// With this width.
    #[must_use]
    pub fn width(self, shards: impl Into<Option<NonZeroU32>>) -> Self {
        Self { width: shards.into(), ..self }
    }

    /// With this retention.
    #[must_use]
    pub fn retention(self, retention: RetentionChange) -> Self {
        Self { retention, ..self }
    }
}

/// Calls of [`Client::tails`] that are under way at once.
const MAX_TAILS: usize = 1024;

impl Client {
    /// Connects by TCP to the cluster that the node at one of `addresses` belongs to, with the default timeouts:
    /// `host:port` or `host`, and more of them behind commas.
    ///
    /// Must be called on a tokio runtime, and the client works as long as that runtime does.
    ///
    /// # Errors
    /// [`ConnectError`], after one attempt at each. Once there is a connection, one that breaks is made again without a
    /// word.
    pub async fn connect(addresses: impl Into<String>) -> Result<Self, ConnectError> {
        Self::builder().connect(addresses).await
    }

    /// For a client with other settings than the defaults.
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

    /// Ends the client and all its handles: waits until the open appends are done or out of time, and all colors of those to
    /// several know the outcome, then closes its sessions at their shards and leaves. What other handles ask for meanwhile
    /// or afterwards is refused as `Stopped`.
    ///
    /// Dropping the last handle does the same in the background, as long as the runtime goes on; a session that is not
    /// closed by its client takes up a place at its shard until it has been idle for a while.
    pub async fn close(self) {
        self.handle.close().await;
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
    /// [`ColorError`]: the name cannot be a color's, or there are too many, or no answer.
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

    /// What the cluster knows of the color `name`, if there is one: its retention among other things.
    ///
    /// # Errors
    /// As [`Client::existing_color`].
    pub async fn color_info(&self, name: &str) -> Result<ColorInfo, ColorError> {
        self.ask_color(name, None, RetentionChange::default()).await
    }

    /// Creates a color as `spec` says, or changes the retention of one that exists: its owner and width stay. Returns what it is then.
    ///
    /// ```no_run
    /// # async fn example(client: flexlog_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::num::NonZeroU32;
    ///
    /// use flexlog_client::ColorSpec;
    ///
    /// let info = client.ensure_color(ColorSpec::new("orders").width(NonZeroU32::new(2))).await?;
    /// println!("{} owns it, and it is on {} shards", info.owner, info.shards.len());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::color`]. After [`ColorError::NoAnswer`] the change may have been made; to ask again is safe.
    pub async fn ensure_color(&self, spec: ColorSpec) -> Result<ColorInfo, ColorError> {
        let ColorSpec { name, owner, width, retention } = spec;
        self.ask_color(&name, Some(Placement { owner, width: width.map_or(0, NonZeroU32::get) }), retention).await
    }

    /// Changes how long the records of the color `name` are kept, if there is one. Returns what it is then.
    ///
    /// # Errors
    /// As [`Client::existing_color`]. After [`ColorError::NoAnswer`] the change may have been made; to ask again is safe.
    pub async fn set_retention(&self, name: &str, retention: RetentionChange) -> Result<ColorInfo, ColorError> {
        self.ask_color(name, None, retention).await
    }

    async fn lookup(&self, name: &str, create: Option<Placement>) -> Result<Log, ColorError> {
        self.log(&self.ask_color(name, create, RetentionChange::default()).await?)
    }

    /// The log of a color that this client was told of: by [`Client::colors`], say.
    ///
    /// # Errors
    /// [`ColorError`]: it is on no replica.
    pub fn log(&self, color: &ColorInfo) -> Result<Log, ColorError> {
        if color.shards.is_empty() || color.shards.iter().any(|shard| shard.view.members.is_empty()) {
            let why = Failure::Unsupported("colors that are on no replica".into());
            return Err(ColorError::Failed { color: color.name.clone(), address: self.address(), why });
        }
        let shards = color.shards.iter().map(|shard| shard.shard).collect();
        Ok(Log::new(Arc::clone(&self.handle), color.color, color.name.clone(), shards))
    }

    /// The next number of each of these logs, in their order: what [`Log::tail`] gives, with many requests under way at once.
    ///
    /// # Errors
    /// [`ReadError`], of the first that has none.
    pub async fn tails(&self, logs: &[Log]) -> Result<Vec<SeqNum>, ReadError> {
        let (mut asked, mut tails) = (VecDeque::new(), Vec::with_capacity(logs.len()));
        let mut rest = logs.iter();
        loop {
            asked.extend(rest.by_ref().take(MAX_TAILS - asked.len()).map(Log::ask_tail));
            let Some(tail) = asked.pop_front() else { return Ok(tails) };
            tails.push(tail.await?);
        }
    }

    /// Asks about the cluster as a whole.
    async fn ask(&self, request: impl FnOnce(RequestId) -> Request) -> Result<Answer, CallError> {
        self.handle.call(self.handle.deadline(), To::Home, request).await
    }

    async fn ask_color(
        &self,
        name: &str,
        create: Option<Placement>,
        retention: RetentionChange,
    ) -> Result<ColorInfo, ColorError> {
        let error = |error| ColorError::new(error, self.address(), name.to_owned());
        match self.ask(|id| Request::Lookup { id, name: name.to_owned(), create, retention }).await.map_err(error)? {
            // A node that knows of no retention would pass over the change.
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

    /// One page of the colors whose names are above `after`, in order; empty behind the last. For clusters with more
    /// colors than should be held at once.
    ///
    /// # Errors
    /// [`ColorError`], without a name.
    pub async fn colors_after(&self, after: Option<String>) -> Result<Vec<ColorInfo>, ColorError> {
        let error = |error| ColorError::new(error, self.address(), String::new());
        let floor = after.clone();
        match self.ask(|id| Request::Colors { id, after }).await.map_err(error)? {
            // A page that does not go on would be asked for for ever.
            Answer::Colors { colors, .. } if colors.first().is_none_or(|first| Some(&first.name) > floor.as_ref()) => {
                Ok(colors)
            }
            _ => Err(error(CallError::Unexpected)),
        }
    }

    /// How the node is.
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
