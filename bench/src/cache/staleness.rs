//! `staleness`: how many of SwiftSocial's reads lack a write that a site has taken, because that is not at two sites yet.
//!
//! As in the paper, all clients use one site, the second is far away, and caches keep nothing, so that the site serves each read. A read
//! is stale if its wall's counter is below the posts that the site had by then. The site's moments follow from the clients': it takes a
//! post half a round trip after its commit, and has served a read half a round trip before its end. Any other wait makes more reads
//! count as stale, not fewer. A last run has warm caches, whose hits also lack what is durable but still on its way to them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::CacheArgs;
use super::client::Way;
use super::report::{Findings, Row, percent};
use super::rig::{FAR, Links};
use super::social::{Act, CacheMode, Client, Pace, Sample, Social, all_online};
use crate::Outcome;

/// A run begins with no writes under way, so its first moments would flatter it.
const RAMP: Duration = Duration::from_millis(400);

/// The number of stale transactions from `from` on, each of which has one stale read.
/// `earlier` has the posts of earlier runs by user.
fn count_stale(samples: &[Sample], from: Instant, earlier: &mut BTreeMap<usize, i64>) -> Outcome<usize> {
    let (mut posts, mut stale) = (BTreeMap::<usize, Vec<&Sample>>::new(), 0);
    samples
        .iter()
        .filter(|sample| sample.act == Act::Post)
        .for_each(|post| posts.entry(post.user).or_default().push(post));
    for (read, seen) in samples.iter().filter_map(|sample| Some((sample, sample.posts?))) {
        let served = if read.has_missed { read.ended - read.round_trip / 2 } else { read.ended };
        let (mut own, mut taken, mut committed) = (0, 0, 0);
        for post in posts.get(&read.user).into_iter().flatten().filter(|post| post.ended < read.ended) {
            committed += 1;
            if post.client == read.client {
                own += 1;
            } else if post.ended + post.round_trip / 2 <= served {
                taken += 1;
            }
        }
        let new = seen - earlier.get(&read.user).copied().unwrap_or_default();
        if !(own..=committed).contains(&new) {
            return Err(format!("a wall shows {new} new posts, of {committed} with {own} by its reader").into());
        }
        stale += usize::from(read.ended >= from && new < own + taken);
    }
    posts.into_iter().for_each(|(user, posts)| *earlier.entry(user).or_default() += posts.len() as i64);
    Ok(stale)
}

pub(super) async fn run(args: &CacheArgs) -> Outcome<Findings> {
    let social = Social::start(args, 2, Links::All(FAR), args.stale_users).await?;
    let (mut rows, mut earlier) = (Vec::new(), BTreeMap::new());
    let mut measure = async |clients: &mut [Client], think_ms: u64, capacity: usize| {
        let pace = Pace { think: Duration::from_millis(think_ms), strangers_in_ten: 1 };
        let (from, time) = (Instant::now() + RAMP, 2 * args.time());
        let mut samples = social.run(clients, pace, from + time).await?;
        all_online(clients)?;
        let stale = count_stale(&samples, from, &mut earlier)?;
        samples.retain(|sample| sample.ended >= from);
        let reads = samples.iter().map(|sample| if sample.act == Act::Post { 1 } else { 2 }).sum();
        let walls = percent(stale, samples.iter().filter(|sample| sample.posts.is_some()).count());
        let what = format!("capacity {capacity}, think time {think_ms} ms: stale");
        let of_reads = Row::new(format!("{what} reads"), percent(stale, reads), "%")
            .beside(format!("{stale} of {reads}; {walls:.2} % of those of walls"));
        let of_transactions = Row::new(format!("{what} transactions"), percent(stale, samples.len()), "%")
            .beside(format!("{stale} of {}; {:.0} a second", samples.len(), samples.len() as f64 / time.as_secs_f64()));
        rows.extend(match capacity {
            0 => {
                [of_reads.target("< 1 %", |share| share < 1.0), of_transactions.target("< 2.5 %", |share| share < 2.5)]
            }
            _ => [of_reads, of_transactions],
        });
        Outcome::Ok(())
    };
    let open = async |capacity| {
        social.clients(0..args.stale_caches, CacheMode::Client(capacity), |client| [Way::of(client, 1)]).await
    };
    let mut clients = open(0).await?;
    for think_ms in &args.stale_think_ms {
        measure(&mut clients, *think_ms, 0).await?;
    }
    drop(clients);
    if let Some(think_ms) = args.stale_think_ms.first() {
        measure(&mut open(args.capacity).await?, *think_ms, args.capacity).await?;
    }
    let setting = format!(
        "Staleness in SwiftSocial: {} caches, {} users; 20–110 ms to one site, {FAR:?} from there to the second. Only walls are \
         written. With a capacity, what is durable but on its way to the cache counts too.",
        args.stale_caches, args.stale_users
    );
    Ok(Findings { setting, rows, writes_checked: social.check().await? })
}
