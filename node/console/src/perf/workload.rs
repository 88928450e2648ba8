//! The phases of `flexlog perf`: appends, random reads, and a scan. Every record read is verified.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use flexlog_client::{AccessRefusal, AppendError, Bytes, Condition, Event, Log, ReadOutcome, Record, SeqNum, Tag};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::meter::{Measurement, Meter};
use super::{COLORS_AT_ONCE, MIN_RECORD_BYTES, OVER_LIMIT_PAUSE, PerfArgs};
use crate::Stop;

/// How long a phase waits without any response. Appends by themselves wait longer, and a subscription forever.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The colors that are scanned at once.
const SCANS_AT_ONCE: usize = 16;

/// An acknowledged append.
#[derive(Clone, Copy)]
struct Written {
    number: SeqNum,
    /// Determines the payload.
    index: u64,
}

/// Runs all phases on empty colors, with 1 to `limit` records.
pub(super) async fn run(logs: &[Log], limit: u64, args: &PerfArgs) -> Result<[Measurement; 3], Stop> {
    // One untimed record for each color opens the sessions, whose setup would otherwise count as latency.
    let warm_up = async |log: &Log| {
        let first = async { log.append(Bytes::from(payload(0, MIN_RECORD_BYTES))).await };
        let number = unless_stalled("append", first).await?.map_err(append_failed)?;
        unless_stalled("read", read_one(log, Written { number, index: 0 }, MIN_RECORD_BYTES)).await?
    };
    stream::iter(logs).map(warm_up).buffer_unordered(COLORS_AT_ONCE).try_collect::<()>().await?;

    let color_of = |index: u64| (index % logs.len() as u64) as usize;
    let mut written: Vec<Written> = Vec::new();
    let append = |index: u64| {
        let bytes = Bytes::from(payload(index, args.size));
        let nth = if args.conditional { Some(index) } else { index.checked_rem(args.tags) };
        async move {
            let tag = nth.map(|nth| Tag::new(format!("tag-{nth}"))).transpose()?;
            let record = Record::with_tags(bytes, Vec::from_iter(tag.clone()))?;
            let log = &logs[color_of(index)];
            let number = match tag.filter(|_| args.conditional) {
                Some(tag) => {
                    log.append_batch_if(vec![record], &[Condition::Tag { tag, last: None }]).await.map(|it| it.start)
                }
                None => log.append_record(record).await,
            };
            Ok(Written { number: number.map_err(append_failed)?, index })
        }
    };
    let appends = send_all("append", limit, args, append, |record| written.push(record)).await?;
    written.sort_unstable_by_key(|record| (color_of(record.index), record.number));

    let count = written.len() as u64;
    let read = |index: u64| {
        let expected = written[(mix(index) % count) as usize];
        read_one(&logs[color_of(expected.index)], expected, args.size)
    };
    let reads = send_all("read", count, args, read, |()| {}).await?;

    let meter = RefCell::new(Meter::start("scan", count, Duration::MAX, !args.no_progress)?);
    let by_color = written.chunk_by(|one, next| color_of(one.index) == color_of(next.index));
    let scans = stream::iter(by_color).map(|written| scan(&logs[color_of(written[0].index)], written, args, &meter));
    scans.buffer_unordered(SCANS_AT_ONCE).try_collect::<()>().await?;
    Ok([appends, reads, meter.into_inner().finish()])
}

async fn unless_stalled<T>(phase: &str, response: impl Future<Output = T>) -> Result<T, Stop> {
    let secs = STALL_TIMEOUT.as_secs();
    let response = timeout(STALL_TIMEOUT, response).await;
    response.map_err(|_| Stop::Failed(format!("the {phase} phase got no response for {secs} s: see `flexlog status`")))
}

/// Omits the advice on how to retry safely, which does not apply to a temporary color.
fn append_failed(error: AppendError) -> Stop {
    match error {
        AppendError::OutcomeUnknown { source, .. } => Stop::Failed(format!("an append failed: {source}")),
        other => other.into(),
    }
}

/// The times at which requests are due within `duration`. A thread waits for each, since a timer rounds to milliseconds.
fn schedule(rate: u32, duration: Duration) -> impl Stream<Item = Instant> {
    let (sender, mut receiver) = mpsc::channel(1024);
    let begun = Instant::now();
    std::thread::spawn(move || {
        let offsets = (0_u64..).map(|index| Duration::from_secs(index) / rate);
        for due in offsets.take_while(|offset| offset.is_zero() || *offset < duration).map(|offset| begun + offset) {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if sender.blocking_send(due).is_err() {
                return;
            }
        }
    });
    stream::poll_fn(move |context| receiver.poll_recv(context))
}

/// Sends requests until `limit` were sent or the time is up, and at least one. Without a rate, each response starts the
/// next request.
async fn send_all<T, F: Future<Output = Result<T, Stop>>>(
    name: &'static str,
    limit: u64,
    args: &PerfArgs,
    mut request: impl FnMut(u64) -> F,
    mut completed: impl FnMut(T),
) -> Result<Measurement, Stop> {
    let mut meter = Meter::start(name, limit, args.duration, !args.no_progress)?;
    let deadline = Instant::now() + args.duration;
    let indexes = (0..limit).take_while(|&index| index == 0 || Instant::now() < deadline);
    let due_times = match args.rate {
        Some(rate) => schedule(rate, args.duration).map(Some).left_stream(),
        None => stream::repeat(None).right_stream(),
    };
    let timed = stream::iter(indexes).zip(due_times).map(|(index, due)| {
        let response = request(index);
        async move {
            let started = due.unwrap_or_else(Instant::now);
            response.await.map(|value| (started.elapsed(), value))
        }
    });
    let mut responses = timed.buffer_unordered(args.concurrency);
    while let Some(response) = unless_stalled(name, responses.next()).await? {
        let (latency, value) = response?;
        meter.record(Some(latency));
        completed(value);
    }
    let mut measurement = meter.finish();
    if let Some(rate) = args.rate {
        // The last request has its interval too, however soon it is answered.
        measurement.elapsed = measurement.elapsed.max(Duration::from_secs(measurement.records) / rate);
    }
    Ok(measurement)
}

async fn read_one(log: &Log, expected: Written, size: usize) -> Result<(), Stop> {
    // A rate limit delays appends, but refuses a read that would wait long.
    let outcome = loop {
        match log.read(expected.number).await {
            Err(error) if error.access_refusal() == Some(AccessRefusal::OverLimit) => sleep(OVER_LIMIT_PAUSE).await,
            outcome => break outcome?,
        }
    };
    let ReadOutcome::Record(record) = outcome else { return Err(mismatch(expected, "is missing")) };
    verify(expected, size, expected.number, record.payload())
}

async fn scan(log: &Log, written: &[Written], args: &PerfArgs, meter: &RefCell<Meter>) -> Result<(), Stop> {
    let mut subscription = log.subscribe(written.first().map_or(SeqNum::MIN, |first| first.number));
    for &expected in written {
        let next = async {
            loop {
                match subscription.next().await.transpose()? {
                    Some(Event::Progress { .. }) => {}
                    Some(Event::Record { number, record }) => {
                        return verify(expected, args.size, number, record.payload());
                    }
                    _ => return Err(mismatch(expected, "is missing")),
                }
            }
        };
        unless_stalled("scan", next).await??;
        meter.borrow_mut().record(None);
    }
    Ok(())
}

fn verify(expected: Written, size: usize, number: SeqNum, bytes: &[u8]) -> Result<(), Stop> {
    if number != expected.number {
        return Err(mismatch(expected, &format!("was expected, but {number} arrived")));
    }
    if bytes != payload(expected.index, size) {
        return Err(mismatch(expected, "differs from what was appended"));
    }
    Ok(())
}

fn mismatch(expected: Written, problem: &str) -> Stop {
    Stop::Failed(format!(
        "verification failed: the acknowledged record {} {problem}. Unless another client changed the temporary color, \
         check `flexlog status` for damaged replicas",
        expected.number
    ))
}

/// Bytes that differ for each index, and do not compress.
fn payload(index: u64, size: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(size.next_multiple_of(8));
    for word in 0..size.div_ceil(8) as u64 {
        bytes.extend_from_slice(&mix((index << 32) | word).to_le_bytes());
    }
    bytes.truncate(size);
    bytes
}

/// One step of SplitMix64, which is a bijection.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verification_rejects_any_other_record() {
        let number = SeqNum::from_raw(7);
        let expected = Written { number, index: 3 };
        let mut bytes = payload(3, 13);
        assert!(verify(expected, 13, number, &bytes).is_ok());
        assert!(verify(expected, 13, number.above(), &bytes).is_err());
        assert!(verify(expected, 13, number, &payload(4, 13)).is_err());
        assert!(verify(expected, 13, number, &bytes[..12]).is_err());
        bytes[12] ^= 1;
        assert!(verify(expected, 13, number, &bytes).is_err());
    }
}
