//! A counter that any number of processes share: each change is a record, and its value is the sum of all of them.
//!
//! `cargo run --example counter -- visits 5` adds 5 and prints what that came to; without a number it prints the value.
//!
//! A process that has counted leaves the sum beside the last record, so that the next one need not go back to the
//! first. Nothing depends on that: where it is lost, more records are read.

#![allow(clippy::print_stdout, reason = "this is where the program speaks to people")]

use std::error::Error;

use flexlog_client::{Client, Log, PrevOutcome, SeqNum};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut words = std::env::args().skip(1);
    let name = words.next().ok_or("usage: counter NAME [CHANGE]")?;
    let change: Option<i64> = words.next().map(|word| word.parse()).transpose()?;

    let address = std::env::var("FLEXLOG_CLUSTER").unwrap_or_else(|_| "127.0.0.1:7480".to_owned());
    let client = Client::connect(&address).await?;
    let log = client.color(&name).await?;
    let upto = match change {
        Some(change) => log.append(change.to_string()).await?,
        None => SeqNum::MAX,
    };
    println!("{}", value(&log, upto).await?);
    client.close().await;
    Ok(())
}

/// The sum of all changes up to and including `upto`.
async fn value(log: &Log, upto: SeqNum) -> Result<i64, Box<dyn Error>> {
    let (mut sum, mut last, mut next) = (0, None, Some(upto));
    while let Some(upto) = next
        && let PrevOutcome::Record { number, record } = log.read_prev(upto).await?
    {
        if let Some(known) = log.aux(number).await? {
            sum += std::str::from_utf8(&known)?.parse::<i64>()?;
            break;
        }
        sum += std::str::from_utf8(record.payload())?.parse::<i64>()?;
        last = last.or(Some(number));
        next = number.below();
    }
    if let Some(last) = last {
        log.set_aux(last, sum.to_string()).await?;
    }
    Ok(sum)
}
