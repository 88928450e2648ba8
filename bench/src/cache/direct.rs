//! `direct`: what the software itself costs, on loopback without proxies. The time from a commit to the event in another cache, one
//! write at a time; and how many small transactions a second one site makes durable.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flexlog_cache::{Cache, Commit, Event};

use super::CacheArgs;
use super::audit::Tally;
use super::client::{self, verify};
use super::report::{Figures, Findings, Row};
use super::rig::{Links, Rig};
use crate::Outcome;

const WRITERS: usize = 8;
/// The transactions that each of them has under way.
const WINDOW: usize = 256;

/// From a cache at the first site to one at the last.
async fn propagation(args: &CacheArgs, rig: &Rig, tally: &Tally) -> Outcome<Figures> {
    let name = "signal";
    let (writer, reader) = (rig.beside(0, "writer").open().await?, rig.beside(rig.count() - 1, "reader").open().await?);
    let _holds = (writer.hold(name).await?, reader.hold(name).await?);
    let end = Instant::now() + args.time() / 2;
    let mut events = [reader.events()];
    let times = client::drive(&mut events, end, async |events| {
        let mut times = Vec::new();
        while times.is_empty() || Instant::now() < end {
            let began = Instant::now();
            let ((), commit) = writer.transact(|tx| tx.counter(name).add(1)).await?;
            while !matches!(events.next().await.ok_or("a cache has closed")?, Event::Changed { .. }) {}
            times.push(began.elapsed());
            reader.transact(|tx| verify(tx.counter(name).get()? == times.len() as i64, name)).await?;
            commit.durable().await?;
        }
        tally.add(name.to_owned(), times.len() as i64);
        Ok(times)
    });
    Ok(Figures::millis(times.await?))
}

async fn intake(args: &CacheArgs, rig: &Rig, tally: &Tally) -> Outcome<Row> {
    let mut writers = client::open_all(0..WRITERS, async |number| {
        let name = format!("count/{number}");
        let cache = rig.beside(0, &name).open().await?;
        client::fetch(&cache, std::slice::from_ref(&name)).await?;
        Ok((cache, name))
    })
    .await?;
    let (before, began) = (rig.processor_times().await?, Instant::now());
    let end = began + args.time();
    let counts = client::drive(&mut writers, end, async |(cache, name): &mut (Cache, String)| {
        let (mut under_way, mut count) = (VecDeque::<Commit>::new(), 0);
        while Instant::now() < end {
            if under_way.len() == WINDOW
                && let Some(oldest) = under_way.pop_front()
            {
                oldest.durable().await?;
            }
            under_way.push_back(cache.transact(|tx| tx.counter(name).add(1)).await?.1);
            count += 1;
        }
        client::settle(under_way.pop_back()).await?;
        tally.add(name.clone(), count);
        Ok(vec![count as f64])
    });
    let count: f64 = counts.await?.into_iter().sum();
    let per_second = count / began.elapsed().as_secs_f64();
    let micros = rig.busiest_since(&before).await?.as_secs_f64() * 1e6 / count;
    Ok(Row::new("1 site: durable transactions", per_second, "/s")
        .beside(format!("{micros:.1} µs each in site and log; {WRITERS} caches with {WINDOW} under way")))
}

pub(super) async fn run(args: &CacheArgs) -> Outcome<Findings> {
    let (mut rows, mut writes_checked) = (Vec::new(), 0);
    for (sites, what) in [(1, "1 site"), (2, "2 sites")] {
        let (rig, tally) =
            (Rig::start(args, sites, Links::All(Duration::ZERO), |config| config).await?, Tally::default());
        let times = propagation(args, &rig, &tally).await?;
        rows.push(Row::times(&format!("{what}: from a commit to the event in another cache"), &times));
        if sites == 1 {
            rows.push(intake(args, &rig, &tally).await?);
        }
        writes_checked += tally.check(&rig, 0).await?;
    }
    let setting = "Without delays: each transaction adds to one counter.".to_owned();
    Ok(Findings { setting, rows, writes_checked })
}
