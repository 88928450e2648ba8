//! Connects the engine to the other processes: sends its messages over the links, and feeds it those that arrive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_engine::standby;
use flexlog_protocol::limits::REPLICA_TIMEOUT_MICROS;
use flexlog_protocol::{ReplicaId, ShardId, Time};
use flexlog_tree_config::Revision;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use super::Server;
use super::follow::follow;
use super::piggyback::{MAX_DELAY_MICROS, Piggyback};
use crate::engine::Engine;
use crate::links::{Event, Links, Peer};
use crate::logging;
use crate::metadata_host::MetadataHost;
use crate::transport::Transport;

/// The capacity that a peer's message buffer keeps between runs of the engine.
const KEEP_MESSAGES: usize = 4096;

/// The state of a server that has peers.
pub(crate) struct Peers {
    pub(crate) links: Links,
    pub(crate) transport: Transport,
    /// This process's part of the metadata store, if that is embedded.
    pub(crate) host: Option<Arc<dyn MetadataHost>>,
    /// The revision from which the metadata is watched. The initial tree is at least as new.
    pub(crate) revision: Revision,
    /// The replica and its shard, in a replica's process.
    pub(crate) replica: Option<(ReplicaId, ShardId)>,
    /// The addresses of each position's standbys, by the position's name.
    pub(crate) standbys: BTreeMap<String, Vec<String>>,
}

/// Messages that wait to be piggybacked on the next one to their peer.
#[derive(Default)]
pub(super) struct Delayed {
    piggyback: RefCell<Piggyback>,
    has_pending: Notify,
}

impl Server {
    /// Sends the engine's messages.
    pub(super) fn send_to_peers(&self, now: Time, engine: &mut Engine) {
        let Some(Peers { links, .. }) = &self.peers else { return };
        let mut piggyback = self.delayed.piggyback.borrow_mut();
        for (peer, messages) in engine.remote_messages() {
            messages.iter().for_each(|message| _ = piggyback.observe(now, message));
            let sent = if piggyback.may_wait(now, messages) {
                self.delayed.has_pending.notify_one();
                links.send_later(peer, messages)
            } else {
                links.send(peer, messages)
            };
            match (sent, peer) {
                (Ok(()), _) => {}
                // A replaced replica stays in the view until its successor has caught up, and in the logs for longer.
                (Err(_), Peer::Replica(replica)) if self.catalog.tree().replica(replica).is_none() => {
                    logging::info!(%replica, "the replica is not in the cluster; dropping messages to it");
                    links.forget(peer);
                }
                (Err(error), _) => {
                    logging::error!(%error, "cannot send messages; check that this process's topology file is current");
                }
            }
            messages.clear();
            messages.shrink_to(KEEP_MESSAGES);
        }
    }

    /// Flushes messages that were not piggybacked in time.
    async fn flush_delayed(self: Rc<Self>) {
        let Some(peers) = &self.peers else { return };
        loop {
            self.delayed.has_pending.notified().await;
            tokio::time::sleep(Duration::from_micros(MAX_DELAY_MICROS)).await;
            peers.links.flush();
        }
    }

    pub(super) fn start_peers(self: &Rc<Self>) {
        let Some(peers) = &self.peers else { return };
        if self.node.is_none() {
            spawn_local(peers.transport.clone().watch_certificates());
        }
        let weak = Rc::downgrade(self);
        peers.links.on_arrival(move || weak.upgrade().iter().for_each(Self::take_link_events));
        let weak = Rc::downgrade(self);
        peers.links.on_unreachable(move |peer, was_up| weak.upgrade().iter().for_each(|it| it.suspect(peer, was_up)));
        spawn_local(Rc::clone(self).watch_links());
        spawn_local(Rc::clone(self).flush_delayed());
        spawn_local(follow(Rc::clone(self)));
    }

    /// Reports a failed attempt to connect to the shard leaders. Processes that start together get time to listen.
    fn suspect(self: &Rc<Self>, peer: Peer, was_up: bool) {
        let now = self.driver.now();
        if let Peer::Replica(replica) = peer
            && (was_up || now >= Time(REPLICA_TIMEOUT_MICROS))
        {
            self.step(|engine| engine.suspect(now, replica));
        }
    }

    /// Handles state changes of links. Messages are handled by the tasks that read them.
    async fn watch_links(self: Rc<Self>) {
        let Some(peers) = &self.peers else { return };
        loop {
            peers.links.ready().await;
            self.take_link_events();
        }
    }

    fn take_link_events(self: &Rc<Self>) {
        let Some(peers) = &self.peers else { return };
        let now = self.driver.now();
        let mut readers_must_ask = false;
        while let Some(event) = peers.links.next() {
            match event {
                Event::Message(message) => {
                    readers_must_ask |= self.delayed.piggyback.borrow_mut().observe(now, &message);
                    self.engine.borrow_mut().remote(message);
                }
                Event::Restarted(peer) => {
                    logging::info!(%peer, "the peer restarted or lost messages");
                    if let Peer::Replica(replica) = peer {
                        self.end_drain(replica);
                    }
                    self.engine.borrow_mut().replaced(peer);
                }
                Event::Overflowed(peer) => {
                    logging::warn!(%peer, "the peer is not reading its messages; resetting the link");
                    self.engine.borrow_mut().replaced(peer);
                    if !matches!(peer, Peer::Replica(_)) {
                        self.drive_standby(standby::Input::Again);
                    }
                }
                Event::Up(peer) => {
                    logging::info!(%peer, "connected");
                    // No restart is reported for a process that was never connected.
                    if let Peer::Replica(replica) = peer {
                        self.end_drain(replica);
                    }
                    self.engine.borrow_mut().reached(peer);
                }
                Event::Down { peer, why } => {
                    logging::info!(%peer, why, "not connected");
                    self.engine.borrow_mut().unreached(peer);
                }
            }
        }
        if readers_must_ask {
            self.engine.borrow_mut().commits_delayed();
        }
        self.run();
    }
}
