//! The Rust program of the conformance suite in functions/conformance: an interpreter of steps that are given as JSON.
//!
//! `conformance --listen ADDRESS --data DIR` prints `ready ADDRESS`. It uses only the public API.

#![allow(clippy::print_stdout, reason = "the suite waits for this line")]

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine};
use flexlog_functions::{
    Call, Ctx, EffectError, Either, Error, Fun, Id, Keyed, Outgoing, Retry, Table, Target, Worker, first,
};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const RUN: Fun<Input, Value> = Fun::new("run");
const KEYED_RUN: Keyed<Input, Value> = Keyed::new("keyed.run");
const CONSUME: Fun<Value, ()> = Fun::new("consume");
const CONSUMED: Table<Value> = Table::new("consumed");

#[derive(Serialize, Deserialize)]
struct Input {
    /// The address that performs effects.
    report: String,
    /// The folder that records after which steps the process was already killed.
    kill: Option<PathBuf>,
    step: Value,
}

#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
enum Step {
    Value { value: Value },
    Seq { steps: Vec<Step> },
    All { steps: Vec<Step> },
    Sum { steps: Vec<Step> },
    Race { steps: Box<[Step; 2]> },
    Try { step: Box<Step> },
    Shielded { step: Box<Step> },
    Fail { message: String },
    Bug,
    Id,
    Key,
    Now,
    Random,
    Read { table: String, key: String },
    Write { table: String, key: String, step: Box<Step> },
    Delete { table: String, key: String },
    Scan { table: String, prefix: String, limit: u32, after: Option<String> },
    Call(Callee),
    Send(Callee),
    Effect { name: String, retry: Option<Policy> },
    Sleep { seconds: f64 },
    SleepUntil { step: Box<Step> },
    Promise,
    Signal { name: String },
    Receive { name: String },
    SendMessage { name: String, value: Value, step: Box<Step> },
    Append { color: String, records: Vec<Record> },
    Cancel { step: Box<Step> },
    Sync,
}

#[derive(Deserialize)]
struct Callee {
    step: Value,
    key: Option<String>,
    after: Option<f64>,
}

#[derive(Default, Deserialize)]
struct Policy {
    attempts: Option<u32>,
    first: Option<f64>,
    timeout: Option<f64>,
}

#[derive(Deserialize)]
struct Record {
    text: Option<String>,
    base64: Option<String>,
    #[serde(default)]
    tags: Vec<String>,
}

impl Step {
    /// Whether the process is killed after it.
    fn is_kill_point(&self) -> bool {
        use Step::*;
        !matches!(
            self,
            Value { .. }
                | Seq { .. }
                | All { .. }
                | Sum { .. }
                | Try { .. }
                | Shielded { .. }
                | Fail { .. }
                | Bug
                | Id
                | Key
                | Now
                | Random
        )
    }
}

/// One run or replay of a call.
#[derive(Clone)]
struct Interpreter {
    ctx: Ctx,
    report: String,
    kill: Option<PathBuf>,
    kill_points: Arc<AtomicU32>,
}

impl Interpreter {
    fn evaluate(&self, step: Step) -> BoxFuture<'_, Result<Value, Error>> {
        Box::pin(async move {
            let is_kill_point = step.is_kill_point();
            let result = self.perform(step).await;
            if is_kill_point {
                self.die_once();
            }
            result
        })
    }

    async fn perform(&self, step: Step) -> Result<Value, Error> {
        let ctx = &self.ctx;
        Ok(match step {
            Step::Value { value } => value,
            Step::Seq { steps } => self.in_order(steps).await?.into(),
            Step::All { steps } => {
                // `join_all` polls a long list in the order of its wake-ups, which a replay reproduces.
                let results = join_all(steps.into_iter().map(|step| self.evaluate(step))).await;
                results.into_iter().collect::<Result<_, _>>()?
            }
            Step::Sum { steps } => self.in_order(steps).await?.iter().filter_map(Value::as_i64).sum::<i64>().into(),
            Step::Race { steps } => {
                let [one, other] = steps.map(|step| self.racer(step));
                match first(one, other).await {
                    Either::First(result) => json!([0, result?]),
                    Either::Second(result) => json!([1, result?]),
                }
            }
            Step::Try { step } => match self.evaluate(*step).await {
                Ok(value) => json!({ "done": value }),
                Err(Error::Cancelled) => json!({ "fail": "cancelled" }),
                Err(Error::Circle) => json!({ "fail": "deadlock" }),
                Err(Error::Failed(message)) => json!({ "fail": "failed", "message": message }),
            },
            Step::Shielded { step } => Self { ctx: ctx.shielded(), ..self.clone() }.evaluate(*step).await?,
            Step::Fail { message } => return Err(Error::Failed(message)),
            Step::Bug => panic!("the suite asked for a bug"),
            Step::Id => ctx.id().to_string().into(),
            Step::Key => ctx.key().into(),
            Step::Now => json!(ctx.now().duration_since(UNIX_EPOCH).map_err(invalid)?.as_millis()),
            Step::Random => ctx.random().to_string().into(),
            Step::Read { table: name, key } => ctx.read(&table(name), &key).await?.unwrap_or_default(),
            Step::Write { table: name, key, step } => {
                let value = self.evaluate(*step).await?;
                ctx.write(&table(name), &key, &value).await?;
                value
            }
            Step::Delete { table: name, key } => ctx.delete(&table(name), &key).await?.into(),
            Step::Scan { table: name, prefix, limit, after } => {
                json!(ctx.scan(&table(name), &prefix, after.as_deref(), limit).await?)
            }
            Step::Call(callee) => self.call(callee)?.await?,
            Step::Send(callee) => self.call(callee)?.send().await?.to_string().into(),
            Step::Effect { name, retry } => {
                let request = json!({ "call": ctx.id().to_string(), "name": name });
                let report = self.report.clone();
                let effect = ctx.effect(&name, move |once| attempt(report.clone(), request.clone(), once));
                effect.retry(retry.unwrap_or_default().into_retry()?).await?
            }
            Step::Sleep { seconds } => ctx.sleep(duration(seconds)?).await?.into(),
            Step::SleepUntil { step } => {
                let millis = serde_json::from_value(self.evaluate(*step).await?).map_err(invalid)?;
                ctx.sleep_until(UNIX_EPOCH + Duration::from_millis(millis)).await?.into()
            }
            Step::Promise => ctx.promise().1.await?,
            Step::Signal { name } => ctx.signal(&name).await?,
            Step::Receive { name } => ctx.receive(&name).await?,
            Step::SendMessage { name, value, step } => {
                let id: Id = self.evaluate(*step).await?.as_str().unwrap_or_default().parse().map_err(invalid)?;
                ctx.send_message(id, &name, &value).await?.into()
            }
            Step::Append { color, records } => {
                let records: Vec<_> = records.into_iter().map(Record::into_outgoing).collect::<Result<_, _>>()?;
                ctx.append(&color, records).await?.into()
            }
            Step::Cancel { step } => {
                let id = self.evaluate(*step).await?;
                ctx.cancel(id.as_str().unwrap_or_default().parse().map_err(invalid)?).await?.into()
            }
            Step::Sync => ctx.sync().await?.into(),
        })
    }

    /// A step of a race, which is not a kill point itself.
    fn racer(&self, step: Step) -> BoxFuture<'_, Result<Value, Error>> {
        self.perform(step).boxed()
    }

    async fn in_order(&self, steps: Vec<Step>) -> Result<Vec<Value>, Error> {
        let mut values = Vec::new();
        for step in steps {
            values.push(self.evaluate(step).await?);
        }
        Ok(values)
    }

    fn call(&self, Callee { step, key, after }: Callee) -> Result<Call<Value>, Error> {
        let target = key.map_or_else(|| Target::from(RUN), |key| KEYED_RUN.key(key));
        let call = self.ctx.call(target, &Input { report: self.report.clone(), kill: self.kill.clone(), step });
        Ok(match after {
            Some(seconds) => call.after(duration(seconds)?),
            None => call,
        })
    }

    /// Kills the process, unless an earlier run of this call did so at the same point.
    fn die_once(&self) {
        let point = self.kill_points.fetch_add(1, Ordering::Relaxed) + 1;
        if let Some(folder) = &self.kill
            && File::create_new(folder.join(format!("{}-{point}", self.ctx.id()))).is_ok()
        {
            _ = Command::new("sh").args(["-c", "kill -9 $PPID"]).status();
            std::process::abort();
        }
    }
}

impl Policy {
    fn into_retry(self) -> Result<Retry, Error> {
        let default = Retry::default();
        Ok(Retry {
            tries: self.attempts.unwrap_or(default.tries),
            first: self.first.map_or(Ok(default.first), duration)?,
            timeout: self.timeout.map_or(Ok(default.timeout), duration)?,
            ..default
        })
    }
}

impl Record {
    fn into_outgoing(self) -> Result<Outgoing, Error> {
        let payload = match self.base64 {
            Some(encoded) => BASE64_STANDARD.decode(encoded).map_err(invalid)?,
            None => self.text.unwrap_or_default().into_bytes(),
        };
        Ok(self.tags.into_iter().fold(Outgoing::new(payload), Outgoing::tag))
    }
}

/// One attempt of an effect: the suite receives a line, and replies with the outcome.
async fn attempt(report: String, mut request: Value, once: String) -> Result<Value, EffectError> {
    request["once"] = once.into();
    let mut stream = BufReader::new(TcpStream::connect(report).await?);
    stream.write_all(format!("{request}\n").as_bytes()).await?;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let mut reply: Map<String, Value> = serde_json::from_str(&line)?;
    let Some(Value::String(message)) = reply.remove("fail") else {
        return Ok(reply.remove("done").unwrap_or_default());
    };
    Err(match reply.get("after").and_then(Value::as_f64) {
        _ if reply.get("final") == Some(&Value::Bool(true)) => EffectError::fatal(message),
        Some(seconds) => EffectError::retry_after(message, duration(seconds)?),
        None => EffectError::retry(message),
    })
}

/// A `Table` needs a static name. The process is short-lived, so the leak does not matter.
fn table(name: String) -> Table<Value> {
    Table::new(name.leak())
}

/// A negative time counts as none.
fn duration(seconds: f64) -> Result<Duration, Error> {
    Duration::try_from_secs_f64(seconds.max(0.0)).map_err(invalid)
}

fn invalid(why: impl std::fmt::Display) -> Error {
    Error::failed(format!("invalid step: {why}"))
}

async fn run(ctx: Ctx, Input { report, kill, step }: Input) -> Result<Value, Error> {
    let step = serde_json::from_value(step).map_err(invalid)?;
    Interpreter { ctx, report, kill, kill_points: Arc::default() }.evaluate(step).await
}

async fn consume(ctx: Ctx, record: Value) -> Result<(), Error> {
    ctx.write(&CONSUMED, &record["number"].to_string(), &record).await
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let words: Vec<String> = std::env::args().collect();
    let option = |name: &str| {
        let value = words.iter().skip_while(|word| *word != name).nth(1);
        value.ok_or_else(|| Error::failed("usage: conformance --listen ADDRESS --data DIR"))
    };
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let worker = Worker::local(option("--data")?).on(RUN, run).on(KEYED_RUN, run).on(CONSUME, consume);
    worker.serve_and(option("--listen")?, |address| println!("ready {address}")).await
}
