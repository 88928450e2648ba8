//! The driver of a site's processes: it executes their outputs on a modelled log, and reads other sites' logs for
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_cache_core::message::{Call, ToSite};
use flexlog_cache_core::site::{Config, End, Input, Limits, Output, Position, SiteCore, Stream, TICK, writer_id};
use flexlog_cache_core::{Day, Json, Millis, SiteId, Stop, Txn, Vector};

use crate::invariants::{Check, Invariant, convergent, k_safe, rights};
use crate::log::Log;
use crate::users::{self, Grant, NAMES, STRICT, USERS};
use crate::world::{Event, World};
use crate::{DriverBug, text};

/// The one procedure: it raises the strict counter, and returns it.
pub(crate) const PROCEDURE: &str = "next";

/// A site. Its index among all sites is its address for other sites.
pub(crate) struct Site {
    pub(crate) id: SiteId,
    pub(crate) cluster: u128,
    /// The index of the address at which caches reach it.
    pub(crate) place: usize,
    pub(crate) log: Log,
    /// The end of its log's outage.
    pub(crate) outage: Millis,
    /// Its clock skew in days.
    pub(crate) ahead: i32,
    pub(crate) grants: [Grant; USERS.len()],
    /// The site that it is copied from.
    pub(crate) source: Option<usize>,
    /// Whether the operator has abandoned it. It may still be running.
    pub(crate) is_abandoned: bool,
    pub(crate) is_destroyed: bool,
    pub(crate) is_restored: bool,
}

/// One start of a process.
pub(crate) struct Process {
    pub(crate) site: usize,
    /// None once it has ended.
    pub(crate) core: Option<Box<SiteCore>>,
    pub(crate) paused: Millis,
    /// The inputs that arrived while it was paused.
    inbox: Vec<Input>,
    /// Replication streams, each with its source site and next position.
    pub(crate) streams: BTreeMap<SiteId, (Stream, usize, Position)>,
    /// The presence records of other sites that are on their way to it.
    pub(crate) relayed: Vec<(SiteId, Vec<u8>)>,
    /// The history's dots after its last append, once it has tried one. Further dots in its ledger may never commit.
    pub(crate) logged: Option<Vector>,
    /// Its ledger's dots and stable dots when they were last checked.
    pub(crate) checked: (Vector, Vector),
}

fn procedure(txn: &mut Txn<'_>, call: &Call) -> Result<Json, Stop> {
    if call.procedure != PROCEDURE {
        return Err(Stop::Own("no such procedure".to_owned()));
    }
    txn.count(NAMES[STRICT], 1)?;
    Ok(txn.counter(NAMES[STRICT])?.to_string().into())
}

pub(crate) fn config(writer: u64, cluster: u128, limits: Limits) -> Config {
    Config { writer, cluster, strict: users::scopes(&["strict/"]), procedures: Arc::new(procedure), limits }
}

impl World {
    pub(crate) fn start_all(&mut self, site: usize) {
        (0..=u8::from(self.plan.has_standbys)).for_each(|_| self.within(50, Event::Start { site }));
    }

    pub(crate) fn start(&mut self, site: usize) -> Check {
        if self.sites[site].is_destroyed {
            return Ok(());
        }
        let mut limits = Limits::default();
        limits.snapshot_bytes = self.plan.snapshot_bytes;
        if self.plan.has_tight_limits && self.is_fault_phase() {
            match self.rng.below(4) {
                0 => limits.site_bytes = 3000,
                1 => limits.user_bytes_per_day = 3000,
                2 => limits.user_bytes_per_second = 500,
                _ => limits.user_connections = 1,
            }
        }
        let (position, first) = self.sites[site].log.first()?;
        let config = config(writer_id(self.rng.number()), self.sites[site].cluster, limits);
        let core = Some(Box::new(SiteCore::new(config, self.now, (position, first.mark), first.ledger)));
        let (inbox, streams, checked) = Default::default();
        self.processes.push(Process {
            site,
            core,
            paused: 0,
            inbox,
            streams,
            relayed: Vec::new(),
            logged: None,
            checked,
        });
        let process = self.processes.len() - 1;
        self.trace(|| format!("process {process} of site {site} starts"));
        self.tick(process)
    }

    /// A site's running processes.
    pub(crate) fn running(&self, site: usize) -> impl Iterator<Item = (usize, &SiteCore)> {
        let own = self.processes.iter().enumerate().filter(move |(_, process)| process.site == site);
        own.filter_map(|(at, process)| Some((at, process.core.as_deref()?)))
    }

    /// The process that caches are routed to: one that believes it is the writer, if there is any.
    pub(crate) fn serving_process(&self, site: usize) -> Option<usize> {
        let rank =
            |(at, core): &(usize, &SiteCore)| (core.report(self.now).is_writer, self.processes[*at].paused <= self.now);
        self.running(site).max_by_key(rank).map(|(at, _)| at)
    }

    /// Ends a process, and starts another after a while.
    pub(crate) fn kill(&mut self, process: usize, restart: Option<Millis>) {
        if self.processes[process].core.take().is_some() {
            self.hang_up_all(process);
            let site = self.processes[process].site;
            restart.into_iter().for_each(|delay| self.after(delay, Event::Start { site }));
        }
    }

    pub(crate) fn tick(&mut self, process: usize) -> Check {
        let Process { site, core: Some(core), paused, .. } = &self.processes[process] else { return Ok(()) };
        let (day, may_read) =
            (Day(self.today.0.saturating_add_signed(self.sites[*site].ahead)), *paused <= self.now && core.has_room());
        let mut inputs = vec![Input::Day(day)];
        if may_read {
            self.read_peers(process, &mut inputs);
            self.read_presence_records(process);
        }
        self.after(TICK, Event::Tick { process });
        self.deliver(process, inputs)
    }

    fn read_peers(&mut self, process: usize, inputs: &mut Vec<Input>) {
        let stalls = if self.is_fault_phase() { self.plan.stalls } else { 0 };
        let Process { site, streams, .. } = &mut self.processes[process];
        for (stream, source, next) in streams.values_mut() {
            let Site { log, outage, is_destroyed, .. } = &self.sites[*source];
            if *is_destroyed || self.now < *outage.max(self.cuts.get(&(*source, *site)).unwrap_or(&0)) {
                inputs.extend(self.rng.percent(5).then(|| Input::PeerFailed(*stream, "it is cut off".to_owned())));
            } else if !self.rng.percent(stalls) {
                let most = if self.rng.percent(stalls) { 1 + self.rng.below(4) } else { usize::MAX };
                for (position, bytes) in log.from(*next).take(most) {
                    inputs.push(Input::Peer(*stream, *position, bytes.to_vec()));
                    *next = Position(position.0 + 1);
                }
            }
        }
    }

    pub(crate) fn deliver(&mut self, process: usize, mut inputs: Vec<Input>) -> Check {
        let Process { core: Some(_), inbox, paused, .. } = &mut self.processes[process] else { return Ok(()) };
        if self.now < *paused {
            inbox.append(&mut inputs);
            return Ok(());
        }
        for input in std::mem::take(inbox).into_iter().chain(inputs) {
            self.feed(process, input)?;
            if self.rng.percent(10) {
                self.drive_site(process)?;
            }
        }
        self.drive_site(process)
    }

    fn feed(&mut self, process: usize, input: Input) -> Check {
        let Some(input) = self.inject_into_site_input(process, input)? else { return Ok(()) };
        let Some(core) = &mut self.processes[process].core else { return Ok(()) };
        let submitted = match &input {
            Input::Message(session, ToSite::Submit { body, .. }, _) => Some((*session, body.clone())),
            _ => None,
        };
        let originated = |core: &SiteCore| core.ledger().vector().get(core.mark().site);
        let before = originated(core);
        core.handle(self.now, input);
        match submitted.filter(|_| originated(core) > before) {
            Some((session, body)) => rights::check_accepted(&self.sockets[session.0 as usize], &body),
            None => Ok(()),
        }
    }

    fn drive_site(&mut self, process: usize) -> Check {
        let Some(core) = &mut self.processes[process].core else { return Ok(()) };
        let outputs = core.outputs(self.now);
        k_safe::check_site(self, process)?;
        convergent::check(self, process)?;
        outputs.into_iter().try_for_each(|output| self.execute_site_output(process, output))?;
        self.send_notices(process)?;
        self.relay_presences(process);
        Ok(())
    }

    fn execute_site_output(&mut self, process: usize, output: Output) -> Check {
        let (site, delay) = (self.processes[process].site, self.plan.log_delay);
        match self.inject_into_site_output(process, output) {
            Output::Read(from) => self.within(delay, Event::Read { process, from }),
            Output::Append(tail, mut records) => {
                if self.is_planted(DriverBug::FirstPartOnly) {
                    records.retain(|bytes| !matches!(bytes[..], [crate::log::PART_FORMAT, 1..=255, ..]));
                }
                self.processes[process].logged.get_or_insert_default();
                // An append that timed out is still in flight.
                let is_answered = !self.log_fails();
                if !is_answered {
                    self.answer(process, vec![Input::Appended(Err("it timed out".to_owned()))]);
                    self.count("unknown outcomes");
                }
                let delay = if is_answered { delay } else { self.rng.pick(&[1, delay, 3 * delay, 3000]) };
                self.within(delay, Event::Append { process, tail, records, is_answered });
            }
            Output::Follow(stream, address, from) => {
                let source = address.parse().unwrap_or(site);
                self.processes[process].streams.insert(stream.site, (stream, source, from));
            }
            Output::Unfollow(peer) => _ = self.processes[process].streams.remove(&peer),
            Output::Snapshot(mark, ledger) => {
                self.within(800, Event::Snapshot { process, mark, bytes: ledger.encode() })
            }
            Output::Trim(_) if self.plan.has_erasures && self.is_planted(DriverBug::NoTrimAfterErasure) => {}
            Output::Trim(before) => self.within(40 * delay, Event::Trim { site, before }),
            Output::Compact(name, updates) => {
                let merged = self.rng.percent(90).then(|| text::merge(&updates));
                self.within(
                    500,
                    Event::Deliver { process, inputs: vec![Input::Compacted(name, updates.len(), merged)] },
                );
                self.count("compactions");
            }
            Output::Send(session, message) => return self.reply(session.0 as usize, &message),
            Output::Throttle(session, until) => self.throttle(session.0 as usize, until),
            Output::End(end) => return self.ended(process, &end),
        }
        Ok(())
    }

    fn ended(&mut self, process: usize, end: &End) -> Check {
        let site = self.processes[process].site;
        self.trace(|| format!("process {process} of site {site} ends: {end:?}"));
        self.kill(process, matches!(end, End::Resigned | End::Deposed).then_some(200));
        match end {
            End::Deposed => self.count("writers deposed"),
            End::Restored if self.sites[site].is_restored => return self.recover(site),
            End::Unreadable(..) => return Invariant::Gapless.broken(format!("at site {site} {end}")),
            End::Resigned => {}
            End::Removed if self.sites[site].is_abandoned => {}
            End::Removed | End::Restored => {
                return Invariant::Live.broken(format!("a process of site {site} ends without a cause: {end}"));
            }
        }
        Ok(())
    }

    pub(crate) fn log_fails(&mut self) -> bool {
        self.is_fault_phase() && self.rng.percent(self.plan.log_failures)
    }

    fn answer(&mut self, process: usize, inputs: Vec<Input>) {
        self.within(self.plan.log_delay, Event::Deliver { process, inputs });
    }

    pub(crate) fn read(&mut self, process: usize, from: Position) -> Check {
        let fails = self.log_fails();
        let Site { log, outage, .. } = &self.sites[self.processes[process].site];
        if log.is_trimmed_at(from) {
            self.kill(process, Some(10));
            return Ok(());
        }
        let most = if self.now < *outage {
            0
        } else if fails {
            self.rng.below(3)
        } else {
            usize::MAX
        };
        let records = log.from(from).take(most).map(|(position, bytes)| Input::Record(*position, bytes.to_vec()));
        let end = if most == usize::MAX { Ok(log.tail) } else { Err("the log is unreachable".to_owned()) };
        let inputs = records.chain([Input::ReadDone(end)]).collect();
        self.answer(process, inputs);
        Ok(())
    }

    pub(crate) fn try_append(
        &mut self,
        process: usize,
        tail: Position,
        records: Vec<Arc<[u8]>>,
        is_answered: bool,
    ) -> Check {
        let (site, is_blind) = (self.processes[process].site, self.is_planted(DriverBug::BlindAppend));
        let Site { log, outage, is_destroyed, .. } = &mut self.sites[site];
        let outcome = if *is_destroyed || self.now < *outage {
            Err("the log is unreachable".to_owned())
        } else if log.tail == tail || is_blind && is_answered {
            records.into_iter().try_for_each(|bytes| self.append(site, bytes))?;
            self.processes[process].logged = Some(self.sites[site].log.vector.clone());
            Ok(())
        } else {
            log.skip();
            self.count("false conditions");
            Err("the condition is false".to_owned())
        };
        if is_answered {
            self.answer(process, vec![Input::Appended(outcome)]);
        }
        Ok(())
    }

    pub(crate) fn store_snapshot(&mut self, process: usize, mark: Position, bytes: Vec<u8>) -> Check {
        let outcome = if self.log_fails() { Err("the log is unreachable".to_owned()) } else { Ok(bytes.len()) };
        if outcome.is_ok() {
            self.mix(&bytes);
            self.sites[self.processes[process].site].log.snapshots.insert(mark, bytes);
        }
        self.deliver(process, vec![Input::SnapshotDone(outcome)])
    }
}
