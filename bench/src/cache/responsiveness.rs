//! `social`: how long SwiftSocial's transactions take with warm caches at the clients, and with the caches at the site. A commit can
//! be awaited only until it is durable, so writes that wait for one site are measured where there is only one.

use std::time::{Duration, Instant};

use super::CacheArgs;
use super::client::Way;
use super::report::{Figures, Findings, Row, percent};
use super::rig::{Links, NEAR};
use super::social::{Act, CacheMode, Pace, Sample, Social, all_online};
use crate::Outcome;

async fn measure(args: &CacheArgs, social: &Social, mode: CacheMode) -> Outcome<Vec<Sample>> {
    let mut clients = social.clients(0..args.caches, mode, |client| [Way::of(client, social.rig.count())]).await?;

    let pace = Pace { think: args.think(), strangers_in_ten: 1 };
    let samples = social.run(&mut clients, pace, Instant::now() + args.time()).await?;
    all_online(&clients).map(|()| samples)
}

fn times(samples: &[Sample], is_meant: fn(&Sample) -> bool) -> Figures {
    Figures::millis(samples.iter().filter(|sample| is_meant(sample)).map(|sample| sample.time))
}

/// Each time, divided by its client's round trip and `further`.
fn trips(samples: &[Sample], is_meant: fn(&Sample) -> bool, further: Duration) -> Figures {
    let meant = samples.iter().filter(|sample| is_meant(sample));
    meant.map(|sample| sample.time.div_duration_f64(sample.round_trip + further)).collect()
}

pub(super) async fn run(args: &CacheArgs) -> Outcome<Findings> {
    let social = Social::start(args, 2, Links::Mixed, args.users).await?;
    let cached = measure(args, &social, CacheMode::FullClient(args.capacity)).await?;
    let two = measure(args, &social, CacheMode::Site { waits: true }).await?;
    let mut writes_checked = social.check().await?;
    let social = Social::start(args, 1, Links::Mixed, args.users).await?;
    let one = measure(args, &social, CacheMode::Site { waits: true }).await?;
    writes_checked += social.check().await?;

    let (all, writes) = (|_: &Sample| true, |sample: &Sample| sample.act == Act::Post);
    let hits = percent(cached.iter().filter(|sample| !sample.has_missed).count(), cached.len());
    let rows = vec![
        // A tenth goes to strangers, so little more than 90 % is possible.
        Row::new("transactions under 1 ms", times(&cached, all).percent_below(1.0), "%")
            .target("90 %, rounded", |share| share.round() >= 90.0)
            .beside(format!("{hits:.2} % hit, of {}", cached.len())),
        Row::times("a hit", &times(&cached, |sample| !sample.has_missed)),
        Row::times("a write", &times(&cached, writes)),
        Row::trips("a miss", &trips(&cached, |sample| sample.has_missed, Duration::ZERO), "1 round trip"),
        Row::new("at the site: transactions under 1 ms", times(&one, all).percent_below(1.0), "%"),
        Row::times("at the site: a transaction", &times(&one, all)),
        Row::trips(
            "at the site: a read",
            &trips(&one, |sample| sample.act != Act::Post, Duration::ZERO),
            "1 round trip",
        ),
        Row::trips("at the site: a write to one site", &trips(&one, writes, Duration::ZERO), "1 round trip"),
        Row::trips("at the site: a write to two sites", &trips(&two, writes, NEAR), "2 round trips"),
    ];
    let setting = format!(
        "SwiftSocial: {} users, 10 % writes, 10 % strangers; {} caches of {} objects, {} ms think time; 20–110 ms to two sites, \
         {NEAR:?} between them. × is the time over that of the target's round trips.",
        args.users, args.caches, args.capacity, args.think_ms
    );
    Ok(Findings { setting, rows, writes_checked })
}
