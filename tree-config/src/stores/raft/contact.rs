//! A follower's failure detector for its leader.
//!
//! Pings need no disk, and travel on a connection that the follower has dialed. Heartbeats wait for the leader's disk,
//! and travel the other way. The follower has *lost* the leader in these cases:
//!
//! | evidence | after | typical cause |
//! |---|---|---|
//! | a refused connection | no time | a killed process |
//! | neither pongs nor heartbeats | the detection time | a frozen process, a partition |
//! | no pongs, or no new connection | [`Locator::patience`](super::Locator::patience) | a closed port |
//! | no heartbeats | [`stall_timeout`] | a frozen or full disk |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::member::Member;
use super::storage::Storage;
use super::{Locator, Vote};
use crate::record::Voter;
use crate::stores::served::link::Link;
use crate::stores::served::message::Question;

/// Pings per detection time.
const PINGS: u32 = 3;
/// The interval between test dials, in detection times. A firewall may spare the connections that exist.
const REDIAL_DETECTS: u32 = 16;

/// How long a voter that runs may make no progress, because it waits for its disk.
pub(super) fn stall_timeout(locator: &Locator, storage: &Storage) -> Duration {
    10 * locator.detect() + locator.delay() + 4 * storage.sync_time()
}

impl Member {
    /// Keeps `lost_leader` current for the leader with this vote. Never completes.
    pub(super) async fn watch_leader(&self, vote: Vote, leader: &Voter) {
        let detect = self.locator.detect();
        let begun = Instant::now();
        let is_dialable = AtomicBool::new(true);
        let dials = async {
            loop {
                sleep(if is_dialable.load(Ordering::Relaxed) { REDIAL_DETECTS * detect } else { detect }).await;
                is_dialable.store(self.locator.is_dialable(leader, self.locator.patience()).await, Ordering::Relaxed);
            }
        };
        let pings = async {
            let mut link = None;
            loop {
                let answers = self.await_pong(vote, self.ping(&mut link, leader)).await;
                let leads = match self.since_heartbeat() {
                    Some(silence) => silence < stall_timeout(&self.locator, &self.storage),
                    // One of the two has restarted, so the vote does not show that the other still leads.
                    None => begun.elapsed() < detect,
                };
                self.set_lost(vote, !(answers && leads && is_dialable.load(Ordering::Relaxed)));
                match &link {
                    Some(link) => drop(timeout(detect / PINGS, link.closed()).await),
                    None => sleep(detect / PINGS).await,
                }
            }
        };
        tokio::select! {
            () = dials => {}
            () = pings => {}
        }
    }

    fn set_lost(&self, vote: Vote, is_lost: bool) {
        let lost = is_lost.then_some(vote);
        self.lost_leader.send_if_modified(|known| std::mem::replace(known, lost) != lost);
    }

    /// Waits for a ping, and reports the leader as lost once that is overdue. A slow dial is not cancelled.
    async fn await_pong(&self, vote: Vote, ping: impl Future<Output = bool>) -> bool {
        let mut ping = std::pin::pin!(ping);
        let sent = Instant::now();
        let max_silence = self.locator.detect() + self.locator.delay();
        let answered = timeout(self.locator.ping_timeout(), &mut ping).await;
        if self.lost_leader.borrow().is_none() {
            self.locator.record_ping(sent.elapsed());
        }
        if let Ok(answers) = answered {
            return answers;
        }
        loop {
            let until_silent = max_silence.saturating_sub(self.since_heartbeat().unwrap_or(max_silence));
            let left = until_silent.min(self.locator.patience().saturating_sub(sent.elapsed()));
            if left.is_zero() {
                self.set_lost(vote, true);
                return ping.await;
            }
            if let Ok(answers) = timeout(left, &mut ping).await {
                return answers;
            }
        }
    }

    /// Returns whether the leader answers, over the last connection or a new one.
    async fn ping(&self, link: &mut Option<Arc<Link>>, leader: &Voter) -> bool {
        if let Some(open) = link.as_ref()
            && self.answers_on(open).await
        {
            return true;
        }
        *link = None;
        let Ok(open) = self.locator.link(leader).await else { return false };
        *link = self.answers_on(&open).await.then_some(open);
        link.is_some()
    }

    async fn answers_on(&self, link: &Link) -> bool {
        link.call(link.fresh_id(), Question::Ping, Instant::now() + self.locator.patience()).await.is_ok()
    }
}
