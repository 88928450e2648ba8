//! Three sites of real processes, each a cluster with a writer and a standby, are killed, stopped and partitioned while
//! caches write and restart. In the end all sites agree, and each counter equals what was committed.
//!
//! `FLEXLOG_CHAOS_SECONDS` says how long the faults last, and `FLEXLOG_CHAOS_SEED` chooses them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flexlog_cache::{Cache, Event, Stop, Txn, Value, json};
use flexlog_testkit::process::Signal;
use flexlog_testkit::proxy::{Proxy, Wire};
use futures::FutureExt;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::process::{SITE, Server, succeeds};
use crate::rig::{SECRET, eventually, read, site_url, status, token, wait_for_counter, with_timeout};

const SITES: usize = 3;
pub const CACHES: usize = 6;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

struct DataCenter {
    folder: PathBuf,
    log: Option<Server>,
    processes: [Option<Server>; 2],
    /// Proxies in front of the log, for its own site's processes and for other sites.
    inner: Proxy,
    outer: Proxy,
    site_proxies: [Proxy; 2],
}

impl DataCenter {
    async fn new(folder: PathBuf, source: Option<&Self>) -> Self {
        std::fs::create_dir(&folder).unwrap();
        std::fs::write(folder.join("key"), SECRET).unwrap();
        let (inner, outer, site_proxies) =
            (Proxy::new().await, Proxy::new().await, [Proxy::new().await, Proxy::new().await]);
        let mut center = Self { folder, log: None, processes: [None, None], inner, outer, site_proxies };
        center.start_log().await;
        let verb = source.map_or("init".to_owned(), |source| format!("add --from {}", source.outer.address));
        succeeds(SITE, &center.folder, &format!("{verb} --cluster {}", center.outer.address)).await;
        center.repair().await;
        center
    }

    async fn start_log(&mut self) {
        let log = Server::log(&self.folder, "log").await;
        [&self.inner, &self.outer].into_iter().for_each(|proxy| proxy.point_at(log.address));
        self.log = Some(log);
    }

    async fn repair(&mut self) {
        self.site_proxies.iter().chain([&self.inner, &self.outer]).for_each(|proxy| proxy.set(Wire::Open));
        self.processes.iter().chain([&self.log]).flatten().for_each(|server| server.process.signal(Signal::CONT));
        if self.log.is_none() {
            self.start_log().await;
        }
        let up = format!("up --cluster {} --listen 127.0.0.1:0 --key key --snapshot-every 32", self.inner.address);
        for (process, site_proxy) in self.processes.iter_mut().zip(&self.site_proxies) {
            if let Some(server) = process {
                assert_eq!(server.process.try_wait().unwrap(), None, "a site's process has exited");
            } else {
                site_proxy.point_at(process.insert(Server::start(SITE, &self.folder, &up).await).address);
            }
        }
    }

    async fn inject_fault(&mut self, rng: &mut StdRng) -> &'static str {
        let (one, wire) = (rng.random_range(0..2), if rng.random() { Wire::Silent } else { Wire::Closed });
        let (fault, killed) = match rng.random_range(0..7) {
            0 => ("a process killed", vec![self.processes[one].take()]),
            1 => ("a log killed", vec![self.log.take()]),
            2 => ("a site killed", vec![self.log.take(), self.processes[0].take(), self.processes[1].take()]),
            3 => {
                self.processes[one].iter().for_each(|server| server.process.signal(Signal::STOP));
                ("a process stopped", Vec::new())
            }
            4 => {
                self.inner.set(wire);
                ("cut from its log", Vec::new())
            }
            5 => {
                self.outer.set(wire);
                ("cut from other sites", Vec::new())
            }
            _ => {
                self.site_proxies.iter().chain([&self.outer]).for_each(|proxy| proxy.set(wire));
                ("cut from all", Vec::new())
            }
        };
        for server in killed.into_iter().flatten() {
            let (exit, log) = server.end(Signal::KILL).await;
            assert_eq!(exit.code(), None, "it had ended by itself: {log}");
        }
        fault
    }
}

/// Checks the invariant of all transactions: the sum equals that of the caches' counters.
fn read_and_check(tx: &mut Txn<'_, '_>) -> Result<Vec<i64>, Stop> {
    let each: Vec<i64> =
        (0..CACHES).map(|cache| tx.counter(&format!("shared/{cache}")).get()).collect::<Result<_, _>>()?;
    assert_eq!(tx.counter("shared/sum").get()?, each.iter().sum::<i64>(), "only part of a transaction is visible");
    // Each cache records the counters that it saw. Those values must be visible wherever the record is.
    for seen in tx.map("shared/seen").entries()?.into_values() {
        let seen: Vec<i64> = serde_json::from_value(seen).unwrap();
        assert!(
            seen.iter().zip(&each).all(|(then, now)| then <= now),
            "an effect is visible without its cause: {seen:?}, {each:?}"
        );
    }
    Ok(each)
}

/// Returns the number of committed transactions, and of moves to another site.
pub async fn user(index: usize, urls: &[String], disk: PathBuf, seed: u64, should_stop: &AtomicBool) -> (i64, usize) {
    let (mut rng, mut committed, mut moves) = (StdRng::seed_from_u64(seed), 0, 0);
    loop {
        let builder = Cache::builder().fixed_token(token(&index.to_string(), &["/"], &["/"])).disk(&disk).capacity(2);
        let cache = urls
            .iter()
            .cycle()
            .skip(2 * index)
            .take(urls.len())
            .fold(builder, |builder, url| builder.site(url))
            .open()
            .await
            .unwrap();
        let (mut events, mut seen) = (cache.events(), vec![0; CACHES]);
        let _hold = eventually("the first objects", async || cache.hold("shared/").await.ok()).await;
        for _ in 0..rng.random_range(100..600) {
            let (item, adds) = (rng.random_range(0..10), rng.random());
            let step = cache.transact(|tx| {
                let each = read_and_check(tx)?;
                tx.map("shared/seen").put(&index.to_string(), each.clone())?;
                if adds { tx.set("shared/set").add(item) } else { tx.set("shared/set").remove(item).map(drop) }?;
                tx.register("shared/last").put(index)?;
                tx.counter(&format!("shared/{index}")).add(1)?;
                tx.counter("shared/sum").add(1).map(|()| each)
            });
            let (each, _) = step.await.unwrap();
            assert_eq!(each[index], committed, "cache {index} does not see its own writes once");
            assert!(
                seen.iter().zip(&each).all(|(then, now)| then <= now),
                "cache {index} reads older values than before: {seen:?}, {each:?}"
            );
            seen = each;
            committed += 1;
            while let Some(Some(event)) = events.next().now_or_never() {
                assert!(!matches!(event, Event::Refused { .. } | Event::Rewound), "{event:?}");
                moves += usize::from(matches!(event, Event::Moved { .. }));
            }
            if should_stop.load(Ordering::Relaxed) {
                status(&cache, |status| status.undurable == 0).await;
                return (committed, moves);
            }
            sleep(Duration::from_millis(rng.random_range(0..40))).await;
        }
        cache.close().await;
    }
}

/// Checks that a cache comes to see each user's commits once, and returns the objects on which all sites must agree.
pub async fn final_state(cache: &Cache, committed: &[i64]) -> Value {
    wait_for_counter(cache, "shared/sum", committed.iter().sum()).await;
    assert_eq!(read(cache, read_and_check).await, committed);
    let state = |tx: &mut Txn<'_, '_>| {
        Ok(json!([tx.set("shared/set").get()?, tx.map("shared/seen").entries()?, tx.register("shared/last").get()?]))
    };
    read(cache, state).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_sites_converge_and_apply_each_commit_once() {
    let (seconds, seed) = (setting("FLEXLOG_CHAOS_SECONDS", 15), setting("FLEXLOG_CHAOS_SEED", 1));
    println!("seed {seed}");
    let (folder, mut centers) = (tempfile::tempdir().unwrap(), Vec::new());
    for index in 0..SITES {
        centers.push(DataCenter::new(folder.path().join(index.to_string()), centers.first()).await);
    }
    let urls: Vec<String> =
        centers.iter().flat_map(|center| &center.site_proxies).map(|site_proxy| site_url(site_proxy.address)).collect();
    let should_stop = AtomicBool::new(false);
    let users = (0..CACHES).map(|index| {
        user(index, &urls, folder.path().join(format!("cache-{index}")), seed * 100 + index as u64, &should_stop)
    });
    let faults = async {
        let (mut rng, began, mut faults) = (StdRng::seed_from_u64(seed), Instant::now(), BTreeMap::<_, u32>::new());
        while began.elapsed().as_secs() < seconds {
            for _ in 0..rng.random_range(1..=3) {
                *faults.entry(centers[rng.random_range(0..SITES)].inject_fault(&mut rng).await).or_default() += 1;
                sleep(Duration::from_millis(rng.random_range(0..1500))).await;
            }
            sleep(Duration::from_millis(rng.random_range(0..3500))).await;
            for center in &mut centers {
                center.repair().await;
            }
            sleep(Duration::from_millis(rng.random_range(0..2500))).await;
        }
        should_stop.store(true, Ordering::Relaxed);
        faults
    };
    let (users, faults) = tokio::join!(join_all(users), faults);
    let (committed, moves): (Vec<i64>, Vec<usize>) = users.into_iter().unzip();
    println!("{committed:?} committed, {} connections to another site, {faults:?}", moves.iter().sum::<usize>());

    let mut states: Vec<Value> = Vec::new();
    for (center, urls) in centers.iter_mut().zip(urls.chunks(2)) {
        center.repair().await;
        let cache = Cache::builder()
            .site(&urls[0])
            .site(&urls[1])
            .fixed_token(token("checker", &["/"], &[]))
            .open()
            .await
            .unwrap();
        states.push(final_state(&cache, &committed).await);
        let log =
            with_timeout("the log", flexlog_client::Client::connect(center.inner.address.to_string())).await.unwrap();
        let history = log.color("cache").await.unwrap();
        let is_trimmed = async || {
            matches!(
                history.read_next(flexlog_client::SeqNum::MIN).await,
                Ok(flexlog_client::NextOutcome::Trimmed { .. })
            )
        };
        eventually("the history is trimmed", async || is_trimmed().await.then_some(())).await;
    }
    assert!(states.iter().all(|state| *state == states[0]), "{states:?}");
}
