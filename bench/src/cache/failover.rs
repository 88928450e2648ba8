//! `failover`: SwiftSocial while all caches lose their site, and later the other one as the first is back.
//!
//! The proxies close the connections, with what is under way in them: so some writes never arrive, and others do without their
//! acknowledgement. Both sites go on running, and reading each other.

use std::time::{Duration, Instant};

use flexlog_cache::Event;
use flexlog_testkit::proxy::Wire;
use futures::future::try_join_all;
use tokio::time::sleep_until;

use super::CacheArgs;
use super::client::Way;
use super::report::{Figures, Findings, Row};
use super::rig::{Links, NEAR, patiently};
use super::social::{CacheMode, Pace, Sample, Social};
use crate::Outcome;

/// The two changes as in the paper, and the end.
const SECONDS: [f64; 3] = [33.0, 64.0, 70.0];

pub(super) async fn run(args: &CacheArgs) -> Outcome<Findings> {
    let social = Social::start(args, 2, Links::Mixed, args.users).await?;
    let ways = |client| {
        let first = Way::of(client, 1);
        [first, Way { site: 1, round_trip: first.round_trip + NEAR }]
    };
    let mut clients = social.clients(0..args.caches, CacheMode::FullClient(args.capacity), ways).await?;

    let watched =
        Vec::from_iter(clients.iter_mut().map(|client| (client.cache.clone(), std::mem::take(&mut client.proxies))));

    let began = Instant::now();
    let [away, back, end] = SECONDS.map(|seconds| began + Duration::from_secs_f64(seconds * args.failover_scale));
    // Gives how long each cache took to be at the other site.
    let change = async |at: Instant, from: usize| {
        sleep_until(at.into()).await;
        let moves = watched.iter().map(|(cache, proxies)| {
            let (mut events, cut) = (cache.events(), Instant::now());
            proxies[1 - from].set(Wire::Open);
            proxies[from].set(Wire::Closed);
            async move {
                while !matches!(events.next().await.ok_or("a cache has closed")?, Event::Moved { .. }) {}
                Outcome::Ok(cut.elapsed())
            }
        });
        patiently("moving to the other site", try_join_all(moves)).await
    };
    let changes = async { Outcome::Ok([change(away, 0).await?, change(back, 1).await?]) };
    let pace = Pace { think: args.think(), strangers_in_ten: 1 };
    let (samples, moves) = tokio::try_join!(social.run(&mut clients, pace, end), changes)?;

    let hits = Figures::millis(samples.iter().filter(|sample| !sample.has_missed).map(|sample| sample.time));
    let misses = |from: Instant, to: Instant| {
        let is_meant = |sample: &&Sample| sample.has_missed && (from..to).contains(&(sample.ended - sample.time));
        Figures::millis(samples.iter().filter(is_meant).map(|sample| sample.time))
    };
    let offline: usize = clients.iter().map(|client| client.offline).sum();
    let writes_checked = social.check().await?;
    let [to_second, to_first] = moves.map(Figures::millis);
    let rows = vec![
        Row::new("a cached transaction, max", hits.quantile(1.0), "ms")
            .target("< 5 ms", |millis| millis < 5.0)
            .beside(format!("{:.4} % are under 5 ms", hits.percent_below(5.0))),
        Row::times("a cached transaction", &hits),
        Row::times("a miss at the first site", &misses(began, away)),
        Row::times("a miss at the second site", &misses(away, back)),
        Row::times("a miss at the first site again", &misses(back, end)),
        Row::times("the move to the second site", &to_second),
        Row::times("the move back", &to_first),
        Row::new("misses that found no site", offline as f64, ""),
        // With any other outcome the check has failed.
        Row::new("writes that both sites have exactly once", writes_checked as f64, "")
            .target("all", |count| count > 0.0),
    ];
    let setting = format!(
        "Failover in SwiftSocial: {} caches, {} ms think time, the site is changed at {:.1?} and {:.1?}; 20–110 ms to the first \
         site, {NEAR:?} more to the second.",
        args.caches,
        args.think_ms,
        away - began,
        back - began
    );
    Ok(Findings { setting, rows, writes_checked })
}
