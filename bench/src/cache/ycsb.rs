//! `ycsb`: YCSB's workloads A (half updates) and B (5 %) on registers of 1 KB, chosen by Zipf's law, with caches of several sizes. An
//! update replaces the whole record without reading it, so it should never wait, whatever the hit ratio.

use std::path::Path;
use std::time::{Duration, Instant};

use flexlog_cache::{Cache, Commit, Value};
use flexlog_testkit::proxy::Proxy;

use super::CacheArgs;
use super::audit::{self, Tally};
use super::client::{self, Way, timed, verify};
use super::report::{Figures, Findings, Row, percent};
use super::rig::{Links, NEAR, Rig};
use crate::Outcome;
use crate::chance::{Chance, Zipf};
use crate::measure::folder_in;

const RECORD_BYTES: usize = 1000;
const THINK: Duration = Duration::from_millis(1);
/// Names, and percent of updates.
const MIXES: [(&str, usize); 2] = [("A", 50), ("B", 5)];
/// In percent of the records.
const CAPACITIES: [usize; 3] = [1, 10, 50];

fn name(key: usize) -> String {
    format!("record/{key}")
}

fn record(name: &str, version: usize) -> String {
    format!("{:.<RECORD_BYTES$}", format!("{name} {version}"))
}

fn is_record(name: &str, value: Option<&Value>) -> bool {
    value.and_then(Value::as_str).is_some_and(|text| text.len() == RECORD_BYTES && text.split(' ').next() == Some(name))
}

struct Client {
    cache: Cache,
    _proxies: Vec<Proxy>,
    chance: Chance,
    last_write: Option<Commit>,
}

enum Sample {
    Read { time: Duration, has_missed: bool },
    Write { time: Duration, saved: Duration },
}

struct Table<'a> {
    args: &'a CacheArgs,
    rig: Rig,
    keys: Zipf,
    tally: Tally,
}

impl Table<'_> {
    async fn session(&self, client: &mut Client, updates: usize, end: Instant) -> Outcome<Vec<Sample>> {
        let mut samples = Vec::new();
        while Instant::now() < end {
            client.chance.think(THINK).await;
            let name = name(self.keys.draw(&mut client.chance));
            if client.chance.below(100) >= updates {
                let read = timed(&client.cache, |tx| tx.register(&name).get()).await?;
                verify(is_record(&name, read.value.as_ref()), &name)?;
                samples.push(Sample::Read { time: read.time, has_missed: read.has_missed });
                continue;
            }
            let (record, began) = (record(&name, client.chance.below(1 << 40)), Instant::now());
            let write = timed(&client.cache, |tx| {
                tx.register(&name).put(record.as_str())?;
                tx.counter(&name).add(1)
            });
            let write = write.await?;
            write.commit.saved().await?;
            samples.push(Sample::Write { time: write.time, saved: began.elapsed() });
            client.last_write = Some(write.commit);
            self.tally.add(name, 1);
        }
        Ok(samples)
    }

    async fn measure(&self, (mix, updates): (&str, usize), share: usize, disk: Option<&Path>) -> Outcome<Vec<Row>> {
        let capacity = self.args.items * share / 100;
        let mut clients = client::open_all(0..self.args.ycsb_caches, async |number| {
            let (mut builder, mut chance) = (Cache::builder().capacity(capacity), Chance(number as u64));
            if let Some(folder) = disk {
                builder = builder.disk(folder.join(number.to_string()));
            }
            let (cache, _proxies) =
                client::open(&self.rig, number, &[Way::of(number, self.rig.count())], builder).await?;
            client::warm(&cache, &chance.recent(capacity, |chance| vec![name(self.keys.draw(chance))])).await?;
            Ok(Client { cache, _proxies, chance, last_write: None })
        })
        .await?;
        let end = Instant::now() + self.args.time();
        let samples = client::drive(&mut clients, end, async |client| self.session(client, updates, end).await).await?;
        client::settle(clients.iter_mut().filter_map(|client| client.last_write.take())).await?;
        for client in clients {
            client.cache.close().await;
        }

        let (mut reads, mut writes, mut saves, mut hits) = (Vec::new(), Vec::new(), Vec::new(), 0);
        for sample in samples {
            match sample {
                Sample::Read { time, has_missed } => {
                    reads.push(time);
                    hits += usize::from(!has_missed);
                }
                Sample::Write { time, saved } => {
                    writes.push(time);
                    saves.push(saved);
                }
            }
        }
        let what = format!("{mix}, capacity {capacity}{}", if disk.is_some() { ", disk" } else { "" });
        let writes = Figures::millis(writes);
        let mut rows = vec![
            Row::new(format!("{what}: reads that hit"), percent(hits, reads.len()), "%"),
            Row::times(&format!("{what}: a read"), &Figures::millis(reads)),
            Row::times(&format!("{what}: a write"), &writes).target("p99 < 1 ms", |_| writes.quantile(0.99) < 1.0),
        ];
        rows.extend(disk.map(|_| Row::times(&format!("{what}: until it is saved"), &Figures::millis(saves))));
        Ok(rows)
    }
}

pub(super) async fn run(args: &CacheArgs) -> Outcome<Findings> {
    let folder = folder_in(args.disk.clone().unwrap_or_else(std::env::temp_dir))?;
    let rig = Rig::start(args, 2, Links::Mixed, |config| config).await?;
    audit::load(&rig, args.items, |_| Vec::new(), |tx, key| tx.register(&name(key)).put(record(&name(key), 0))).await?;
    let (table, mut rows) =
        (Table { args, rig, keys: Zipf::new(args.items, args.skew), tally: Tally::default() }, Vec::new());
    for mix in MIXES {
        for share in CAPACITIES {
            rows.extend(table.measure(mix, share, None).await?);
        }
    }
    rows.extend(table.measure(MIXES[0], CAPACITIES[1], Some(folder.path())).await?);
    let setting = format!(
        "YCSB: {} records of 1 KB chosen by Zipf's law with exponent {}; {} caches, {THINK:?} think time; 20–110 ms to two sites, \
         {NEAR:?} between them.",
        args.items, args.skew, args.ycsb_caches
    );
    Ok(Findings { setting, rows, writes_checked: table.tally.check(&table.rig, 0).await? })
}
