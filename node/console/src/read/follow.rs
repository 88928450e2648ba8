//! `flexlog tail --follow`: prints the records of some colors as they arrive.
//!
//! Whenever no record is ready, the output is flushed, and only then are cursors saved. After a kill, the next run may
//! repeat records, but skips none.

use std::time::Duration;

use flexlog_client::{Client, Cursor, Event, Log, SaveError};
use flexlog_protocol::SeqNum;
use futures::future::{join_all, pending};
use futures::stream::{StreamExt as _, select_all};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::Stream;
use crate::output::Output;
use crate::{Stop, at_once, note};

/// Cursors are saved no more often than this.
const SAVE_EVERY: Duration = Duration::from_millis(250);
/// The idle time after which the cluster is probed.
const ASK_AFTER: Duration = Duration::from_secs(2);
/// Longer than a failover takes.
const AWAY_AFTER: Duration = Duration::from_secs(3);

/// A color, and how far it was printed.
pub(super) struct Followed {
    pub(super) stream: Stream,
    pub(super) cursor: Option<Cursor>,
    /// Where to resume.
    pub(super) next: SeqNum,
}

impl Followed {
    fn is_unsaved(&self) -> bool {
        self.cursor.as_ref().is_some_and(|cursor| cursor.position() != Some(self.next))
    }

    /// Advances its cursor, if it has one, past the printed records.
    pub(super) async fn save(&mut self) -> Result<(), SaveError> {
        match (self.is_unsaved(), &mut self.cursor) {
            (true, Some(cursor)) => cursor.save(self.next).await,
            _ => Ok(()),
        }
    }
}

/// Prints until something fails; without colors it is done at once.
pub(super) async fn follow(client: &Client, mut colors: Vec<Followed>, output: &mut Output) -> Result<(), Stop> {
    let subscribe = |(nth, color): (usize, &Followed)| color.stream.subscribe(color.next).map(move |it| (nth, it));
    let mut events = select_all(colors.iter().enumerate().map(subscribe));
    let logs = colors.iter().map(|color| color.stream.log.clone()).collect();
    let mut presence = Presence { client, logs, is_away: false };
    let mut saves = interval(SAVE_EVERY);
    saves.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let next = match at_once(&mut events.next()) {
            Some(next) => next,
            None => {
                output.flush()?;
                tokio::select! {
                    biased;
                    _ = saves.tick(), if colors.iter().any(Followed::is_unsaved) => tokio::select! {
                        saved = save_all(&mut colors) => { saved?; continue }
                        never = presence.watch() => match never {},
                    },
                    next = events.next() => next,
                    never = explain_silence(&colors) => match never {},
                    never = presence.watch() => match never {},
                }
            }
        };
        let Some((nth, event)) = next else { return output.flush() };
        // Print the records that arrived before a failure.
        let (color, event) = (&mut colors[nth], event.inspect_err(|_| _ = output.flush())?);
        if let Event::Record { number, .. } | Event::Trimmed { point: number } = event {
            presence.heard();
            color.next = number.above();
            color.stream.print(output, event)?;
        } else if let Event::Progress { upto } = event {
            // Otherwise the cursor of a quiet tag would fall below the trim point.
            if upto > color.next {
                color.next = upto;
                color.stream.has_position.set(true);
            }
        }
    }
}

async fn explain_silence(colors: &[Followed]) -> ! {
    sleep(ASK_AFTER).await;
    join_all(colors.iter().map(|color| color.stream.explain_silence(color.next))).await;
    pending().await
}

/// Ignores a transient failure, since the next save retries.
async fn save_all(colors: &mut [Followed]) -> Result<(), SaveError> {
    for color in colors {
        color.save().await.or_else(|error| if error.is_retryable() { Ok(()) } else { Err(error) })?;
    }
    Ok(())
}

/// Reports when the cluster becomes unreachable and when it returns. A subscription retries silently.
struct Presence<'a> {
    client: &'a Client,
    logs: Vec<Log>,
    is_away: bool,
}

impl Presence<'_> {
    async fn watch(&mut self) -> ! {
        loop {
            sleep(ASK_AFTER).await;
            match timeout(AWAY_AFTER, self.client.tails(&self.logs)).await {
                // A refusal also proves that the cluster is reachable; the subscription reports it.
                Ok(_) => self.heard(),
                Err(_) if self.is_away => {}
                Err(_) => {
                    self.is_away = true;
                    let address = self.client.address();
                    note(&format!(
                        "the cluster at {address} does not answer: waiting for it, no record will be missed"
                    ));
                }
            }
        }
    }

    fn heard(&mut self) {
        if std::mem::take(&mut self.is_away) {
            note("the cluster answers again");
        }
    }
}
