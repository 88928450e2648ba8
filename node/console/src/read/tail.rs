//! `flexlog tail`: prints the last records of each color in turn, and optionally follows them.

use clap::Args;
use flexlog_client::{Client, Cursor};
use flexlog_protocol::limits::MAX_SUBSCRIPTIONS_PER_CONNECTION;
use flexlog_protocol::{SeqNum, Tag};

use super::follow::{Followed, follow};
use super::last::Last;
use super::{Mode, Span, Start, Stream, is_position, table};
use crate::moment::{self, Moment};
use crate::output::{Output, Shape};
use crate::{Common, Running, Stop, amount, note, tags};

/// The default number of records to print.
const LAST: u64 = 10;

/// Arguments of `flexlog tail`.
#[derive(Args)]
pub struct TailArgs {
    /// One or more colors. With several, each record is prefixed with its color's name and a tab. Records are ordered
    /// within a color, but not across colors.
    #[arg(required = true, value_name = "COLOR")]
    colors: Vec<String>,
    #[command(flatten)]
    start: Start,
    /// Start at the first record of this time or later: 10m (ago), 2026-01-31 12:00 (local time),
    /// 2026-01-31T12:00:00Z, or seconds since 1970.
    #[arg(long, value_name = "TIME", value_parser = moment::past, conflicts_with_all = ["from", "after", "last", "now"])]
    since: Option<Moment>,
    /// Print only new records, until interrupted.
    #[arg(long, conflicts_with_all = ["from", "after", "last"])]
    now: bool,
    /// The number of recent records to print for each color [default: 10].
    #[arg(long, short = 'n', value_name = "K", value_parser = amount::within::<u64>(0, u64::MAX),
          conflicts_with_all = ["from", "after"])]
    last: Option<u64>,
    /// Resume from this named cursor, which the cluster stores. A new cursor starts at the first record, or at --last,
    /// --since or --now. --from and --after move it.
    #[arg(long, value_name = "NAME", value_parser = cursor_name)]
    cursor: Option<String>,
    /// Print only records with this tag.
    #[arg(long, value_name = "TAG", value_parser = tags::known)]
    tag: Option<Tag>,
    #[command(flatten)]
    mode: Mode,
    /// Keep printing new records until interrupted.
    #[arg(long, short)]
    follow: bool,
    #[command(flatten)]
    shape: Shape,
    #[command(flatten)]
    common: Common,
}

fn cursor_name(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() { Err("the name is empty: is a variable not set?") } else { Ok(text.to_owned()) }
}

impl TailArgs {
    fn follows(&self) -> bool {
        self.follow || self.now
    }

    /// Returns the number to continue from, after printing any of the last records that are buffered, and whether
    /// any others are wanted.
    async fn begin(
        &self,
        stream: &Stream,
        saved: Option<SeqNum>,
        tail: SeqNum,
        output: &mut Output,
    ) -> Result<(SeqNum, bool), Stop> {
        self.start.check(stream, tail).await?;
        if let Some(saved) = saved.filter(|saved| *saved > tail && self.start.number().is_none()) {
            stream.log.check_position(saved).await?;
        }
        let last = self.last.or(self.cursor.is_none().then_some(LAST));
        // A time may lie before the trim point of a tag, and then stands for the first record that is left.
        let given = self.start.number().or(saved);
        stream.has_position.set(given.map_or(self.now || (self.since.is_none() && last.is_some()), is_position));
        let from = match (given, &self.since, last) {
            (Some(from), ..) => from,
            (None, Some(since), _) => stream.log.since(since.time).await?,
            (None, None, _) if self.now => tail,
            (None, None, Some(count)) => {
                let last = Last::find(stream, count, tail).await?;
                // If there are too few, compaction may have replaced some during the search.
                let wants_more = last.buffered() < count;
                return Ok((last.print(stream, tail, output)?, wants_more));
            }
            (None, None, None) => SeqNum::MIN,
        };
        Ok((from, from < tail))
    }
}

/// Runs `flexlog tail`.
pub fn run(args: TailArgs) -> Running {
    Box::pin(tail_command(args))
}

async fn tail_command(args: TailArgs) -> Result<(), Stop> {
    let count = args.colors.len();
    if count > 1 && args.shape.raw {
        return Err(Stop::Usage("--raw would mix the bytes of several colors: name one, or use --json".to_owned()));
    }
    if count > MAX_SUBSCRIPTIONS_PER_CONNECTION && args.follows() {
        return Err(Stop::Usage(format!(
            "one command follows {MAX_SUBSCRIPTIONS_PER_CONNECTION} colors at most, but {count} were given: run \
             several commands"
        )));
    }
    if let Some(read_as) = args.since.as_ref().and_then(|since| since.read_as.as_ref()) {
        note(&format!("since {read_as}"));
    }
    let client = args.common.connect().await?;
    let result = tail(&client, &args).await;
    if args.cursor.is_some() {
        // An open session occupies a slot at its shard.
        client.close().await;
    }
    result
}

async fn tail(client: &Client, args: &TailArgs) -> Result<(), Stop> {
    // Fail on a wrong name before printing anything.
    let mut streams: Vec<Stream> = Vec::new();
    for color in &args.colors {
        let stream = Stream::open(client, color, args.tag.clone(), args.mode, streams.len()).await?;
        if streams.iter().all(|other| other.log.name() != stream.log.name()) {
            streams.push(stream);
        }
    }
    let shape = Shape { names: args.shape.names || args.colors.len() > 1, ..args.shape };
    let mut output = args.common.output().with_shape(shape);
    let logs: Vec<_> = streams.iter().map(|stream| stream.log.clone()).collect();
    let mut followed = Vec::new();
    for (stream, (tail, is_held)) in streams.into_iter().zip(client.tails_or_held(&logs).await?) {
        let cursor = match &args.cursor {
            Some(name) => Some(stream.log.cursor(name).await?),
            None => None,
        };
        let (from, wants_more) =
            args.begin(&stream, cursor.as_ref().and_then(Cursor::position), tail, &mut output).await?;
        let mut color = Followed { stream, cursor, next: from };
        if args.follows() {
            followed.push(color);
            continue;
        }
        if wants_more {
            color.next = table::print(&color.stream, Span { from, end: tail, limit: None }, None, &mut output).await?;
        }
        output.flush()?;
        if is_held {
            color.stream.note_held(tail);
        }
        color.save().await?;
    }
    follow(client, followed, &mut output).await
}
