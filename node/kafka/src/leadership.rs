//! Which broker leads a partition, and what a gateway refuses because it does not.
//!
//! Any gateway can read any partition, and the log orders an idempotent producer's batches. Other batches are ordered
//! only by their arrival, so they need one leader.

use std::cell::Cell;
use std::time::Duration;

use crate::brokers::{Assignment, Brokers, View};
use crate::error::{Code, Result};
use crate::gateway::Gateway;
use crate::session::Session;
use crate::topics::{Topic, color_of};

/// How long one read of the brokers serves the checks of further batches.
const REUSE_FOR: Duration = Duration::from_millis(10);

/// Keeps a connection from appending once its gateway was dropped. The gateway may lead again by the time that it reads
/// a request, which its client has long sent to another.
pub(crate) struct Fence {
    /// [`Brokers::expulsions`] when the connection began.
    expulsions: u64,
    has_refused: Cell<bool>,
}

impl Fence {
    pub fn new(gateway: &Gateway) -> Self {
        Self { expulsions: gateway.brokers.as_ref().map_or(0, Brokers::expulsions), has_refused: Cell::new(false) }
    }

    pub fn has_refused(&self) -> bool {
        self.has_refused.get()
    }
}

impl Session {
    pub fn assignment(&self, view: &View, topic: &Topic, index: u32) -> Assignment {
        let replicas = match self.gateway.brokers {
            Some(_) => self.gateway.config.node.replicas(&color_of(&topic.name, index)),
            None => None,
        };
        view.assign(&topic.name, index, replicas.unwrap_or_default())
    }

    /// The epoch of all partitions; `None` if this gateway is alone, or has not joined the others.
    pub fn leader_epoch(&self) -> Option<i32> {
        self.gateway.brokers.as_ref().filter(|brokers| brokers.has_joined())?.epoch()
    }

    /// False also for a partition that is too new for this node's copy of the metadata.
    fn has_other_leader(&self, topic: &str, index: i32) -> bool {
        let view = self.brokers();
        let replicas = self.gateway.config.node.replicas(&color_of(topic, index as u32));
        view.epoch.is_some() && replicas.is_some_and(|it| view.assign(topic, index as u32, it).leader != view.own.id)
    }

    /// Sends a reader with outdated metadata to the new leader. All partitions share the epoch, so an old one
    /// alone is no reason.
    pub fn check_epoch(&self, topic: &str, index: i32, epoch: i32) -> Result<()> {
        if epoch >= 0 && Some(epoch) < self.leader_epoch() && self.has_other_leader(topic, index) {
            return Err(Code::FENCED_LEADER_EPOCH.into());
        }
        Ok(())
    }

    /// Checks that a batch may be appended now. An exclusive one needs the partition's leader.
    pub async fn lead(&self, topic: &str, index: i32, is_exclusive: bool) -> Result<()> {
        let Some(brokers) = self.gateway.brokers.as_ref().filter(|brokers| brokers.has_joined()) else { return Ok(()) };
        if brokers.has_lease() && self.check_lead(brokers, topic, index, is_exclusive).is_ok() {
            return Ok(());
        }
        // This gateway may have been replaced, or its client may have heard of a change first.
        let caught_up = Box::pin(brokers.catch_up(REUSE_FOR)).await;
        if is_exclusive {
            caught_up?;
        }
        self.check_lead(brokers, topic, index, is_exclusive)
    }

    /// Checks that this gateway leads a partition at some time during the call, without relying on a clock.
    pub async fn confirm_lead(&self, topic: &str, index: i32) -> Result<()> {
        let Some(brokers) = self.gateway.brokers.as_ref().filter(|brokers| brokers.has_joined()) else { return Ok(()) };
        Box::pin(brokers.catch_up(Duration::ZERO)).await?;
        self.check_lead(brokers, topic, index, true)
    }

    fn check_lead(&self, brokers: &Brokers, topic: &str, index: i32, is_exclusive: bool) -> Result<()> {
        self.fence.has_refused.set(self.fence.expulsions != brokers.expulsions());
        if self.fence.has_refused() || !brokers.is_listed() || is_exclusive && self.has_other_leader(topic, index) {
            return Err(Code::NOT_LEADER_OR_FOLLOWER.into());
        }
        Ok(())
    }
}
