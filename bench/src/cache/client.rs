//! What the clients of all workloads share: where they are, how a transaction is timed, and how many of them run at once. They all
//! run on the calling thread.

use std::time::{Duration, Instant};

use flexlog_cache::{Cache, CacheBuilder, Commit, Stop, Txn};
use flexlog_testkit::proxy::Proxy;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use super::rig::{Rig, patiently};
use crate::Outcome;

/// More would overflow the backlog of a site's listener.
const OPENED_AT_ONCE: usize = 256;
const WARMING_STAGES: usize = 4;

/// A site, and a client's round trip to it.
#[derive(Clone, Copy)]
pub(super) struct Way {
    pub(super) site: usize,
    pub(super) round_trip: Duration,
}

impl Way {
    /// Spreads clients evenly over the first `sites`, and at each over round trips of 20, 30, … 110 ms.
    pub(super) fn of(client: usize, sites: usize) -> Self {
        Self { site: client % sites, round_trip: Duration::from_millis(20 + 10 * (client / sites % 10) as u64) }
    }
}

/// Opens a client's cache, and gives the proxies of its ways, which must live as long.
pub(super) async fn open(
    rig: &Rig,
    client: usize,
    ways: &[Way],
    builder: CacheBuilder,
) -> Outcome<(Cache, Vec<Proxy>)> {
    let (mut builder, mut proxies) = (builder.fixed_token(client.to_string()), Vec::new());
    for way in ways {
        let (proxy, url) = rig.route(way.site, way.round_trip)?;
        builder = builder.site(url);
        proxies.push(proxy);
    }
    Ok((builder.open().await?, proxies))
}

pub(super) async fn open_all<C>(
    clients: std::ops::Range<usize>,
    open: impl AsyncFn(usize) -> Outcome<C>,
) -> Outcome<Vec<C>> {
    let opened = stream::iter(clients).map(|client| open(client)).buffered(OPENED_AT_ONCE);
    patiently("opening the caches", opened.try_collect()).await
}

/// Brings objects into a cache.
pub(super) async fn fetch(cache: &Cache, names: &[String]) -> Outcome<()> {
    Ok(cache.transact(|tx| tx.need(names)).await.map(drop)?)
}

/// Fills a cache, the least recently used first. What comes together is evicted in the order of its names, hence the stages.
pub(super) async fn warm(cache: &Cache, names: &[String]) -> Outcome<()> {
    for stage in names.chunks(names.len().div_ceil(WARMING_STAGES).max(1)) {
        fetch(cache, stage).await?;
    }
    Ok(())
}

/// Runs a job for each client, all at once, and gives all their samples. They are meant to end by `end`.
pub(super) async fn drive<C, S>(
    clients: &mut [C],
    end: Instant,
    job: impl AsyncFn(&mut C) -> Outcome<Vec<S>>,
) -> Outcome<Vec<S>> {
    // They are one task, which would have the runtime's budget of a single client.
    let jobs = tokio::task::unconstrained(try_join_all(clients.iter_mut().map(|client| job(client))));
    let overdue = async {
        tokio::time::sleep_until(end.into()).await;
        patiently("the last transaction", std::future::pending()).await
    };
    tokio::select! {
        samples = jobs => Ok(samples?.into_iter().flatten().collect()),
        error = overdue => error,
    }
}

/// A transaction that has committed.
pub(super) struct Timed<R> {
    pub(super) value: R,
    pub(super) commit: Commit,
    pub(super) time: Duration,
    /// Whether its function had to run again.
    pub(super) has_missed: bool,
}

pub(super) async fn timed<R>(
    cache: &Cache,
    mut f: impl FnMut(&mut Txn<'_, '_>) -> Result<R, Stop>,
) -> Result<Timed<R>, Stop> {
    let (began, mut runs) = (Instant::now(), 0);
    let transaction = cache.transact(|tx| {
        runs += 1;
        f(tx)
    });
    let (value, commit) = transaction.await?;
    Ok(Timed { value, commit, time: began.elapsed(), has_missed: runs > 1 })
}

/// Waits until these are durable, and so all that their caches committed before them.
pub(super) async fn settle(commits: impl IntoIterator<Item = Commit>) -> Outcome<()> {
    patiently("waiting for the writes to be durable", async {
        for commit in commits {
            commit.durable().await?;
        }
        Ok(())
    })
    .await
}

/// Fails a transaction that has read what was never written.
pub(super) fn verify(is_right: bool, name: &str) -> Result<(), Stop> {
    if is_right { Ok(()) } else { Err(Stop::Own(format!("'{name}' reads wrong"))) }
}
