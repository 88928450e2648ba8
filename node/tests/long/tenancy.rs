//! Rights, a rate limit and idempotency keys while processes are killed and paused.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use flexlog_client::{Client, Event, Log, Record, SeqNum, Tag};
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_testkit::cluster::{ClusterFile, Plan, words};
use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::wait::{PATIENCE, eventually, soon};
use flexlog_testkit::{On, binary, folder, free_addresses, http, text, turn};
use futures::FutureExt as _;
use tokio::task::{spawn_blocking, unconstrained};

const PLAN: Plan<'static> = Plan {
    sequencers: &[("root", None), ("leaf", Some("root"))],
    with_standby: &[],
    replicas: 3,
    is_quic: false,
    etcd: None,
    settings: "",
};
/// Long enough for a paused replica to leave the view on an idle machine.
const PAUSE: Duration = Duration::from_millis(1500);
/// The processes to pause, and then those to kill, by their index in the topology file.
const PAUSED: [usize; 2] = [3, 1];
const KILLED: [usize; 3] = [2, 1, 0];

struct Rig {
    file: ClusterFile,
    ports: Vec<String>,
    /// The completed rounds of each workload.
    rounds: [AtomicUsize; 3],
    is_over: AtomicBool,
}

impl Rig {
    fn launch(&self, index: usize) -> Process {
        let mut command = Command::new(binary());
        command.args(words(&self.file.names[index])).arg(&self.file.path).args(["--http", &self.ports[index]]);
        Process::launch(command)
    }

    fn run(&self, line: &str) -> String {
        let words: Vec<_> = line.split(' ').collect();
        self.file.run("root", &words, "").trim().to_owned()
    }

    async fn client(&self, token: &str) -> Client {
        let builder = Client::builder().append_timeout(10 * PATIENCE).request_timeout(PATIENCE);
        builder.connect_timeout(PATIENCE).token(token).connect(self.file.address("root")).await.unwrap()
    }

    /// Appends at a process's HTTP port. Returns the number if the append is acknowledged.
    async fn post(&self, index: usize, color: &str, headers: String, body: String) -> Option<SeqNum> {
        let port = self.ports[index % self.ports.len()].clone();
        let line = format!("POST /v1/colors/{color}/records");
        let response = spawn_blocking(move || http::request(&port, &line, &headers, body.as_bytes())).await.unwrap();
        let response = response.ok().filter(|response| response.status < 300)?;
        serde_json::from_slice::<serde_json::Value>(&response.body).ok()?["number"].as_str()?.parse().ok()
    }

    /// Runs a workload's rounds until the faults are over. A round that returns false is repeated.
    async fn repeat(&self, workload: usize, mut round: impl AsyncFnMut(usize) -> bool) {
        let rounds = &self.rounds[workload];
        while !self.is_over.load(Ordering::Relaxed) {
            let number = rounds.load(Ordering::Relaxed);
            eventually("a round", async || round(number).await).await;
            rounds.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn await_progress(&self) {
        for (workload, rounds) in self.rounds.iter().enumerate() {
            let started = Instant::now();
            let target = rounds.load(Ordering::Relaxed) + 3;
            eventually(&format!("workload {workload}"), async || rounds.load(Ordering::Relaxed) >= target).await;
            eprintln!("workload {workload} reached round {target} after {:?}", started.elapsed());
        }
    }

    async fn inject_faults(&self, processes: &mut [Process]) {
        self.await_progress().await;
        for index in PAUSED {
            processes[index].pause();
            _ = tokio::time::timeout(PAUSE, self.await_progress()).await;
            processes[index].signal(Signal::CONT);
            self.await_progress().await;
        }
        for index in KILLED {
            assert!(processes[index].is_running());
            processes[index].kill();
            // The workloads also meet the process while it starts.
            processes[index] = self.launch(index);
            eventually("a restart", async || processes[index].output().contains("ready")).await;
            self.await_progress().await;
        }
        self.is_over.store(true, Ordering::Relaxed);
    }
}

async fn open(client: &Client, name: &str) -> Log {
    eventually(name, async || client.color(name).await).await
}

async fn stored(client: &Client, name: &str) -> Vec<(SeqNum, String)> {
    let mut feed = open(client, name).await.feed(SeqNum::MIN).await.unwrap();
    let mut records = Vec::new();
    while let Event::Record { number, record } = soon(name, feed.next()).await.unwrap() {
        records.push((number, text(record.payload())));
    }
    records
}

async fn check(rig: &Rig, processes: &mut [Process], admin: &str, token: &str) {
    let admin = rig.client(admin).await;
    open(&admin, "secret").await;
    let app = rig.client(token).await;
    let secret = app.existing_color("secret").await.unwrap();
    let free = open(&app, "app/free").await;
    let slow = open(&app, "app/slow").await;
    let started = Instant::now();
    // These fill the window of the client that the unlimited color uses too, for over an hour.
    let mut limited = Vec::new();
    for index in 0..TOKEN_WINDOW {
        // Different tags keep them from being merged into batches, which would pass whole.
        let record = Record::with_tags(index.to_string(), vec![Tag::new(index.to_string()).unwrap()]).unwrap();
        limited.push(slow.submit(record).await.unwrap());
    }

    let bearer = format!("authorization: Bearer {token}\r\n");
    let mut appended = Vec::new();
    let unlimited = rig.repeat(0, async |round| {
        appended.push((free.append(round.to_string()).await.unwrap(), round.to_string()));
        true
    });
    let forbidden = rig.repeat(1, async |round| {
        secret.append("by a reader").await.unwrap_err();
        for headers in [bearer.clone(), String::new()] {
            assert_eq!(rig.post(round, "secret", headers, "by HTTP".to_owned()).await, None);
        }
        true
    });
    let mut acknowledged = BTreeSet::new();
    let keyed = rig.repeat(2, async |round| {
        let post = async |port: usize, key: usize, rival: &str| {
            let body = format!("{key} {rival}");
            let headers = format!("{bearer}idempotency-key: {key}\r\n");
            Some((rig.post(port, "app%2Fkeys", headers, body.clone()).await?, body))
        };
        // Two bodies race for a new key, and a third tries a key from before the latest faults.
        let (first, second) = tokio::join!(post(round, round, "first"), post(round + 1, round, "second"));
        let Some(winner) = first.clone().or(second.clone()) else { return false };
        assert!(first.is_none() || second.is_none(), "{first:?} and {second:?} share a key");
        assert_eq!(post(round + 2, round / 2, "late").await, None);
        acknowledged.insert(winner)
    });
    tokio::join!(unlimited, forbidden, keyed, rig.inject_faults(processes));

    assert_eq!(stored(&admin, "secret").await, []);
    assert_eq!(stored(&admin, "app/free").await, appended);
    assert_eq!(stored(&admin, "app/keys").await, Vec::from_iter(acknowledged));
    let limited: Vec<_> =
        limited.into_iter().filter_map(|pending| unconstrained(pending).now_or_never()).map(Result::unwrap).collect();
    assert!(limited.is_sorted(), "{limited:?}");
    // Each replica counts for itself, and has a new burst after a restart.
    let allowed = PLAN.replicas * (started.elapsed().as_secs() as usize + 5);
    assert!(limited.len() <= allowed, "{} records passed a limit that allows {allowed}", limited.len());
    assert!(processes.iter_mut().all(|process| process.is_running()));
}

#[test]
fn rights_limits_and_keys_hold_under_kills_and_pauses() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = PLAN.write(folder.path());
    let ports = free_addresses(file.names.len());
    let rig = Rig { file, ports, rounds: Default::default(), is_over: AtomicBool::new(false) };
    let mut processes: Vec<_> = (0..rig.ports.len()).map(|index| rig.launch(index)).collect();
    processes.iter_mut().for_each(Process::wait_until_ready);
    let admin = rig.run("rights enable");
    for line in ["limit set --prefix app/slow --rate 1", "role grant app append app/", "role grant app read secret"] {
        rig.run(&format!("{line} --token {admin}"));
    }
    let token = rig.run(&format!("token create app --token {admin}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        // A process that knows the token also knows the limit and the roles.
        for index in 0..processes.len() {
            let post = |headers| rig.post(index, "app%2Fprobe", headers, "probe".to_owned());
            eventually("rights", async || post(String::new()).await.is_none()).await;
            eventually("the token", async || post(format!("authorization: Bearer {token}\r\n")).await).await;
        }
        check(&rig, &mut processes, &admin, &token).await;
    });
}
