//! `flexlog append`: records in, numbers out, in the order of the input. What the input may be is in the module `source`.

use std::collections::VecDeque;
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::Args;
use flexlog_client::{AppendError, Client, Log, Pending, Status};
use flexlog_protocol::api::ShardStatus;
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::{Condition, Record, SeqNum, Tag};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::lines::{Lines, sentence};
use super::output::Output;
use super::source::{Form, Input, Source};
use super::{Common, Stop, at_once, number, tags};

/// Arguments of `flexlog append`.
#[derive(Args)]
pub(crate) struct AppendArgs {
    /// The color; it is created if there is none of this name.
    color: String,
    /// Read from this file instead of standard input.
    #[arg(long, value_name = "F")]
    file: Option<PathBuf>,
    /// Append the whole input as one record, byte for byte: `read --raw` gives it back. Without this each line is a record: it
    /// ends with LF, or with CRLF if the first ones do, and UTF-16 is stored as UTF-8. With --json, what `read --json` printed
    /// becomes the same records again, with their tags; other lines stay as they are.
    #[arg(long)]
    raw: bool,
    /// Fail if the color does not exist.
    #[arg(long)]
    no_create: bool,
    /// Give every record this tag; up to 8 times.
    #[arg(long = "tag", value_name = "TAG", value_parser = tags::new)]
    tags: Vec<Tag>,
    #[command(flatten)]
    only: Only,
    #[command(flatten)]
    common: Common,
}

/// What must be so. The whole input is one append then: all of it, or nothing.
#[derive(Args)]
#[group(multiple = false)]
struct Only {
    /// Append only if N is the number of the last record with this tag.
    #[arg(long, value_name = "TAG=N", value_parser = if_last)]
    if_last: Option<Condition>,
    /// Append only if no record has had this tag.
    #[arg(long, value_name = "TAG", value_parser = if_none)]
    if_none: Option<Condition>,
    /// Append only if the color's next number is N.
    #[arg(long, value_name = "N", value_parser = if_tail)]
    if_tail: Option<Condition>,
}

fn if_last(text: &str) -> Result<Condition, String> {
    // A tag may have the sign in it, a number has not.
    let (name, last) =
        text.rsplit_once('=').ok_or("write the tag and the number of its last record: TAG=epoch.counter")?;
    Ok(Condition::Tag { tag: tags::known(name)?, last: Some(number(last)?) })
}

fn if_none(text: &str) -> Result<Condition, String> {
    Ok(Condition::Tag { tag: tags::known(text)?, last: None })
}

fn if_tail(text: &str) -> Result<Condition, String> {
    number(text).map(Condition::Tail)
}

pub(crate) async fn run(args: AppendArgs) -> Result<(), Stop> {
    let source = Source::open(args.file.as_deref())?;
    let client = args.common.connect().await?;
    let result = append(&client, source, &args).await;
    // Also after an error: a session that is left open takes up a place at its shard.
    client.close().await;
    result
}

async fn append(client: &Client, source: Source, args: &AppendArgs) -> Result<(), Stop> {
    let found = match client.existing_color(&args.color).await {
        Ok(log) => Some(log),
        Err(error) if error.is_no_such_color() && !args.no_create => None,
        Err(error) => return Err(error.into()),
    };
    let form = if args.raw { Form::Bytes } else { Form::Lines { take_back: args.common.json } };
    let mut tags = Vec::new();
    for tag in &args.tags {
        tags.push(tags::of(found.as_ref(), tag.clone()).await?);
    }
    let mut input = source.read(form, tags);
    // What cannot be appended leaves no color behind.
    let condition = args.only.if_last.as_ref().or(args.only.if_none.as_ref()).or(args.only.if_tail.as_ref());
    let records = if condition.is_some() { one_append(&mut input).await? } else { Vec::new() };
    let log = match found {
        Some(log) => log,
        None => {
            input.peek().await?;
            let status = client.status().await?;
            if let Some(condition) = condition.filter(|it| !records.is_empty() && !may_hold_anew(it, &status)) {
                return refused(&args.color, condition, None, args.common.output());
            }
            if is_full(&status) {
                return Err(AppendError::Full { color: args.color.clone(), address: client.address() }.into());
            }
            client.color(&args.color).await?
        }
    };
    if let Some(mut condition) = condition.cloned() {
        if let Condition::Tag { tag, .. } = &mut condition {
            *tag = tags::of(Some(&log), tag.clone()).await?;
        }
        return append_if(&log, &args.color, records, &condition, args.common.output()).await;
    }
    let mut numbers = Numbers::new(args.common.output());
    let result = append_all(&log, &mut input, &mut numbers).await;
    // What was appended before something went wrong is in the log, so its numbers are told.
    let drained = numbers.drain().await;
    numbers.bar.finish_and_clear();
    let lines = &numbers.lines;
    match (result.and(drained), lines.trouble(&args.color)) {
        (Ok(()) | Err(Stop::Failed(_)), Some(trouble)) => Err(Stop::Failed(trouble)),
        (Err(Stop::Failed(why)), None) if !args.raw => {
            Err(Stop::Failed(format!("{} {}", sentence(&why), lines.where_to_go_on(&args.color))))
        }
        (result, _) => result,
    }
}

/// All records, if they can be one append.
async fn one_append(input: &mut Input) -> Result<Vec<Record>, Stop> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    while let Some(batch) = input.next().await? {
        bytes += batch.iter().map(Record::encoded_len).sum::<usize>();
        records.extend(batch);
        if records.len() > MAX_RECORDS_PER_TOKEN || bytes > MAX_TOKEN_BYTES {
            return Err(Stop::Failed(format!(
                "with a condition the input is one append, and that may have {MAX_RECORDS_PER_TOKEN} records and \
                 {MAX_TOKEN_BYTES} bytes: nothing was appended"
            )));
        }
    }
    Ok(records)
}

/// Appends all records as one, if the condition holds.
async fn append_if(
    log: &Log,
    color: &str,
    records: Vec<Record>,
    condition: &Condition,
    mut output: Output,
) -> Result<(), Stop> {
    if records.is_empty() {
        return Ok(());
    }
    let count = records.len() as u32;
    match log.submit_if(records, condition.clone()).await?.await {
        Ok(first) => {
            (0..count).filter_map(|at| first.plus(at)).try_for_each(|number| print(&mut output, number))?;
            output.flush()
        }
        Err(AppendError::ConditionFailed { last, .. }) => refused(color, condition, last, output),
        Err(error) => Err(error.into()),
    }
}

/// Whether no shard takes appends, as far as one process knows.
fn is_full(status: &Status) -> bool {
    let is_full = |shard: &&ShardStatus| !shard.replicas.is_empty() && shard.replicas.iter().all(|it| it.full);
    status.shards.iter().filter(is_full).count() >= status.tree.shards.len().max(1)
}

/// Whether a condition may hold for a color that is not there yet: its numbers begin with the epoch of some position.
fn may_hold_anew(condition: &Condition, status: &Status) -> bool {
    match condition {
        Condition::Tag { last, .. } => last.is_none(),
        Condition::Tail(tail) => status.tree.positions.iter().any(|position| *tail == SeqNum::first_of(position.epoch)),
        Condition::Decided(_) => true,
    }
}

/// Says what a condition met in place of what it asks for, and how to go on.
fn refused(color: &str, condition: &Condition, met: Option<SeqNum>, output: Output) -> Result<(), Stop> {
    if output.is_json() {
        output.result(&json!({ "condition_failed": true, "met": met.map(|met| met.to_string()) }), [])?;
        return Err(Stop::Told);
    }
    let or_none = |number: Option<SeqNum>| number.map_or_else(|| "none".to_owned(), |number| number.to_string());
    let (what, asked, how) = match condition {
        Condition::Tag { tag, last } => {
            let how = met.map_or_else(|| "with --if-none TAG".to_owned(), |met| format!("with --if-last TAG={met}"));
            (format!("last record of {color} tagged '{}'", String::from_utf8_lossy(tag.as_bytes())), *last, how)
        }
        Condition::Tail(tail) => {
            let how = met.map_or_else(|| "without a condition".to_owned(), |met| format!("with --if-tail {met}"));
            (format!("next number of {color}"), Some(*tail), how)
        }
        Condition::Decided(_) => return Err(Stop::Failed(format!("{color} did not take the append"))),
    };
    let (is, not) = (or_none(met), or_none(asked));
    Err(Stop::Failed(format!(
        "nothing was appended: the {what} is {is}, not {not}. See what came since, then append {how}"
    )))
}

fn print(output: &mut Output, number: SeqNum) -> Result<(), Stop> {
    match output.is_json() {
        true => output.object(&json!({ "number": number.to_string() })),
        false => output.line(&number.to_string()),
    }
}

async fn append_all(log: &Log, input: &mut Input, numbers: &mut Numbers) -> Result<(), Stop> {
    while !numbers.lines.have_failed() {
        let batch = tokio::select! {
            biased;
            batch = input.next() => batch?,
            // A slow input must not keep back numbers that are known.
            printed = numbers.next(), if !numbers.pending.is_empty() => printed.map(|()| Some(Vec::new()))?,
        };
        let Some(batch) = batch else { break };
        for record in batch {
            match log.submit(record).await {
                Ok(pending) => numbers.pending.push_back(pending),
                Err(error) => {
                    numbers.not_taken = Some(error);
                    return Ok(());
                }
            }
        }
        numbers.ready()?;
    }
    Ok(())
}

/// Appends under way, and where their numbers go.
struct Numbers {
    pending: VecDeque<Pending>,
    /// Why the line behind these did not get under way.
    not_taken: Option<AppendError>,
    lines: Lines,
    output: Output,
    bar: ProgressBar,
}

impl Numbers {
    fn new(output: Output) -> Self {
        // A bar beside numbers on the same terminal would only be in their way.
        let is_shown = io::stderr().is_terminal() && !io::stdout().is_terminal();
        let bar = if is_shown { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
        if let Ok(style) = ProgressStyle::with_template("{spinner} {human_pos} records, {per_sec}, {elapsed}") {
            bar.set_style(style);
        }
        Self { pending: VecDeque::new(), not_taken: None, lines: Lines::default(), output, bar }
    }

    /// Waits for the oldest append, and prints its number.
    async fn next(&mut self) -> Result<(), Stop> {
        let Some(pending) = self.pending.front_mut() else { return Ok(()) };
        let number = pending.await;
        self.print(number)
    }

    /// Prints the number of the oldest append, which is done.
    fn print(&mut self, number: Result<SeqNum, AppendError>) -> Result<(), Stop> {
        self.pending.pop_front();
        self.lines.add(number.clone());
        let Ok(number) = number else { return Ok(()) };
        self.bar.inc(1);
        print(&mut self.output, number)
    }

    /// Prints the numbers that are known, without waiting for more.
    fn ready(&mut self) -> Result<(), Stop> {
        while let Some(number) = self.pending.front_mut().and_then(at_once) {
            self.print(number)?;
        }
        self.output.flush()
    }

    /// Waits for all, and prints the numbers of those that are in.
    async fn drain(&mut self) -> Result<(), Stop> {
        let mut result = Ok(());
        while result.is_ok() && !self.pending.is_empty() {
            result = self.next().await;
        }
        if let Some(error) = self.not_taken.take() {
            self.lines.add(Err(error));
        }
        result.and(self.output.flush())
    }
}
