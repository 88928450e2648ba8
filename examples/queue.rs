//! A work queue: each job is done by one worker, and by another one if that worker is gone for a minute.
//!
//! `cargo run --example queue -- put mails "to ann" "to bob"` adds jobs; `-- work mails` does those that are there.
//!
//! A job is a record with the tag `job`. Its progress is in records with its number as tag: a worker takes it by
//! appending one, on condition that no other worker has since it looked. Of all workers that try, one wins.

#![allow(clippy::print_stdout, reason = "this is where the program speaks to people")]

use std::error::Error;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flexlog_client::{AppendError, Client, Log, NextOutcome, SeqNum, Tag};

/// After this a worker that has not said "done" counts as gone.
const LEASE: Duration = Duration::from_secs(60);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let address = std::env::var("FLEXLOG_CLUSTER").unwrap_or_else(|_| "127.0.0.1:7480".to_owned());
    let client = Client::connect(&address).await?;
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["put", queue, ref jobs @ ..] => {
            let log = client.color(queue).await?.tag(Tag::new("job")?);
            for job in jobs {
                println!("{}", log.append(*job).await?);
            }
        }
        ["work", queue] => work(&client.color(queue).await?).await?,
        _ => return Err("usage: queue put QUEUE JOB... | queue work QUEUE".into()),
    }
    client.close().await;
    Ok(())
}

async fn work(log: &Log) -> Result<(), Box<dyn Error>> {
    let jobs = log.tag(Tag::new("job")?);
    let mut from = SeqNum::MIN;
    loop {
        let (number, job) = match jobs.read_next(from).await? {
            NextOutcome::Record { number, record } => (number, record),
            NextOutcome::Trimmed { point } => {
                from = point.above();
                continue;
            }
            NextOutcome::NotYet { .. } => return Ok(()),
        };
        if let Some(taken) = take(log, number).await? {
            println!("{}", String::from_utf8_lossy(job.payload()));
            // Counts only if no other worker took us for gone meanwhile.
            log.tag(Tag::new(number.to_string())?).append_after(Some(taken), "done").await?;
        }
        from = number.above();
    }
}

/// Takes a job that is neither done nor in the hands of another worker.
async fn take(log: &Log, job: SeqNum) -> Result<Option<SeqNum>, Box<dyn Error>> {
    let state = log.tag(Tag::new(job.to_string())?);
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let last = state.last().await?;
    if let Some((_, record)) = &last {
        // It says when it was taken, or "done", which is no time.
        let taken = std::str::from_utf8(record.payload())?.parse::<u64>();
        if taken.map_or(true, |taken| now < taken + LEASE.as_secs()) {
            return Ok(None);
        }
    }
    match state.append_after(last.map(|(number, _)| number), now.to_string()).await {
        Ok(taken) => Ok(Some(taken)),
        Err(AppendError::ConditionFailed { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
