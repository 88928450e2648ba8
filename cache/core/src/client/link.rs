//! A cache's connection. It uses the first site that answers and has everything that the cache has seen, and returns to
//! a preferred site once that has caught up.

use std::collections::BTreeSet;

use super::{CacheCore, Connection, Output};
use crate::frame::{self, Assembler};
use crate::limits::{MAX_REPLY_BYTES, MAX_RESUMED_OBJECTS, MAX_RESUMED_SCOPES, MAX_TOKEN_BYTES, PATIENCE};
use crate::message::{EXTENSIONS, Resume, ToCache, ToSite, VERSION};
use crate::{Day, Millis, Name, Scope, presence};

/// The interval at which preferred sites are probed.
const PROBE_INTERVAL: Millis = 30_000;
const PING_INTERVAL: Millis = 15_000;
/// The backoff after all sites have failed doubles up to the maximum. A random jitter of up to half is added.
const MIN_BACKOFF: Millis = 100;
const MAX_BACKOFF: Millis = 3200;
/// A connection that ends sooner after its welcome counts as a failed attempt.
const MIN_HEALTHY_UPTIME: Millis = 1000;
/// The status reports a token that takes longer than this.
const TOKEN_WARNING_DELAY: Millis = 1000;
/// The attempt fails if the token takes this much longer.
const TOKEN_TIMEOUT: Millis = 60_000;

#[derive(Debug)]
enum Phase {
    Dialing,
    /// The socket is open, and the application is fetching a token.
    AwaitingToken {
        is_reported: bool,
    },
    Probing,
    /// With the hashes that were sent. No object changes until the welcome.
    Resuming(Vec<([u8; 8], Name)>),
    Ready {
        day: Day,
        since: Millis,
    },
}

#[derive(Debug)]
struct Link {
    connection: Connection,
    site: usize,
    phase: Phase,
    received_at: Millis,
    sent_at: Millis,
    assembler: Assembler,
    /// Scopes that the site will answer for.
    requested: BTreeSet<Scope>,
}

#[derive(Debug, Default)]
pub(super) struct Links {
    main: Option<Link>,
    /// A link to a preferred site, while the main link is ready.
    probe: Option<Link>,
    last_connection_id: u32,
    /// The site to try next, and when; with a main link that is ready, to probe.
    next: (usize, Millis),
    /// Attempts that have failed in a row.
    failures: usize,
    problem: Option<(usize, String)>,
    /// The site of the last welcome.
    last_site: Option<usize>,
}

impl Links {
    fn ready(&self) -> Option<(&Link, Day)> {
        self.main
            .as_ref()
            .and_then(|link| if let Phase::Ready { day, .. } = link.phase { Some((link, day)) } else { None })
    }

    pub(super) fn site(&self) -> Option<usize> {
        self.ready().map(|(link, _)| link.site)
    }

    pub(super) fn day(&self) -> Option<Day> {
        self.ready().map(|(_, day)| day)
    }

    pub(super) fn set_day(&mut self, today: Day) {
        if let Some(Link { phase: Phase::Ready { day, .. }, .. }) = &mut self.main {
            *day = today;
        }
    }

    /// Whether the site has been sent the cache's runs, and its welcome is outstanding.
    pub(super) fn is_resuming(&self) -> bool {
        self.main.as_ref().is_some_and(|link| matches!(link.phase, Phase::Resuming(_)))
    }

    pub(super) fn is_offline(&self, sites: usize) -> bool {
        self.ready().is_none() && self.failures >= sites
    }

    pub(super) fn problem(&self) -> Option<(usize, String)> {
        self.problem.clone()
    }

    pub(super) fn was_requested(&self, scope: &Scope) -> bool {
        self.main.as_ref().is_some_and(|link| link.requested.contains(scope))
    }

    pub(super) fn was_requested_around(&self, name: &str) -> bool {
        self.main.as_ref().is_some_and(|link| Scope::around(name).any(|scope| link.requested.contains(scope)))
    }

    pub(super) fn answered(&mut self, scope: &Scope) {
        self.main.iter_mut().for_each(|link| _ = link.requested.remove(scope));
    }

    fn failed_rounds(&self, sites: usize) -> usize {
        self.failures / sites.max(1)
    }

    /// The time at which a link times out. The handshake gets more time after each failed round, since the network
    /// may be slow.
    fn expiry(&self, link: &Link, sites: usize) -> Millis {
        link.received_at
            + match link.phase {
                Phase::AwaitingToken { is_reported: false } => TOKEN_WARNING_DELAY,
                Phase::AwaitingToken { is_reported: true } => TOKEN_TIMEOUT,
                _ if self.ready().is_some() => PATIENCE,
                _ => PATIENCE << self.failed_rounds(sites).min(2),
            }
    }

    /// Whether the site in `next` must be dialed once it is due.
    fn wants_dial(&self, sites: usize) -> bool {
        self.main.is_none() && sites > 0 || self.probe.is_none() && self.site().is_some_and(|site| site > 0)
    }

    pub(super) fn deadline(&self, sites: usize) -> Millis {
        let expiries = self.main.iter().chain(&self.probe).map(|link| self.expiry(link, sites));
        expiries.chain(self.wants_dial(sites).then_some(self.next.1)).min().unwrap_or(Millis::MAX)
    }

    fn find(&mut self, connection: Connection) -> Option<&mut Link> {
        self.main.iter_mut().chain(&mut self.probe).find(|link| link.connection == connection)
    }

    /// Makes the main link ready. Returns the hashes that it sent, and its site if that has changed.
    pub(super) fn welcome(&mut self, now: Millis, day: Day) -> (Vec<([u8; 8], Name)>, Option<usize>) {
        let Some(link) = &mut self.main else { return (Vec::new(), None) };
        let moved = (self.last_site.replace(link.site) != Some(link.site)).then_some(link.site);
        self.problem = None;
        self.next = (0, now + PROBE_INTERVAL);
        match std::mem::replace(&mut link.phase, Phase::Ready { day, since: now }) {
            Phase::Resuming(hashes) => (hashes, moved),
            _ => (Vec::new(), moved),
        }
    }
}

impl Link {
    fn send(&mut self, now: Millis, message: &impl serde::Serialize, outputs: &mut Vec<Output>) {
        self.sent_at = now;
        outputs.extend(frame::split(message).map(|frame| Output::Send(self.connection, frame)));
    }
}

impl CacheCore {
    pub(super) fn send(&mut self, now: Millis, message: &impl serde::Serialize) {
        self.links.main.iter_mut().for_each(|link| link.send(now, message, &mut self.outputs));
    }

    /// Requests a scope, if the cache is connected.
    pub(super) fn request_scope(&mut self, now: Millis, scope: &Scope) {
        if self.links.site().is_some()
            && self.links.main.as_mut().is_some_and(|link| link.requested.insert(scope.clone()))
        {
            self.send(now, &ToSite::Follow(scope.clone()));
        }
    }

    pub(super) fn keep_connected(&mut self, now: Millis) {
        let links = &self.links;
        let sites = self.config.sites;
        let timed_out = links.main.iter().chain(&links.probe).filter(|link| now >= links.expiry(link, sites));
        for connection in timed_out.map(|link| link.connection).collect::<Vec<_>>() {
            self.time_out(now, connection);
        }
        let links = &mut self.links;
        if links.wants_dial(sites) && now >= links.next.1 {
            links.last_connection_id = links.last_connection_id.wrapping_add(1);
            let connection = Connection(links.last_connection_id);
            let site = links.next.0;
            let link = Some(Link {
                connection,
                site,
                phase: Phase::Dialing,
                received_at: now,
                sent_at: now,
                assembler: Assembler::default(),
                requested: BTreeSet::new(),
            });
            *(if links.main.is_none() { &mut links.main } else { &mut links.probe }) = link;
            self.outputs.push(Output::Dial(connection, site));
        }
    }

    fn time_out(&mut self, now: Millis, connection: Connection) {
        let is_probe = self.links.site().is_some();
        let Some(link) = self.links.find(connection) else { return };
        let why = match &mut link.phase {
            Phase::AwaitingToken { is_reported: is_reported @ false } => {
                *is_reported = true;
                link.received_at = now;
                if !is_probe {
                    self.links.problem = Some((link.site, "waiting for the application's token".to_owned()));
                }
                return;
            }
            Phase::AwaitingToken { .. } => "the application has given no token for a minute: check its token function",
            _ => "it does not answer, or lacks what this cache has seen",
        };
        self.fail(now, connection, why.to_owned());
    }

    /// Tells the core that the socket of an [`Output::Dial`] is open, and that only the token is missing. That wait
    /// does not count as the site's silence.
    pub fn await_token(&mut self, now: Millis, connection: Connection) {
        if let Some(link) = self.links.find(connection).filter(|link| matches!(link.phase, Phase::Dialing)) {
            link.received_at = now;
            link.phase = Phase::AwaitingToken { is_reported: false };
        }
    }

    pub(super) fn on_opened(&mut self, now: Millis, connection: Connection, token: String) {
        if token.len() > MAX_TOKEN_BYTES {
            let size = format!("the token has {} bytes (at most {MAX_TOKEN_BYTES})", token.len());
            return self.fail(now, connection, size + ": grant rights to prefixes instead of single names");
        }
        let is_probe = self.links.site().is_some();
        let is_opening = |link: &&mut Link| matches!(link.phase, Phase::Dialing | Phase::AwaitingToken { .. });
        let Some(link) = self.links.find(connection).filter(is_opening) else { return };
        link.received_at = now;
        link.phase = Phase::Probing;
        link.send(now, &ToSite::Hello { version: VERSION, token }, &mut self.outputs);
        if is_probe {
            link.send(now, &ToSite::Probe(self.state.point.clone()), &mut self.outputs);
        } else {
            self.resume(now);
        }
    }

    fn resume(&mut self, now: Millis) {
        let objects = self.state.store.objects();
        let hashes: Vec<([u8; 8], Name)> =
            objects.map(|(name, object)| (object.hash(name).to_le_bytes(), name.clone())).collect();
        // The last run may go on, and an open call's answer may come after the call has left the queue.
        let mut runs = self.state.runs();
        for run in [self.run.map(|(run, _)| run), self.calls.open_run()].iter().flatten().chain(&self.tabs.calling) {
            runs.push(*run);
        }
        runs.extend(self.reserve_run());
        let mut bytes = 0;
        let fits = |scope: &&Scope| {
            bytes += scope.as_str().len();
            bytes <= MAX_RESUMED_SCOPES.1
        };
        let resume = Resume {
            point: self.state.point.clone(),
            // Also those without a day: another tab may have given them one, and sent them.
            runs: runs.iter().map(|run| run.secret).collect(),
            scopes: self.interests.scopes().take(MAX_RESUMED_SCOPES.0).take_while(fits).cloned().collect(),
            hashes: hashes.iter().take(MAX_RESUMED_OBJECTS).map(|(hash, _)| *hash).chain(EXTENSIONS).collect(),
        };
        if let Some(link) = &mut self.links.main {
            link.phase = Phase::Resuming(hashes);
            link.requested.extend(resume.scopes.iter().cloned());
        }
        self.send(now, &ToSite::Resume(resume));
    }

    pub(super) fn on_frame(&mut self, now: Millis, connection: Connection, frame: &[u8]) {
        let Some(link) = self.links.find(connection) else { return };
        link.received_at = now;
        // Prompted by the site, since a browser slows the timers of a hidden tab.
        let ping_interval = if self.presences.needs_lease() { presence::LEASE / 4 } else { PING_INTERVAL };
        if now >= link.sent_at + ping_interval {
            link.send(now, &ToSite::Ping, &mut self.outputs);
        }
        let message = match link.assembler.push_bytes(frame, MAX_REPLY_BYTES) {
            Ok(None) => return,
            Ok(Some(bytes)) => match presence::decode(&bytes) {
                Some(notice) => return self.on_notice(notice),
                None => frame::decode(&bytes).ok_or(frame::FrameError::Malformed),
            },
            Err(error) => Err(error),
        };
        let message = match message {
            Ok(message) => message,
            Err(error) => {
                return self.fail(now, connection, format!("{error}: check its address, or update the cache"));
            }
        };
        match (message, &link.phase) {
            (ToCache::Bye { renew: true, .. }, Phase::Ready { since, .. }) if now >= since + MIN_HEALTHY_UPTIME => {
                self.links.next = (link.site, now);
                self.close_all();
                self.links.failures = 0;
            }
            (ToCache::Bye { why, .. }, _) => self.fail(now, connection, why),
            (ToCache::Receiving, _) => {}
            (ToCache::Fit, Phase::Probing) => {
                let preferred = self.links.probe.take();
                self.close_all();
                self.links.main = preferred;
                self.links.failures = 0;
                self.resume(now);
            }
            (ToCache::Welcome(welcome), Phase::Resuming(_)) => {
                if let Err(why) = self.on_welcome(now, *welcome) {
                    self.fail(now, connection, why);
                }
            }
            (ToCache::Update(update), Phase::Ready { .. }) => self.updated(now, update),
            (ToCache::Taken(run, count), Phase::Ready { .. }) => self.outbox.acknowledge(run, count),
            (ToCache::Refused(run, count, why), Phase::Ready { .. }) => self.on_refusal(now, run, count, &why),
            (ToCache::Later(why), Phase::Ready { .. }) => self.outbox.pause(now, why),
            _ => {
                self.fail(now, connection, "it breaks the protocol: check its address, or update the cache".to_owned())
            }
        }
    }

    fn close_all(&mut self) {
        let links = self.links.main.take().into_iter().chain(self.links.probe.take());
        self.outputs.extend(links.map(|link| Output::Close(link.connection)));
        self.outbox.disconnect();
        self.disconnect_presences();
    }

    /// Reconnects if the site has been sent the cache's point, runs and scopes.
    pub(super) fn reconnect_if_resumed(&mut self) {
        if self.links.main.as_ref().is_some_and(|link| matches!(link.phase, Phase::Resuming(_) | Phase::Ready { .. })) {
            self.reconnect();
        }
    }

    pub(super) fn reconnect(&mut self) {
        self.tabs.head.day.take_if(|_| self.tabs.is_following);
        self.links.next = (self.links.site().unwrap_or(0), 0);
        self.close_all();
        self.links.failures = 0;
    }

    pub(super) fn fail(&mut self, now: Millis, connection: Connection, why: String) {
        let current = self.links.site();
        let sites = self.config.sites;
        if let Some(probe) = self.links.probe.take_if(|probe| probe.connection == connection) {
            let other = Some(probe.site + 1).filter(|other| Some(*other) < current);
            self.links.next = other.map_or((0, now + PROBE_INTERVAL), |other| (other, now));
            return self.outputs.push(Output::Close(connection));
        }
        let Some(link) = self.links.find(connection) else { return };
        let site = link.site;
        let was_healthy = matches!(link.phase, Phase::Ready { since, .. } if now >= since + MIN_HEALTHY_UPTIME);
        self.close_all();
        let [jitter, ..] = self.draw_random();
        let links = &mut self.links;
        links.failures = if was_healthy { 0 } else { links.failures + 1 };
        let is_round_over = links.failures > 0 && links.failures.is_multiple_of(sites);
        let pause =
            if is_round_over { (MIN_BACKOFF << (links.failed_rounds(sites) - 1).min(8)).min(MAX_BACKOFF) } else { 0 };
        links.next = ((site + 1) % sites, now + pause + pause * Millis::from(jitter) / 512);
        links.problem = Some((site, why));
    }
}
