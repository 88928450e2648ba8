//! Which broker leads a partition, and what a gateway refuses because it does not.
//!
//! Any gateway can read any partition, and the log orders an idempotent producer's batches. Other batches are ordered
//! only by their arrival, so they need one leader.

use std::time::Duration;

use crate::brokers::{Assignment, Brokers, View};
use crate::error::{Code, Result};
use crate::session::Session;
use crate::topics::{Topic, color_of};

/// How long one read of the brokers serves the checks of further batches.
const REUSE_FOR: Duration = Duration::from_millis(10);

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

    /// Learns whether this gateway was dropped, unless a recent heartbeat rules that out.
    pub async fn renew_place(&self) {
        if let Some(brokers) = self.gateway.brokers.as_ref().filter(|it| it.has_joined() && !it.has_lease()) {
            // The first failure counts as an expulsion.
            let _ = Box::pin(brokers.catch_up(REUSE_FOR)).await;
        }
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
        if self.is_expelled() || !brokers.is_listed() || is_exclusive && self.has_other_leader(topic, index) {
            return Err(Code::NOT_LEADER_OR_FOLLOWER.into());
        }
        Ok(())
    }
}
