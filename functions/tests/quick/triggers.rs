//! Schedules, consumers, limits and mode `auto` on a real log: in Rust, by their routes, and by the command.

mod signals;
mod topics;
mod transactions;
mod waits;

use std::process::Command;

use flexlog_client::{Client, Record};
use flexlog_functions::{
    CallError, ConsumedRecord, Consumer, ConsumerInfo, Ctx, Error, Filter, Fun, Functions, Keyed, Mode, Order,
    Outgoing, Redb, Schedule, Table, Tick, Worker,
};
use flexlog_protocol::{SeqNum, Tag};
use flexlog_server::embedded::Embedded;
use flexlog_testkit::program;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use self::waits::{eventually, soon};
use crate::served::{ADD, Served, add, assert_has, start};

const PUBLISH: Fun<Vec<(String, i64)>, ()> = Fun::new("publish");
const TOTAL: Keyed<Vec<ConsumedRecord>, ()> = Keyed::new("total");
const RECEIVE: Fun<ConsumedRecord, ()> = Fun::new("receive");
const TICK: Fun<Tick, ()> = Fun::new("tick");
const TOTALS: Table<i64> = Table::new("totals");

async fn publish(ctx: Ctx, amounts: Vec<(String, i64)>) -> Result<(), Error> {
    for (account, amount) in amounts {
        ctx.append("amounts", [Outgoing::new(amount.to_string()).tag(account)]).await?;
    }
    Ok(())
}

/// Appends the running total of each account.
async fn total(ctx: Ctx, records: Vec<ConsumedRecord>) -> Result<(), Error> {
    let mut total = ctx.read(&TOTALS, ctx.key()).await?.unwrap_or(0);
    for record in records {
        total += record.json::<i64>()?;
        ctx.append("totals", [Outgoing::new(format!("{} {total}", ctx.key()))]).await?;
    }
    ctx.write(&TOTALS, ctx.key(), &total).await
}

type Received = UnboundedReceiver<(ConsumedRecord, Option<String>)>;

/// Serves [`RECEIVE`], which passes on its input and its trace context.
fn receiving(worker: Worker) -> (Worker, Received) {
    let (sender, received) = unbounded_channel();
    let receive = move |ctx: Ctx, record| {
        sender.send((record, ctx.traceparent())).unwrap();
        async { Ok(()) }
    };
    (worker.on(RECEIVE, receive), received)
}

async fn next(received: &mut Received) -> ConsumedRecord {
    soon("a consumer's call", received.recv()).await.unwrap().0
}

async fn consumer_when(functions: &Functions, holds: impl Fn(&ConsumerInfo) -> bool) -> ConsumerInfo {
    let check = async || {
        let info = functions.consumers().await.unwrap().remove(0);
        if holds(&info) { Ok(info) } else { Err(format!("{info:?}")) }
    };
    eventually("a consumer's state", check).await
}

async fn has_metrics(functions: &Functions, lines: &[&str]) {
    let check = async || {
        let metrics = functions.metrics();
        let has = |line: &&str| metrics.contains(&format!("\nflexlog_functions_{line}\n"));
        if lines.iter().all(has) { Ok(()) } else { Err(metrics.clone()) }
    };
    eventually("the metrics", check).await;
}

/// Runs the command, which must exit with this code, and returns its output.
#[track_caller]
fn command(served: &Served, line: &str, more: &[&str], code: i32) -> String {
    let mut command = Command::new(program("flexlog-functions"));
    let output = command.args(line.split(' ')).args(more).args(["--worker", &served.address]).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    text
}

/// A log in this process that the test can reach too.
struct Cluster {
    client: Client,
    _log: Embedded,
    folder: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let builder = Embedded::builder(folder.path().join("log")).replicas(1);
        let log = tokio::task::spawn_blocking(|| builder.start()).await.unwrap().unwrap();
        Self { client: Client::builder().connect_with(log.ready().connector.clone()).await.unwrap(), _log: log, folder }
    }

    fn worker(&self) -> Worker {
        Worker::new(self.client.clone(), "shop", Redb::open(&self.folder.path().join("store")).unwrap())
    }

    async fn append(&self, payload: impl Into<Vec<u8>>, tags: &[&'static str]) -> SeqNum {
        let record = Record::with_tags(payload.into(), tags.iter().map(|tag| Tag::new(*tag).unwrap()).collect());
        self.client.color("orders").await.unwrap().append_record(record.unwrap()).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_of_a_rare_tag_passes_the_records_of_other_tags() {
    let cluster = Cluster::start().await;
    let last = cluster.append("other", &["common"]).await;
    let worker = receiving(cluster.worker()).0.consumer("rare", Consumer::new("orders", RECEIVE).tag("rare"));
    let functions = worker.start().await.unwrap();
    consumer_when(&functions, |info| info.next == last.above().to_string()).await;
    let last = cluster.append("other", &["common"]).await;
    assert_eq!(consumer_when(&functions, |info| info.next == last.above().to_string()).await.calls, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_does_not_fit_its_function_gets_stuck_instead_of_using_up_the_color() {
    let cluster = Cluster::start().await;
    let early = cluster.worker().consumer("orders", Consumer::named("orders", "total").max_in_flight(1));
    drop(early.start().await.unwrap());
    for _ in 0..3 {
        cluster.append("1", &[]).await;
    }
    let store = || Redb::open(&cluster.folder.path().join("store")).map_err(|error| error.to_string());
    let store = eventually("the first worker releases the store", async || store()).await;
    let functions = Worker::new(cluster.client.clone(), "shop", store).on(TOTAL, total).start().await.unwrap();
    let info = consumer_when(&functions, |info| info.stuck == 1).await;
    assert_eq!((info.calls, info.lag_records), (1, Some(2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_of_colors_and_functions_keeps_the_order_of_each_tag() {
    let mut received = None;
    let served = start(|worker| {
        let (worker, receiver) = receiving(worker.on(PUBLISH, publish).on(TOTAL, total));
        received = Some(receiver);
        let worker = worker.consumer("amounts", Consumer::new("amounts", TOTAL).batch(4).order(Order::Tag));
        worker.consumer("totals", Consumer::new("totals", RECEIVE).max_in_flight(1))
    })
    .await;
    let amounts = (1..=20).map(|amount| (["bob", "ann"][amount as usize % 2].to_owned(), amount)).collect();
    served.functions.call(PUBLISH, &amounts).await.unwrap();
    let mut totals = Vec::new();
    for _ in 0..20 {
        let record = next(received.as_mut().unwrap()).await;
        assert_eq!(record.tags, [""; 0]);
        totals.push(record.text.unwrap());
    }
    totals.sort_by_key(|total| total.starts_with("bob"));
    let ann = (1..=10).map(|nth| format!("ann {}", nth * nth));
    assert_eq!(totals, ann.chain((1..=10).map(|nth| format!("bob {}", nth * (nth + 1)))).collect::<Vec<_>>());
    let lines = ["consumer_records_total{consumer=\"amounts\"} 20", "consumer_lag_records{consumer=\"totals\"} 0"];
    has_metrics(&served.functions, &lines).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_gets_its_record_with_number_tags_time_and_trace() {
    let cluster = Cluster::start().await;
    cluster.append("before", &["z"]).await;
    let (worker, mut received) = receiving(cluster.worker());
    let consumer = Consumer::new("orders", RECEIVE).tag("z").start_at_end().max_in_flight(1);
    let functions = worker.consumer("orders", consumer.clone()).start().await.unwrap();

    cluster.append("another tag", &["a"]).await;
    let number = cluster.append("grün", &["z", "a"]).await;
    let mut input = serde_json::to_value(next(&mut received).await).unwrap();
    assert!(input["time"].take().as_u64().unwrap() > 1_700_000_000_000);
    assert_eq!(
        input,
        json!({"color": "orders", "number": number.to_string(), "tags": ["z", "a"], "time": null, "text": "grün"})
    );

    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let record = Record::with_tags(vec![0xff], vec![Tag::new("z").unwrap()]).unwrap();
    let orders = cluster.client.color("orders").await.unwrap();
    orders.append_record(record.with_trace_context(trace.parse().unwrap())).await.unwrap();
    let (record, traceparent) = soon("the traced call", received.recv()).await.unwrap();
    assert_eq!((record.base64.as_deref(), &traceparent.unwrap()[..36]), (Some("/w=="), &trace[..36]));

    for bytes in [1_040_000, 1 << 20] {
        cluster.append(vec![b'x'; bytes], &["z"]).await;
    }
    assert_eq!(next(&mut received).await.payload().unwrap().len(), 1_040_000);
    consumer_when(&functions, |info| info.stuck == 1).await;
    let stuck = functions.list(Filter::default()).await.unwrap().remove(0);
    assert_has(&stuck.stuck.unwrap(), &["1048576 bytes", "--omit-large"]);
    functions.set_consumer("orders", consumer.omit_large()).await.unwrap();
    functions.retry(stuck.id, 1, None).await.unwrap();
    assert_eq!(next(&mut received).await.omitted, Some(1 << 20));
    let info = consumer_when(&functions, |info| info.records == 4).await;
    assert_eq!((info.omitted, info.gaps, info.lag_records), (1, 0, Some(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_is_reported_while_calls_wait_for_their_worker() {
    let cluster = Cluster::start().await;
    for nth in 0..10 {
        cluster.append("", &[["even", "odd"][nth % 2]]).await;
    }
    let consumer = Consumer::named("orders", "elsewhere").max_in_flight(2);
    let worker = cluster.worker().consumer("all", consumer.clone()).consumer("odd", consumer.tag("odd"));
    let functions = worker.start().await.unwrap();
    let lines = [
        "consumer_lag_records{consumer=\"all\"} 8",
        "consumer_lag_records{consumer=\"odd\"} 3",
        "consumer_calls_in_flight{consumer=\"odd\"} 2",
        "consumer_problem{consumer=\"odd\"} 1",
    ];
    has_metrics(&functions, &lines).await;
    for info in functions.consumers().await.unwrap() {
        assert!(info.lag_seconds > Some(0.0), "{info:?}");
        assert_has(&info.problem.unwrap(), &["no worker serves 'elsewhere'"]);
    }
    assert_eq!((functions.remove_consumer("odd").await, functions.remove_consumer("odd").await), (Ok(true), Ok(false)));
    eventually("the end of its metrics", async || !functions.metrics().contains("\"odd\"")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_color_that_is_missing_trimmed_or_recreated_is_reported() {
    let cluster = Cluster::start().await;
    let (worker, mut received) = receiving(cluster.worker());
    let consumer = Consumer::new("orders", RECEIVE);
    let functions = worker.consumer("orders", consumer.clone()).start().await.unwrap();
    let has_problem = async |part| {
        consumer_when(&functions, |info| info.problem.as_ref().is_some_and(|problem| problem.contains(part))).await
    };
    has_problem("there is no color 'orders'").await;
    cluster.append("first", &[]).await;
    assert_eq!(next(&mut received).await.text.unwrap(), "first");

    cluster.client.delete_color("orders").await.unwrap();
    has_problem("there is no color 'orders'").await;
    let number = cluster.append("second", &[]).await;
    assert_eq!(has_problem("was recreated or restored").await.lag_records, Some(1));
    functions.set_consumer("orders", consumer.clone().skip_gaps()).await.unwrap();
    assert_eq!(next(&mut received).await.text.unwrap(), "second");
    assert_eq!(consumer_when(&functions, |info| info.problem.is_none()).await.gaps, 1);

    // A recreated color's higher numbers are no gap for a new consumer. A trim above its start is one.
    functions.remove_consumer("orders").await.unwrap();
    functions.set_consumer("orders", consumer.clone().stop_at_gap()).await.unwrap();
    assert_eq!(next(&mut received).await.text.unwrap(), "second");
    functions.remove_consumer("orders").await.unwrap();
    cluster.append("third", &[]).await;
    cluster.client.color("orders").await.unwrap().trim(number).await.unwrap();
    functions.set_consumer("orders", consumer.start_at(number).skip_gaps()).await.unwrap();
    assert_eq!(next(&mut received).await.text.unwrap(), "third");
    let info = consumer_when(&functions, |info| info.gaps == 1).await;
    assert_has(&info.last_gap.unwrap(), &[&format!("was trimmed from {number} to {number}")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trim_of_its_tag_is_a_gap_only_above_the_start_of_a_consumer() {
    let cluster = Cluster::start().await;
    let trimmed = cluster.append("first", &["a"]).await;
    cluster.append("second", &["a"]).await;
    cluster.client.color("orders").await.unwrap().tag(Tag::new("a").unwrap()).trim(trimmed).await.unwrap();
    let (worker, mut received) = receiving(cluster.worker());
    let consumer = Consumer::new("orders", RECEIVE).tag("a");
    let functions = worker.consumer("orders", consumer.clone()).start().await.unwrap();
    assert_eq!(next(&mut received).await.text.unwrap(), "second");

    functions.remove_consumer("orders").await.unwrap();
    functions.set_consumer("orders", consumer.start_at(trimmed)).await.unwrap();
    let info = consumer_when(&functions, |info| info.problem.is_some()).await;
    assert_has(&info.problem.unwrap(), &["was trimmed", "--skip-gaps"]);
    assert_eq!(info.records, 0);
}

#[derive(Serialize, Deserialize)]
struct Report {
    limit: u128,
    tick: Option<Tick>,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_call_gets_its_key_its_input_and_its_tick() {
    const REPORT: Keyed<Report, ()> = Keyed::new("report");
    let (sender, mut reports) = unbounded_channel();
    let report = move |ctx: Ctx, report: Report| {
        _ = sender.send((ctx.key().to_owned(), report));
        async { Ok(()) }
    };
    let schedule = Schedule::with_input("* * * * * *", REPORT.key("eu"), &Report { limit: u128::MAX, tick: None });
    let schedule = schedule.unwrap().tick_field("tick");
    let served = start(|worker| worker.on(REPORT, report).schedule("each-second", schedule)).await;
    let mut times = Vec::new();
    for _ in 0..2 {
        let (key, Report { limit, tick }) = soon("a tick", reports.recv()).await.unwrap();
        let tick = tick.unwrap();
        assert_eq!((&*key, limit, &*tick.schedule, tick.time % 1000), ("eu", u128::MAX, "each-second", 0));
        times.push(tick.time);
    }
    assert_eq!(times[0] + 1000, times[1]);
    assert!(served.functions.schedules().await.unwrap()[0].last_tick >= Some(times[1]));
    has_metrics(&served.functions, &["schedule_skipped_ticks_total{schedule=\"each-second\"} 0"]).await;
}

async fn all_functions() -> Served {
    start(|worker| worker.on(ADD, add).on(TOTAL, total).on(TICK, async |_, _| Ok(())).on(RECEIVE, async |_, _| Ok(())))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_definitions_are_refused_with_a_next_step() {
    let served = all_functions().await;
    let refuses = |path: &str, valid: Value, change: Value, status, parts: &[&str]| {
        let mut body = valid;
        body.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        served.refuses(
            &format!("PUT /_/{path}"),
            &["Content-Type: application/json"],
            &body.to_string(),
            status,
            parts,
        );
    };
    let schedule = json!({"cron": "@daily", "function": "tick"});
    for (change, status, part) in [
        (json!({"cron": "61 * * * *"}), 400, "invalid cron expression '61 * * * *'"),
        (json!({"cron": "0 0 30 2 *"}), 400, "never matches"),
        (json!({"zone": "Europe/Berln"}), 400, "unknown time zone 'Europe/Berln': did you mean Europe/Berlin?"),
        (json!({"function": "tock"}), 404, "'tock'"),
        (json!({"key": "k"}), 400, "'tick' cannot be called with a key"),
        (json!({"function": "account.add", "key": "ann"}), 400, "change the schedule's key or input"),
        (json!({"input": "ann"}), 400, "is not JSON"),
        (json!({"input": "1".repeat(20_000)}), 400, "the limit is 16384"),
        (json!({"input": "5", "tick_field": "t"}), 400, "make the input a JSON object"),
        (json!({"input": "{\"t\":1}", "tick_field": "t"}), 400, "has that field already"),
        (json!({"grace_seconds": 0}), 400, "allow 1 or more"),
        (json!({"missed": "some"}), 400, "`all`, `latest`, `skip`"),
        (json!({"timezone": "UTC"}), 400, "unknown field `timezone`"),
    ] {
        refuses("schedules/s", schedule.clone(), change, status, &[part]);
    }
    refuses("schedules/a%2Fb", schedule, json!({}), 400, &["invalid schedule name 'a/b'"]);

    served.functions.set_consumer("c", Consumer::new("orders", RECEIVE)).await.unwrap();
    for (change, status, part) in [
        (json!({"color": "functions"}), 400, "the application's own color"),
        (json!({"color": "functions.functions-state"}), 400, "the application's own color"),
        (json!({"dead_letter": "functions.functions-state"}), 400, "choose another dead-letter color"),
        (json!({"color": "other"}), 409, "consumer rm c"),
        (json!({"from": "end"}), 409, "from 'beginning', and these cannot change"),
        (json!({"from": "now"}), 400, "use 'beginning', 'end' or a number"),
        (json!({"tag": "t".repeat(65)}), 400, "at most 64 bytes"),
        (json!({"batch": 0}), 400, "use 1 to 10000"),
        (json!({"max_in_flight": 10_001}), 400, "use 1 to 10000"),
        (json!({"batch": 5}), 400, "does not take an array of records"),
        (json!({"order": "tag"}), 400, "needs a keyed function"),
        (json!({"function": "total", "batch": 5}), 400, "choose the order 'tag' or 'total'"),
        (json!({"function": "total", "order": "total"}), 400, "or set a batch size"),
    ] {
        refuses("consumers/c", json!({"color": "orders", "function": "receive"}), change, status, &[part]);
    }
    served.refuses("PUT /_/tables/flexlog.calls/auto", &[], "", 400, &["invalid table name"]);
    assert_eq!(served.ask("GET /_/schedules", &[], ""), (200, json!([])));

    let folder = tempfile::tempdir().unwrap();
    let worker = Worker::local(folder.path()).schedule("nightly", Schedule::new("daily", TICK));
    assert_has(&worker.start().await.err().unwrap().to_string(), &["schedule 'nightly'", "invalid cron expression"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_sets_lists_and_removes_definitions() {
    let served = all_functions().await;
    let run = |line: &str| command(&served, line, &[], 0);
    let listing = |kind: &str| serde_json::from_str::<Value>(&run(&format!("{kind} ls --json"))).unwrap();
    for _ in 0..2 {
        let line =
            "schedule set fee --function account.add --key ann --input -1 --zone Asia/Kolkata --missed skip --grace 5m";
        let set = command(&served, line, &["--cron", "30 2 29 2 *"], 0);
        assert_has(
            &set,
            &["-> account.add/ann", "last tick none, next tick 20", "-02-29 02:30:00 IST", "0 ticks skipped"],
        );
        assert_eq!(run("schedule ls"), set);
        let set =
            run("consumer set sums --color orders --function total --batch 50 --order tag --tag eu --max-in-flight 7");
        assert_has(
            &set,
            &["orders (tag eu) -> total  order: tag, batches of 50", "PROBLEM: there is no color 'orders'"],
        );
        run("limit set tick --concurrency 10 --rate 5/m:/schedule");
    }
    assert_eq!(listing("schedule")[0]["schedule"]["grace_seconds"], 300);
    assert_eq!(listing("consumer")[0]["consumer"]["max_in_flight"], 7);
    assert_eq!(run("limit ls"), "tick  concurrency 10\ntick  rate 5 in 60 s per /schedule\n");
    assert_has(&command(&served, "limit set tick --rate 5", &[], 2), &["100/1s"]);
    assert_has(&command(&served, "limit set tick --concurrency 0", &[], 1), &["tick"]);
    assert_eq!(
        served.functions.set_limits("tock", &served.functions.limits().await.unwrap()["tick"]).await,
        Err(CallError::NoFunction("tock".to_owned()))
    );
    for (kind, name) in [("schedule", "fee"), ("consumer", "sums"), ("limit", "tick")] {
        assert_eq!(run(&format!("{kind} rm {name}")), format!("removed {name}\n"));
        assert_has(&run(&format!("{kind} rm {name}")), &["nothing to remove"]);
        assert_eq!(run(&format!("{kind} ls")), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_in_mode_auto_switches_until_its_mode_is_fixed() {
    const WRITE: Fun<i64, ()> = Fun::new("write");
    let write = async |ctx: Ctx, value| {
        for key in 0..20 {
            ctx.write(&TOTALS, &key.to_string(), &value).await?;
        }
        Ok(())
    };
    let served = start(|worker| worker.on(WRITE, write).switch_automatically(&TOTALS)).await;
    assert_eq!(command(&served, "tables", &[], 0), "totals  log-writes  auto: 0 reads, 0 writes, 0 switches\n");
    let mut value = 0;
    let write_and_check = async || {
        value += 1;
        served.functions.call(WRITE, &value).await.unwrap();
        let table = served.functions.tables().await.unwrap().remove(0);
        table.mode == Mode::LogReads && !table.switching
    };
    eventually("the switch", write_and_check).await;
    has_metrics(
        &served.functions,
        &["table_logs_reads{table=\"totals\"} 1", "table_switches_total{table=\"totals\"} 1"],
    )
    .await;
    served.functions.switch(&TOTALS, Mode::LogWrites).await.unwrap();
    assert_eq!(command(&served, "tables", &[], 0), "totals  log-writes\n");
    assert_eq!(served.functions.all(&TOTALS).await.unwrap().into_values().collect::<Vec<_>>(), [value; 20]);
    command(&served, "switch totals auto", &[], 0);
    assert_has(&command(&served, "tables", &[], 0), &["auto:", "0 switches"]);
    command(&served, "switch totals log-reads", &[], 0);
    assert_eq!(command(&served, "tables", &[], 0), "totals  log-reads\n");
}

#[test]
fn time_zones_are_bundled_for_systems_without_them() {
    assert!(jiff::tz::TimeZoneDatabase::bundled().get("Europe/Berlin").is_ok());
}
