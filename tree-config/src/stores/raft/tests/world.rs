//! Hosts in one process, with real journals, a network with delays and partitions, and tokio's simulated clock.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flexlog_net::{ConnectError, Connection, NetError, Receiver, Sender};
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::Hello;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use uuid::Uuid;

use super::super::journal::Contents;
use super::super::{Connect, FoundError, Host, Locator, Role};
use crate::operations::{self, Layout};
use crate::record::Voter;
use crate::stores::served::{AskingConnection, PATIENCE, Remote};
use crate::{Embedded, Metadata, Topology};

pub(super) const DETECT: Duration = Duration::from_millis(300);
/// The network location of clients.
const OUTSIDE: usize = usize::MAX;

thread_local! {
    /// The time that a sync takes, by journal.
    static SYNC_TIMES: RefCell<BTreeMap<PathBuf, Duration>> = RefCell::default();
}

/// The simulated disk: each write to a journal waits for this.
pub(in super::super) async fn delay_sync(journal: &Path) {
    if let Some(time) = SYNC_TIMES.with_borrow(|times| times.get(journal).copied()) {
        sleep(time).await;
    }
}

/// The first of them is the root.
pub(super) fn voters(processes: impl IntoIterator<Item = usize>) -> Vec<Voter> {
    processes.into_iter().map(|at| Voter { name: format!("p{at}"), address: at.to_string() }).collect()
}

pub(super) fn simulated<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(test)
}

pub(super) struct World {
    folder: TempDir,
    file: Vec<Voter>,
    hosts: Mutex<BTreeMap<usize, Arc<Host>>>,
    /// Blocked directions, as (from, to). Messages are delayed and not lost, as with TCP.
    cuts: watch::Sender<BTreeSet<(usize, usize)>>,
    /// If set, the messages of this process take this long, and all others no time.
    slow: Mutex<Option<(usize, Duration)>>,
    /// Firewall rules by (dialer, listener), and whether each spares existing connections.
    firewall: watch::Sender<BTreeMap<(usize, usize), bool>>,
    dial_time: Mutex<Duration>,
    /// Each message waits up to this long for a processor.
    starvation: Mutex<Duration>,
    rng: Mutex<SmallRng>,
}

impl World {
    /// A cluster's metadata that `count` processes replicate, all of which vote.
    pub(super) async fn start(count: usize, seed: u64) -> Arc<Self> {
        // Each change is synced, and no machine fails here.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let rng = Mutex::new(SmallRng::seed_from_u64(seed));
        let (hosts, cuts, firewall, dial_time, starvation) = Default::default();
        let world = Arc::new(Self {
            folder,
            file: voters(0..count),
            hosts,
            cuts,
            slow: Mutex::default(),
            firewall,
            dial_time,
            starvation,
            rng,
        });
        let store = Embedded::open(world.folder(0)).unwrap();
        operations::create_cluster(&store, ClusterId(Uuid::new_v4()), &layout()).await.unwrap();
        operations::set_voters(&store, |_| world.file.clone()).await.unwrap();
        drop(store);
        for at in (0..count).rev() {
            world.run(at).await.unwrap();
        }
        world.until_voting(&world.file).await;
        world
    }

    pub(super) fn folder(&self, at: usize) -> PathBuf {
        self.folder.path().join(at.to_string())
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.rng.lock().random_range(0..bound)
    }

    pub(super) fn locator(self: &Arc<Self>, from: usize) -> Arc<Locator> {
        Arc::new(Locator::new(Dialer { world: Arc::clone(self), from }, self.file.clone(), DETECT))
    }

    pub(super) fn client(self: &Arc<Self>) -> Remote {
        Remote::new(self.locator(OUTSIDE), PATIENCE)
    }

    /// A client on the same side of every partition as the process `at`.
    pub(super) fn client_at(self: &Arc<Self>, at: usize) -> Remote {
        Remote::new(self.locator(at), PATIENCE)
    }

    pub(super) async fn run(self: &Arc<Self>, at: usize) -> Result<(), FoundError> {
        let host = Host::open(self.folder(at), format!("p{at}"), self.locator(at)).await?;
        self.hosts.lock().insert(at, Arc::clone(&host));
        if at == 0 { host.found().await } else { Ok(()) }
    }

    pub(super) async fn kill(&self, at: usize) {
        let host = self.hosts.lock().remove(&at);
        if let Some(host) = host {
            host.stop().await;
        }
    }

    pub(super) fn journal(&self, at: usize) -> Vec<u8> {
        std::fs::read(self.folder(at).join("journal")).unwrap()
    }

    /// Replaces the journal of a stopped process.
    pub(super) fn restore(&self, at: usize, journal: &[u8]) {
        std::fs::write(self.folder(at).join("journal"), journal).unwrap();
    }

    pub(super) fn lose_disk(&self, at: usize) {
        std::fs::remove_dir_all(self.folder(at)).unwrap();
    }

    /// Partitions a process from the others. Unless `both_ways` is set, it still receives their messages.
    pub(super) fn cut(&self, at: usize, both_ways: bool) {
        let others = (0..self.file.len()).filter(|other| *other != at);
        let pairs = others.flat_map(|other| [Some((at, other)), both_ways.then_some((other, at))]).flatten();
        self.cuts.send_modify(|cuts| cuts.extend(pairs));
    }

    /// Partitions two processes from each other only.
    pub(super) fn sever(&self, one: usize, other: usize) {
        self.cuts.send_modify(|cuts| cuts.extend([(one, other), (other, one)]));
    }

    /// Partitions a process from clients too, as if it were paused.
    pub(super) fn silence(&self, at: usize) {
        self.cut(at, true);
        self.cuts.send_modify(|cuts| cuts.extend([(at, OUTSIDE), (OUTSIDE, at)]));
    }

    /// Replaces the random delays: only the messages of this process take time.
    pub(super) fn slow_down(&self, at: usize, delay: Duration) {
        *self.slow.lock() = Some((at, delay));
    }

    /// Drops the packets of the connections that `from` dials to `to`. Those that `to` dials still work.
    pub(super) fn block_dials(&self, from: usize, to: usize, spares_connections: bool) {
        self.firewall.send_modify(|rules| _ = rules.insert((from, to), spares_connections));
    }

    pub(super) fn slow_syncs(&self, at: &[usize], time: Duration) {
        SYNC_TIMES.with_borrow_mut(|times| times.extend(at.iter().map(|at| (self.folder(*at).join("journal"), time))));
    }

    pub(super) fn slow_dials(&self, time: Duration) {
        *self.dial_time.lock() = time;
    }

    pub(super) fn starve(&self, time: Duration) {
        *self.starvation.lock() = time;
        self.slow_dials(time);
    }

    /// Lets simulated time pass.
    pub(super) async fn pass(&self, time: Duration) {
        sleep(time).await;
    }

    /// The term of the vote in a journal.
    pub(super) fn term(&self, at: usize) -> u64 {
        Contents::scan("journal".as_ref(), &self.journal(at)).unwrap().0.vote.unwrap().leader_id.term
    }

    /// Restarts a process at another address.
    pub(super) async fn relocate(self: &Arc<Self>, at: usize, to: usize) {
        self.kill(at).await;
        self.run_at(at, to).await;
    }

    pub(super) async fn run_at(self: &Arc<Self>, at: usize, to: usize) {
        let host = Host::open(self.folder(at), format!("p{at}"), self.locator(to)).await.unwrap();
        self.hosts.lock().insert(to, host);
    }

    pub(super) fn heal(&self) {
        self.cuts.send_modify(BTreeSet::clear);
        self.firewall.send_modify(BTreeMap::clear);
        self.starve(Duration::ZERO);
        SYNC_TIMES.with_borrow_mut(BTreeMap::clear);
    }

    pub(super) fn host(&self, at: usize) -> Arc<Host> {
        Arc::clone(&self.hosts.lock()[&at])
    }

    pub(super) async fn until<T>(&self, what: &str, found: impl Fn() -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            if let Some(found) = found() {
                return found;
            }
            let statuses = || Vec::from_iter(self.hosts.lock().iter().map(|(at, host)| (*at, host.status())));
            assert!(begun.elapsed() < Duration::from_secs(30), "not {what}: {:?}", statuses());
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(super) async fn leader(&self) -> usize {
        let leads = || self.hosts.lock().iter().find(|(_, host)| host.status().role == Role::Leader).map(|(at, _)| *at);
        self.until("led", leads).await
    }

    /// Waits until each of these voters reports exactly this membership.
    pub(super) async fn until_voting(&self, voters: &[Voter]) {
        let names = BTreeSet::from_iter(voters.iter().map(|voter| voter.name.clone()));
        let votes = |voter: &Voter| {
            let status = self.host(voter.address.parse().unwrap()).status();
            matches!(status.role, Role::Leader | Role::Follower) && BTreeSet::from_iter(status.voting) == names
        };
        self.until("voting", || voters.iter().all(votes).then_some(())).await;
    }

    /// One direction of the connection with this (dialer, listener).
    fn pipe<M: Send + 'static>(
        self: &Arc<Self>,
        from: usize,
        to: usize,
        dial: (usize, usize),
    ) -> (Box<Out<M>>, Box<In<M>>) {
        let ((sender, mut sent), (deliver, receiver)) =
            (mpsc::unbounded_channel::<(Instant, M)>(), mpsc::unbounded_channel());
        let world = Arc::clone(self);
        tokio::spawn(async move {
            while let Some((sent_at, message)) = sent.recv().await {
                let starvation = *world.starvation.lock();
                if !starvation.is_zero() {
                    sleep_until(sent_at + starvation * world.below(100) as u32 / 100).await;
                }
                let delay = if world.below(500) == 0 { world.below(400) } else { world.below(3) };
                let fixed = world.slow.lock().map(|(at, delay)| if at == from { delay } else { Duration::ZERO });
                sleep_until(fixed.map_or(Instant::now() + Duration::from_millis(delay), |it| sent_at + it)).await;
                drop(world.cuts.subscribe().wait_for(|cuts| !cuts.contains(&(from, to))).await);
                drop(world.firewall.subscribe().wait_for(|rules| rules.get(&dial) != Some(&false)).await);
                if deliver.send(message).is_err() {
                    return;
                }
            }
        });
        (Box::new(Out(sender)), Box::new(In(receiver)))
    }
}

fn layout() -> Layout {
    let file = "[[sequencer]]\nname = \"p0\"\naddress = \"h:1\"\n[[shard]]\nid = 1\nleaf = \"p0\"\n\
                [[shard.replica]]\nid = 1\naddress = \"h:2\"\n";
    Topology::parse("cluster.toml".as_ref(), file).unwrap().layout()
}

struct Out<M>(mpsc::UnboundedSender<(Instant, M)>);
struct In<M>(mpsc::UnboundedReceiver<M>);

#[async_trait]
impl<M: Send> Sender<M> for Out<M> {
    async fn send(&mut self, batch: &mut Vec<M>) -> Result<(), NetError> {
        let closed = |_| NetError::Closed { peer: "the other side".to_owned() };
        batch.drain(..).try_for_each(|message| self.0.send((Instant::now(), message)).map_err(closed))
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        Ok(())
    }
}

#[async_trait]
impl<M: Send> Receiver<M> for In<M> {
    async fn recv(&mut self, into: &mut Vec<M>) -> Result<bool, NetError> {
        Ok(self.0.recv_many(into, 64).await > 0)
    }

    async fn discard(&mut self) {}
}

struct Dialer {
    world: Arc<World>,
    from: usize,
}

#[async_trait]
impl Connect for Dialer {
    async fn connect(&self, address: &str) -> Result<AskingConnection, ConnectError> {
        let (to, peer) = (address.parse().unwrap(), address.to_owned());
        let dial = (self.from, to);
        let handshake = async {
            let time = *self.world.dial_time.lock();
            if !time.is_zero() {
                sleep(time).await;
            }
            drop(self.world.firewall.subscribe().wait_for(|rules| !rules.contains_key(&dial)).await);
            let back = (to, self.from);
            drop(self.world.cuts.subscribe().wait_for(|cuts| !cuts.contains(&dial) && !cuts.contains(&back)).await);
        };
        if timeout(PATIENCE, handshake).await.is_err() {
            return Err(ConnectError::TimedOut { address: peer, after: PATIENCE });
        }
        let Some(host) = self.world.hosts.lock().get(&to).cloned() else {
            return Err(ConnectError::Unreachable {
                address: peer,
                source: std::io::ErrorKind::ConnectionRefused.into(),
            });
        };
        let ((asks, asked), (answers, answered)) =
            (self.world.pipe(self.from, to, dial), self.world.pipe(to, self.from, dial));
        let hello = Hello::node(ClusterId::default());
        let served = Connection { sender: answers, receiver: asked, hello: hello.clone(), peer: peer.clone() };
        tokio::spawn(async move { host.serve(served).await });
        Ok(Connection { sender: asks, receiver: answered, hello, peer })
    }
}

/// Retries until the metadata answers.
pub(super) async fn must<T, E: std::fmt::Debug>(
    store: &dyn Metadata,
    ask: impl AsyncFn(&dyn Metadata) -> Result<T, E>,
) -> T {
    let begun = Instant::now();
    loop {
        match ask(store).await {
            Ok(answer) => return answer,
            Err(error) => assert!(begun.elapsed() < Duration::from_secs(60), "{error:?}"),
        }
    }
}
