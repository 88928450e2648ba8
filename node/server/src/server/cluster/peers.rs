//! Connects the engine to the other processes: sends its messages over the links, and feeds it those that arrive.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::standby;
use flexlog_protocol::Time;
use flexlog_protocol::limits::REPLICA_TIMEOUT_MICROS;
use flexlog_replica::Replica;
use flexlog_tree_config::Revision;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::piggyback::{MAX_DELAY_MICROS, Piggyback, precedes_commit};
use crate::engine::Engine;
use crate::links::{Event, Links, Peer};
use crate::logging;
use crate::server::colors::catalog::Catalog;
use crate::server::driver::Driver;
use crate::server::mode::Mode;
use crate::server::position::PositionHolder;

/// The capacity that a peer's message buffer keeps between runs of the engine.
const KEEP_MESSAGES: usize = 4096;

/// The links to the other servers of the cluster.
pub(crate) struct Peers {
    links: Links,
    revision: Revision,
    piggyback: RefCell<Piggyback>,
    /// Notified when messages wait to be piggybacked on the next one to their peer.
    has_pending: Notify,
}

impl Peers {
    pub(crate) fn new(links: Links, revision: Revision) -> Self {
        Self { links, revision, piggyback: RefCell::default(), has_pending: Notify::new() }
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    /// The revision from which the metadata is watched. The initial tree is at least as new.
    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether readers wait for some of the engine's messages, which then go before its answers to clients.
    pub(crate) fn are_awaited(&self, now: Time, engine: &mut Engine) -> bool {
        self.piggyback.borrow().has_readers(now)
            && engine.remote_messages().any(|(_, messages)| messages.iter().any(precedes_commit))
    }

    /// Sends the engine's messages.
    pub(crate) fn send(&self, now: Time, engine: &mut Engine, catalog: &Catalog, driver: &Driver) {
        let mut readers_must_ask = false;
        let links = &self.links;
        let mut piggyback = self.piggyback.borrow_mut();
        for (peer, messages) in engine.remote_messages() {
            for message in messages.iter() {
                readers_must_ask |= piggyback.observe(now, message);
            }
            let sent = if piggyback.may_wait(now, messages) {
                self.has_pending.notify_one();
                links.send_later(peer, messages)
            } else {
                links.send(peer, messages)
            };
            match (sent, peer) {
                (Ok(()), _) => {}
                // A replaced replica stays in the view until its successor has caught up, and in the logs for longer.
                (Err(_), Peer::Replica(replica)) if catalog.tree().replica(replica).is_none() => {
                    logging::info!(%replica, "the replica is not in the cluster; dropping messages to it");
                    links.forget(peer);
                }
                (Err(error), _) => {
                    logging::error!(%error, "cannot send messages; see `flexlog status`, and check any topology file");
                }
            }
            messages.clear();
            messages.shrink_to(KEEP_MESSAGES);
        }
        // The leader's own member gets its entries without a link.
        if readers_must_ask && engine.replicas().any(Replica::has_readers) {
            engine.commits_delayed();
            driver.run_again();
        }
    }
}

/// Passes the links' messages and state changes to the engine and the position.
pub(crate) struct LinkEvents {
    driver: Rc<Driver>,
    mode: Rc<Mode>,
    holder: Option<Rc<PositionHolder>>,
}

impl LinkEvents {
    pub(crate) fn new(driver: &Rc<Driver>, mode: &Rc<Mode>, holder: Option<&Rc<PositionHolder>>) -> Self {
        Self { driver: Rc::clone(driver), mode: Rc::clone(mode), holder: holder.cloned() }
    }

    /// Flushes messages that were not piggybacked in time.
    async fn flush_delayed(self: Rc<Self>) {
        let Some(peers) = self.mode.peers() else { return };
        loop {
            peers.has_pending.notified().await;
            tokio::time::sleep(Duration::from_micros(MAX_DELAY_MICROS)).await;
            peers.links.flush();
        }
    }

    pub(crate) fn start(self: &Rc<Self>) {
        let Some(peers) = self.mode.peers() else { return };
        if let Mode::Topology { dialer, .. } = &*self.mode {
            spawn_local(dialer.transport().clone().watch_certificates());
        }
        let weak = Rc::downgrade(self);
        peers.links.on_arrival(move || weak.upgrade().iter().for_each(|it| it.take_link_events()));
        let weak = Rc::downgrade(self);
        peers.links.on_unreachable(move |peer, was_up| weak.upgrade().iter().for_each(|it| it.suspect(peer, was_up)));
        spawn_local(Rc::clone(self).watch_links());
        spawn_local(Rc::clone(self).flush_delayed());
    }

    /// Reports a failed attempt to connect to the shard leaders. Processes that start together get time to listen.
    fn suspect(&self, peer: Peer, was_up: bool) {
        let now = self.driver.now();
        if let Peer::Replica(replica) = peer
            && (was_up || now >= Time(REPLICA_TIMEOUT_MICROS))
        {
            self.driver.step(|engine| engine.suspect(now, replica));
        }
    }

    /// Handles state changes of links. Messages are handled by the tasks that read them.
    async fn watch_links(self: Rc<Self>) {
        let Some(peers) = self.mode.peers() else { return };
        loop {
            peers.links.ready().await;
            self.take_link_events();
        }
    }

    fn end_drain(&self, peer: Peer) {
        if let (Some(holder), Peer::Replica(replica)) = (&self.holder, peer) {
            holder.roster().end_drain(replica);
        }
    }

    fn take_link_events(&self) {
        let Some(peers) = self.mode.peers() else { return };
        let now = self.driver.now();
        let mut readers_must_ask = false;
        while let Some(event) = peers.links.next() {
            match event {
                Event::Message(message) => {
                    readers_must_ask |= peers.piggyback.borrow_mut().observe(now, &message);
                    self.driver.engine_mut().remote(message);
                }
                Event::Restarted(peer) => {
                    logging::info!(%peer, "the peer restarted or lost messages");
                    self.end_drain(peer);
                    self.driver.engine_mut().replaced(peer);
                }
                Event::Overflowed(peer) => {
                    logging::warn!(%peer, "the peer is not reading its messages; resetting the link");
                    self.driver.engine_mut().replaced(peer);
                    if let Some(holder) = &self.holder
                        && !matches!(peer, Peer::Replica(_))
                    {
                        holder.drive_standby(standby::Input::Again);
                    }
                }
                Event::Up(peer) => {
                    logging::info!(%peer, "connected");
                    // No restart is reported for a process that was never connected.
                    self.end_drain(peer);
                    self.driver.engine_mut().reached(peer);
                }
                Event::Down { peer, why } => {
                    logging::info!(%peer, why, "not connected");
                    self.driver.engine_mut().unreached(peer);
                }
            }
        }
        if readers_must_ask && self.driver.engine().replicas().any(Replica::has_readers) {
            self.driver.engine_mut().commits_delayed();
        }
        self.driver.run();
    }
}
