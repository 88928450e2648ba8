//! With the delays that the Halfmoon paper measured for its log and its store: the time of operations and applications,
//! as a fraction of that in a runtime that logs both reads and writes; how long a switch of modes takes; and mode
//! `auto` beside the fixed modes.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use flexlog_client::{Client, SeqNum};
use flexlog_functions::{Cell, Ctx, Error, Fun, Functions, Mode, Redb, Store, StoreError, Worker};
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;

use super::applications::{self, DATA, NAMES, SETUP, State, Tables};
use crate::Outcome;
use crate::measure::{Spread, folder_in};
use crate::servers;

/// Microseconds.
const APPEND: u64 = 1180;
const GET: u64 = 1880;
const PUT: u64 = 2470;

/// Reads or writes so many keys, one after the other.
const OPERATIONS: Fun<(bool, u32), ()> = Fun::new("operations");

#[derive(serde::Serialize)]
pub(super) struct Figure {
    pub what: String,
    pub measured: f64,
    pub at_most: f64,
}

/// Tokio's timers count whole milliseconds.
fn delay(micros: u64) -> BoxFuture<'static, ()> {
    tokio::task::spawn_blocking(move || std::thread::sleep(Duration::from_micros(micros))).map(drop).boxed()
}

#[derive(Clone)]
struct Slow(Redb);

#[async_trait]
impl Store for Slow {
    async fn get(&self, table: &str, key: &str) -> Result<(Option<Cell>, SeqNum), StoreError> {
        delay(GET).then(|()| self.0.get(table, key)).await
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Result<(Vec<(String, Cell)>, SeqNum), StoreError> {
        delay(GET).then(|()| self.0.list(table, after, limit)).await
    }

    async fn put(&self, table: &str, key: &str, cell: Cell) -> Result<bool, StoreError> {
        delay(PUT).then(|()| self.0.put(table, key, cell)).await
    }

    async fn advance(&self, from: SeqNum, to: SeqNum, cells: Vec<(String, String, Cell)>) -> Result<bool, StoreError> {
        delay(PUT).then(|()| self.0.advance(from, to, cells)).await
    }
}

/// The least that a runtime which logs everything does: one request to the store, and one append.
impl State for Slow {
    fn read(&self, ctx: &Ctx, key: String) -> BoxFuture<'static, Result<Value, Error>> {
        let store = self.clone();
        let get = async |store: Self, key: String| {
            let (cell, _) = store.get("plain", &key).await?;
            Ok::<Value, StoreError>(cell.and_then(|cell| cell.value?.parse().ok()).unwrap_or_default())
        };
        ctx.run("get", move |_| get(store.clone(), key.clone())).boxed()
    }

    fn write(&self, ctx: &Ctx, key: String, value: Value) -> BoxFuture<'static, Result<(), Error>> {
        static WRITES: AtomicU32 = AtomicU32::new(0);
        let store = self.clone();
        let put = async |store: Self, key: String, value| {
            let version = (SeqNum::MAX, WRITES.fetch_add(1, Ordering::Relaxed));
            store.put("plain", &key, Cell { value: Some(value), version, expires: 0 }).await.map(drop)
        };
        ctx.run("put", move |_| put(store.clone(), key.clone(), value.to_string())).boxed()
    }
}

async fn start(address: &str, name: &str, store: Slow, state: impl State) -> Outcome<Functions> {
    let worker = Worker::new(Client::connect(address).await?, name, store).delay_appends(|| delay(APPEND));
    let worker = applications::serve(worker, &state).on(OPERATIONS, move |ctx, (writes, count)| {
        let state = state.clone();
        async move {
            for nth in 0..count {
                // What is read has no record in the log, so the store is asked too: the slower case.
                match writes {
                    true => state.write(&ctx, format!("written/{nth}"), "x".repeat(256).into()).await?,
                    false => _ = state.read(&ctx, format!("read/{nth}")).await?,
                }
            }
            Ok(())
        }
    });
    let functions = worker.start().await?;
    functions.call(SETUP, &()).await?;
    Ok(functions)
}

async fn millis<T, E: std::error::Error + 'static>(work: impl IntoFuture<Output = Result<T, E>>) -> Outcome<f64> {
    let start = Instant::now();
    work.await?;
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

pub(super) async fn measure() -> Outcome<Vec<Figure>> {
    let folder = folder_in("/dev/shm")?;
    let log = servers::up(&folder.path().join("log"), 1)?;
    let store = |name| Redb::open(&folder.path().join(name)).map(Slow);
    let (ours, plain) = (start(log.address(), "ours", store("ours")?, Tables).await?, store("plain")?);
    let plain = start(log.address(), "plain", plain.clone(), plain).await?;
    let mut figures = Vec::new();
    for name in NAMES {
        let mut times = [Vec::new(), Vec::new()];
        for id in 0..150 {
            for (functions, times) in [&ours, &plain].into_iter().zip(&mut times) {
                let (function, request) = applications::request(name, id);
                times.push(millis(functions.call(function, &request)).await?);
            }
        }
        let [ours, plain] = times.map(|times| Spread::of(times).median);
        figures.push(Figure { what: format!("{name}, p50"), measured: ours / plain, at_most: 0.8 });
    }
    for (mode, writes, at_most) in
        [(Mode::LogWrites, false, 0.75), (Mode::LogWrites, true, 0.4), (Mode::LogReads, true, 0.75)]
    {
        ours.switch(&DATA, mode).await?;
        let time = async |functions: &Functions| {
            Outcome::Ok(
                millis(functions.call(OPERATIONS, &(writes, 20))).await?
                    - millis(functions.call(OPERATIONS, &(writes, 0))).await?,
            )
        };
        let mut ratios = Vec::new();
        for _ in 0..15 {
            ratios.push(time(&ours).await? / time(&plain).await?);
        }
        let what = format!("{mode:?}, {}", if writes { "write" } else { "read" });
        figures.push(Figure { what, measured: Spread::of(ratios).median, at_most });
    }
    figures.push(Figure {
        what: "switch at 300 requests/s, median ms".to_owned(),
        measured: switches(&ours).await?,
        at_most: 100.0,
    });
    let mut phased = Vec::new();
    for (name, mode) in [("writes", Some(Mode::LogWrites)), ("reads", Some(Mode::LogReads)), ("auto", None)] {
        let functions = start(log.address(), name, store(name)?, Tables).await?;
        match mode {
            Some(mode) => functions.switch(&DATA, mode).await?,
            None => functions.switch_automatically(&DATA).await?,
        }
        phased.push(functions);
    }
    let costs = futures::future::try_join_all(phased.iter().map(phases)).await?;
    for (nth, what) in ["log bytes", "time"].into_iter().enumerate() {
        let measured = costs[2][nth] / costs[0][nth].min(costs[1][nth]);
        figures.push(Figure { what: format!("auto against the better fixed mode, {what}"), measured, at_most: 1.1 });
    }
    Ok(figures)
}

/// Runs the same calls in four phases of 10 % and 90 % reads. Returns the bytes appended, and the calls' milliseconds.
async fn phases(functions: &Functions) -> Outcome<[f64; 2]> {
    let log_bytes = || {
        let metrics = functions.metrics();
        let sample = metrics.lines().find_map(|line| line.strip_prefix("flexlog_functions_log_bytes_total "));
        sample.and_then(|bytes| bytes.parse::<f64>().ok()).ok_or("the worker has no metric of its log bytes")
    };
    let (before, mut time) = (log_bytes()?, 0.0);
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    for reads in [2, 18, 2, 18] {
        for _ in 0..100 {
            ticks.tick().await;
            time += millis(functions.call(OPERATIONS, &(false, reads))).await?;
            time += millis(functions.call(OPERATIONS, &(true, 20 - reads))).await?;
        }
    }
    Ok([log_bytes()? - before, time])
}

async fn switches(functions: &Functions) -> Outcome<f64> {
    let caller = functions.clone();
    let load = tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / 300);
        for id in 1000..=u64::MAX {
            ticks.tick().await;
            let (function, request) = applications::request(NAMES[id as usize % 3], id);
            tokio::spawn(caller.call(function, &request).into_future());
        }
    });
    let mut times = Vec::new();
    for mode in [Mode::LogWrites, Mode::LogReads].repeat(5) {
        tokio::time::sleep(Duration::from_millis(400)).await;
        times.push(millis(functions.switch(&DATA, mode)).await?);
    }
    load.abort();
    Ok(Spread::of(times).median)
}
