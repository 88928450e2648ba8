//! A primary that does not lead: it loads the state, follows the log, and takes over when the leader stops appending.

use std::time::Duration;

use super::chain::{Batch, report_and_wait};
use super::host::{Host, Last, Output, Read};
use super::{Config, LoadError, checkpoint, status};
use crate::record::{self, Body, Home, Record, Term};
use crate::state::State;

/// After a read of this many records or bytes, the next read follows without a delay.
const CATCH_UP_RECORDS: usize = 256;
const CATCH_UP_BYTES: usize = 1 << 20;

/// Returns once this primary leads. `known`: the state that it had as a leader.
pub(super) async fn take_over(host: &impl Host, config: &Config, mut known: Option<State>) -> (State, Term) {
    let mut is_first_attempt = known.is_none();
    let mut has_missed_records = false;
    let mut has_lost_claim = false;
    let mut last_activity = host.now();
    loop {
        let attempt = async {
            let state = match &mut known {
                Some(state) => state,
                None => {
                    last_activity = host.now();
                    known.insert(load(host, config).await?)
                }
            };
            // The leader is known to be idle only up to the start of this read, however long the read takes.
            let read_started = host.now();
            let has_records = follow(host, state).await?;
            // Nobody has appended, and yet the claim has failed: the log was restored to before this state.
            if std::mem::take(&mut has_lost_claim) && !has_records {
                return Err(LoadError::Gone(state.head.home.color.clone()));
            }
            host.observe(&state.data);
            host.emit(Output::Status(status(state, false, 0)));
            if has_records {
                last_activity = host.now();
            }
            // The leader of that address was this process before its restart.
            let is_restarted_leader = is_first_attempt && state.head.leader.as_ref() == Some(&config.address);
            if is_restarted_leader || read_started >= last_activity + takeover_timeout(config, state) {
                let term = claim(host, config, state).await;
                last_activity = host.now();
                has_lost_claim = term.is_none();
                return Ok(term);
            }
            Ok(None)
        };
        match attempt.await {
            Ok(term) => {
                if let Some(term) = term
                    && let Some(state) = known.take()
                {
                    return (state, term);
                }
                is_first_attempt = false;
                has_missed_records = false;
                host.sleep_until(host.now() + config.poll).await;
            }
            Err(error @ LoadError::Gone(_)) => {
                // A checkpoint may have overtaken it, which is not an error.
                known = None;
                if std::mem::replace(&mut has_missed_records, true) {
                    report_and_wait(host, error).await;
                }
            }
            Err(error) => {
                report_and_wait(host, error).await;
                last_activity = host.now();
            }
        }
    }
}

/// The state as of the log's end, which must not advance continuously.
pub(super) async fn read_state(host: &impl Host, config: &Config) -> Result<State, LoadError> {
    let mut state = load(host, config).await?;
    while follow(host, &mut state).await? {}
    Ok(state)
}

/// The time without new records after which this primary takes over.
fn takeover_timeout(config: &Config, state: &State) -> Duration {
    match (state.head.home.site == config.site, &state.head.leader) {
        (true, None) => Duration::ZERO,
        (true, Some(_)) => config.takeover,
        (false, _) => config.takeover_from_afar,
    }
}

/// The state of the last checkpoint in the domain's last home that was led.
async fn load(host: &impl Host, config: &Config) -> Result<State, LoadError> {
    let mut home = config.first_home.clone();
    while let Some(next) = next_home(host, &home).await? {
        home = next;
    }
    let last = checkpoint::last(host, &home).await?.map_err(|why| LoadError::Unreadable(home.color.clone(), why))?;
    let mut state = State::new(home, config.commit_bytes);
    if let Some(last) = last {
        checkpoint::read(host, last, &mut state).await?;
    }
    Ok(state)
}

async fn next_home(host: &impl Host, home: &Home) -> Result<Option<Home>, LoadError> {
    let Some((_, bytes)) = host.last(&home.color, Last::Record).await? else { return Ok(None) };
    match record::decode(&bytes).map_err(|why| LoadError::Unreadable(home.color.clone(), why))? {
        Record { body: Body::Moved(to), .. } => Ok(host.last(&to.color, Last::Record).await?.map(|_| to)),
        _ => Ok(None),
    }
}

/// Applies the log's new records, one read at a time. Returns whether there were any.
async fn follow(host: &impl Host, state: &mut State) -> Result<bool, LoadError> {
    let mut has_records = false;
    loop {
        let color = state.head.home.color.clone();
        let records = match host.read(&color, record::Number::after(state.head.last)).await? {
            Read::Records(records) => records,
            Read::Trimmed(_) => return Err(LoadError::Gone(color)),
        };
        if records.is_empty() {
            return Ok(has_records);
        }
        let bytes: usize = records.iter().map(|(_, bytes)| bytes.len()).sum();
        let is_far_behind = records.len() >= CATCH_UP_RECORDS || bytes >= CATCH_UP_BYTES;
        for (number, bytes) in records {
            let record: Record = record::decode(&bytes).map_err(|why| LoadError::Unreadable(color.clone(), why))?;
            if record.place != state.place().next() {
                return Err(LoadError::Gone(color));
            }
            state.apply(number, record, bytes.len());
        }
        has_records = true;
        // A busy leader has always appended more.
        if !is_far_behind && state.head.home.color == color {
            return Ok(true);
        }
    }
}

/// Appends `Lead`. In a new home a checkpoint goes with it, so that the former one can be trimmed.
async fn claim(host: &impl Host, config: &Config, state: &mut State) -> Option<Term> {
    let term = Term(host.random());
    let mut batch = Batch::new(state, term);
    batch.push(Body::Lead(config.address.clone()));
    if state.head.last.is_none() && !state.head.former.is_empty() {
        batch.push(Body::Checkpoint(checkpoint::write(host, state.clone(), config.part_bytes).await));
    }
    let last = batch.append(host).await?;
    batch.numbered(last).for_each(|(number, record, bytes)| state.apply(number, record, bytes));
    Some(term)
}
