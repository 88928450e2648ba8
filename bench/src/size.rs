//! `size`: what colors cost on three `serve` nodes as they grow in number. Each color has one record with a tag.
//! Another release and NATS's streams grow in the same run, as far as they get.

mod idle;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use flexlog_client::{Client, ColorInfo, NextOutcome, SeqNum, Tag};
use flexlog_testkit::Endpoint;
use flexlog_testkit::group::Group;
use futures::future::try_join_all;
use serde_json::{Map, Value, json};

use crate::Outcome;
use crate::instances::nats;
use crate::measure::{Latencies, Output, folder_in, runtime, table, utf8};
use crate::nats::NatsServers;
use crate::nodes::Nodes;
use crate::servers::{PATIENCE, anonymous_bytes, cpu_s, find_program, once_it_serves, raise_open_files};

/// Arguments of `bench size`.
#[derive(Args)]
pub(crate) struct SizeArgs {
    /// The numbers of colors at which the cluster is measured, ascending.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000,100000")]
    colors: Vec<usize>,
    /// Clients that are connected to every replica meanwhile. Each takes some file descriptors here: see `ulimit -n`.
    #[arg(long, default_value_t = 1000)]
    connections: usize,
    /// Where the areas and the metadata are.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    /// The `flexlog` program of another release, which is measured too.
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Measure NATS too, with one stream of three replicas for each color.
    #[arg(long)]
    nats: bool,
    /// The seconds in which the baseline and NATS must reach each size. They are measured where they stop.
    #[arg(long, default_value_t = 60)]
    peer_secs: u64,
    /// At each size, back all colors up, restore them into a new cluster, and compare the two.
    #[arg(long)]
    backup: bool,
    /// At the last size, use the cluster lightly for at least this long: a writer, a backup, creations and deletions.
    #[arg(long, value_name = "SECONDS")]
    light_use: Option<u64>,
    /// Also create this many colors at once in a new cluster, beside appends to existing ones.
    #[arg(long, value_name = "COLORS")]
    burst: Option<usize>,
    /// Also create, append to and delete colors in a new cluster for this long.
    #[arg(long, value_name = "SECONDS")]
    churn: Option<u64>,
    #[command(flatten)]
    output: Output,
}

const NODES: usize = 3;
/// The colors that are created, or deleted, at once.
const IN_FLIGHT: usize = 64;
/// The most colors that are deleted at the end.
const DELETED: usize = 10_000;
/// The tag of each record.
const TAG: &str = "state";

type Row = Vec<(&'static str, f64)>;

#[expect(clippy::print_stdout, reason = "each table has a heading")]
pub(crate) fn run(args: &SizeArgs) -> Outcome<()> {
    raise_open_files()?;
    let runtime = runtime()?;
    let limit = Duration::from_secs(args.peer_secs);
    let mut systems = vec![("rows", runtime.block_on(of_nodes(args, None, Duration::MAX))?)];
    if let Some(program) = &args.baseline {
        systems.push(("baseline", runtime.block_on(of_nodes(args, Some(program), limit))?));
    }
    if args.nats {
        systems.push(("nats", runtime.block_on(of_nats(args, limit))?));
    }
    if let Some(colors) = args.burst {
        systems.push(("burst", vec![runtime.block_on(burst(args, colors))?]));
    }
    if let Some(seconds) = args.churn {
        systems.push(("churn", runtime.block_on(churn(args, Duration::from_secs(seconds)))?));
    }
    let object = |row: &Row| Map::from_iter(row.iter().map(|(name, it)| ((*name).to_owned(), json!(it))));
    let mut value = json!({ "connections": args.connections, "voters": true });
    for (key, rows) in &systems {
        value[key] = Value::from_iter(rows.iter().map(object));
    }
    args.output.tell(&value, || {
        for (key, rows) in &systems {
            if *key != "rows" {
                println!("\n{key}");
            }
            let head = Vec::from_iter(rows.last().into_iter().flatten().map(|(name, _)| *name));
            // Only the last row has the deletions.
            let cell = |row: &Row, nth: usize| row.get(nth).map(|(_, it)| format!("{it:.1}")).unwrap_or_default();
            let cells = |row: &Row| Vec::from_iter((0..head.len()).map(|nth| cell(row, nth)));
            table(&head, &Vec::from_iter(rows.iter().map(cells)));
        }
    })
}

fn name_of(nth: usize) -> String {
    format!("color-{nth}")
}

async fn millis<T>(work: impl Future<Output = Outcome<T>>) -> Outcome<(f64, T)> {
    let begun = Instant::now();
    let done = work.await?;
    Ok((begun.elapsed().as_secs_f64() * 1e3, done))
}

/// Has each worker `act` on one number after another, from `next` to `end` or until the time is up. Returns the rate.
async fn in_flight<W>(
    workers: impl IntoIterator<Item = W>,
    (next, end): (&Cell<usize>, usize),
    limit: Duration,
    act: impl AsyncFn(&mut W, usize) -> Outcome<()>,
) -> Outcome<f64> {
    let (first, begun) = (next.get(), Instant::now());
    let work = async |mut worker| {
        while next.get() < end && begun.elapsed() < limit {
            act(&mut worker, next.replace(next.get() + 1)).await?;
        }
        Outcome::Ok(())
    };
    try_join_all(workers.into_iter().map(work)).await?;
    Ok((next.get() - first) as f64 / begun.elapsed().as_secs_f64())
}

fn largest_mib(group: &Group) -> Outcome<f64> {
    let memory = group.all().map(|slot| anonymous_bytes(group.process(slot).id())).collect::<Outcome<Vec<_>>>()?;
    Ok(memory.into_iter().max().unwrap_or(0) as f64 / f64::from(1 << 20))
}

/// The bytes that all programs have sent over loopback so far.
fn loopback_bytes() -> Outcome<f64> {
    let devices = std::fs::read_to_string("/proc/net/dev")?;
    let counters = devices.lines().find_map(|line| line.trim().strip_prefix("lo:")).ok_or("there is no loopback")?;
    Ok(counters.split_whitespace().next().unwrap_or_default().parse()?)
}

async fn connect(nodes: &Nodes) -> Outcome<Client> {
    Ok(Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE).connect(nodes.addresses()).await?)
}

fn launch(args: &SizeArgs, program: Option<&Path>) -> Outcome<Nodes> {
    let nodes = Nodes::launch_program(program, &args.tmpfs, Endpoint::direct(NODES), false, |_, _| {})?;
    nodes.operator()?.init_with(&["--shards", "3"])?;
    nodes.operator()?.wait_until_settled()?;
    Ok(nodes)
}

async fn write_to(client: &Client, nth: usize) -> Outcome<()> {
    Ok(client.color(&name_of(nth)).await?.tag(Tag::new(TAG)?).append("x").await.map(drop)?)
}

async fn delete(client: &Client, nth: usize) -> Outcome<()> {
    if client.delete_color(&name_of(nth)).await? { Ok(()) } else { Err(format!("{} was missing", name_of(nth)).into()) }
}

/// Both clients have the default timeouts. The second looks up an existing color for each of its appends.
async fn burst(args: &SizeArgs, colors: usize) -> Outcome<Row> {
    let nodes = launch(args, None)?;
    let creator = Client::builder().connect(nodes.addresses()).await?;
    let other = Client::builder().connect(nodes.addresses()).await?;
    try_join_all((0..IN_FLIGHT).map(|nth| write_to(&creator, nth))).await?;
    let is_done = Cell::new(false);
    let creating = millis(async {
        try_join_all((0..colors).map(|nth| write_to(&creator, IN_FLIGHT + nth))).await?;
        is_done.set(true);
        Ok(())
    });
    let appending = async {
        let mut longest = 0.0_f64;
        for nth in (0..IN_FLIGHT).cycle().take_while(|_| !is_done.get()) {
            longest = longest.max(millis(write_to(&other, nth)).await?.0);
        }
        Ok(longest)
    };
    let ((all, ()), longest) = tokio::try_join!(creating, appending)?;
    Ok(vec![("colors", colors as f64), ("all ms", all), ("longest other append ms", longest)])
}

/// A row for each tenth of the time.
async fn churn(args: &SizeArgs, time: Duration) -> Outcome<Vec<Row>> {
    let nodes = launch(args, None)?;
    let client = connect(&nodes).await?;
    let cycle = async |(): &mut (), nth| {
        write_to(&client, nth).await?;
        delete(&client, nth).await
    };
    let (mut rows, count) = (Vec::new(), Cell::new(0));
    for _ in 0..10 {
        let rate = in_flight([(); IN_FLIGHT], (&count, usize::MAX), time / 10, cycle).await?;
        let memory = largest_mib(&nodes.group)?;
        rows.push(vec![("colors", count.get() as f64), ("deleted/s", rate), ("largest process MiB", memory)]);
    }
    Ok(rows)
}

async fn of_nodes(args: &SizeArgs, program: Option<&Path>, limit: Duration) -> Outcome<Vec<Row>> {
    let nodes = launch(args, program)?;
    let client = connect(&nodes).await?;
    let (mut rows, count) = (Vec::<Row>::new(), Cell::new(0));
    for &size in &args.colors {
        let create = async |(): &mut (), nth| write_to(&client, nth).await;
        let first = count.get();
        let created = in_flight([(); IN_FLIGHT], (&count, size), limit, create).await?;
        let mut row = vec![("colors", count.get() as f64), ("created/s", created)];
        row.extend(idle::rest(&nodes).await?);
        row.extend(idle::conditional_appends(&client, first, count.get()).await?);
        row.extend(measure(args, &nodes, count.get()).await?);
        rows.push(row);
        if count.get() < size {
            break;
        }
    }
    if let Some((seconds, row)) = args.light_use.zip(rows.last_mut()) {
        let used = idle::light_use(&nodes, count.get(), &args.tmpfs, Duration::from_secs(seconds)).await;
        row.extend(used.map_err(|error| format!("light use has failed: {error}. The figures before it: {row:?}"))?);
    }
    let delete = async |(): &mut (), nth| delete(&client, nth).await;
    let deleted = in_flight([(); IN_FLIGHT], (&Cell::new(0), count.get().min(DELETED)), limit, delete).await?;
    rows.last_mut().into_iter().for_each(|row| row.push(("deleted/s", deleted)));
    Ok(rows)
}

/// Kills and starts one node, and then measures the cluster with all connections open.
async fn measure(args: &SizeArgs, nodes: &Nodes, colors: usize) -> Outcome<Row> {
    let (operator, client) = (nodes.operator()?, connect(nodes).await?);
    let grown = largest_mib(&nodes.group)?;
    let logs =
        try_join_all((0..IN_FLIGHT).map(async |nth| client.existing_color(&name_of(nth % colors)).await)).await?;
    let append_to_all = async || Ok(try_join_all(logs.iter().map(|log| log.append("x"))).await?);
    append_to_all().await?;
    nodes.group.kill(NODES - 1);
    let (failover, _) = millis(append_to_all()).await?;

    let before = loopback_bytes()?;
    let (start, ()) = millis(async { nodes.spawn(NODES - 1).and_then(|()| operator.wait_until_whole()) }).await?;
    let start_bytes = loopback_bytes()? - before;
    let start_cpu_s = cpu_s(nodes.group.pids().pop())?;
    operator.wait_until_settled()?;

    let (mut clients, mut latencies) = (Vec::new(), Latencies::new());
    for nth in 0..args.connections {
        let log = connect(nodes).await?.color(&name_of(nth % colors)).await?;
        log.append("x").await?;
        clients.push(log);
    }
    for log in &clients {
        let begun = Instant::now();
        log.append("x").await?;
        latencies.add(begun.elapsed());
    }
    let (status, _) = millis(async { Ok(client.status().await?) }).await?;
    let (page, _) = millis(async { Ok(client.colors_after(None).await?) }).await?;
    let (list, listed) = millis(async { Ok(client.colors().await?) }).await?;
    if listed.len() != colors {
        return Err(format!("{} of {colors} colors are listed", listed.len()).into());
    }
    let mut row = vec![
        ("start ms", start),
        ("status ms", status),
        ("first page ms", page),
        ("whole list ms", list),
        ("append p50 µs", latencies.quantile(0.5)),
        ("p99 µs", latencies.quantile(0.99)),
        ("largest process MiB", grown.max(largest_mib(&nodes.group)?)),
        ("start processor ms", start_cpu_s * 1e3),
        ("start MB", start_bytes / 1e6),
        ("failover ms", failover),
    ];
    if args.backup {
        drop(clients);
        row.extend(back_up_and_restore(args, nodes).await?);
    }
    Ok(row)
}

/// The milliseconds of a command, and the processor milliseconds that the nodes take meanwhile.
async fn time_command(nodes: &Nodes, command: &[&str]) -> Outcome<(f64, f64)> {
    let before = cpu_s(nodes.group.pids())?;
    let (elapsed, _) = millis(async { nodes.operator()?.run(command) }).await?;
    Ok((elapsed, (cpu_s(nodes.group.pids())? - before) * 1e3))
}

/// Another release is only backed up: its restore may not cope with so many colors.
async fn back_up_and_restore(args: &SizeArgs, nodes: &Nodes) -> Outcome<Row> {
    let folder = folder_in(&args.tmpfs)?;
    let target = folder.path().join("backup");
    let (backup, backup_cpu) = time_command(nodes, &["backup", utf8(&target)?]).await?;
    let mut row = vec![("backup ms", backup), ("backup processor ms", backup_cpu)];
    if nodes.is_other_release() {
        return Ok(row);
    }
    let new = launch(args, None)?;
    let (restore, restore_cpu) = time_command(&new, &["restore", utf8(&target)?]).await?;
    row.extend([("restore ms", restore), ("restore processor ms", restore_cpu), ("restore/backup", restore / backup)]);
    compare(&connect(nodes).await?, &connect(&new).await?).await?;
    Ok(row)
}

/// Fails unless both clusters have the same colors, with the same records under the same numbers.
async fn compare(old: &Client, new: &Client) -> Outcome<()> {
    let (saved, restored) = tokio::try_join!(old.colors(), new.colors())?;
    if saved.len() != restored.len() {
        return Err(format!("{} of {} colors were restored", restored.len(), saved.len()).into());
    }
    let records = async |client: &Client, info: &ColorInfo| {
        let log = client.log(info)?;
        let (mut records, mut from) = (Vec::new(), SeqNum::MIN);
        while let NextOutcome::Record { number, record } = log.read_next(from).await? {
            records.push((number, record.full_crc()));
            from = number.above();
        }
        Outcome::Ok((info.name.clone(), records))
    };
    let compare_color = async |(): &mut (), nth: usize| {
        let (before, after) = tokio::try_join!(records(old, &saved[nth]), records(new, &restored[nth]))?;
        if before.1.is_empty() || before != after {
            return Err(format!("{before:?} was restored as {after:?}").into());
        }
        Ok(())
    };
    in_flight([(); IN_FLIGHT], (&Cell::new(0), saved.len()), Duration::MAX, compare_color).await.map(drop)
}

#[expect(clippy::print_stderr, reason = "a peer's failure is a result, and ends only its part")]
async fn of_nats(args: &SizeArgs, limit: Duration) -> Outcome<Vec<Row>> {
    let program = find_program(nats::PROGRAM).ok_or(nats::MISSING)?;
    let endpoints = Endpoint::direct(NODES);
    let servers = NatsServers::launch(&program, &args.tmpfs, &endpoints, &Endpoint::direct(NODES), false)?;
    let open = async || nats::Connection::open(&endpoints[0].advertised).await;
    once_it_serves("NATS", async || open().await?.create_stream().await).await?;
    let (mut rows, count) = (Vec::new(), Cell::new(0));
    for &size in &args.colors {
        let connections = try_join_all((0..IN_FLIGHT).map(async |_| open().await)).await?;
        let create = async |connection: &mut nats::Connection, nth| connection.create_and_publish(&name_of(nth)).await;
        let created = match in_flight(connections, (&count, size), limit, create).await {
            Ok(created) => created,
            Err(error) => {
                eprintln!("NATS stopped at about {} streams: {error}", count.get());
                break;
            }
        };
        let memory = largest_mib(&servers.group)?;
        rows.push(vec![("colors", count.get() as f64), ("created/s", created), ("largest process MiB", memory)]);
        if count.get() < size {
            break;
        }
    }
    Ok(rows)
}
