//! The other processes of a cluster: the engine's messages go out over the links, and what arrives goes in.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use flexlog_engine::standby;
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

/// Capacity that a peer's buffer of messages keeps between two runs of the engine.
const KEEP_MESSAGES: usize = 4096;

/// What a process has only in a cluster of several.
pub(crate) struct Peers {
    pub(crate) links: Links,
    pub(crate) transport: Transport,
    /// What this process has of the metadata, where that is embedded.
    pub(crate) host: Option<Arc<dyn MetadataHost>>,
    /// The metadata is followed from here on; the tree is no older.
    pub(crate) revision: Revision,
    /// This process's replica and its shard, if it is a replica's.
    pub(crate) replica: Option<(ReplicaId, ShardId)>,
    /// The addresses of each position's standbys, by the position's name.
    pub(crate) standbys: BTreeMap<String, Vec<String>>,
}

/// Messages that wait for the next one to their peer.
#[derive(Default)]
pub(super) struct Delayed {
    piggyback: RefCell<Piggyback>,
    is_any: Notify,
}

impl Server {
    /// Sends the engine's messages.
    pub(super) fn send_to_peers(&self, now: Time, engine: &mut Engine) {
        let Some(Peers { links, .. }) = &self.peers else { return };
        let mut piggyback = self.delayed.piggyback.borrow_mut();
        for (peer, messages) in engine.remote_messages() {
            messages.iter().for_each(|message| _ = piggyback.observe(now, message));
            let sent = if piggyback.may_wait(now, messages) {
                self.delayed.is_any.notify_one();
                links.send_later(peer, messages)
            } else {
                links.send(peer, messages)
            };
            match (sent, peer) {
                (Ok(()), _) => {}
                // A replaced replica stays in the view until the new one has copied everything, and in logs for longer.
                (Err(_), Peer::Replica(replica)) if self.catalog.tree().replica(replica).is_none() => {
                    logging::info!(%replica, "the cluster does not have it any more, or not yet: nothing is sent there");
                    links.forget(peer);
                }
                (Err(error), _) => {
                    logging::error!(%error, "messages were not sent: is the topology file of this process an old one?");
                }
            }
            messages.clear();
            messages.shrink_to(KEEP_MESSAGES);
        }
    }

    /// Sends what no other message has taken along in time.
    async fn flush_delayed(self: Rc<Self>) {
        let Some(peers) = &self.peers else { return };
        loop {
            self.delayed.is_any.notified().await;
            tokio::time::sleep(Duration::from_micros(MAX_DELAY_MICROS)).await;
            peers.links.flush();
        }
    }

    pub(super) fn start_peers(self: &Rc<Self>) {
        let Some(peers) = &self.peers else { return };
        spawn_local(peers.transport.clone().watch_certificates());
        let weak = Rc::downgrade(self);
        peers.links.on_arrival(move || weak.upgrade().iter().for_each(Self::take_link_events));
        spawn_local(Rc::clone(self).watch_links());
        spawn_local(Rc::clone(self).flush_delayed());
        spawn_local(follow(Rc::clone(self)));
    }

    /// Takes in changes of links; messages are taken in by the tasks that read them.
    async fn watch_links(self: Rc<Self>) {
        let Some(peers) = &self.peers else { return };
        loop {
            peers.links.ready().await;
            self.take_link_events();
        }
    }

    fn take_link_events(self: &Rc<Self>) {
        let Some(peers) = &self.peers else { return };
        let (now, mut readers_must_ask) = (self.driver.now(), false);
        while let Some(event) = peers.links.next() {
            match event {
                Event::Message(message) => {
                    readers_must_ask |= self.delayed.piggyback.borrow_mut().observe(now, &message);
                    self.engine.borrow_mut().remote(message);
                }
                Event::Restarted(peer) => {
                    logging::info!(%peer, "it was restarted, or lost messages");
                    if let Peer::Replica(replica) = peer {
                        self.end_drain(replica);
                    }
                    self.engine.borrow_mut().replaced(peer);
                }
                Event::Overflowed(peer) => {
                    logging::warn!(%peer, "it does not take its messages: the link starts anew");
                    self.engine.borrow_mut().replaced(peer);
                    if !matches!(peer, Peer::Replica(_)) {
                        self.drive_standby(standby::Input::Again);
                    }
                }
                Event::Up(peer) => {
                    logging::info!(%peer, "connected");
                    // Of a process that was never reached no restart is reported.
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
