//! The faults that caches and sites must survive, and their end.

use flexlog_cache_core::message::ToCache;
use flexlog_cache_core::site::{Input, SessionId};
use flexlog_cache_core::{Millis, client};

use crate::invariants::Check;
use crate::plan::{ADDRESSES, FAULT_PHASE};
use crate::users::{Grant, USERS};
use crate::world::{Event, World};

const MAX_CLIENTS: usize = 6;

/// Site and client indexes are taken modulo their current number. No fault outlasts the fault phase.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// One site cannot read another.
    CutSites {
        from: usize,
        to: usize,
        duration: Millis,
    },
    /// A cache's current site falls silent.
    CutCache {
        client: usize,
        only_replies: bool,
        duration: Millis,
    },
    Offline {
        client: usize,
        duration: Millis,
    },
    Hangup {
        client: usize,
    },
    Reconnect {
        client: usize,
    },
    CrashCache {
        client: usize,
        duration: Millis,
    },
    DiskFails {
        client: usize,
        duration: Millis,
    },
    OtherUser {
        client: usize,
        duration: Millis,
    },
    Tab {
        client: usize,
    },
    Crash {
        site: usize,
        duration: Millis,
    },
    Pause {
        site: usize,
        duration: Millis,
    },
    Resign {
        site: usize,
    },
    Epoch {
        site: usize,
    },
    Outage {
        site: usize,
        duration: Millis,
    },
    Days(u32),
    Clock {
        site: usize,
        ahead: i32,
    },
    Rights {
        site: usize,
        user: usize,
        grant: Grant,
    },
    Add {
        source: usize,
    },
    Remove {
        site: usize,
        at: usize,
    },
    Destroy {
        site: usize,
    },
    Backup {
        site: usize,
    },
    /// The operator appends the erasure order with this id.
    Erase {
        site: usize,
        name: usize,
        id: u8,
    },
    /// All sites are destroyed, and the backup is restored.
    Restore,
}

impl World {
    pub(crate) fn inject(&mut self, fault: Fault) -> Check {
        self.trace(|| format!("fault {fault:?}"));
        let (sites, clients, now) = (self.sites.len(), self.clients.len(), self.now);
        let end = |duration: Millis| FAULT_PHASE.min(now + duration);
        match fault {
            Fault::CutSites { from, to, duration } => _ = self.cuts.insert((from % sites, to % sites), end(duration)),
            Fault::CutCache { client, only_replies, duration } => {
                let client = &mut self.clients[client % clients];
                let site = client.app.as_ref().and_then(|app| app.core.status().site).unwrap_or(0);
                client.cuts[(client.home + site) % ADDRESSES] =
                    (if only_replies { 0 } else { end(duration) }, end(duration));
            }
            Fault::Offline { client, duration } => {
                self.clients[client % clients].cuts = [(end(duration), end(duration)); ADDRESSES]
            }
            Fault::Hangup { client } => {
                let socket =
                    self.clients[client % clients].app.as_ref().and_then(|app| app.sockets.values().next().copied());
                return socket.map_or(Ok(()), |socket| self.drop_session(socket));
            }
            Fault::Reconnect { client } => return self.deliver_to_cache(client % clients, client::Input::Reconnect),
            Fault::CrashCache { client, duration } => self.crash_cache(client % clients, end(duration) - now),
            Fault::DiskFails { client, duration } => {
                self.clients[client % clients]
                    .disk
                    .into_iter()
                    .for_each(|disk| self.disks[disk].failing = end(duration));
            }
            Fault::OtherUser { client, duration } => {
                let client = client % clients;
                if self.clients[client].disk.is_some_and(|disk| self.disks[disk].has_owner) {
                    self.count("other users");
                    self.after(end(duration) - now, Event::RestoreUser { client });
                    return self.sign_in(client, 1 - self.clients[client].user);
                }
            }
            Fault::Tab { client } if clients < MAX_CLIENTS => return self.add_tab(client % clients),
            Fault::Tab { .. } => {}
            Fault::Crash { site, duration } => {
                self.count("site crashes");
                self.serving_process(site % sites)
                    .into_iter()
                    .for_each(|process| self.kill(process, Some(end(duration) - now)));
            }
            Fault::Pause { site, duration } => {
                self.serving_process(site % sites)
                    .into_iter()
                    .for_each(|process| self.processes[process].paused = end(duration));
            }
            Fault::Resign { site } => {
                return self
                    .serving_process(site % sites)
                    .map_or(Ok(()), |process| self.deliver(process, vec![Input::Resign]));
            }
            Fault::Epoch { site } => self.sites[site % sites].log.next_epoch(),
            Fault::Outage { site, duration } => self.sites[site % sites].outage = end(duration),
            Fault::Days(days) => self.today.0 += days,
            Fault::Clock { site, ahead } => self.sites[site % sites].ahead = ahead,
            Fault::Rights { site, user, grant } => return self.grant(site % sites, user, grant),
            Fault::Add { source } => return self.add_site(source % sites),
            Fault::Remove { site, at } => return self.remove_site(site % sites, at % sites),
            Fault::Destroy { site } => return self.lose_site(site % sites),
            Fault::Backup { site } => self.back_up(site % sites),
            Fault::Restore => self.restore(),
            Fault::Erase { site, name, id } => self.order_erasure(site, name, id),
        }
        Ok(())
    }

    /// The user's tokens at that site expire, and the next ones have other rights.
    fn grant(&mut self, site: usize, user: usize, grant: Grant) -> Check {
        if std::mem::replace(&mut self.sites[site].grants[user], grant) == grant {
            return Ok(());
        }
        for socket in 0..self.sockets.len() {
            let is_affected = self.sockets[socket].user.as_ref().is_some_and(|entered| entered.who == USERS[user]);
            if let Some(process) =
                self.sockets[socket].process.filter(|at| is_affected && self.processes[*at].site == site)
            {
                self.reply(socket, &ToCache::Bye { why: "the token has run out".to_owned(), renew: true })?;
                self.deliver(process, vec![Input::Left(SessionId(socket as u64))])?;
            }
        }
        Ok(())
    }

    /// Ends the faults that do not end by themselves. Processes go on as they are, unless their limits must be raised.
    pub(crate) fn end_faults(&mut self) -> Check {
        self.trace(|| "all faults end".to_owned());
        for site in 0..self.sites.len() {
            self.sites[site].ahead = 0;
            (0..USERS.len()).try_for_each(|user| self.grant(site, user, Grant::Write))?;
        }
        if self.plan.has_tight_limits {
            (0..self.processes.len()).for_each(|process| self.kill(process, Some(1)));
        }
        Ok(())
    }
}
