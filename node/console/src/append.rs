//! `flexlog append`: appends records, and prints their numbers in input order. The module `source` parses the input.

use std::collections::{HashMap, VecDeque};
use std::io::{self, IsTerminal};
use std::iter::Peekable;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flexlog_client::{AppendError, Client, Log, Pending, Status};
use flexlog_protocol::api::ShardStatus;
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES, TOKEN_WINDOW};
use flexlog_protocol::{Condition, Record, SeqNum, Tag};
use serde_json::json;

use super::lines::{Lines, sentence};
use super::output::Output;
use super::printed::Header;
use super::progress::Progress;
use super::source::{Additions, Form, Input, Item, KeyArgs, Keys, LineFormat, Source};
use super::{CONNECT_TIMEOUT, Common, Running, Stop, amount, at_once, number, suggest, tags};

/// The number of colors that are cached; others are looked up again.
const MAX_KNOWN_COLORS: usize = 4096;
/// The maximum lines and bytes in one append.
const MAX_GROUP_LINES: usize = 64;
const MAX_GROUP_BYTES: u64 = 64 << 10;

/// Arguments of `flexlog append`.
#[derive(Args)]
pub struct AppendArgs {
    /// The color, which is created if it does not exist. Optional with `--input json` if the lines name their colors,
    /// as in the output of `tail --json --names`.
    #[arg(required_unless_present = "input", required_if_eq_any = [("input", "bytes"), ("input", "text")])]
    color: Option<String>,
    /// Read from this file instead of standard input.
    #[arg(long, value_name = "F")]
    file: Option<PathBuf>,
    /// Append the whole input as one record, byte for byte, instead of one record per line.
    #[arg(long, requires = "color")]
    raw: bool,
    /// How lines become records. The default is text, with a note for each kind of conversion.
    #[arg(long, value_enum, value_name = "FORMAT", ignore_case = true, conflicts_with = "raw")]
    input: Option<LineFormat>,
    /// Fail if the color does not exist.
    #[arg(long)]
    no_create: bool,
    /// Add this tag to every record; may be repeated up to 64 times.
    #[arg(long = "tag", value_name = "TAG", value_parser = tags::known)]
    tags: Vec<Tag>,
    /// Add this header to every record; may be repeated, even with the same name.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<Header>,
    #[command(flatten)]
    keys: KeyArgs,
    /// Do not print the record numbers.
    #[arg(long, short)]
    quiet: bool,
    /// Hide the progress bar. A long append shows one on a terminal, unless its numbers are printed there.
    #[arg(long)]
    no_progress: bool,
    /// How long a record may wait for the cluster, for example during a restart.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = |text: &str| amount::wait(text, 86_400))]
    timeout: Duration,
    #[command(flatten)]
    only: Only,
    #[command(flatten)]
    common: Common,
}

/// What must be so. The whole input is one append then: all of it, or nothing.
#[derive(Args)]
#[group(multiple = false, requires = "color")]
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

fn header(text: &str) -> Result<Header, String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), Some(value.into()))),
        _ => Err("write the header's name and its value: NAME=VALUE".to_owned()),
    }
}

fn if_last(text: &str) -> Result<Condition, String> {
    // A tag may contain `=`, but a number cannot.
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

/// Runs `flexlog append`.
pub fn run(args: AppendArgs) -> Running {
    Box::pin(append_command(args))
}

async fn append_command(args: AppendArgs) -> Result<(), Stop> {
    let source = Source::open(args.file.as_deref())?;
    let builder = args.common.builder(CONNECT_TIMEOUT)?.append_timeout(args.timeout);
    let client = args.common.connect_with(builder).await?;
    let result = append(&client, source, &args).await;
    // Also after an error: an open session occupies a slot at its shard.
    client.close().await;
    result
}

async fn append(client: &Client, source: Source, args: &AppendArgs) -> Result<(), Stop> {
    let mut colors = Colors { client, may_create: !args.no_create, given: None, named: HashMap::new() };
    let found = match &args.color {
        Some(color) => colors.find(color).await?,
        None => None,
    };
    let form = match args.input {
        Some(format) => Form::Lines(format),
        None if args.raw => Form::Whole,
        None => Form::Default,
    };
    for tag in &args.tags {
        tags::check_for_append(found.as_ref(), tag).await?;
    }
    // A bar would overwrite numbers and typed input on the same terminal.
    let is_alone = (args.quiet || !io::stdout().is_terminal()) && !source.is_terminal;
    let (has_bar, size) = (!args.no_progress && io::stderr().is_terminal() && is_alone, source.size);
    let keys = Keys::new(&args.keys, found.as_ref()).await?;
    let mut input = source.read(form, Additions { tags: args.tags.clone(), headers: args.headers.clone(), keys });
    let mut numbers = Numbers::new(args);
    if let Some(color) = &args.color {
        // Invalid input must not create a color.
        let condition = args.only.if_last.as_ref().or(args.only.if_none.as_ref()).or(args.only.if_tail.as_ref());
        let records = if condition.is_some() { one_append(&mut input).await? } else { Vec::new() };
        let conditions = match condition {
            Some(condition) => tags::conditions(found.as_ref(), condition, &args.tags).await?,
            None => Vec::new(),
        };
        let log = match found {
            Some(log) => log,
            None => {
                input.peek().await?;
                let status = client.status().await?;
                if let Some(condition) = condition.filter(|it| !records.is_empty() && !may_hold_anew(it, &status)) {
                    return refused(color, condition, None, numbers.output);
                }
                suggest::before_creating(client, color).await;
                colors.create(color, &status).await?
            }
        };
        if let Some(condition) = condition {
            return append_if(&log, color, records, condition, &conditions, numbers).await;
        }
        colors.given = Some(log);
    }
    let bar = numbers.progress.clone().draw(size);
    let all = async {
        let result = append_all(&mut colors, &mut input, &mut numbers).await;
        // Records appended before a failure are in the log, so print their numbers.
        result.and(numbers.drain().await)
    };
    let result = tokio::select! {
        result = all => result,
        never = bar, if has_bar => match never {},
    };
    let (lines, color) = (&numbers.lines, args.color.as_deref());
    match (result, lines.trouble(color)) {
        (Ok(()) | Err(Stop::Failed(_)), Some(trouble)) => Err(Stop::Failed(trouble)),
        (Err(Stop::Failed(why)), None) if !args.raw => {
            Err(Stop::Failed(format!("{} {}", sentence(&why), lines.where_to_go_on(color))))
        }
        (result, _) => result,
    }
}

/// Where records go.
struct Colors<'a> {
    client: &'a Client,
    may_create: bool,
    /// The color on the command line. It takes all records, whatever their lines name.
    given: Option<Log>,
    named: HashMap<String, Log>,
}

impl Colors<'_> {
    /// `None` if the color does not exist yet.
    async fn find(&self, name: &str) -> Result<Option<Log>, Stop> {
        match self.client.existing_color(name).await {
            Err(error) if error.is_no_such_color() && self.may_create => Ok(None),
            found => suggest::if_missing(self.client, name, found).await.map(Some),
        }
    }

    async fn create(&self, name: &str, status: &Status) -> Result<Log, Stop> {
        if is_full(status) {
            return Err(AppendError::Full { color: name.to_owned(), address: self.client.address() }.into());
        }
        Ok(self.client.color(name).await?)
    }

    async fn of(&mut self, item: &Item) -> Result<Log, Stop> {
        if let Some(log) = self.given.as_ref().or_else(|| self.named.get(item.color.as_ref()?)) {
            return Ok(log.clone());
        }
        let Some(name) = &item.color else {
            return Err(Stop::Failed(format!(
                "line {} is not a JSON record that names its color: write `flexlog append COLOR`, or print the \
                 records with --names",
                item.line
            )));
        };
        let log = match self.find(name).await? {
            Some(log) => log,
            None => self.create(name, &self.client.status().await?).await?,
        };
        if self.named.len() == MAX_KNOWN_COLORS {
            self.named.clear();
        }
        self.named.insert(name.clone(), log.clone());
        Ok(log)
    }
}

/// All records, if they can be one append.
async fn one_append(input: &mut Input) -> Result<Vec<Record>, Stop> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    while let Some(batch) = input.next().await? {
        bytes += batch.iter().map(|item| item.record.encoded_len()).sum::<usize>();
        records.extend(batch.into_iter().map(|item| item.record));
        if records.len() > MAX_RECORDS_PER_TOKEN || bytes > MAX_TOKEN_BYTES {
            return Err(Stop::Failed(format!(
                "a conditional append is limited to {MAX_RECORDS_PER_TOKEN} records and {MAX_TOKEN_BYTES} bytes, so \
                 nothing was appended: split the input, or omit the condition"
            )));
        }
    }
    Ok(records)
}

/// Appends all records as one, if `conditions` hold. A failure is reported in terms of the `typed` condition.
async fn append_if(
    log: &Log,
    color: &str,
    records: Vec<Record>,
    typed: &Condition,
    conditions: &[Condition],
    mut numbers: Numbers,
) -> Result<(), Stop> {
    if records.is_empty() {
        return Ok(());
    }
    let count = records.len() as u32;
    match log.append_batch_if(records, conditions).await {
        Ok(appended) => {
            (0..count).filter_map(|at| appended.start.plus(at)).try_for_each(|number| numbers.print(number, None))?;
            numbers.output.flush()
        }
        Err(AppendError::ConditionFailed { last, .. }) => refused(color, typed, last, numbers.output),
        Err(error) => Err(error.into()),
    }
}

/// Whether no shard takes appends, as far as one process knows.
fn is_full(status: &Status) -> bool {
    let is_full = |shard: &&ShardStatus| !shard.replicas.is_empty() && shard.replicas.iter().all(|it| it.full);
    status.shards.iter().filter(is_full).count() >= status.tree.shards.len().max(1)
}

/// Whether a condition may hold for a new color, whose numbers begin with the epoch of some position.
fn may_hold_anew(condition: &Condition, status: &Status) -> bool {
    match condition {
        Condition::Tag { last, .. } => last.is_none(),
        Condition::Tail(tail) => status.tree.positions.iter().any(|position| *tail == SeqNum::first_of(position.epoch)),
        Condition::Decided(_) => true,
    }
}

/// Reports a false condition: the actual number, and how to retry.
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
        Condition::Decided(_) => {
            return Err(Stop::Failed(format!("nothing was appended to {color}: its condition is false")));
        }
    };
    let (is, not) = (or_none(met), or_none(asked));
    Err(Stop::Failed(format!(
        "nothing was appended: the {what} is {is}, not {not}. Read the newer records, then append {how}"
    )))
}

async fn append_all(colors: &mut Colors<'_>, input: &mut Input, numbers: &mut Numbers) -> Result<(), Stop> {
    while !numbers.lines.have_failed() {
        let batch = tokio::select! {
            biased;
            batch = input.next() => batch?,
            // Slow input must not delay the output of known numbers.
            printed = numbers.next(), if !numbers.pending.is_empty() => printed.map(|()| Some(Vec::new()))?,
        };
        let Some(batch) = batch else { break };
        let mut items = batch.into_iter().peekable();
        while let Some(first) = items.next() {
            let log = colors.of(&first).await?;
            let color = first.color.clone().filter(|_| colors.given.is_none());
            let group = group_from(first, &mut items, !log.color().is_wide());
            while numbers.in_flight.len() + group.len() > TOKEN_WINDOW as usize {
                numbers.next().await?;
            }
            // Lines after a failed one would leave a gap.
            if numbers.lines.have_failed() {
                return Ok(());
            }
            let lines: Vec<_> = group.iter().map(|item| (item.line, item.bytes)).collect();
            lines.iter().for_each(|_| numbers.progress.sent());
            match log.submit_merged(group.into_iter().map(|item| item.record).collect()).await {
                Ok(pending) => {
                    numbers.pending.push_back(Sent { pending, color, records: lines.len() });
                    numbers.in_flight.extend(lines);
                }
                Err(error) => {
                    numbers.not_taken = Some((lines[0].0, error));
                    return Ok(());
                }
            }
        }
        numbers.ready()?;
    }
    Ok(())
}

/// The lines that are appended together with `first`. Those with tags go alone, since a tag can get a record refused,
/// and so do traced ones. `may_group` is false for a wide color, whose lines go to its shards in turn.
fn group_from(first: Item, rest: &mut Peekable<impl Iterator<Item = Item>>, may_group: bool) -> Vec<Item> {
    let is_plain = |item: &Item| may_group && item.record.tags().is_empty() && item.record.trace_context().is_none();
    // Headers from the command line are not part of the input.
    let size = |item: &Item| item.bytes.max(item.record.read_len() as u64);
    let mut bytes = size(&first);
    let mut group = vec![first];
    while group.len() < MAX_GROUP_LINES
        && is_plain(&group[0])
        && let Some(next) =
            rest.next_if(|next| is_plain(next) && next.color == group[0].color && bytes + size(next) <= MAX_GROUP_BYTES)
    {
        bytes += size(&next);
        group.push(next);
    }
    group
}

/// The append of consecutive [`Item`]s, in flight.
struct Sent {
    pending: Pending,
    /// `None` where it goes to the color on the command line.
    color: Option<String>,
    records: usize,
}

/// The appends in flight, and the output for their numbers.
struct Numbers {
    pending: VecDeque<Sent>,
    /// The number and the size of each of their lines.
    in_flight: VecDeque<(u64, u64)>,
    /// The line after these, and why it was not sent.
    not_taken: Option<(u64, AppendError)>,
    lines: Lines,
    output: Output,
    is_quiet: bool,
    progress: Progress,
}

impl Numbers {
    fn new(args: &AppendArgs) -> Self {
        Self {
            pending: VecDeque::new(),
            in_flight: VecDeque::new(),
            not_taken: None,
            lines: Lines::default(),
            output: args.common.output(),
            is_quiet: args.quiet,
            progress: Progress::default(),
        }
    }

    /// Waits for the oldest append, and prints its number.
    async fn next(&mut self) -> Result<(), Stop> {
        let Some(sent) = self.pending.front_mut() else { return Ok(()) };
        let outcome = (&mut sent.pending).await;
        self.done(outcome)
    }

    /// Handles the outcome of the oldest append.
    fn done(&mut self, outcome: Result<SeqNum, AppendError>) -> Result<(), Stop> {
        let Some(Sent { color, records, .. }) = self.pending.pop_front() else { return Ok(()) };
        let mut printed = Ok(());
        for offset in 0..records as u32 {
            let Some((line, bytes)) = self.in_flight.pop_front() else { break };
            let outcome = outcome.clone().map(|first| first.plus(offset).unwrap_or(first));
            if let Ok(number) = outcome {
                self.progress.answered(bytes);
                printed = printed.and_then(|()| self.print(number, color.as_deref()));
            }
            self.lines.add(line, outcome);
        }
        printed
    }

    fn print(&mut self, number: SeqNum, color: Option<&str>) -> Result<(), Stop> {
        match (self.output.is_json(), color) {
            _ if self.is_quiet => Ok(()),
            (true, Some(color)) => self.output.object(&json!({ "color": color, "number": number.to_string() })),
            (true, None) => self.output.object(&json!({ "number": number.to_string() })),
            (false, _) => self.output.line(&number.to_string()),
        }
    }

    /// Prints the numbers that are known, without waiting for more.
    fn ready(&mut self) -> Result<(), Stop> {
        while let Some(outcome) = self.pending.front_mut().and_then(|sent| at_once(&mut sent.pending)) {
            self.done(outcome)?;
        }
        self.output.flush()
    }

    /// Waits for all appends, and prints the numbers of those that succeeded.
    async fn drain(&mut self) -> Result<(), Stop> {
        let mut result = Ok(());
        while result.is_ok() && !self.pending.is_empty() {
            result = self.next().await;
        }
        if let Some((line, error)) = self.not_taken.take() {
            self.lines.add(line, Err(error));
        }
        result.and(self.output.flush())
    }
}
