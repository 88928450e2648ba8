//! Keeps a request from taking effect once its client may have repeated it elsewhere.
//!
//! Kafka's requests have no ids or send times, so a connection's [`Fence`] goes by two things that the gateway knows:
//!
//! - **The request has waited here.** It is dropped if the process was frozen since its arrival, if the gateway has
//!   lost its place among the brokers since the connection began, or if the client has left. That is checked before
//!   each of its steps, and each write is conditional on what the request has read.
//! - **The request may have waited elsewhere,** as in a proxy. It then must not overwrite what has changed since its
//!   connection's last answer. It gets `COORDINATOR_LOAD_IN_PROGRESS`, which is such an answer: a client that still
//!   waits sends it again, and nobody repeats a late copy.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Instant;

use flexlog_planted::planted_bug;
use flexlog_service::freeze::Arrival;

use crate::api::Key;
use crate::brokers::Brokers;
use crate::error::{Code, Result};
use crate::gateway::Gateway;
use crate::session::Session;

/// The most commits that a connection remembers while its client sends more without waiting for answers.
const MAX_OWN_CHANGES: usize = 1024;

/// What a request may change, which decides what becomes of a late one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    /// Nothing beyond its connection.
    Nothing,
    /// Only a member or generation that it names, and no such name is used twice. A client may leave at once.
    Named,
    /// Each batch is checked just before it is appended, and is refused by itself.
    Batches,
    /// It may create a missing topic, which is done only [promptly](Session::promptly).
    MissingTopics,
    /// Topics or groups. It is executed only promptly.
    Shared,
    /// The same for a transactional id. A producer sends one such request at a time.
    Transaction,
}

impl Key {
    pub fn effect(self) -> Effect {
        match self {
            Self::ApiVersions
            | Self::SaslHandshake
            | Self::SaslAuthenticate
            | Self::Fetch
            | Self::ListOffsets
            | Self::OffsetForLeaderEpoch
            | Self::OffsetFetch
            | Self::FindCoordinator
            | Self::DescribeCluster
            | Self::DescribeConfigs
            | Self::DescribeGroups
            | Self::DescribeLogDirs
            | Self::DescribeProducers
            | Self::DescribeTopicPartitions
            | Self::DescribeTransactions
            | Self::ListGroups
            | Self::ListTransactions
            | Self::DescribeAcls
            | Self::CreateAcls
            | Self::DeleteAcls
            | Self::ConsumerGroupHeartbeat => Effect::Nothing,
            Self::Heartbeat | Self::SyncGroup | Self::LeaveGroup => Effect::Named,
            Self::Produce => Effect::Batches,
            Self::Metadata => Effect::MissingTopics,
            Self::JoinGroup
            | Self::OffsetCommit
            | Self::TxnOffsetCommit
            | Self::OffsetDelete
            | Self::DeleteGroups
            | Self::CreateTopics
            | Self::CreatePartitions
            | Self::DeleteTopics
            | Self::DeleteRecords
            | Self::AlterConfigs
            | Self::IncrementalAlterConfigs => Effect::Shared,
            Self::InitProducerId | Self::AddPartitionsToTxn | Self::AddOffsetsToTxn | Self::EndTxn => {
                Effect::Transaction
            }
        }
    }
}

/// What a connection knows of the age of its current request.
pub(crate) struct Fence {
    /// [`Brokers::expulsions`] when the connection began. The gateway may have its place again by the time that it reads
    /// a request, which its client has long sent to another.
    expulsions: u64,
    has_refused: Cell<bool>,
    arrival: Cell<Arrival>,
    /// The start of the connection, or its last answer for which the client has waited.
    answered_at: Cell<Instant>,
    /// Its last answer about a transactional id.
    transacted_at: Cell<Option<Instant>>,
    /// The times of its own commits since `answered_at`, oldest first.
    own_changes: RefCell<VecDeque<Instant>>,
}

impl Fence {
    pub fn new(gateway: &Gateway) -> Self {
        Self {
            expulsions: gateway.brokers.as_ref().map_or(0, Brokers::expulsions),
            has_refused: Cell::new(false),
            arrival: Cell::new(gateway.config.freezes.arrival()),
            answered_at: Cell::new(Instant::now()),
            transacted_at: Cell::new(None),
            own_changes: RefCell::default(),
        }
    }

    /// Whether its client must connect again.
    pub fn has_refused(&self) -> bool {
        self.has_refused.get()
    }

    pub fn refuse(&self) {
        self.has_refused.set(true);
    }

    pub fn arrival(&self) -> Arrival {
        self.arrival.get()
    }

    /// `is_awaited`: no further request has arrived.
    pub fn note_answer(&self, effect: Effect, is_awaited: bool) {
        if effect == Effect::Transaction {
            self.transacted_at.set(Some(Instant::now()));
        }
        if is_awaited || effect == Effect::Transaction {
            self.answered_at.set(Instant::now());
            self.own_changes.borrow_mut().clear();
        }
    }

    pub fn note_own_change(&self, changed_at: Instant) {
        let mut own = self.own_changes.borrow_mut();
        if changed_at >= self.answered_at.get() && !own.contains(&changed_at) {
            own.push_back(changed_at);
        }
        if own.len() > MAX_OWN_CHANGES {
            own.pop_front();
        }
    }

    /// Checks that the request was sent after a change, which this gateway has learned of at that time.
    pub fn check_follows(&self, changed_at: Instant) -> Result<()> {
        planted_bug!(OverwritesNewer => return Ok(()));
        confirm_unless(changed_at < self.answered_at.get() || self.own_changes.borrow().contains(&changed_at))
    }

    /// T5: like [`Fence::check_follows`], but only an answer about a transaction counts.
    pub fn check_transacted_since(&self, changed_at: Instant) -> Result<()> {
        planted_bug!(EndsAnyTransaction => return Ok(()));
        confirm_unless(Some(changed_at) < self.transacted_at.get())
    }
}

fn confirm_unless(is_newer: bool) -> Result<()> {
    if is_newer { Ok(()) } else { Err(Code::COORDINATOR_LOAD_IN_PROGRESS.into()) }
}

impl Session {
    /// Notes that a request has begun to arrive on a connection without input.
    pub fn note_arrival(&self) {
        self.fence.arrival.set(self.gateway.config.freezes.arrival());
    }

    /// Whether the gateway has lost its place among the brokers since the connection began.
    pub fn is_expelled(&self) -> bool {
        let Some(brokers) = self.gateway.brokers.as_ref().filter(|brokers| brokers.has_joined()) else { return false };
        self.refuse_if(self.fence.expulsions != brokers.expulsions())
    }

    /// Whether the process was frozen while a request waited.
    pub fn is_delayed(&self, arrival: Arrival) -> bool {
        self.refuse_if(self.gateway.config.freezes.has_delayed(arrival))
    }

    fn refuse_if(&self, is_late: bool) -> bool {
        if is_late {
            self.fence.refuse();
        }
        is_late
    }

    /// Runs a change. Returns `None` instead of taking any step of it once the client may have given the request up.
    pub async fn promptly<T>(&self, change: impl Future<Output = T>) -> Option<T> {
        planted_bug!(IgnoresFreezes => return Some(change.await));
        let freezes = &self.gateway.config.freezes;
        let is_abandoned = || self.socket.is_closed() || self.is_expelled();
        freezes.unless_delayed(self.fence.arrival(), is_abandoned, self.renew_place()).await?;
        freezes.unless_delayed(self.fence.arrival(), is_abandoned, change).await
    }
}
