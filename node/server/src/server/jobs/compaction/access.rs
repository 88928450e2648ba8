//! Reads and changes a compacted color for the cleaner, through a client with a node's rights.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flexlog_client::{Client, Event, Log, PrevOutcome, SubscribeError, Subscription};
use flexlog_engine::cleaner::{Removal, Segment};
use flexlog_engine::jobs::compaction::{ColorAccess, Reader, TurnError};
use flexlog_protocol::compaction::HORIZON_LABEL;
use flexlog_protocol::{Color, Compaction, Labels, Record, SeqNum, TombstoneHorizon};
use flexlog_tree_config::operations;
use futures::FutureExt;
use rustc_hash::FxHashMap;
use tokio::time::timeout;
use uuid::Uuid;

use super::segment;
use crate::access::unix_now;
use crate::server::jobs::JobHost;

/// The most records for which pages of tags are read together.
const RECORDS_AHEAD: usize = 256;
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The client is closed after this time without a turn.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most colors whose lookups are kept.
const MAX_LOGS: usize = 16_384;

/// A client, and the colors that it has looked up.
#[derive(Default)]
pub(super) struct Logs {
    client: RefCell<Option<Client>>,
    logs: RefCell<FxHashMap<Color, Log>>,
    used: Cell<Option<Instant>>,
}

impl Logs {
    /// A running turn keeps its own handle of the client.
    pub(super) fn close_if_idle(&self) {
        if self.used.get().is_some_and(|used| used.elapsed() >= IDLE_TIMEOUT) {
            self.client.take();
            self.logs.take();
        }
    }

    pub(super) async fn get(&self, host: &JobHost, color: Color, name: &str) -> Result<Log, TurnError> {
        self.used.set(Some(Instant::now()));
        if let Some(log) = self.logs.borrow().get(&color) {
            return Ok(log.clone());
        }
        let connected = self.client.borrow().clone();
        let client = match connected {
            Some(client) => client,
            None => {
                let (builder, connector) = (host.connect)();
                let client = builder.connect_with(connector).await.map_err(TurnError::failed)?;
                self.client.borrow_mut().get_or_insert(client).clone()
            }
        };
        let log = match client.existing_color(name).await {
            // An open value must not replace a committed one.
            Ok(log) if log.color() == color => log.committed_with_markers(),
            Err(error) if !error.is_no_such_color() => return Err(TurnError::failed(error)),
            // It is being moved, restored or deleted.
            _ => return Err(TurnError::Unwanted),
        };
        let mut logs = self.logs.borrow_mut();
        if logs.len() >= MAX_LOGS {
            logs.clear();
        }
        logs.insert(color, log.clone());
        Ok(log)
    }
}

/// A color during one turn.
pub(super) struct CompactedLog<'a> {
    pub(super) host: &'a JobHost,
    pub(super) log: Log,
    pub(super) color: Color,
    pub(super) name: &'a str,
    pub(super) policy: &'a Compaction,
    pub(super) segment: Segment,
}

impl CompactedLog<'_> {
    /// The color's labels in the metadata, if they still have the turn's policy.
    async fn current_labels(&self) -> Result<Labels, TurnError> {
        let record = operations::color(self.host.catalog.metadata(), self.color).await.map_err(TurnError::failed)?;
        let labels = record.filter(|record| !record.is_tombstone()).ok_or(TurnError::Unwanted)?.labels();
        match Compaction::of(&labels) {
            Ok(Some(policy)) if policy == *self.policy => Ok(labels),
            _ => Err(TurnError::Unwanted),
        }
    }
}

impl ColorAccess for CompactedLog<'_> {
    type Reader = Events;

    async fn end(&self) -> Result<SeqNum, TurnError> {
        Ok(match self.log.read_prev(SeqNum::MAX).await.map_err(TurnError::failed)? {
            PrevOutcome::Record { number, .. } | PrevOutcome::Trimmed { point: number } => number.above(),
            PrevOutcome::Nothing => SeqNum::MIN,
        })
    }

    fn read(&self, from: SeqNum) -> Events {
        Events { subscription: self.log.subscribe(from), ahead: VecDeque::new() }
    }

    async fn confirm(&self) -> Result<(), TurnError> {
        self.current_labels().await?;
        let segment = segment::find(self.name, None, self.host.catalog.metadata()).await.map_err(TurnError::failed)?;
        if segment == self.segment { Ok(()) } else { Err(TurnError::Unwanted) }
    }

    async fn announce(&self, below: SeqNum) -> Result<(), TurnError> {
        loop {
            let expected = self.current_labels().await?;
            let horizon = TombstoneHorizon::of(&expected).map_err(TurnError::failed)?.advanced(below, unix_now());
            let mut labels = expected.clone();
            labels.insert(HORIZON_LABEL.to_owned(), horizon.to_string());
            flexlog_protocol::labels::check(&labels).map_err(TurnError::failed)?;
            let change = Uuid::new_v4().as_u64_pair().1;
            let replaced =
                operations::replace_labels(self.host.catalog.metadata(), self.color, change, &expected, &labels);
            if replaced.await.map_err(TurnError::failed)?.label_change() == Some(change) {
                return Ok(());
            }
        }
    }

    async fn remove(&self, removal: &Removal) -> Result<(), TurnError> {
        self.log.remove_records(&removal.ranges).await.map_err(TurnError::failed)?;
        self.host.report.compaction.lock().removed_records += removal.records;
        Ok(())
    }
}

/// The events of a read.
pub(super) struct Events {
    subscription: Subscription,
    /// Those that were taken early, so that the pages of their tags are read together.
    ahead: VecDeque<Option<Result<Event, SubscribeError>>>,
}

impl Reader for Events {
    async fn next(&mut self, end: SeqNum) -> Result<Option<(SeqNum, Record)>, TurnError> {
        loop {
            let event = match self.ahead.pop_front().or_else(|| self.subscription.next().now_or_never()) {
                Some(event) => event,
                None => timeout(READ_TIMEOUT, self.subscription.next()).await.ok().flatten(),
            };
            let silent = || TurnError::failed("its replicas deliver no records: check them with `flexlog status`");
            match event.ok_or_else(silent)?.map_err(TurnError::failed)? {
                Event::Record { number, record } if number < end => return Ok(Some((number, record))),
                Event::Progress { upto } if upto < end => {}
                Event::Trimmed { .. } => {}
                Event::Record { .. } | Event::Progress { .. } => return Ok(None),
            }
        }
    }

    fn peek(&mut self, mut see: impl FnMut(SeqNum, &Record)) {
        if !self.ahead.is_empty() {
            return;
        }
        self.ahead.extend(std::iter::from_fn(|| self.subscription.next().now_or_never()).take(RECORDS_AHEAD));
        for event in &self.ahead {
            if let Some(Ok(Event::Record { number, record })) = event {
                see(*number, record);
            }
        }
    }
}
