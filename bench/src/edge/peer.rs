//! The same three functions here and on workerd, where a Worker at the edge passes each call to a Durable Object at the primary's
//! side. Each client has a counter of its own.

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use flexlog_testkit::process::Process;
use flexlog_testkit::proxy::Proxy;
use serde::Serialize;

use super::EdgeArgs;
use super::contention::check;
use super::load::{Figures, Until, load};
use super::rig::{Rig, near, warm};
use crate::Outcome;
use crate::chance::Chance;
use crate::measure::{columns, utf8};
use crate::servers;
use crate::worker::Worker;

const DOMAIN: &str = "counters";
const TRIP_MS: u64 = 70;
const CLIENTS: usize = 32;
/// What it is called, the function, and its work in milliseconds.
const FUNCTIONS: [(&str, &str, u64); 3] =
    [("read", "read", 0), ("read-modify-write", "add", 0), ("the same with 100 ms of work", "add", 100)];

#[derive(Serialize)]
pub(super) struct Row {
    function: &'static str,
    trip_ms: u64,
    clients: usize,
    ours: Figures,
    workerd: Option<Figures>,
}

/// Its fields are in the order in which they must end.
struct Workerd {
    far: Process,
    beside: Process,
    _proxy: Proxy,
    _network: Worker,
    _primary: Process,
}

pub(super) async fn run(args: &EdgeArgs, rig: &Rig) -> Outcome<Vec<Row>> {
    let values = Vec::from_iter((0..CLIENTS).map(|counter| (format!("counter/{counter}"), "0".to_owned())));
    rig.deploy(DOMAIN, &values).await?;
    let far = rig.edge(TRIP_MS)?;
    let workerd = match &args.workerd {
        Some(program) => Some(Workerd::start(program, rig.folder.path())?),
        None => None,
    };
    let (added, added_there, mut rows) = (Cell::new(0), Cell::new(0), Vec::new());
    for (trip_ms, clients) in [(TRIP_MS, CLIENTS), (0, 1), (0, CLIENTS)] {
        let ours = if trip_ms == 0 { &rig.beside } else { &far };
        warm([ours], DOMAIN, &values).await?;
        for (function, name, work_ms) in FUNCTIONS {
            let measure = async |edge: &Process, added: &Cell<u64>| {
                let path = |client, _: &mut Chance| {
                    added.set(added.get() + u64::from(name == "add"));
                    format!("/{DOMAIN}/{name}/{client}/{work_ms}")
                };
                load(&[near(edge, clients)], Until::Time(args.time() / 2), 0, path).await?;
                Outcome::Ok(load(&[near(edge, clients)], Until::Time(args.time()), 0, path).await?.all())
            };
            let mut row = Row { function, trip_ms, clients, ours: measure(ours, &added).await?, workerd: None };
            if let Some(Workerd { far, beside, .. }) = &workerd {
                row.workerd = Some(measure(if trip_ms == 0 { beside } else { far }, &added_there).await?);
            }
            rows.push(row);
        }
    }
    check(rig.beside.address(), DOMAIN, CLIENTS, added.get()).await?;
    if let Some(workerd) = &workerd {
        check(workerd.beside.address(), "workerd", CLIENTS, added_there.get()).await?;
    }
    Ok(rows)
}

impl Workerd {
    fn start(program: &Path, folder: &Path) -> Outcome<Self> {
        let (config, data) = (folder.join("workerd.capnp"), folder.join("objects"));
        std::fs::write(&config, include_str!("../../peers/workerd.capnp"))?;
        std::fs::write(folder.join("workerd.mjs"), include_str!("../../peers/workerd.mjs"))?;
        std::fs::create_dir(&data)?;
        let serve = |role: &str, option: String| -> Outcome<Process> {
            let args = ["serve", "--control-fd=1", &option, utf8(&config)?, role];
            let mut process = servers::spawn(Command::new(program).args(args))
                .map_err(|error| format!("cannot start {}: {error}", program.display()))?;
            let listening: serde_json::Value = servers::receive(&mut process)?;
            process.announcement = format!("ready 127.0.0.1:{}", listening["port"]);
            Ok(process)
        };
        let (primary, network) =
            (serve("primary", format!("--directory-path=disk={}", utf8(&data)?))?, Worker::idle("network")?);
        let proxy = network.proxy(primary.address().parse()?, Duration::from_millis(TRIP_MS))?;
        Ok(Self {
            far: serve("edge", format!("--external-addr=primary={}", proxy.address))?,
            beside: serve("edge", format!("--external-addr=primary={}", primary.address()))?,
            _proxy: proxy,
            _network: network,
            _primary: primary,
        })
    }
}

pub(super) fn print(rows: &[Row]) {
    columns(rows.iter().map(|row| {
        [
            ("", row.function.to_owned()),
            ("trip, ms", row.trip_ms.to_string()),
            ("clients", row.clients.to_string()),
            ("ours: p50, p99 ms", row.ours.times()),
            ("calls/s", format!("{:.0}", row.ours.calls_per_s)),
            ("workerd: p50, p99 ms", row.workerd.map_or("no --workerd".to_owned(), |figures| figures.times())),
            ("calls/s", row.workerd.map(|figures| format!("{:.0}", figures.calls_per_s)).unwrap_or_default()),
        ]
    }));
}
