//! The cluster that ages: three nodes with one shard, their faults, and the kernel's counters of their work.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use flexlog_client::status::ReplicaStatus;
use flexlog_client::{Client, ClientBuilder, ShardInfo, View};
use flexlog_protocol::limits::{AREA_HEAD_BYTES, SEGMENT_BYTES};
use flexlog_testkit::{Endpoint, free_addresses};
use tokio::time::sleep;

use super::Sizes;
use super::disk::{self, Files};
use super::workload::LARGE;
use crate::Outcome;
use crate::measure::during;
use crate::nodes::Nodes;
use crate::servers::{PATIENCE, io_counter};

pub(super) const NODES: usize = 3;
/// The node that is wiped. Its segments are never below 8 MiB, since each piece of a refill must fit in one. So reads
/// are counted at the others.
pub(super) const WIPED: usize = 2;
/// The longest wait for a state or an answer.
pub(super) const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Background work has ended after this long without I/O. Some of it starts from a timer of one second.
const QUIET_TIME: Duration = Duration::from_millis(1200);

pub(super) struct Rig {
    nodes: Nodes,
    /// Each node's Kafka port.
    pub(super) kafka: Vec<String>,
    /// Kafka's heartbeats stay below this many bytes in a poll interval. Each trim of them reads a file's table of runs.
    idle_bytes: u64,
}

/// Repeats `attempt` until it succeeds.
pub(super) async fn until<T>(what: &str, attempt: impl AsyncFn() -> Outcome<T>) -> Outcome<T> {
    for () in during(TIMEOUT) {
        if let Ok(value) = attempt().await {
            return Ok(value);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(attempt().await.map_err(|error| format!("waited {TIMEOUT:?} for {what}: {error}"))?)
}

fn patient_client() -> ClientBuilder {
    Client::builder().append_timeout(TIMEOUT).request_timeout(TIMEOUT)
}

impl Rig {
    pub(super) async fn start(
        parent: &str,
        sizes: Sizes,
        configure: impl Fn(&mut Command) + Send + Sync + 'static,
    ) -> Outcome<Self> {
        let kafka = free_addresses(NODES);
        let (ports, is_small) = (kafka.clone(), sizes.segment != SEGMENT_BYTES);
        let nodes = Nodes::launch_with(parent, Endpoint::direct(NODES), false, move |node, command| {
            // The scrubber's reads would count as those of a request. The timeouts keep a saturated node in the view.
            command.args(["--kafka", &ports[node], "--scrub-mib-s", "0", "--detect", "1s", "--replica-timeout", "10s"]);
            configure(command);
            if is_small {
                command.args(["--segment", "8MiB", "--high-mark", "1", "--area-limit", &sizes.area.to_string()]);
            }
            if is_small && node != WIPED {
                command.env("FLEXLOG_TEST_SEGMENT", sizes.segment.to_string());
            }
        })?;
        nodes.operator()?.retry(&["cluster", "init", "--shards", "1"], |_| true)?;
        let rig = Self { nodes, kafka, idle_bytes: 320 * sizes.small_colors.max(100) as u64 };
        rig.connect().await?.color(LARGE).await?;
        rig.wait_until_whole().await?;
        // A store rounds its limit down to whole segments.
        if is_small && rig.replica(0).await?.limit_bytes + AREA_HEAD_BYTES + sizes.segment <= sizes.area {
            return Err("FLEXLOG_PROGRAM is too old for small segments: use --form default".into());
        }
        Ok(rig)
    }

    pub(super) fn folder(&self) -> &Path {
        self.nodes.folder.path()
    }

    /// Runs a `flexlog` command, and returns its time.
    pub(super) fn time(&self, command: &[&str]) -> Outcome<Duration> {
        let begin = Instant::now();
        self.nodes.operator()?.run(command)?;
        Ok(begin.elapsed())
    }

    pub(super) async fn connect(&self) -> Outcome<Client> {
        Ok(patient_client().connect(self.nodes.addresses()).await?)
    }

    pub(super) async fn connect_only(&self, node: usize) -> Outcome<Client> {
        self.nodes.connect_only(node, patient_client()).await
    }

    async fn shard(&self) -> Outcome<ShardInfo> {
        let client = Client::connect(self.nodes.addresses()).await?;
        Ok(client.color_info(LARGE).await?.shards.pop().ok_or("the color has no shard")?)
    }

    pub(super) async fn view(&self) -> Outcome<View> {
        Ok(self.shard().await?.view)
    }

    pub(super) async fn replica(&self, node: usize) -> Outcome<ReplicaStatus> {
        self.nodes.replica(node, &self.shard().await?).await
    }

    /// Waits until each node has a replica in the view, and answers reads.
    pub(super) async fn wait_until_whole(&self) -> Outcome<()> {
        for node in 0..NODES {
            let serves = async || {
                self.nodes.group.assert_running();
                self.replica(node).await?;
                let client = self.nodes.connect_only(node, Client::builder()).await?;
                Ok(client.existing_color(LARGE).await?.tail().await?)
            };
            until("a node to serve", serves).await?;
        }
        Ok(())
    }

    /// Kills all nodes, and returns the time that they take to serve again from a cold disk.
    pub(super) async fn crash_and_start(&self) -> Outcome<Duration> {
        for node in 0..NODES {
            self.nodes.group.kill(node);
        }
        self.evict()?;
        self.start_nodes(0..NODES).await
    }

    /// Stops a node, which leaves the view, and deletes its folder.
    pub(super) async fn wipe(&self, node: usize) -> Outcome<()> {
        self.nodes.group.terminate(&[node], PATIENCE)?;
        fs::remove_dir_all(self.nodes.folder_of(node))?;
        let has_left = async || match self.view().await?.members.len() {
            NODES => Err("it is still a member".into()),
            _ => Ok(()),
        };
        until("the stopped node to leave the view", has_left).await
    }

    /// Starts stopped nodes, and returns the time until the cluster is whole.
    pub(super) async fn start_nodes(&self, nodes: impl IntoIterator<Item = usize>) -> Outcome<Duration> {
        let begin = Instant::now();
        for node in nodes {
            self.nodes.spawn(node)?;
        }
        self.wait_until_whole().await?;
        Ok(begin.elapsed())
    }

    pub(super) fn evict(&self) -> Outcome<()> {
        Ok(disk::evict(self.folder())?)
    }

    fn processes(&self) -> impl Iterator<Item = u32> {
        self.nodes.group.running().into_iter().map(|node| self.nodes.group.process(node).id())
    }

    /// The largest value that a figure has for any node's process.
    pub(super) fn largest(&self, figure: impl Fn(u32) -> Outcome<u64>) -> Outcome<u64> {
        self.processes().try_fold(0, |largest, process| Ok(figure(process)?.max(largest)))
    }

    /// A counter of a node's `/proc/PID/io`.
    pub(super) fn io_of(&self, node: usize, name: &str) -> Outcome<u64> {
        io_counter(self.nodes.group.process(node).id(), name)
    }

    fn io(&self, name: &str) -> Outcome<u64> {
        self.nodes.group.running().into_iter().map(|node| self.io_of(node, name)).sum()
    }

    /// The result of `work`, and the bytes that all nodes read from files meanwhile.
    pub(super) async fn reading<T>(&self, work: impl Future<Output = Outcome<T>>) -> Outcome<(T, f64)> {
        let before = self.io("rchar")?;
        let result = work.await?;
        Ok((result, (self.io("rchar")? - before) as f64))
    }

    /// Whether a thread waits for the disk. A long sync changes no counter.
    fn waits_for_disk(&self) -> bool {
        let threads = self.processes().flat_map(|process| fs::read_dir(format!("/proc/{process}/task"))).flatten();
        let mut states = threads.flatten().flat_map(|thread| fs::read_to_string(thread.path().join("stat")));
        states.any(|state| state.contains(") D "))
    }

    /// Waits until background work has ended, and returns the time of its last read or write.
    pub(super) async fn settle(&self) -> Outcome<Instant> {
        let transferred = || Outcome::Ok(self.io("rchar")? + self.io("wchar")?);
        let (mut last_io, mut quiet, mut before) = (Instant::now(), Duration::ZERO, transferred()?);
        for () in during(TIMEOUT) {
            sleep(POLL_INTERVAL).await;
            let now = transferred()?;
            if now - before > self.idle_bytes {
                (last_io, quiet) = (Instant::now(), Duration::ZERO);
            } else if !self.waits_for_disk() {
                quiet += POLL_INTERVAL;
            }
            if quiet >= QUIET_TIME {
                return Ok(last_io);
            }
            before = now;
        }
        Err(format!("the nodes still read or write after {TIMEOUT:?} without a request").into())
    }

    pub(super) fn files(&self) -> Outcome<Files> {
        Ok(Files::list(&self.nodes.folder_of(0))?)
    }

    /// The first node's files, once they have stopped changing. Freeing space shows in no counter of I/O.
    pub(super) async fn settled_files(&self) -> Outcome<Files> {
        let unchanged = async || {
            let before = self.files()?;
            self.settle().await?;
            if self.files()? == before { Ok(before) } else { Err("they still change".into()) }
        };
        until("the files to settle", unchanged).await
    }
}
