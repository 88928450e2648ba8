//! etcd as a log: an append is a put of the next key, its number is the revision, and a subscriber watches all keys.

use std::cell::Cell;

use async_trait::async_trait;
use bytes::Bytes;
use etcd_client::{
    Client, CompactionOptions, DeleteOptions, GetOptions, KvClient, Txn, TxnOp, WatchOptions, WatchStream,
};
use flexlog_testkit::etcd::Members;
use rustix::process::Pid;

use super::{BatchWriter, Gateway, Keyed, Layout, Peer, REPLICAS, Subscriber, System, once_it_serves};
use crate::Outcome;
use crate::consensus::lineup::Kind;
use crate::consensus::network::Network;
use crate::measure::folder_in;

/// Three members, and a connection to each.
pub(crate) struct Etcd {
    clients: Vec<KvClient>,
    leader: usize,
    next_key: Cell<u64>,
    etcd: Members,
}

impl Etcd {
    pub(in crate::consensus) async fn start(parent: &str, network: &Network) -> Outcome<Self> {
        let etcd = Members::start(folder_in(parent)?, &network.endpoints(REPLICAS)?, &network.endpoints(REPLICAS)?)?;
        let (clients, leader) = once_it_serves(Kind::Etcd.name(), async || connect(&etcd.urls).await).await?;
        Ok(Self { clients, leader, next_key: Cell::new(0), etcd })
    }
}

/// Connects to all members, and finds the leader.
async fn connect(urls: &[String]) -> Outcome<(Vec<KvClient>, usize)> {
    let mut clients = Vec::new();
    let mut leader = None;
    for (nth, url) in urls.iter().enumerate() {
        let mut client = Client::connect([url], None).await?;
        let status = client.status().await?;
        if status.header().is_some_and(|header| header.member_id() == status.leader()) {
            leader = Some(nth);
        }
        clients.push(client.kv_client());
    }
    Ok((clients, leader.ok_or("there is no leader")?))
}

#[async_trait(?Send)]
impl System for Etcd {
    fn name(&self) -> &'static str {
        Kind::Etcd.name()
    }

    fn servers(&self) -> Vec<Pid> {
        self.etcd.group.pids()
    }

    async fn append(&self, payload: &Bytes) -> Outcome<u64> {
        self.append_at(self.leader, payload).await
    }

    async fn forget(&self, _: u64) -> Outcome<()> {
        let mut client = self.clients[self.leader].clone();
        let answer = client.delete("", Some(DeleteOptions::new().with_all_keys())).await?;
        let revision = answer.header().ok_or("a delete got no revision")?.revision();
        // Physical: the answer waits for the work, which would otherwise fall into the turn of another system.
        client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
        Ok(())
    }

    async fn subscribe(&self) -> Outcome<Box<dyn Subscriber>> {
        let mut client = Client::connect([&self.etcd.urls[self.leader]], None).await?;
        let mut watch = client.watch("", Some(WatchOptions::new().with_all_keys())).await?;
        if !watch.message().await?.is_some_and(|response| response.created()) {
            return Err("the watch was not created".into());
        }
        Ok(Box::new(watch))
    }

    async fn batch_writer(&self, _: Layout) -> Outcome<Box<dyn BatchWriter + '_>> {
        Ok(Box::new(Transactions(self)))
    }

    fn gateway(&self) -> Option<Gateway> {
        Some(Gateway::Etcd(self.etcd.urls.clone()))
    }
}

#[async_trait(?Send)]
impl Peer for Etcd {
    fn leader(&self) -> usize {
        self.leader
    }

    async fn append_at(&self, server: usize, payload: &Bytes) -> Outcome<u64> {
        let key = self.next_key.replace(self.next_key.get() + 1);
        let answer = self.clients[server].clone().put(key.to_be_bytes(), payload.to_vec(), None).await?;
        Ok(answer.header().ok_or("a put got no revision")?.revision().try_into()?)
    }
}

/// Puts each batch in one transaction. A tag or a log is a prefix of the key.
struct Transactions<'a>(&'a Etcd);

#[async_trait(?Send)]
impl BatchWriter for Transactions<'_> {
    async fn append(&self, records: Vec<Keyed>) -> Outcome<()> {
        let Etcd { clients, leader, next_key, .. } = self.0;
        let first = next_key.replace(next_key.get() + records.len() as u64);
        let put = |(Keyed { key, payload }, number)| {
            TxnOp::put([key as u64, number].map(u64::to_be_bytes).concat(), payload, None)
        };
        let puts = Vec::from_iter(records.into_iter().zip(first..).map(put));
        clients[*leader].clone().txn(Txn::new().and_then(puts)).await?;
        Ok(())
    }

    async fn count(&self) -> Outcome<u64> {
        let options = GetOptions::new().with_all_keys().with_count_only();
        Ok(self.0.clients[self.0.leader].clone().get("", Some(options)).await?.count().try_into()?)
    }
}

#[async_trait(?Send)]
impl Subscriber for WatchStream {
    async fn receive(&mut self) -> Outcome<u64> {
        let response = self.message().await?.ok_or("the watch ended")?;
        let [event] = response.events() else { return Err("the watch did not deliver one event for one put".into()) };
        Ok(event.kv().ok_or("an event has no key")?.mod_revision().try_into()?)
    }
}
