//! `load`: SwiftSocial's peak throughput with caches at the clients and at the site, as clients without think time are added.
//!
//! All threads share one machine, so the clock cannot show what another site adds. The *derived* throughput can: it is what the busiest
//! site would bear with one core for itself and its log, from their processor time a transaction. With caches at the site, writes wait
//! for nothing and the way from the client costs the site no processor time; both favour that baseline.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::CacheArgs;
use super::client::Way;
use super::report::{Findings, Row, percent};
use super::rig::Links;
use super::social::{CacheMode, Pace, Social};
use crate::Outcome;

const STRANGERS_IN_TEN: [usize; 2] = [1, 5];

/// What so many clients have achieved.
struct Step {
    clients: usize,
    per_second: f64,
    /// The busiest site's processor time a transaction.
    micros: f64,
    percent_missed: f64,
    offline: usize,
}

/// The steps of one kind of run, by rising load.
#[derive(Default)]
struct Curve(Vec<Step>);

impl Curve {
    fn peak(&self) -> f64 {
        self.0.iter().map(|step| step.per_second).fold(f64::NAN, f64::max)
    }

    /// From the step at which the site works most efficiently, as one near its limit would, with large batches.
    fn derived(&self) -> f64 {
        self.0.iter().map(|step| 1e6 / step.micros).fold(f64::NAN, f64::max)
    }

    fn rows(&self, what: &str) -> [Row; 2] {
        let list = |text: fn(&Step) -> String| Vec::from_iter(self.0.iter().map(text)).join(", ");
        let rates = list(|step| match step.offline {
            0 => format!("{}: {:.0}", step.clients, step.per_second),
            offline => format!("{}: {:.0} ({offline} found no site)", step.clients, step.per_second),
        });
        let missed = self.0.last().map_or(f64::NAN, |step| step.percent_missed);
        [
            Row::new(format!("{what}: peak"), self.peak(), "/s")
                .beside(format!("by clients {rates}; {missed:.0} % miss")),
            Row::new(format!("{what}: derived"), self.derived(), "/s")
                .beside(format!("site's µs a transaction {}", list(|step| format!("{:.1}", step.micros)))),
        ]
    }
}

/// A curve for each share of strangers.
async fn rise(args: &CacheArgs, social: &Social, mode: CacheMode) -> Outcome<[Curve; 2]> {
    let (mut clients, mut curves, rig) = (Vec::new(), <[Curve; 2]>::default(), &social.rig);
    for count in BTreeSet::from_iter(args.load_clients.iter().copied()) {
        clients.extend(social.clients(clients.len()..count, mode, |client| [Way::of(client, rig.count())]).await?);
        for (strangers_in_ten, curve) in STRANGERS_IN_TEN.into_iter().zip(&mut curves) {
            let before = rig.processor_times().await?;
            let end = Instant::now() + Duration::from_secs_f64(args.load_seconds);
            let samples = social.run(&mut clients, Pace { think: Duration::ZERO, strangers_in_ten }, end).await?;
            curve.0.push(Step {
                clients: count,
                per_second: samples.iter().filter(|sample| sample.ended <= end).count() as f64 / args.load_seconds,
                micros: rig.busiest_since(&before).await?.as_secs_f64() * 1e6 / samples.len() as f64,
                percent_missed: percent(samples.iter().filter(|sample| sample.has_missed).count(), samples.len()),
                offline: clients.iter_mut().map(|client| std::mem::take(&mut client.offline)).sum(),
            });
        }
    }
    Ok(curves)
}

pub(super) async fn run(args: &CacheArgs) -> Outcome<Findings> {
    let (mut rows, mut writes_checked, mut with_two) = (Vec::new(), 0, None);
    for sites in BTreeSet::from_iter(args.load_sites.iter().copied()) {
        let social = Social::start(args, sites, Links::Mixed, args.users).await?;
        let cached = rise(args, &social, CacheMode::Client(args.capacity)).await?;
        let at_site = rise(args, &social, CacheMode::Site { waits: false }).await?;
        writes_checked += social.check().await?;
        for (index, ((cached, at_site), strangers)) in cached.iter().zip(&at_site).zip(STRANGERS_IN_TEN).enumerate() {
            let what = format!("{sites} {}, {strangers}0 % strangers", if sites == 1 { "site" } else { "sites" });
            rows.extend(cached.rows(&what));
            rows.extend(at_site.rows(&format!("{what}, at the site")));
            let ratios = [("peak", cached.peak() / at_site.peak()), ("derived", cached.derived() / at_site.derived())];
            rows.extend(ratios.map(|(kind, ratio)| {
                let row = Row::new(format!("{what}: {kind} over that at the site"), ratio, "×");
                if strangers == 1 { row.target("10 ×", |ratio| ratio >= 10.0) } else { row }
            }));
            if let Some(two) = with_two.map(|derived: [f64; 2]| derived[index]) {
                let row = Row::new(format!("{what}: derived over that of 2 sites"), cached.derived() / two, "×");
                rows.push(match strangers {
                    1 => row.target("none added: 0.9 to 1.1", |gain| (0.9..=1.1).contains(&gain)),
                    _ => row.target("some added: > 1.1", |gain| gain > 1.1),
                });
            }
        }
        with_two = (sites == 2).then(|| cached.each_ref().map(Curve::derived));
    }
    let setting = format!(
        "SwiftSocial under rising load: {} users, no think time, {} s a step; 20–110 ms to sites, 80–170 ms between them. Peak is by \
         the clock, on this one machine. Derived is not measured: it is 1 / the busiest site's processor time a transaction.",
        args.users, args.load_seconds
    );
    Ok(Findings { setting, rows, writes_checked })
}
