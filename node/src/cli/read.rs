//! `flexlog read` and `flexlog tail`.

mod last;

use std::pin::pin;

use clap::Args;
use flexlog_client::{Event, Log, NextOutcome, PrevOutcome, ReadError, ReadOutcome, Tagged};
use flexlog_protocol::{SeqNum, Tag};
use serde_json::json;

use self::last::Last;
use super::moment::{self, Moment};
use super::output::Output;
use super::{Common, Stop, amount, at_once, note, number, tags};

/// Arguments of `flexlog read`.
#[derive(Args)]
pub(crate) struct ReadArgs {
    /// The color.
    color: String,
    /// The number of one record, epoch.counter; all records are printed without it.
    #[arg(value_parser = number, allow_negative_numbers = true, conflicts_with_all = ["from", "to", "limit", "tag"])]
    number: Option<SeqNum>,
    /// Print every record from this number on.
    #[arg(long, value_name = "N", value_parser = number)]
    from: Option<SeqNum>,
    /// Stop behind this number.
    #[arg(long, value_name = "N", value_parser = number)]
    to: Option<SeqNum>,
    /// Stop after this many records.
    #[arg(long, value_name = "K", value_parser = amount::within::<u64>(0, u64::MAX))]
    limit: Option<u64>,
    /// Print only records with this tag.
    #[arg(long, value_name = "TAG", value_parser = tags::known)]
    tag: Option<Tag>,
    /// Print each record's number and a tab before it.
    #[arg(long)]
    numbers: bool,
    /// Print the bytes of the records alone, without a newline behind each: a file that was appended with --raw comes out as
    /// it went in.
    #[arg(long, conflicts_with_all = ["numbers", "json"])]
    raw: bool,
    #[command(flatten)]
    common: Common,
}

/// Arguments of `flexlog tail`.
#[derive(Args)]
pub(crate) struct TailArgs {
    /// The color.
    color: String,
    /// Start at this number instead of near the end.
    #[arg(long, value_name = "N", value_parser = number, conflicts_with_all = ["last", "since", "now"])]
    from: Option<SeqNum>,
    /// Start with what was appended after this time: 10m (ago), 2026-01-31 12:00 in this machine's time zone,
    /// 2026-01-31T12:00:00Z, or seconds since 1970. Some from up to a tenth earlier may come too.
    #[arg(long, value_name = "TIME", value_parser = moment::past, conflicts_with_all = ["last", "now"])]
    since: Option<Moment>,
    /// Print only what is appended from now on, until interrupted.
    #[arg(long, conflicts_with = "last")]
    now: bool,
    /// Print only records with this tag.
    #[arg(long, value_name = "TAG", value_parser = tags::known)]
    tag: Option<Tag>,
    /// Print each record's number and a tab before it.
    #[arg(long)]
    numbers: bool,
    /// How many of the last records to print.
    #[arg(long, value_name = "K", default_value_t = 10, value_parser = amount::within::<u64>(0, u64::MAX))]
    last: u64,
    /// Go on with the records that come, until interrupted.
    #[arg(long)]
    follow: bool,
    #[command(flatten)]
    common: Common,
}

/// A color, or the records of it that have a tag.
struct Stream {
    log: Log,
    tagged: Option<Tagged>,
}

impl Stream {
    async fn open(common: &Common, color: &str, tag: Option<Tag>) -> Result<Self, Stop> {
        let log = common.connect().await?.existing_color(color).await?;
        let tagged = match tag {
            Some(tag) => Some(log.tag(tags::of(Some(&log), tag).await?)),
            None => None,
        };
        Ok(Self { log, tagged })
    }

    async fn read_prev(&self, upto: SeqNum) -> Result<PrevOutcome, ReadError> {
        match &self.tagged {
            None => self.log.read_prev(upto).await,
            Some(tagged) => tagged.read_prev(upto).await,
        }
    }
}

pub(crate) async fn run_read(args: ReadArgs) -> Result<(), Stop> {
    let stream = Stream::open(&args.common, &args.color, args.tag).await?;
    let mut output = args.common.output().with_numbers(args.numbers).with_raw(args.raw);
    if let Some(number) = args.number {
        read_one(&stream.log, &args.color, number, &mut output).await?;
    } else {
        let tail = stream.log.tail().await?;
        // What is asked for by number may be about to come; everything else ends where the color ends now.
        let end = args.to.map_or(tail, |to| tail.min(to.above()));
        let span = Span { from: args.from.unwrap_or(SeqNum::MIN), end: Some(end), limit: args.limit };
        span.walk(&stream, |event| print(&mut output, &args.color, event)).await?;
    }
    output.flush()
}

async fn read_one(log: &Log, color: &str, number: SeqNum, output: &mut Output) -> Result<(), Stop> {
    Err(Stop::Failed(match log.read(number).await? {
        ReadOutcome::Record(record) => return output.record(number, &record),
        ReadOutcome::Hole => {
            format!("{color} has no record at {number}: the number was given up, or is behind the end of its epoch")
        }
        ReadOutcome::Trimmed { point } => {
            format!("{number} of {color} is Trimmed, with all up to {point}: read on with `--from {}`", point.above())
        }
        ReadOutcome::NotYet { tail } => format!("{color} has no record at {number} yet: its next number is {tail}"),
    }))
}

pub(crate) async fn run_tail(args: TailArgs) -> Result<(), Stop> {
    if let Some(read_as) = args.since.as_ref().and_then(|since| since.read_as.as_ref()) {
        note(&format!("since {read_as}"));
    }
    let stream = Stream::open(&args.common, &args.color, args.tag).await?;
    let mut output = args.common.output().with_numbers(args.numbers);
    let tail = stream.log.tail().await?;
    let from = match (args.from, args.since) {
        (Some(from), _) => from,
        (None, Some(since)) => stream.log.since(since.time).await?,
        (None, None) if args.now => tail,
        (None, None) => Last::find(&stream, args.last, tail).await?.print(tail, &mut output)?,
    };
    let span = Span { from, end: (!args.follow && !args.now).then_some(tail), limit: None };
    span.walk(&stream, |event| print(&mut output, &args.color, event)).await?;
    output.flush()
}

fn print(output: &mut Output, color: &str, event: Event) -> Result<(), Stop> {
    match event {
        Event::Record { number, record } => output.record(number, &record)?,
        Event::Trimmed { point } if output.is_json() => output.object(&json!({ "trimmed": point.to_string() }))?,
        Event::Trimmed { point } => note(&format!("{color}: all up to {point} is Trimmed; going on behind it")),
        Event::Progress { .. } => output.flush()?,
    }
    Ok(())
}

/// Records to read.
struct Span {
    from: SeqNum,
    /// Exclusive; without it, never.
    end: Option<SeqNum>,
    limit: Option<u64>,
}

impl Span {
    /// Visits the records and trim points in their order; [`Event::Progress`] comes before each wait for more.
    async fn walk(self, stream: &Stream, mut visit: impl FnMut(Event) -> Result<(), Stop>) -> Result<(), Stop> {
        let is_over = |next: SeqNum| self.end.is_some_and(|end| next >= end);
        let (mut next, mut left) = (self.from, self.limit.unwrap_or(u64::MAX));
        if left == 0 || is_over(next) {
            return Ok(());
        }
        let mut subscription = match &stream.tagged {
            None => stream.log.subscribe(next),
            Some(tagged) => tagged.subscribe(next),
        };
        // A subscription to a sub-stream brings many records at once, but does not say at once that no more are below the end:
        // so whenever it has nothing at hand, the next record is asked for.
        let polled = stream.tagged.as_ref().filter(|_| self.end.is_some());
        while left > 0 && !is_over(next) {
            let at_hand = at_once(&mut pin!(subscription.next()));
            let event = match (at_hand, polled) {
                (Some(Some(event)), _) => event?,
                (_, Some(tagged)) => match tagged.read_next(next).await? {
                    NextOutcome::Record { number, record } => Event::Record { number, record },
                    NextOutcome::Trimmed { point } => Event::Trimmed { point },
                    NextOutcome::NotYet { .. } => break,
                },
                (Some(None), None) => break,
                (None, None) => {
                    visit(Event::Progress { upto: next })?;
                    let Some(event) = subscription.next().await else { break };
                    event?
                }
            };
            next = match event {
                // What was asked for comes by the subscription too.
                Event::Record { number, .. } | Event::Trimmed { point: number }
                    if polled.is_some() && number < next =>
                {
                    next
                }
                Event::Record { number, .. } if is_over(number) => break,
                Event::Record { number, .. } | Event::Trimmed { point: number } => {
                    left -= u64::from(matches!(event, Event::Record { .. }));
                    visit(event)?;
                    number.above()
                }
                Event::Progress { upto } => next.max(upto),
            };
        }
        Ok(())
    }
}
