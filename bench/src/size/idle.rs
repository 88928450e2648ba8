//! What idle colors cost a cluster that rests, and one that is lightly used.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flexlog_client::{Client, NextOutcome, SeqNum, Tag};
use tokio::time::sleep;

use super::{Row, TAG, connect, delete, millis, name_of, write_to};
use crate::Outcome;
use crate::measure::{Latencies, folder_in, utf8};
use crate::nodes::Nodes;
use crate::servers::cpu_s;

/// The work that follows the last append ends within the first of these, and the second is measured.
const REST: Duration = Duration::from_secs(10);
/// The colors that get a conditional append.
const SAMPLES: usize = 300;
const WRITE_EVERY: Duration = Duration::from_millis(10);

/// The processor time of a node at rest.
pub(super) async fn rest(nodes: &Nodes) -> Outcome<Row> {
    sleep(REST).await;
    let before = cpu_s(nodes.group.pids())?;
    sleep(REST).await;
    let used = (cpu_s(nodes.group.pids())? - before) / super::NODES as f64;
    Ok(vec![("processor ms/s at rest", used * 1e3 / REST.as_secs_f64())])
}

/// A conditional append to a color whose only record is old, and then a second one. The colors from `from` on are such.
pub(super) async fn conditional_appends(client: &Client, from: usize, colors: usize) -> Outcome<Row> {
    let mut latencies = [Latencies::new(), Latencies::new()];
    for nth in (from..colors).take(SAMPLES) {
        let tag = client.existing_color(&name_of(nth)).await?.tag(Tag::new(TAG)?);
        // A read that needs no tail leaves the color idle.
        let NextOutcome::Record { number, .. } = tag.read_next(SeqNum::MIN).await? else {
            return Err(format!("{} has no record", name_of(nth)).into());
        };
        let mut last = number;
        for latencies in &mut latencies {
            let begun = Instant::now();
            last = tag.append_after(Some(last), "x").await?;
            latencies.add(begun.elapsed());
        }
    }
    let [idle, active] = latencies.map(|latencies| latencies.quantile(0.5));
    Ok(vec![("conditional µs, idle", idle), ("active", active)])
}

/// The sum of the numbers of the shards' views.
async fn views(client: &Client) -> Outcome<u32> {
    let shards = client.colors_after(None).await?.into_iter().flat_map(|color| color.shards);
    Ok(BTreeMap::from_iter(shards.map(|info| (info.shard, info.view.number.0))).values().sum())
}

/// For at least `time`, one client writes to existing colors, another creates and deletes colors, and a backup runs.
pub(super) async fn light_use(nodes: &Nodes, colors: usize, parent: &str, time: Duration) -> Outcome<Row> {
    let (writer, churner) = tokio::try_join!(connect(nodes), connect(nodes))?;
    let (before, begun, is_backed_up) = (views(&writer).await?, Instant::now(), Cell::new(false));
    let turns = || (0..).take_while(|_| !is_backed_up.get() || begun.elapsed() < time);
    let mut latencies = Latencies::new();
    let writing = async {
        for turn in turns() {
            let (elapsed, ()) = millis(write_to(&writer, turn * 7919 % colors)).await?;
            latencies.add(Duration::from_secs_f64(elapsed / 1e3));
            sleep(WRITE_EVERY).await;
        }
        Outcome::Ok(())
    };
    let deleted = Cell::new(0);
    let churning = async {
        for turn in turns() {
            write_to(&churner, colors + turn).await?;
            delete(&churner, colors + turn).await?;
            deleted.set(turn + 1);
        }
        Outcome::Ok(())
    };
    let (operator, folder) = (nodes.operator()?, folder_in(parent)?);
    let target = utf8(&folder.path().join("backup"))?.to_owned();
    let backing_up = async {
        let run = move || operator.run(&["backup", &target]).map_err(|error| error.to_string());
        tokio::task::spawn_blocking(run).await??;
        is_backed_up.set(true);
        Outcome::Ok(())
    };
    tokio::try_join!(writing, churning, backing_up)?;
    Ok(vec![
        ("light use s", begun.elapsed().as_secs_f64()),
        ("deleted meanwhile", deleted.get() as f64),
        ("view changes", f64::from(views(&writer).await? - before)),
        ("its append p99 ms", latencies.quantile(0.99) / 1e3),
        ("longest ms", latencies.quantile(1.0) / 1e3),
    ])
}
