//! `ordering`: how many numbers a sequencer gives, and how fast, with nothing stored: the core alone, one position over
//! sockets beside omnipaxos and libpaxos, and trees of positions.
//!
//! What is asked for comes from load processes ([`load`]), the same loop for all systems. Ours stand in for a position
//! below the one that is measured ([`child`]): each request is one `Order` of one number over a link, as a position sends
//! it, and each answer one `Grant`. No record travels, because a position never sees one; the others replicate values of
//! 64 bytes, which is the least that they can be asked for.

mod child;
mod core;
mod libpaxos;
pub(crate) mod load;
pub(crate) mod omni;
pub(crate) mod scale;
mod trees;

use std::time::Duration;

use clap::Args;
use flexlog_protocol::api::{Hello, Role};
use flexlog_protocol::{ClusterId, wire};
use flexlog_testkit::free_addresses;
use flexlog_testkit::process::Process;
use serde_json::{Map, Value, json};

use self::load::{Ask, Slice};
use crate::Outcome;
use crate::cluster::{Cluster, PositionSpec, Setup};
use crate::measure::{Output, Spread, columns, counted, in_turns};
use crate::servers::{self, Placement, again};

/// Arguments of `bench ordering`.
#[derive(Args)]
pub(crate) struct OrderingArgs {
    /// Counted runs, in which everything that is compared takes turns.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Milliseconds of one turn.
    #[arg(long, default_value_t = 400)]
    slice_ms: u64,
    /// Two runs of short turns: to see that everything works.
    #[arg(long)]
    quick: bool,
    /// The proposer of a libpaxos3 that runs already.
    #[arg(long, value_name = "HOST:PORT")]
    libpaxos: Option<String>,
    /// Its acceptors.
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_value = "127.0.0.1:8800,127.0.0.1:8801,127.0.0.1:8802"
    )]
    libpaxos_acceptors: Vec<String>,
    /// Leave out the trees.
    #[arg(long)]
    no_trees: bool,
    /// Where the folders of sequencers are made.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

/// Requests outstanding at once.
const OUTSTANDING: [usize; 3] = [1, 100, 1000];

impl OrderingArgs {
    fn runs(&self) -> usize {
        if self.quick { self.runs.min(2) } else { self.runs }
    }

    fn millis(&self) -> u64 {
        if self.quick { self.slice_ms.min(100) } else { self.slice_ms }
    }

    fn ask(&self, outstanding: usize, owner: u32) -> Ask {
        Ask { outstanding, millis: self.millis(), owner }
    }

    /// One turn of a load process.
    fn turn(&self, load: &mut Process, outstanding: usize, owner: u32) -> Outcome<Slice> {
        servers::send(load, &self.ask(outstanding, owner))?;
        servers::receive(load)
    }
}

fn hello(role: Role) -> Hello {
    Hello { version: wire::VERSION, cluster: ClusterId::default(), role }
}

fn per_s(turns: &[Slice]) -> Spread {
    Spread::over(turns, |slice| slice.per_s)
}

fn p50(turns: &[Slice]) -> Spread {
    Spread::over(turns, |slice| slice.p50)
}

fn figures(turns: &[Slice]) -> Value {
    json!({
        "numbers_per_s": per_s(turns).median,
        "numbers_per_s_spread": per_s(turns),
        "p50_us": p50(turns).median,
        "p50_us_spread": p50(turns),
        "p99_us": Spread::over(turns, |slice| slice.p99).median,
    })
}

/// Sequencers, and a load process for each stand-in among them.
struct Tree {
    loads: Vec<Process>,
    cluster: Cluster,
}

impl Tree {
    fn start(args: &OrderingArgs, specs: &[PositionSpec]) -> Outcome<Self> {
        let cluster = Cluster::launch(&args.tmpfs, specs, &Setup::default())?;
        let mut loads = Vec::new();
        for (at, spec) in specs.iter().enumerate().filter(|(_, spec)| spec.stand_in) {
            // Positions are counted from the root in the order of the file, which is that of the specs.
            let above = specs.iter().position(|other| spec.parent.as_ref() == Some(&other.name));
            let above = above.ok_or("a load has a position above it")?;
            let own = ["--position", &at.to_string(), "--listen", &cluster.addresses[at]];
            let parent = ["--parent", &above.to_string(), "--parent-address", &cluster.addresses[above]];
            loads.push(servers::worker(&[&["order-load", "child"][..], &own, &parent].concat())?);
        }
        let cluster = cluster.ready()?;
        Ok(Self { loads: loads.into_iter().map(servers::when_ready).collect::<Outcome<_>>()?, cluster })
    }

    /// Puts the loads and the positions `near` on one processor, and all other positions on another.
    fn pin(&self, near: &[&str]) -> Outcome<()> {
        let [client, _] = Placement::TwoCores.processors()?;
        self.loads.iter().try_for_each(|load| servers::bind(load.id(), &client))?;
        self.cluster.place(Placement::TwoCores, near)
    }
}

/// Three nodes, and a load process.
fn omnipaxos() -> Outcome<(Vec<Process>, Process)> {
    let addresses = free_addresses(3);
    let node = |node| Outcome::Ok(servers::spawn(again(&["omni-node", node])?.args(&addresses))?);
    let (leader, second, third) = (node("1")?, node("2")?, node("3")?);
    // The followers never say that they take values: what counts is the node that clients speak to.
    let nodes = vec![second, third, servers::when_ready(leader)?];
    Ok((nodes, servers::when_ready(servers::worker(&["order-load", "omni", &addresses[0]])?)?))
}

fn libpaxos(args: &OrderingArgs, proposer: &str) -> Outcome<Process> {
    let mut words = vec!["order-load", "libpaxos", proposer];
    words.extend(args.libpaxos_acceptors.iter().map(String::as_str));
    servers::when_ready(servers::worker(&words)?)
}

/// An echo of as many bytes as a request has, its client on one processor and its server on another.
fn echo_load() -> Outcome<Process> {
    let load = servers::when_ready(servers::worker(&["order-load", "echo", &child::request_bytes().to_string()])?)?;
    let [client, server] = Placement::TwoCores.processors()?;
    servers::bind(load.address().parse()?, &server)?;
    servers::bind(load.id(), &client)?;
    Ok(load)
}

/// A system that is compared.
struct System {
    name: &'static str,
    /// By how much is outstanding.
    turns: Vec<Vec<Slice>>,
}

/// One position and the baselines.
struct Single {
    /// Ours is the first.
    systems: Vec<System>,
    /// With one request outstanding, ours and the echo with both ends on processors of their own.
    pinned: Vec<Slice>,
    echo: Vec<Slice>,
    ratio: Spread,
    /// They go on running, idle, while the trees are measured.
    _running: (Tree, Vec<Process>),
}

pub(crate) fn run(args: &OrderingArgs) -> Outcome<()> {
    let mut core = Vec::new();
    for batch in core::BATCHES {
        let time = Duration::from_millis(args.millis());
        core.push((batch, Spread::of(counted(args.runs(), || core::numbers_per_s(batch, time))?)));
    }
    let single = single(args)?;
    let trees = if args.no_trees { None } else { Some(trees::run(args)?) };
    let object = object(args, &core, &single, trees.as_ref());
    args.output.tell(&object, || tables(args, &core, &single, trees.as_ref()))
}

fn single(args: &OrderingArgs) -> Outcome<Single> {
    let mut ours = Tree::start(args, &[PositionSpec::position("root", None), PositionSpec::stand_in("load", "root")])?;
    let (mut others, mut omni) = omnipaxos()?;
    let mut libpaxos = args.libpaxos.as_ref().map(|proposer| libpaxos(args, proposer)).transpose()?;
    let mut loads = vec![("flexlog", &mut ours.loads[0]), ("omnipaxos", &mut omni)];
    loads.extend(libpaxos.as_mut().map(|load| ("libpaxos", load)));
    let turns = in_turns(args.runs(), &mut { OUTSTANDING }, |outstanding| {
        loads.iter_mut().map(|(_, load)| args.turn(load, *outstanding, 0)).collect::<Outcome<Vec<_>>>()
    })?;
    let turns_of = |at: usize| turns.iter().map(|runs| runs.iter().map(|run| run[at]).collect()).collect();
    let systems = loads.iter().enumerate().map(|(at, (name, _))| System { name, turns: turns_of(at) }).collect();
    let mut echo = echo_load()?;
    ours.pin(&[])?;
    let pairs = counted(args.runs(), || Ok((args.turn(&mut ours.loads[0], 1, 0)?, args.turn(&mut echo, 1, 0)?)))?;
    let ratio = Spread::over(&pairs, |(own, echo)| own.p50 / echo.p50);
    let (pinned, echo) = pairs.into_iter().unzip();
    others.extend([omni].into_iter().chain(libpaxos));
    Ok(Single { systems, pinned, echo, ratio, _running: (ours, others) })
}

fn object(args: &OrderingArgs, core: &[(usize, Spread)], single: &Single, trees: Option<&trees::Trees>) -> Value {
    let by_outstanding = |system: &System| {
        let rows = OUTSTANDING.iter().zip(&system.turns);
        let mut object: Map<String, Value> =
            rows.map(|(outstanding, turns)| (format!("outstanding_{outstanding}"), figures(turns))).collect();
        let most = system.turns.iter().map(|turns| per_s(turns).median).fold(0.0, f64::max);
        object.insert("numbers_per_s".to_owned(), most.into());
        Value::Object(object)
    };
    let baselines: Map<String, Value> =
        single.systems[1..].iter().map(|system| (system.name.to_owned(), by_outstanding(system))).collect();
    let most_outstanding = |system: &System| system.turns.last().map_or(f64::NAN, |turns| per_s(turns).median);
    let times: Map<String, Value> = single.systems[1..]
        .iter()
        .map(|other| (other.name.to_owned(), (most_outstanding(&single.systems[0]) / most_outstanding(other)).into()))
        .collect();
    let by_batch: Map<String, Value> =
        core.iter().map(|(batch, spread)| (format!("batch_{batch}"), json!(spread))).collect();
    json!({
        "numbers_per_s": most_outstanding(&single.systems[0]),
        "latency_ratio": single.ratio.median,
        "latency_ratio_spread": single.ratio,
        "latency_two_cores": figures(&single.pinned),
        "tcp_echo_two_cores": figures(&single.echo),
        "request_bytes": child::request_bytes(),
        "flexlog": by_outstanding(&single.systems[0]),
        "baselines": baselines,
        "times_at_1000_outstanding": times,
        "core_numbers_per_s": core.iter().map(|(_, spread)| spread.median).fold(0.0, f64::max),
        "core": by_batch,
        "trees": trees.map(trees::Trees::object),
        "runs": args.runs(),
        "slice_ms": args.millis(),
    })
}

#[expect(clippy::print_stdout, reason = "this is what the program is for")]
fn tables(args: &OrderingArgs, core: &[(usize, Spread)], single: &Single, trees: Option<&trees::Trees>) {
    columns(core.iter().map(|(batch, per_s)| {
        let millions = Spread::of([per_s.min, per_s.median, per_s.max].map(|per_s| per_s / 1e6));
        [("the core alone: requests in a batch", batch.to_string()), ("million numbers/s", millions.text(1))]
    }));
    let row = |at: usize, system: &System| {
        let (ours, turns) = (&single.systems[0].turns[at], &system.turns[at]);
        [
            ("outstanding", OUTSTANDING[at].to_string()),
            ("unpinned", system.name.to_owned()),
            ("thousand numbers/s", Spread::over(turns, |slice| slice.per_s / 1e3).text(1)),
            ("p50 µs", p50(turns).text(0)),
            ("p99 µs", Spread::over(turns, |slice| slice.p99).text(0)),
            ("flexlog is times", format!("{:.1}", per_s(ours).median / per_s(turns).median)),
        ]
    };
    columns((0..OUTSTANDING.len()).flat_map(|at| single.systems.iter().map(move |system| row(at, system))));
    columns([[
        ("one outstanding, two cores: p50 µs", p50(&single.pinned).text(1)),
        ("TCP echo of as many bytes, p50 µs", p50(&single.echo).text(1)),
        ("ratio", single.ratio.text(2)),
    ]]);
    if let Some(trees) = trees {
        trees.tables();
    }
    if args.libpaxos.is_none() {
        println!("libpaxos: skipped, give --libpaxos HOST:PORT");
    }
}
