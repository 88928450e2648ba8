//! Loading data, and checking it afterwards. Every write of a workload also adds to a counter, which shows a write that is lost or
//! doubled whatever else it does.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use flexlog_cache::{Cache, Stop, Txn};
use futures::future::try_join_all;

use super::rig::{Rig, patiently};
use crate::Outcome;

/// So many things go into one transaction, which stays well below its limit.
const BATCH: usize = 50;
/// So many of those may wait to be durable, which stays below the limit of a cache's queue.
const BATCHES_UNDER_WAY: usize = 100;

/// Writes `count` things, and waits until all sites show them. `needs` names the sets and maps of one.
pub(super) async fn load(
    rig: &Rig,
    count: usize,
    needs: impl Fn(usize) -> Vec<String>,
    write: impl Fn(&mut Txn<'_, '_>, usize) -> Result<(), Stop>,
) -> Outcome<()> {
    let (loader, mut commits) = (rig.beside(0, "loader").open().await?, VecDeque::new());
    for first in (0..count).step_by(BATCH) {
        let batch = first..count.min(first + BATCH);
        let written = loader.transact(|tx| {
            tx.need(batch.clone().flat_map(&needs))?;
            batch.clone().try_for_each(|number| write(tx, number))
        });
        commits.push_back(patiently("loading", async { Ok(written.await?.1) }).await?);
        let may_wait = if batch.end < count { BATCHES_UNDER_WAY } else { 0 };
        for commit in commits.drain(..commits.len().saturating_sub(may_wait)) {
            patiently("loading", async { Ok(commit.durable().await?) }).await?;
        }
    }
    witnesses(rig).await.map(drop)
}

/// A new cache at each site, which sees all that any site had before. Each writes a fence, and waits to see those of all: by causal
/// order it then sees what stood before them, doubles too.
pub(super) async fn witnesses(rig: &Rig) -> Outcome<Vec<Cache>> {
    static FENCES: AtomicU64 = AtomicU64::new(0);
    let fence = &format!("fence/{}", FENCES.fetch_add(1, Relaxed));
    let witness = async |site| {
        let cache = rig.beside(site, "witness").open().await?;
        let (_hold, mut events) = (cache.hold(fence).await?, cache.events());
        cache.transact(|tx| tx.counter(fence).add(1)).await?.1.durable().await?;
        while cache.transact(|tx| tx.counter(fence).get()).await?.0 < rig.count() as i64 {
            events.next().await.ok_or("a cache has closed")?;
        }
        Outcome::Ok(cache)
    };
    patiently("waiting for all sites to have everything", try_join_all((0..rig.count()).map(witness))).await
}

/// What was added to each counter.
#[derive(Default)]
pub(super) struct Tally(RefCell<BTreeMap<String, i64>>);

impl Tally {
    pub(super) fn add(&self, name: String, amount: i64) {
        *self.0.borrow_mut().entry(name).or_default() += amount;
    }

    /// Fails unless each site has each counter at `initial` and what was added, not below 0, and all have the same register and map
    /// under its name. All writes must be at a site. Gives how many units were added or taken.
    pub(super) async fn check(self, rig: &Rig, initial: i64) -> Outcome<u64> {
        let (witnesses, sums) = (witnesses(rig).await?, Vec::from_iter(self.0.into_inner()));
        for batch in sums.chunks(10 * BATCH) {
            let read = async |witness: &Cache| {
                let found = witness.transact(|tx| {
                    tx.need(batch.iter().map(|(name, _)| name))?;
                    let object = |(name, _): &(String, i64)| {
                        Ok((tx.counter(name).get()?, tx.register(name).get()?, tx.map(name).entries()?))
                    };
                    batch.iter().map(object).collect::<Result<Vec<_>, Stop>>()
                });
                Outcome::Ok(found.await?.0)
            };
            let all = patiently("checking the data", try_join_all(witnesses.iter().map(read))).await?;
            for (site, objects) in all.iter().enumerate() {
                for (((name, sum), object), first) in batch.iter().zip(objects).zip(&all[0]) {
                    if object.0 != initial + sum {
                        return Err(format!("site {site} has '{name}' at {}, not {}", object.0, initial + sum).into());
                    } else if object.0 < 0 {
                        return Err(format!("more was taken from '{name}' than it had").into());
                    } else if object != first {
                        return Err(format!("sites 0 and {site} differ in '{name}'").into());
                    }
                }
            }
        }
        Ok(sums.iter().map(|(_, sum)| sum.unsigned_abs()).sum())
    }
}
