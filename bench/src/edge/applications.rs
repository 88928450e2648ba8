//! Three applications at five sites. The mixes are ours, modelled on the paper's.

use serde::Serialize;

use super::EdgeArgs;
use super::load::{Calls, Figures, Until, load};
use super::rig::{Rig, near, warm};
use crate::Outcome;
use crate::chance::{Chance, Zipf};
use crate::measure::columns;

const TRIPS_MS: [u64; 5] = [7, 70, 74, 93, 146];
/// Users, topics or hotels.
const SUBJECTS: usize = 1000;

struct Application {
    name: &'static str,
    /// The exponent of the Zipf distribution of subjects; 0 is uniform.
    skew: f64,
    /// The lists that each subject has.
    lists: &'static [&'static str],
    /// Functions, with their calls in a thousand. The last two write.
    mix: &'static [(&'static str, usize)],
}

const APPLICATIONS: [Application; 3] = [
    Application {
        name: "social",
        skew: 0.99,
        lists: &["user", "timeline", "posts", "followers"],
        mix: &[("timeline", 800), ("profile", 95), ("login", 95), ("post", 5), ("follow", 5)],
    },
    Application {
        name: "forum",
        skew: 0.99,
        lists: &["user", "stories", "votes"],
        mix: &[("stories", 800), ("view", 80), ("login", 20), ("vote", 90), ("submit", 10)],
    },
    Application {
        name: "hotel",
        skew: 0.0,
        lists: &["user", "hotel", "bookings", "reviews"],
        mix: &[("search", 600), ("recommend", 300), ("attractions", 85), ("login", 5), ("book", 5), ("review", 5)],
    },
];

#[derive(Serialize)]
pub(super) struct Row {
    application: &'static str,
    /// That of one site; none for all together.
    trip_ms: Option<u64>,
    ours: Figures,
    at_primary: Figures,
    /// Without any trip, as if each site had a copy of its own.
    local: Figures,
}

pub(super) async fn run(args: &EdgeArgs, rig: &Rig) -> Outcome<Vec<Row>> {
    let edges = TRIPS_MS.iter().map(|trip| rig.edge(*trip)).collect::<Outcome<Vec<_>>>()?;
    let sites = Vec::from_iter(edges.iter().map(|edge| near(edge, args.clients)));
    let (each, mut rows) = (args.calls.div_ceil(args.clients * sites.len()), Vec::new());
    for application in &APPLICATIONS {
        let (name, values, subjects) = (application.name, application.values(), Zipf::new(SUBJECTS, application.skew));
        let functions = Vec::from_iter(application.mix.iter().flat_map(|&(name, n)| std::iter::repeat_n(name, n)));
        let path = |_, chance: &mut Chance| {
            let function = functions[chance.below(functions.len())];
            format!("/{name}/{function}/{}/{}", subjects.draw(chance), chance.below(SUBJECTS))
        };
        rig.deploy(name, &values).await?;
        warm(&edges, name, &values).await?;
        // Caches that were just filled are more often right than those in use.
        load(&sites, Until::Calls(each), 0, path).await?;
        let ours = load(&sites, Until::Calls(each), 1, path).await?;
        warm([&rig.beside], name, &values).await?;
        let at_primary = load(&TRIPS_MS.map(|trip| rig.afar(trip, args.clients)), Until::Calls(each), 1, path).await?;
        let local = load(&TRIPS_MS.map(|_| rig.afar(0, args.clients)), Until::Calls(each), 1, path).await?;
        for site in [None].into_iter().chain((0..sites.len()).map(Some)) {
            let of = |calls: &Calls| site.map_or_else(|| calls.all(), |site| calls.at(site));
            let trip_ms = site.map(|site| TRIPS_MS[site]);
            rows.push(Row {
                application: name,
                trip_ms,
                ours: of(&ours),
                at_primary: of(&at_primary),
                local: of(&local),
            });
        }
    }
    Ok(rows)
}

impl Application {
    /// Each list has ten entries.
    fn values(&self) -> Vec<(String, String)> {
        let (mut chance, mut values) = (Chance(0), Vec::new());
        for list in self.lists {
            let width = if *list == "followers" { 0 } else { 24 };
            for subject in 0..SUBJECTS {
                let entries = Vec::from_iter((0..10).map(|_| format!("\"{:0width$}\"", chance.below(SUBJECTS))));
                values.push((format!("{list}/{subject}"), format!("[{}]", entries.join(","))));
            }
        }
        values
    }
}

pub(super) fn print(rows: &[Row]) {
    columns(rows.iter().map(|Row { application, trip_ms, ours, at_primary, local }| {
        let saved = 100.0 * (at_primary.p50_ms - ours.p50_ms);
        [
            ("", (*application).to_owned()),
            ("trip, ms", trip_ms.map_or("all".to_owned(), |trip| trip.to_string())),
            ("ours: p50, p99 ms", ours.times()),
            ("at the primary", at_primary.times()),
            ("local", local.times()),
            ("% lower (target 28–35)", format!("{:.1}", saved / at_primary.p50_ms)),
            ("% of local's saving (84–89)", format!("{:.1}", saved / (at_primary.p50_ms - local.p50_ms))),
            ("% valid (95)", format!("{:.1}", ours.valid_percent)),
        ]
    }));
}
