//! The faults of the servers that enforce rights and limits. Clients resend what is unanswered, in its order.

use std::mem;
use std::time::Duration;

use flexlog_engine::access::buckets::Buckets;

use super::{SHARDS, Sent, TENANTS, TICK, TenantBug, World};
use crate::invariants::Checked;

/// The longest outage.
const MAX_TICKS: u64 = 25;

#[derive(Default)]
pub(super) struct Outages {
    down_until: Option<Duration>,
    metadata_away_until: Option<Duration>,
    /// The serials of the requests that the server gets when it is back.
    pub(super) unread: Vec<u64>,
}

impl Outages {
    pub(super) fn is_down(&self) -> bool {
        self.down_until.is_some()
    }

    pub(super) fn has_metadata(&self) -> bool {
        self.metadata_away_until.is_none()
    }
}

impl World {
    pub(super) fn inject_fault(&mut self) -> Checked {
        let at = self.adversary.index(SHARDS);
        let until = self.now + TICK * self.adversary.between(1, MAX_TICKS) as u32;
        match self.adversary.below(8) {
            0 => {
                self.pause(at, until);
                self.crash(at);
            }
            1 => self.pause(at, until),
            2 => {
                self.shards[at].outages.metadata_away_until = Some(until);
                self.observer.lost_metadata(at);
            }
            _ => return self.break_connection(at),
        }
        Ok(())
    }

    fn pause(&mut self, at: usize, until: Duration) {
        self.shards[at].outages.down_until = Some(until);
        for attempt in self.attempts.values_mut() {
            attempt.is_disturbed |= attempt.parts.iter().any(|part| part.shard() == at);
        }
    }

    /// The server loses its connections and buckets.
    fn crash(&mut self, at: usize) {
        self.shards[at].outages.unread = self.serials(|sent| sent.shard() == at);
        let shard = &mut self.shards[at];
        shard.connections.clear();
        shard.buckets = Buckets::default();
        if self.bug != Some(TenantBug::RestartLosesLimits) {
            shard.buckets.set_limits(&self.limits);
        }
        self.observer.restarted(at, self.now);
    }

    fn break_connection(&mut self, at: usize) -> Checked {
        let principal = self.adversary.pick(&TENANTS);
        self.shards[at].connections.remove(principal);
        if self.bug == Some(TenantBug::DropsWaitingRequests) {
            return Ok(());
        }
        self.resend(self.serials(|sent| sent.shard() == at && sent.principal == principal))
    }

    fn serials(&self, is_meant: impl Fn(&Sent) -> bool) -> Vec<u64> {
        self.open.values().filter(|sent| is_meant(sent)).map(|sent| sent.serial).collect()
    }

    fn resend(&mut self, serials: Vec<u64>) -> Checked {
        serials.into_iter().try_for_each(|serial| self.open.remove(&serial).map_or(Ok(()), |sent| self.send(sent)))
    }

    /// Ends the outages that are over.
    pub(super) fn recover(&mut self) -> Checked {
        for at in 0..SHARDS {
            let shard = &mut self.shards[at];
            if shard.outages.metadata_away_until.take_if(|until| *until <= self.now).is_some() {
                self.observer.regained_metadata(at);
                if self.bug != Some(TenantBug::MissedRolesNotReloaded) {
                    shard.policy = self.policy.clone();
                    shard.buckets.set_limits(&self.limits);
                }
            }
            if shard.outages.down_until.take_if(|until| *until <= self.now).is_some() {
                let unread = mem::take(&mut shard.outages.unread);
                self.resend(unread)?;
            }
        }
        Ok(())
    }
}
