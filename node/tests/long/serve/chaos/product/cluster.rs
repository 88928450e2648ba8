//! The nodes of one seed with their volumes and ports, and the history of what was asked of them.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;
use std::net::TcpStream;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use flexlog_client::Client;
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::wait::PATIENCE;
use flexlog_testkit::{binary, free_addresses, memory_folder, outcome, release, text};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::features::Schedule;
use super::{catch, describe, lock};
use crate::full_disks::{SMALL_AREA, Volume};
use crate::kafka::client::{FindCoordinatorRequest, Kafka, metadata_request, or_code, s};

pub const NODES: u64 = 3;
pub const VOLUME_MIB: u64 = 1024;
/// A call that takes longer is repeated.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Cluster {
    pub client: Client,
    runtime: Runtime,
    pub volumes: Vec<Volume>,
    pub archive: Option<Volume>,
    pub nodes: Nodes,
    kafka: Vec<String>,
    http_turns: AtomicUsize,
    /// The previous release, if the cluster began with it.
    pub previous: Option<PathBuf>,
    started: Instant,
    settled: Mutex<Instant>,
    history: Mutex<Vec<String>>,
    failure: OnceLock<String>,
    _objects: TempDir,
}

impl Cluster {
    pub fn start(schedule: &Schedule) -> Option<Self> {
        let objects = memory_folder();
        // Each segment moves to a file as soon as it is closed.
        let mut plan = Plan::new(NODES as usize).options(&SMALL_AREA).options(&["--high-mark", "1"]);
        let (mut previous, mut archive) = (None, None);
        if schedule.has_upgrade {
            plan = plan.program(previous.insert(release::previous()?));
        }
        if schedule.has_archive {
            archive = Some(Volume::mount(objects.path(), NODES * VOLUME_MIB)?);
            plan = plan.options(&["--archive", objects.path().to_str().unwrap(), "--ssd-limit", "0"]);
        }
        let (nodes, kafka) = (plan.prepare(), free_addresses(NODES as usize));
        let volumes = nodes.all().map(|node| Volume::mount(&nodes.dir(node), VOLUME_MIB)).collect::<Option<_>>()?;
        for node in nodes.all() {
            nodes.add_options(node, &["--kafka", &kafka[node]]);
            nodes.restart(node);
            nodes.wait_until_listening(node);
        }
        nodes.run(&["cluster", "init", "--shards", "2", "--timeout", "5m"]);
        nodes.wait_until_settled();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Some(Self {
            client: runtime.block_on(nodes.client(CLIENT_TIMEOUT)),
            runtime,
            volumes,
            archive,
            nodes,
            kafka,
            http_turns: AtomicUsize::new(0),
            previous,
            started: Instant::now(),
            settled: Mutex::new(Instant::now()),
            history: Mutex::default(),
            failure: OnceLock::new(),
            _objects: objects,
        })
    }

    /// Adds a line to the history, and returns it.
    pub fn note(&self, event: impl Display) -> String {
        let line = format!("{:7.3} {event}", self.started.elapsed().as_secs_f64());
        lock(&self.history).push(line.clone());
        line
    }

    pub fn history(&self) -> String {
        lock(&self.history).join("\n")
    }

    /// Runs a thread's work. Its panic becomes the failure, which ends the waits of the other threads.
    pub fn guard(&self, work: impl FnOnce()) {
        if let Err(message) = catch(work) {
            self.failure.get_or_init(|| self.note(message));
        }
    }

    pub fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    fn stop_after_failure(&self) {
        if self.failure.get().is_some() {
            resume_unwind(Box::new(()));
        }
    }

    /// Repeats an attempt until it succeeds.
    pub fn retry<T, E: Display>(&self, what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
        self.nodes.wait_until(what, || {
            self.stop_after_failure();
            let outcome = attempt();
            if let Err(error) = &outcome {
                self.note(format!("waiting for '{what}': {error}"));
            }
            outcome
        })
    }

    /// Waits for a call of the native client.
    pub fn block_on<T>(&self, call: impl Future<Output = T>) -> T {
        self.runtime.block_on(async { tokio::time::timeout(3 * PATIENCE, call).await }).expect("a call hangs")
    }

    /// A client command that is ended if it hangs.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        command.args(["--verbose", &(3 * PATIENCE).as_secs().to_string(), binary()]);
        command.args(self.nodes.command(words).get_args());
        command
    }

    /// Repeats a command line until it succeeds, and returns its output.
    pub fn run(&self, line: &str) -> String {
        self.note(format!("flexlog {line}"));
        self.retry(line, || outcome(self.command(&Vec::from_iter(line.split_whitespace())), ""))
    }

    /// The HTTP port of each node in turn. Fails if it does not listen.
    pub fn http(&self) -> Result<Http, String> {
        let address = self.nodes.http(self.http_turns.fetch_add(1, Ordering::Relaxed) % NODES as usize);
        TcpStream::connect(&address).map_err(describe)?;
        Ok(Http(address))
    }

    /// A connection to the leader of a topic.
    pub fn kafka(&self, topic: &str, may_create: bool) -> Result<Kafka, String> {
        let request = metadata_request(topic).with_allow_auto_topic_creation(may_create);
        let metadata = self.kafka.iter().find_map(|address| connect(address)?.try_call(9, &request));
        let metadata = metadata.ok_or("no broker answers")?;
        let topic = kafka_result(metadata.topics[0].error_code, &metadata.topics[0])?;
        let leader = metadata.brokers.iter().find(|broker| broker.node_id == topic.partitions[0].leader_id);
        let connection = leader.and_then(|leader| connect(&format!("127.0.0.1:{}", leader.port)));
        Ok(connection.ok_or("the partition's leader is unreachable")?)
    }

    /// A connection to one node's Kafka port.
    pub fn broker(&self, node: usize) -> Option<Kafka> {
        connect(&self.kafka[node])
    }

    /// A connection to the coordinator of a group or a transactional id.
    pub fn coordinator(&self, key: &str) -> Result<Kafka, String> {
        let request = FindCoordinatorRequest::default().with_key(s(key));
        let found = self.kafka.iter().find_map(|address| connect(address)?.try_call(3, &request));
        let found = found.ok_or("no broker answers")?;
        let port = kafka_result(found.error_code, found.port)?;
        Ok(connect(&format!("127.0.0.1:{port}")).ok_or("the coordinator is unreachable")?)
    }

    pub fn settle(&self) {
        self.stop_after_failure();
        let began = Instant::now();
        self.nodes.wait_until_settled();
        *lock(&self.settled) = began;
        self.note("settled");
    }

    pub fn settled(&self) -> Instant {
        *lock(&self.settled)
    }

    pub fn archived_objects(&self) -> BTreeSet<PathBuf> {
        fn files(path: &Path) -> BTreeSet<PathBuf> {
            match fs::read_dir(path) {
                Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
                Err(_) => [path.to_owned()].into(),
            }
        }
        self.archive.as_ref().map(|archive| files(archive.path())).unwrap_or_default()
    }

    pub fn stop_and_verify(&self) {
        self.nodes.stop(&self.nodes.running());
        for volume in &self.volumes {
            let mut command = Command::new(binary());
            command.arg("verify").arg(volume.path());
            if let Some(archive) = &self.archive {
                command.arg("--archive").arg(archive.path());
            }
            outcome(command, "").unwrap();
        }
    }
}

fn connect(address: &str) -> Option<Kafka> {
    let stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(PATIENCE)).ok()?;
    Some(Kafka(stream))
}

pub fn kafka_error(code: i16) -> String {
    format!("Kafka's error {code}")
}

pub fn kafka_result<T>(code: i16, value: T) -> Result<T, String> {
    or_code(code, value).map_err(kafka_error)
}

pub struct Http(String);

impl Http {
    /// The answer to a request. An error is the node's problem, or a string if the connection broke.
    pub fn call(&self, line: &str, headers: &str, body: &str) -> Result<Value, Value> {
        let response = flexlog_testkit::http::request(&self.0, line, headers, body.as_bytes()).map_err(describe)?;
        let answer = text(&response.body).parse::<Value>().map_err(describe)?;
        if response.status == 200 { Ok(answer) } else { Err(answer) }
    }
}
