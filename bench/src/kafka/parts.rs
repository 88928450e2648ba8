//! The measurements on three nodes. This program's cluster and the baseline's take turns with the same work.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use flexlog_client::{Client, Log};
use serde::Serialize;
use serde_json::json;

use super::rig::{self, JSON, Load, NODES, Rig, Usage};
use super::{KafkaArgs, SIZES, catch_up, native_latency, transactions};
use crate::Outcome;
use crate::measure::{Spread, columns, folder_in, in_turns, in_warm_turns, runtime};

/// The approximate size of a JSON record.
const JSON_BYTES: usize = 400;
const MANY_PARTITIONS: usize = 12;
const PLAIN: &str = "compression.codec=none";
const OTHER_CODECS: [&str; 4] = [PLAIN, "compression.codec=lz4", "compression.codec=snappy", "compression.codec=gzip"];

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Part {
    /// 100 B and 1 KiB, from 1 and 12 partitions.
    Consume,
    /// 100 B and 1 KiB, to 1 and 12 partitions.
    Produce,
    /// The same with an idempotent producer.
    Idempotent,
    /// JSON in zstd, produced and consumed.
    Zstd,
    /// The same with the other codecs, and without one.
    Codecs,
    /// A producer's pause when a node is killed.
    Pause,
    /// Creating and deleting 1,000 partitions.
    Create,
    /// A native subscriber catches up.
    Native,
    /// HTTP clients catch up, by pages and by following.
    Http,
    /// The latency of a lone record.
    Lone,
    /// The rate and the latency of transactions, and their cost to another producer. Only with --only.
    Transactions,
    /// Memory and tag slots over many transactions. Only with --only.
    Growth,
}

/// The named figures of one turn.
pub(super) type Figures = Vec<(&'static str, f64)>;

#[derive(Serialize)]
struct Row {
    case: String,
    figure: &'static str,
    own: Spread,
    baseline: Option<Spread>,
    /// To the baseline, computed within each run.
    ratio: Option<Spread>,
}

fn per_record(usage: &Usage, load: Load) -> Figures {
    let records = load.records as f64;
    vec![
        ("thousand records/s", records / usage.seconds / 1e3),
        ("server µs a record", usage.server_seconds * 1e6 / records),
        ("loopback bytes a record", usage.loopback_bytes / records),
    ]
}

fn case(action: &str, load: Load) -> String {
    let value = if load.size == JSON { "JSON".to_owned() } else { format!("{} B", load.size) };
    let setting = if load.setting == PLAIN { String::new() } else { format!(", {}", load.setting) };
    format!("{action}, {value}, partitions={}{setting}", load.partitions)
}

pub(super) async fn open(rig: &Rig) -> Outcome<Log> {
    Ok(Client::connect(rig.nodes.addresses()).await?.color(&rig.topic()).await?)
}

struct Comparison<'a> {
    args: &'a KafkaArgs,
    client: PathBuf,
    /// `None` is this program, which comes first.
    programs: Vec<Option<&'a Path>>,
    rigs: Vec<Rig>,
    rows: Vec<Row>,
}

impl Comparison<'_> {
    fn load(&self, size: usize, partitions: usize, setting: &'static str) -> Load {
        let records = self.args.megabytes as usize * 1_000_000 / if size == JSON { JSON_BYTES } else { size };
        Load { partitions, records, size, setting }
    }

    fn shapes(&self, setting: &'static str) -> Vec<Load> {
        SIZES.map(|size| [1, MANY_PARTITIONS].map(|partitions| self.load(size, partitions, setting))).concat()
    }

    fn add_rows(&mut self, case: &str, turns: &[Vec<Figures>]) {
        let (own, baseline) = (&turns[0], turns.get(1));
        for (index, &(figure, _)) in own.first().into_iter().flatten().enumerate() {
            let value = |turn: &Figures| turn[index].1;
            self.rows.push(Row {
                case: case.to_owned(),
                figure,
                own: Spread::over(own, value),
                baseline: baseline.map(|turns| Spread::over(turns, value)),
                ratio: baseline.map(|turns| Spread::of(own.iter().zip(turns).map(|(a, b)| value(a) / value(b)))),
            });
        }
    }

    /// Each turn gets a new topic.
    fn write(&mut self, action: &str, load: Load, turn: impl Fn(&Rig) -> Outcome<Figures>) -> Outcome<()> {
        let turns = in_turns(self.args.runs, &mut self.rigs, |rig| {
            rig.create(load)?;
            let figures = turn(rig)?;
            rig.run("delete", load)?;
            Ok(figures)
        })?;
        self.add_rows(&case(action, load), &turns);
        Ok(())
    }

    /// All turns read the same topic.
    fn read(&mut self, action: &str, load: Load, turn: impl Fn(&Rig) -> Outcome<Usage>) -> Outcome<()> {
        for rig in &mut self.rigs {
            rig.create(load)?;
            rig.run("produce", load)?;
        }
        let turns = in_turns(self.args.runs, &mut self.rigs, |rig| Ok(per_record(&turn(rig)?, load)))?;
        for rig in &self.rigs {
            rig.run("delete", load)?;
        }
        self.add_rows(&case(action, load), &turns);
        Ok(())
    }

    fn produce(&mut self, load: Load) -> Outcome<()> {
        self.write("produce", load, |rig| Ok(per_record(&rig.run("produce", load)?, load)))
    }

    fn consume(&mut self, load: Load) -> Outcome<()> {
        self.read("consume", load, |rig| rig.run("consume", load))
    }

    fn codec(&mut self, setting: &'static str) -> Outcome<()> {
        let load = self.load(JSON, 1, setting);
        self.produce(load)?;
        self.consume(load)
    }

    fn native(&mut self, size: usize) -> Outcome<()> {
        let load = self.load(size, 1, PLAIN);
        self.read("subscribe", load, |rig| {
            let runtime = runtime()?;
            let log = runtime.block_on(open(rig))?;
            rig.run_around("observe", load, || runtime.block_on(catch_up::subscribe(&log, load.records)))
        })
    }

    fn http(&mut self, action: &str, reader: fn(&str, &str, usize) -> Outcome<()>) -> Outcome<()> {
        for size in SIZES {
            let mut load = self.load(size, 1, PLAIN);
            load.records /= 5;
            // The producer adds one record to warm up.
            self.read(action, load, |rig| {
                rig.run_around("observe", load, || reader(&rig.nodes.http[0], &rig.topic(), load.records + 1))
            })?;
        }
        Ok(())
    }

    fn lone_load(&self, partitions: usize) -> Load {
        Load { partitions, records: self.args.lone as usize, size: SIZES[1], setting: "linger.ms=0" }
    }

    fn lone(&mut self) -> Outcome<()> {
        let (load, count) = (self.lone_load(1), self.args.lone);
        self.write("lone", load, |rig| {
            Ok(vec![
                // This job needs an empty topic.
                ("producer to consumer, p50 µs", rig.run("end-to-end", load)?.seconds * 1e6),
                ("produce, p50 µs", rig.run("lone", load)?.seconds * 1e6),
                (
                    "native append, p50 µs",
                    runtime()?.block_on(async { native_latency(&open(rig).await?, count).await })?,
                ),
            ])
        })
    }

    fn transactions(&mut self) -> Outcome<()> {
        for size in SIZES {
            let load = self.load(size, 1, PLAIN);
            self.write("a commit every 100 ms", load, |rig| transactions::rate(rig, load))?;
        }
        for partitions in [1, 100] {
            let load = Load { setting: PLAIN, ..self.lone_load(partitions) };
            self.write("a lone transaction", load, |rig| transactions::lone(rig, load))?;
            self.write("beside transactions", load, |rig| transactions::neighbour(rig, load))?;
        }
        Ok(())
    }

    fn growth(&mut self) -> Outcome<()> {
        let load = Load { records: self.args.transactions as usize, ..self.lone_load(1) };
        let turns = in_warm_turns(1, &mut self.rigs, |rig| {
            rig.create(load)?;
            transactions::growth(rig, load)
        })?;
        self.add_rows(&format!("{} transactions", load.records), &turns);
        Ok(())
    }

    fn create(&mut self) -> Outcome<()> {
        let load = self.lone_load(1000);
        let turns = in_warm_turns(self.args.runs, &mut self.rigs, |rig| {
            Ok(vec![("create, s", rig.create(load)?.seconds), ("delete, s", rig.run("delete", load)?.seconds)])
        })?;
        self.add_rows("1,000 partitions", &turns);
        Ok(())
    }

    /// Each turn gets a new cluster, and each run kills another node.
    fn pause(&mut self) -> Outcome<()> {
        let (load, programs, mut turn) = (self.lone_load(MANY_PARTITIONS), self.programs.len(), 0);
        let turns = in_warm_turns(self.args.runs, &mut self.programs, |program| {
            let mut rig = Rig::start(&self.args.dir, *program, &self.client)?;
            rig.create(load)?;
            let usage = rig.run_around("pause", load, || {
                rig.nodes.group.kill(turn / programs % NODES);
                Ok(())
            })?;
            turn += 1;
            Ok(vec![("pause, s", usage.seconds)])
        })?;
        self.add_rows("kill -9", &turns);
        Ok(())
    }

    fn measure(&mut self, part: Part) -> Outcome<()> {
        self.rigs.clear();
        if !matches!(part, Part::Pause) {
            for program in &self.programs {
                self.rigs.push(Rig::start(&self.args.dir, *program, &self.client)?);
            }
        }
        match part {
            Part::Consume => self.shapes(PLAIN).into_iter().try_for_each(|load| self.consume(load)),
            Part::Produce => self.shapes(PLAIN).into_iter().try_for_each(|load| self.produce(load)),
            Part::Idempotent => {
                self.shapes("enable.idempotence=true").into_iter().try_for_each(|load| self.produce(load))
            }
            Part::Zstd => self.codec("compression.codec=zstd"),
            Part::Codecs => OTHER_CODECS.into_iter().try_for_each(|setting| self.codec(setting)),
            Part::Pause => self.pause(),
            Part::Create => self.create(),
            Part::Native => SIZES.into_iter().try_for_each(|size| self.native(size)),
            Part::Http => {
                self.http("HTTP pages", catch_up::read_pages)?;
                self.http("HTTP follow", catch_up::follow)
            }
            Part::Lone => self.lone(),
            Part::Transactions => self.transactions(),
            Part::Growth => self.growth(),
        }
    }
}

pub(super) fn run(args: &KafkaArgs) -> Outcome<()> {
    // Programs in /dev/shm often cannot be executed.
    let folder = folder_in(std::env::temp_dir())?;
    let client = rig::build_client(&args.librdkafka, folder.path())?;
    let mut programs = vec![None];
    programs.extend(args.baseline.as_deref().map(Some));
    let mut comparison = Comparison { args, client, programs, rigs: Vec::new(), rows: Vec::new() };
    // A baseline may have no transactions.
    let usual = Part::value_variants().iter().filter(|part| !matches!(part, Part::Transactions | Part::Growth));
    let parts = if args.only.is_empty() { usual.copied().collect() } else { args.only.clone() };
    for part in parts {
        comparison.measure(part)?;
    }

    let rows = &comparison.rows;
    let object = json!({ "megabytes": args.megabytes, "lone": args.lone, "runs": args.runs, "rows": rows });
    let text = |spread: Spread| spread.text(if spread.median < 50.0 { 2 } else { 0 });
    args.output.tell(&object, || {
        columns(rows.iter().map(|row| {
            [
                ("case", row.case.clone()),
                ("figure", row.figure.to_owned()),
                ("this program", text(row.own)),
                ("baseline", row.baseline.map(text).unwrap_or_default()),
                ("ratio", row.ratio.map(text).unwrap_or_default()),
            ]
        }));
    })
}
