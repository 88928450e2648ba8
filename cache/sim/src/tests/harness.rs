//! One site and its caches, without delays or faults, for tests that script each step.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_cache_core::client::{self, CacheCore, Connection, Ticket};
use flexlog_cache_core::frame::{self, Assembler};
use flexlog_cache_core::message::{Body, Resume, ToCache, ToSite};
use flexlog_cache_core::site::{Beginning, Input, Ledger, Limits, Mark, Output, Position, SessionId, SiteCore, User};
use flexlog_cache_core::{Day, Draft, Json, Millis, Op, Refusal, Secret, SiteId, Stop, Txn, Write};

use crate::{sites, users};

pub(super) const TODAY: Day = Day(20_000);

pub(super) struct Site {
    pub(super) core: SiteCore,
    pub(super) now: Millis,
    pub(super) log: Vec<Vec<u8>>,
    /// Whether appends stay without an outcome.
    pub(super) is_stalled: bool,
    pub(super) throttles: Vec<Millis>,
    pub(super) trims: Vec<Position>,
    pub(super) end: Option<flexlog_cache_core::site::End>,
    replies: BTreeMap<SessionId, Vec<ToCache>>,
    sessions: u64,
}

pub(super) fn first_mark() -> Mark {
    Beginning::of_group(SiteId(1), 1, String::new(), Secret([7; 16])).mark
}

/// A JSON string of this length.
pub(super) fn json(length: usize) -> Json {
    format!("\"{}\"", "x".repeat(length - 2)).into()
}

pub(super) fn body(name: &str, op: Op) -> Body {
    Body::Writes([Arc::new(Write { name: name.try_into().unwrap(), ops: vec![op] })].into())
}

impl Site {
    pub(super) fn new(adjust: impl FnOnce(&mut Limits)) -> Self {
        let mut limits = Limits::default();
        limits.snapshot_bytes = usize::MAX;
        adjust(&mut limits);
        Self::start(limits, Vec::new(), Ledger::default())
    }

    /// Starts on a snapshot, and the records after its mark.
    pub(super) fn start(limits: Limits, log: Vec<Vec<u8>>, ledger: Ledger) -> Self {
        let core = SiteCore::new(sites::config(log.len() as u64, 1, limits), 0, (Position(0), first_mark()), ledger);
        let (replies, throttles, trims) = Default::default();
        let mut site =
            Self { core, now: 5000, log, is_stalled: false, throttles, trims, end: None, replies, sessions: 0 };
        site.handle(Input::Day(TODAY));
        site
    }

    pub(super) fn handle(&mut self, input: Input) {
        self.core.handle(self.now, input);
        loop {
            let outputs = self.core.outputs(self.now);
            if outputs.is_empty() {
                return;
            }
            outputs.into_iter().for_each(|output| self.execute(output));
        }
    }

    fn execute(&mut self, output: Output) {
        match output {
            Output::Read(from) => {
                for (at, bytes) in self.log.iter().enumerate().skip(from.0 as usize) {
                    self.core.handle(self.now, Input::Record(Position(at as u64), bytes.clone()));
                }
                self.core.handle(self.now, Input::ReadDone(Ok(Position(self.log.len() as u64))));
            }
            Output::Append(_, records) if !self.is_stalled => {
                self.log.extend(records.iter().map(|record| record.to_vec()));
                self.core.handle(self.now, Input::Appended(Ok(())));
            }
            Output::Send(session, message) => self.replies.entry(session).or_default().push(message),
            Output::Throttle(_, until) => self.throttles.push(until),
            Output::Trim(before) => self.trims.push(before),
            Output::End(end) => self.end = Some(end),
            _ => {}
        }
    }

    pub(super) fn enter(&mut self, who: &str) -> SessionId {
        self.enter_with_rights(who, &["/"])
    }

    /// Opens a session that may read everything, and write these scopes.
    pub(super) fn enter_with_rights(&mut self, who: &str, write: &[&str]) -> SessionId {
        self.sessions += 1;
        let (session, all) = (SessionId(self.sessions), users::scopes(&["/"]));
        self.handle(Input::Entered(session, User { who: who.to_owned(), read: all, write: users::scopes(write) }));
        session
    }

    pub(super) fn replies(&mut self, session: SessionId) -> Vec<ToCache> {
        self.replies.remove(&session).unwrap_or_default()
    }

    /// A session that is ready to submit in a run of its own.
    pub(super) fn connect(&mut self, who: &str) -> SessionId {
        let session = self.enter(who);
        self.send(session, ToSite::Resume(Resume::default()));
        self.send(session, ToSite::Run { secret: Secret([session.0 as u8; 16]), day: TODAY });
        session
    }

    /// Returns the replies other than updates.
    pub(super) fn send(&mut self, session: SessionId, message: ToSite) -> Vec<ToCache> {
        let length = frame::encode(&message).len();
        self.handle(Input::Message(session, message, length));
        self.replies(session).into_iter().filter(|reply| !matches!(reply, ToCache::Update(_))).collect()
    }

    pub(super) fn submit(&mut self, session: SessionId, count: u64, body: Body) -> Option<ToCache> {
        self.send(session, ToSite::Again);
        self.send(session, ToSite::Submit { count, time: count, body }).pop()
    }
}

pub(super) fn config() -> client::Config {
    client::Config { sites: 1, capacity: 512, has_disk: true, seed: Secret([9; 16]) }
}

pub(super) struct Device {
    pub(super) core: CacheCore,
    pub(super) saves: Vec<Vec<u8>>,
    pub(super) saved_bytes: usize,
    /// A save must fit beside the earlier ones, even if it replaces them.
    pub(super) quota: usize,
    pub(super) now: Millis,
    /// All frames so far.
    pub(super) sent: Vec<Vec<u8>>,
    pub(super) received: Vec<Vec<u8>>,
    pub(super) refusals: Vec<(Ticket, Refusal)>,
    dialed: Option<Connection>,
    link: Option<(Connection, SessionId, Assembler)>,
}

impl Device {
    pub(super) fn new() -> Self {
        Self::of(CacheCore::open(config(), &[[]; 0]).unwrap())
    }

    pub(super) fn of(core: CacheCore) -> Self {
        let (saves, sent, received, refusals) = Default::default();
        Self {
            core,
            saves,
            saved_bytes: 0,
            quota: usize::MAX,
            now: 0,
            sent,
            received,
            refusals,
            dialed: None,
            link: None,
        }
    }

    pub(super) fn transact(
        &mut self,
        function: impl FnOnce(&mut Txn<'_>) -> Result<(), Stop>,
    ) -> Result<Option<Ticket>, Stop> {
        let mut draft = Draft::default();
        function(&mut Txn::new(&self.core, &mut draft))?;
        self.core.commit(draft)
    }

    pub(super) fn disconnect(&mut self) {
        self.core.handle(self.now, client::Input::Reconnect);
        self.link = None;
    }

    /// Executes the core's outputs until there are none. Without a site it stays offline.
    pub(super) fn settle(&mut self, mut site: Option<&mut Site>) {
        loop {
            if let Some(site) = &mut site {
                self.receive(site);
            }
            let outputs = self.core.outputs(self.now);
            if outputs.is_empty() && (site.is_none() || self.dialed.is_none()) {
                return;
            }
            outputs.into_iter().for_each(|output| self.execute(output, site.as_deref_mut()));
        }
    }

    fn receive(&mut self, site: &mut Site) {
        if let Some(connection) = self.dialed.take() {
            self.link = Some((connection, site.enter("ann"), Assembler::default()));
            self.core.handle(self.now, client::Input::Opened(connection, "ann".to_owned()));
        }
        let Some((connection, session, _)) = self.link else { return };
        for frame in site.replies(session).iter().flat_map(frame::split) {
            self.core.handle(self.now, client::Input::Frame(connection, &frame));
            self.received.push(frame);
        }
    }

    fn execute(&mut self, output: client::Output, site: Option<&mut Site>) {
        match (output, site, &mut self.link) {
            (client::Output::Dial(connection, _), ..) => self.dialed = Some(connection),
            (client::Output::Send(_, frame), Some(site), Some((_, session, assembler))) => {
                match assembler.push(&frame, usize::MAX).unwrap() {
                    None | Some((ToSite::Hello { .. }, _)) => {}
                    Some((message, length)) => site.handle(Input::Message(*session, message, length)),
                }
                self.sent.push(frame);
            }
            (client::Output::Save(save), ..)
                if self.quota < usize::MAX
                    && self.saves.iter().map(Vec::len).sum::<usize>() + save.bytes.len() > self.quota =>
            {
                self.core.handle(self.now, client::Input::Saved(Err("no space".to_owned())));
            }
            (client::Output::Save(save), ..) => {
                self.saved_bytes += save.bytes.len();
                self.saves.retain(|_| !save.is_whole);
                self.saves.push(save.bytes);
                self.core.handle(self.now, client::Input::Saved(Ok(())));
            }
            (client::Output::Refused(ticket, why), ..) => self.refusals.push((ticket, why)),
            _ => {}
        }
    }

    pub(super) fn hold(&mut self, site: &mut Site, scope: &str) {
        let held = self.core.hold(self.now, &scope.try_into().unwrap());
        self.settle(Some(site));
        assert_eq!(self.core.has(&held), Ok(true));
    }
}
