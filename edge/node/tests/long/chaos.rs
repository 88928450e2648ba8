//! Users at three edges, while edges and primaries are killed and frozen, the log is restarted, and the domain is deployed and moved.
//!
//! Each key counts its writes, and each call that writes leaves a receipt. So what a call did is known even where its user got no
//! answer, and a call that counted twice leaves a version without a writer. `FLEXLOG_CHAOS_SECONDS` and `FLEXLOG_CHAOS_SEED` set a run.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use flexlog_history::calls::{Call, check};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::json;

use crate::rig::{APPS, Process, Rig, deploy, edge, request, run, until};

const KEYS: u32 = 12;
const USERS: u64 = 9;

#[derive(Deserialize)]
struct Receipt {
    reads: Vec<(String, u64)>,
    writes: Vec<(String, u64)>,
}

#[derive(Default)]
struct World {
    edges: Mutex<Vec<String>>,
    clock: AtomicU64,
    is_over: AtomicBool,
    speculated: AtomicU64,
}

/// What a user knows of a call.
struct Tried {
    name: String,
    called: u64,
    answer: Option<(u64, String)>,
    /// No answer has ruled out that it counts.
    is_in_doubt: bool,
}

impl World {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// With an idempotency key it is tried up to three times, at any edge.
    fn call(&self, name: String, (read, write): (&[String], &[String]), chance: &mut StdRng) -> Tried {
        let body =
            json!({ "name": name, "read": read, "write": write, "declare": chance.random_bool(0.6) }).to_string();
        let has_key = chance.random_bool(0.3);
        let headers = if has_key { format!("idempotency-key: the key of the call {name}\r\n") } else { String::new() };
        let mut tried = Tried { name, called: self.now(), answer: None, is_in_doubt: false };
        for _ in 0..if has_key { 3 } else { 1 } {
            let edge = self.edges.lock()[chance.random_range(0..3)].clone();
            match request(&edge, "POST /d/step", &headers, body.as_bytes()) {
                Some(response) if response.status == 200 => {
                    self.speculated.fetch_add(response.is_speculative().into(), Ordering::Relaxed);
                    let (_, first) = tried.answer.get_or_insert_with(|| (self.now(), response.body.clone()));
                    assert_eq!(*first, response.body, "a retry of {} has another reply", tried.name);
                }
                Some(response) if response.status == 503 => {}
                Some(response) if response.status != 504 => panic!("{response:?}"),
                _ => tried.is_in_doubt = true,
            }
        }
        tried
    }

    fn user(&self, user: u64, seed: u64) -> Vec<Tried> {
        let (mut chance, mut calls) = (StdRng::seed_from_u64(seed ^ (user << 48)), Vec::new());
        while !self.is_over.load(Ordering::SeqCst) {
            let first = chance.random_range(0..KEYS);
            let keys: Vec<_> =
                (0..chance.random_range(1..=3)).map(|nth| format!("k{}", (first + 5 * nth) % KEYS)).collect();
            let written = if chance.random_bool(0.4) { chance.random_range(1..=keys.len()) } else { 0 };
            calls.push(self.call(format!("{user}-{}", calls.len()), keys.split_at(keys.len() - written), &mut chance));
            sleep(Duration::from_millis(chance.random_range(0..30)));
        }
        calls
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

#[test]
fn calls_are_linearizable_whatever_dies() {
    let (seconds, seed) = (setting("FLEXLOG_CHAOS_SECONDS", 8), setting("FLEXLOG_CHAOS_SEED", 1));
    println!("FLEXLOG_CHAOS_SEED={seed}");
    let (mut rig, mut chance, world) = (Rig::new(), StdRng::seed_from_u64(seed), World::default());
    let settings = ["--allow-pause", "--checkpoint-kib", "64"];
    // An address of its own for each, so that no other socket takes the port while it is down.
    let [high, low] = (std::process::id() as u16).to_be_bytes();
    let mut primaries: Vec<_> =
        (1..=2).map(|nth| rig.primary_at(&format!("127.{high}.{low}.{nth}:0"), &settings)).collect();
    let addresses: Vec<_> = primaries.iter().map(|primary| primary.address().to_owned()).collect();
    let all = addresses.join(",");
    deploy(&all, "d", APPS, &["--allow-pause"]).unwrap();
    let new_edge = |nth: usize| edge(&all, &["--allow-pause", "--rtt", ["2ms", "20ms", "70ms"][nth]]);
    let mut edges: Vec<Process> = (0..3).map(new_edge).collect();
    edges.iter().for_each(|edge| edge.warm("/d/value/k0").is(404, ""));
    *world.edges.lock() = edges.iter().map(|edge| edge.address().to_owned()).collect();

    let mut faults = BTreeMap::<_, u32>::new();
    let mut tried: Vec<Tried> = std::thread::scope(|scope| {
        let world = &world;
        let users: Vec<_> = (0..USERS).map(|user| scope.spawn(move || world.user(user, seed))).collect();
        let (start, over) = (Instant::now(), Over(&world.is_over));
        while start.elapsed().as_secs() < seconds {
            sleep(Duration::from_millis(chance.random_range(500..2500)));
            edges.iter_mut().chain(&mut primaries).for_each(Process::assert_runs);
            let (primary, nth, lasts) =
                (chance.random_range(0..2), chance.random_range(0..3), chance.random_range(100..2500));
            let freeze = |process: &Process| {
                process.signal(Signal::STOP);
                sleep(Duration::from_millis(lasts));
                process.signal(Signal::CONT);
            };
            let fault = match chance.random_range(0..12) {
                0..4 => {
                    drop(primaries.remove(primary));
                    sleep(Duration::from_millis(lasts));
                    primaries.insert(primary, rig.primary_at(&addresses[primary], &settings));
                    "primary killed"
                }
                4..6 => (freeze(&primaries[primary]), "primary frozen").1,
                6..8 => {
                    edges[nth] = new_edge(nth);
                    world.edges.lock()[nth] = edges[nth].address().to_owned();
                    "edge killed"
                }
                8 => (freeze(&edges[nth]), "edge frozen").1,
                9 => {
                    rig.log.take().unwrap().stop();
                    rig.start_log();
                    "log restarted"
                }
                10 => run(&["move", "d", "--to", &addresses[primary], "--primary", &all])
                    .map_or("move refused", |_| "moved"),
                _ => deploy(&all, "d", APPS, &["--allow-pause"]).map_or("deployment refused", |_| "deployed"),
            };
            *faults.entry(fault).or_default() += 1;
        }
        drop(over);
        users.into_iter().flat_map(|user| user.join().unwrap()).collect()
    });

    for edge in &edges {
        until("each edge serves", || (edge.post("/d/value/k0").status < 500).then_some(()));
    }
    // Each write has left a key, so one that follows the log no more has fewer.
    let keys_at = |address: &String| {
        let status = run(&["status", "--json", "--primary", address]).ok()?;
        serde_json::from_str::<serde_json::Value>(&status).unwrap()["keys"].as_u64()
    };
    until("the primaries agree", || (keys_at(&addresses[0])? == keys_at(&addresses[1])?).then_some(()));
    edges.iter_mut().chain(&mut primaries).for_each(Process::assert_runs);
    let differs: f64 = primaries.iter().map(|primary| primary.metric("differs")).sum();
    // What is checked is what a new primary finds in the log. No copy of a call outlives the old ones.
    drop((edges, primaries));
    let primary = rig.primary(&settings);
    let last = edge(primary.address(), &["--allow-pause"]);
    *world.edges.lock() = vec![last.address().to_owned(); 3];
    let keys: Vec<_> = (0..KEYS).map(|key| format!("k{key}")).collect();
    let read_all = || {
        Some(world.call(format!("end-{}", world.now()), (&keys, &[]), &mut chance)).filter(|end| end.answer.is_some())
    };
    tried.push(until("all keys are read", read_all));
    let (count, mut in_doubt) = (tried.len(), 0);
    let counted = |Tried { name, called, answer, is_in_doubt }| {
        let (returned, receipt) = match answer {
            Some((returned, receipt)) => (Some(returned), receipt),
            None => {
                in_doubt += u32::from(is_in_doubt);
                let look = || Some(last.post(&format!("/d/value/receipt/{name}"))).filter(|found| found.status < 500);
                let found = Some(until("a receipt is read", look)).filter(|found| found.status == 200)?;
                assert!(is_in_doubt, "{name} counts, and its user was told that nothing was written");
                (None, found.body)
            }
        };
        let Receipt { reads, writes } = serde_json::from_str(&receipt).unwrap();
        Some(Call { name, called, returned, reads, writes })
    };
    let calls: Vec<Call> = tried.into_iter().filter_map(counted).collect();
    let speculated = world.speculated.load(Ordering::Relaxed);
    println!("{count} calls, {} counted, {speculated} valid at an edge, {in_doubt} in doubt; {faults:?}", calls.len());
    check(&calls).unwrap();
    assert!(differs == 0.0 && speculated > 0 && calls.iter().any(|call| !call.writes.is_empty()));
}

/// Ends the users, also where the faults panic.
struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
