//! Balances colors over shards, and position holders over hosts, by the append rates of narrow colors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use flexlog_protocol::transfer::{Phase, Scope};
use flexlog_protocol::{Color, SeqNum, ShardId};

use crate::operation::{Survey, Target};
use crate::snapshot::Snapshot;
use crate::{Cluster, Error, drain, mover};

/// A shard or host is overloaded above this multiple of the mean load.
const TOLERANCE: f64 = 1.25;
/// Records per second below which nothing is overloaded.
const MIN_LOAD: f64 = 100.0;
/// The most colors that are moved for one measurement.
const MAX_MOVES: usize = 4;

/// A color on a shard, or a position on a host.
#[derive(Clone, Debug)]
struct Item<P> {
    place: P,
    load: f64,
    /// The places that it may move to.
    others: Vec<P>,
}

/// Moves the item that best relieves an overloaded place, and returns its index. Each move lowers the higher load of
/// its two places, so balancing converges under steady load.
fn relieve<P: Ord + Clone>(items: &mut [Item<P>]) -> Option<usize> {
    let mut loads: BTreeMap<P, f64> =
        items.iter().flat_map(|item| &item.others).map(|place| (place.clone(), 0.0)).collect();
    items.iter().for_each(|item| *loads.entry(item.place.clone()).or_default() += item.load);
    let limit = (loads.values().sum::<f64>() / loads.len() as f64 * TOLERANCE).max(MIN_LOAD);
    let moves = items.iter().enumerate().flat_map(|(at, item)| item.others.iter().map(move |to| (at, item, to)));
    let gains = moves.filter(|(_, item, _)| loads[&item.place] > limit).map(|(at, item, to)| {
        let from = loads[&item.place];
        let there = loads[to];
        (from - (from - item.load).max(there + item.load), from, there, at, to)
    });
    // A smaller gain may be noise. Among equal gains, the least loaded target needs the fewest further moves.
    let gains = gains.filter(|(gain, from, ..)| *gain > from / 20.0);
    let (.., at, to) = gains.max_by(|a, b| a.0.total_cmp(&b.0).then(b.2.total_cmp(&a.2)))?;
    items[at].place = to.clone();
    items[at].others.clear();
    Some(at)
}

/// The end of each narrow color at one time.
#[derive(Debug)]
pub(crate) struct Sample {
    taken: Instant,
    ends: BTreeMap<Color, (ShardId, SeqNum)>,
}

impl Sample {
    pub(crate) async fn take(cluster: &Cluster, survey: &Survey) -> Result<Self, Error> {
        cluster.client().find_shards().await?;
        let shards: Vec<ShardId> = survey.shards.iter().map(|(shard, _)| *shard).collect();
        let snapshot = Snapshot::take(cluster, &shards, Scope::Ends, false).await?;
        let all = snapshot.images().flat_map(|(shard, image)| image.colors.iter().map(move |image| (shard, image)));
        let narrow = all.filter(|(_, image)| !image.color.is_wide() && image.phase == Phase::Open);
        Ok(Self {
            taken: Instant::now(),
            ends: narrow.map(|(shard, image)| (image.color, (shard, image.end))).collect(),
        })
    }

    pub(crate) fn taken(&self) -> Instant {
        self.taken
    }

    /// Records per second of each color that has grown since `before`. After an epoch change, only the new epoch's
    /// records are counted.
    fn loads(&self, before: &Self) -> Vec<(Color, ShardId, f64)> {
        let seconds = (self.taken - before.taken).as_secs_f64();
        let load = |(color, (shard, end)): (&Color, &(ShardId, SeqNum))| {
            let (_, start) = before.ends.get(color)?;
            let known = if start.epoch() == end.epoch() { start.counter() } else { 0 };
            Some((*color, *shard, f64::from(end.counter().saturating_sub(known)) / seconds))
        };
        self.ends.iter().filter_map(load).filter(|(.., load)| *load > 0.0).collect()
    }
}

/// Balances by the load between two samples. Returns whether anything moved, which invalidates the next measurement.
pub(crate) async fn spread(cluster: &Cluster, survey: &Survey, before: &Sample, now: &Sample) -> Result<bool, Error> {
    let loads = now.loads(before);
    Ok(survey.balance.colors && spread_colors(cluster, survey, &loads).await?
        || survey.balance.leaders && spread_leaders(cluster, survey, &loads).await?)
}

async fn spread_colors(cluster: &Cluster, survey: &Survey, loads: &[(Color, ShardId, f64)]) -> Result<bool, Error> {
    let item = |&(color, shard, load): &(Color, ShardId, f64)| {
        // A color that is owned above its leaf was placed deliberately.
        let is_free = survey.shards.contains(&(shard, color.owner()));
        Item { place: shard, load, others: survey.shards.iter().filter(|_| is_free).map(|(shard, _)| *shard).collect() }
    };
    let mut items = Vec::from_iter(loads.iter().map(item));
    let mut moved = 0;
    while moved < MAX_MOVES
        && let Some(at) = relieve(&mut items)
    {
        let (color, from, load) = loads[at];
        let to = items[at].place;
        if let Some(info) = cluster.locate(color).await? {
            tracing::info!(color = info.name, %from, %to, records_per_s = load as u64, "a color is moved to spread the load");
            mover::request(cluster, &info.name, Target { shards: vec![to], ..Target::default() }).await?;
        }
        moved += 1;
    }
    Ok(moved > 0)
}

async fn spread_leaders(cluster: &Cluster, survey: &Survey, loads: &[(Color, ShardId, f64)]) -> Result<bool, Error> {
    let positions = drain::tree(cluster).await?.positions;
    let host = |address: &String| address.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
    let items = positions.iter().map(|position| {
        let led = loads.iter().filter(|(_, shard, _)| survey.shards.contains(&(*shard, position.position)));
        let others: BTreeSet<String> = drain::candidates(position).map(host).collect();
        Item { place: host(&position.holder), load: led.map(|(.., load)| load).sum(), others: Vec::from_iter(others) }
    });
    let mut items: Vec<_> = items.collect();
    let Some(at) = relieve(&mut items) else { return Ok(false) };
    let position = &positions[at];
    let to = &items[at].place;
    tracing::info!(position = position.name, to, "a position is handed over to spread the load");
    let there: Vec<String> = drain::candidates(position).filter(|address| host(address) == *to).cloned().collect();
    drain::hand_over(cluster, &position.name, &there).await.map(|_| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The load of three places once nothing moves any more, and the number of moves. All items begin at the first.
    fn settled(loads: &[f64]) -> ([f64; 3], usize) {
        let mut items: Vec<_> = loads.iter().map(|&load| Item { place: 0, load, others: Vec::new() }).collect();
        for moves in 0.. {
            items.iter_mut().for_each(|item| item.others = vec![0, 1, 2]);
            if relieve(&mut items).is_none() {
                let mut sums =
                    [0, 1, 2].map(|place| items.iter().filter(|it| it.place == place).map(|it| it.load).sum());
                sums.sort_by(f64::total_cmp);
                return (sums, moves);
            }
        }
        unreachable!()
    }

    #[test]
    fn load_is_spread_in_few_moves_and_then_stays() {
        assert_eq!(settled(&[100.0; 9]), ([300.0; 3], 6));
        assert_eq!(settled(&[900.0, 500.0, 400.0]), ([400.0, 500.0, 900.0], 2));
        assert_eq!(settled(&[5000.0]), ([0.0, 0.0, 5000.0], 0), "it would only be elsewhere");
        assert_eq!(settled(&[5000.0, 10.0]).1, 0, "too little is gained");
        assert_eq!(settled(&[30.0; 3]).1, 0, "the cluster is idle");
    }

    #[test]
    fn what_cannot_move_counts_and_stays() {
        let item = |place, load, others: &[u8]| Item { place, load, others: others.to_vec() };
        let mut items = [item(0, 900.0, &[]), item(0, 200.0, &[1, 2]), item(1, 800.0, &[])];
        assert_eq!((relieve(&mut items), items[1].place), (Some(1), 2));
        assert_eq!(relieve(&mut items), None);
    }
}
