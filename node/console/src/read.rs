//! `flexlog read`, and what `flexlog tail` shares with it.

mod follow;
mod last;
mod table;
mod tail;
mod waiting;

use std::cell::Cell;
use std::pin::pin;

use clap::Args;
use flexlog_client::{Client, Event, Log, NextOutcome, PrevOutcome, ReadError, ReadOutcome, Subscription, Tagged};
use flexlog_protocol::{SeqNum, Tag};

pub use self::tail::{TailArgs, run as run_tail};
use super::output::{Label, Output, Shape};
use super::{Common, Running, Stop, amount, at_once, note, number, suggest, tags, terminal};

/// Arguments of `flexlog read`.
#[derive(Args)]
pub struct ReadArgs {
    /// The color.
    color: String,
    /// The number of a single record, as EPOCH.COUNTER [default: all records].
    #[arg(value_parser = number, allow_negative_numbers = true, conflicts_with_all = ["from", "after", "to", "limit", "tag"])]
    number: Option<SeqNum>,
    #[command(flatten)]
    start: Start,
    /// Stop after this number.
    #[arg(long, value_name = "N", value_parser = number)]
    to: Option<SeqNum>,
    /// Stop after this many records.
    #[arg(long, value_name = "K", value_parser = amount::within::<u64>(0, u64::MAX))]
    limit: Option<u64>,
    /// Print only records with this tag.
    #[arg(long, value_name = "TAG", value_parser = tags::known)]
    tag: Option<Tag>,
    #[command(flatten)]
    mode: Mode,
    #[command(flatten)]
    shape: Shape,
    #[command(flatten)]
    common: Common,
}

/// Which records are read, and whether lost ones are an error.
#[derive(Args, Clone, Copy)]
struct Mode {
    /// Also print the records of open Kafka transactions, which may yet be aborted. By default the color ends before
    /// the oldest of them.
    #[arg(long)]
    uncommitted: bool,
    /// The default.
    #[arg(long = "committed", hide = true, conflicts_with = "uncommitted")]
    _committed: bool,
    /// Continue after records that were trimmed before they were printed, instead of failing.
    #[arg(long)]
    skip_trimmed: bool,
}

/// The number to start at.
#[derive(Args)]
struct Start {
    /// Start at this number.
    #[arg(long, value_name = "N", value_parser = number)]
    from: Option<SeqNum>,
    /// Start after this number, such as the last one printed.
    #[arg(long, value_name = "N", value_parser = number, conflicts_with = "from")]
    after: Option<SeqNum>,
}

impl Start {
    fn number(&self) -> Option<SeqNum> {
        self.from.or(self.after.map(SeqNum::above))
    }

    /// Refuses a start in a future epoch, and warns of one that skips future records of the current epoch.
    async fn check(&self, stream: &Stream, tail: SeqNum) -> Result<(), ReadError> {
        let Some(from) = self.number().filter(|from| *from > tail) else { return Ok(()) };
        let log = &stream.log;
        // The records of an open transaction have their numbers already.
        let tail = log.uncommitted().tail().await?;
        if from > tail {
            log.check_start(from).await?;
            let name = log.name();
            note(&format!("the next number of {name} is only {tail}: new records below {from} are skipped"));
        }
        Ok(())
    }
}

/// Whether a reader that starts here needs all later records. Epoch 0 has none, and stands for the first that is left.
fn is_position(from: SeqNum) -> bool {
    from.epoch() > SeqNum::MIN.epoch()
}

/// A color, or the records of it that have a tag.
struct Stream {
    log: Log,
    tagged: Option<Tagged>,
    mode: Mode,
    /// Whether a trim that it meets has taken records that it needs. Before that it takes whatever is left.
    has_position: Cell<bool>,
    label: Label,
}

impl Stream {
    /// The `nth` that a command prints.
    async fn open(client: &Client, color: &str, tag: Option<Tag>, mode: Mode, nth: usize) -> Result<Self, Stop> {
        let log = suggest::existing_color(client, color).await?;
        let log = if mode.uncommitted { log.uncommitted() } else { log };
        let tagged = match tag {
            Some(tag) => Some(log.tag(tags::of(Some(&log), tag).await?)),
            None => None,
        };
        let label = Label { name: log.name().to_owned(), style: terminal::hue(nth) };
        Ok(Self { log, tagged, mode, has_position: Cell::new(false), label })
    }

    /// Says that a read has ended at `tail` because of an open transaction.
    fn note_held(&self, tail: SeqNum) {
        let name = &self.label.name;
        note(&format!(
            "{name} has an open Kafka transaction from {tail} on: see `flexlog transaction list`, or add --uncommitted"
        ));
    }

    /// The start of a read of all that is left. A tag's own trim point gets a note, since in the output of such a read
    /// `trimmed` is the color's.
    async fn pass_tag_trim(&self, output: &mut Output) -> Result<SeqNum, Stop> {
        let Some(tagged) = &self.tagged else { return Ok(SeqNum::MIN) };
        let NextOutcome::Trimmed { point } = tagged.read_next(SeqNum::MIN).await? else { return Ok(SeqNum::MIN) };
        match self.log.read(SeqNum::MIN).await? {
            ReadOutcome::Trimmed { point: of_color } if of_color >= point => return Ok(SeqNum::MIN),
            ReadOutcome::Trimmed { point } => output.trimmed(&self.label, point)?,
            _ => {}
        }
        note(&format!("{}: the tag's records up to {point} are Trimmed; continuing after them", self.label.name));
        Ok(point.above())
    }

    fn subscribe(&self, from: SeqNum) -> Subscription {
        match &self.tagged {
            None => self.log.subscribe(from),
            Some(tagged) => tagged.subscribe(from),
        }
    }

    fn print(&self, output: &mut Output, event: Event) -> Result<(), Stop> {
        match event {
            Event::Record { number, record } => {
                self.has_position.set(true);
                output.record(&self.label, number, &record)
            }
            Event::Trimmed { point } if self.has_position.get() && !self.mode.skip_trimmed => {
                output.flush()?;
                let (name, under) = (&self.label.name, if self.tagged.is_some() { " under this tag" } else { "" });
                Err(Stop::Failed(format!(
                    "{name} was trimmed up to {point}{under} before it was read that far: add --skip-trimmed to \
                     continue after it"
                )))
            }
            Event::Trimmed { point } => output.trimmed(&self.label, point),
            Event::Progress { .. } => output.flush(),
        }
    }

    async fn read_prev(&self, upto: SeqNum) -> Result<PrevOutcome, ReadError> {
        match &self.tagged {
            None => self.log.read_prev(upto).await,
            Some(tagged) => tagged.read_prev(upto).await,
        }
    }
}

/// Runs `flexlog read`.
pub fn run_read(args: ReadArgs) -> Running {
    Box::pin(read_command(args))
}

async fn read_command(args: ReadArgs) -> Result<(), Stop> {
    let stream = Stream::open(&args.common.connect().await?, &args.color, args.tag, args.mode, 0).await?;
    let mut output = args.common.output().with_shape(args.shape);
    if let Some(number) = args.number {
        read_one(&stream, number, &mut output).await?;
    } else {
        let (tail, is_held) = stream.log.tail_or_held().await?;
        args.start.check(&stream, tail).await?;
        stream.has_position.set(args.start.number().is_some_and(is_position));
        // A record requested by number may be about to arrive; all other reads end at the current tail.
        let from = match args.start.number() {
            Some(from) => from,
            None => stream.pass_tag_trim(&mut output).await?,
        };
        let span = Span { from, end: tail, limit: args.limit };
        table::print(&stream, span, args.to, &mut output).await?;
        if is_held {
            stream.note_held(tail);
        }
    }
    output.flush()
}

async fn read_one(stream: &Stream, number: SeqNum, output: &mut Output) -> Result<(), Stop> {
    let color = &stream.label.name;
    let (outcome, is_held) = stream.log.read_or_held(number).await?;
    Err(Stop::Failed(match outcome {
        ReadOutcome::Record(record) => return output.record(&stream.label, number, &record),
        ReadOutcome::Hole => {
            format!(
                "{color} has no record at {number}: the number was skipped, or is past the end of its epoch, or \
                 compaction has removed the record, or its transaction was aborted"
            )
        }
        ReadOutcome::Trimmed { point } => {
            format!(
                "{number} of {color} is Trimmed, like all records up to {point}: continue with `--from {}`",
                point.above()
            )
        }
        ReadOutcome::NotYet { tail } if is_held => format!(
            "{number} of {color} is in or after a Kafka transaction that is open since {tail}: try again when that has \
             ended, or add --uncommitted"
        ),
        ReadOutcome::NotYet { tail } => format!("{color} has no record at {number} yet: its next number is {tail}"),
    }))
}

/// Records to read.
#[derive(Clone, Copy)]
struct Span {
    from: SeqNum,
    /// Exclusive.
    end: SeqNum,
    limit: Option<u64>,
}

impl Span {
    /// Visits the records and trim points in their order; [`Event::Progress`] comes before each wait for more.
    async fn walk(self, stream: &Stream, mut visit: impl FnMut(Event) -> Result<(), Stop>) -> Result<(), Stop> {
        let is_over = |next: SeqNum| next >= self.end;
        let (mut next, mut left) = (self.from, self.limit.unwrap_or(u64::MAX));
        if left == 0 || is_over(next) {
            return Ok(());
        }
        let mut subscription = stream.subscribe(next);
        // A subscription to a sub-stream delivers in bulk, but is slow to report that no records remain below the end.
        // So whenever it has none ready, read the next record directly.
        let polled = stream.tagged.as_ref();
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
                    let Some(event) = stream.waiting_for(next, subscription.next()).await else { break };
                    event?
                }
            };
            next = match event {
                // The subscription also delivers the record that was read directly.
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
