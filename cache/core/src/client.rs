//! The state machine of a cache, the client side of the protocol.
//!
//! The driver passes inputs to [`CacheCore::handle`] and runs transactions. After each of these, and at
//! [`CacheCore::deadline`], it executes [`CacheCore::outputs`].

mod authors;
mod calls;
mod interest;
mod journal;
mod keys;
mod link;
mod losses;
mod outbox;
mod presence;
mod replies;
mod state;
mod tabs;

use std::collections::BTreeSet;
use std::sync::Arc;

use flexlog_planted::planted_bug;

use self::calls::Calls;
use self::interest::Interests;
use self::journal::Journal;
pub use self::journal::{LoadError, Save};
use self::link::Links;
use self::losses::Losses;
use self::outbox::Outbox;
pub use self::presence::PresenceId;
use self::presence::Presences;
use self::state::{Change, Entry, Run, State};
use self::tabs::Tabs;
use crate::limits::{MAX_QUEUE_BYTES, MAX_RUNS};
use crate::message::Body;
use crate::{Author, Blob, ChangedKey, Day, Draft, Json, Millis, Name, Op, Refusal, Scope, Secret, Source, Stop};
use crate::{ObjectMap, Vector, Write, Writes, gather};

/// The configuration of a cache.
#[derive(Debug, Clone)]
pub struct Config {
    /// How many sites it may connect to. They are identified by index, and the first is preferred.
    pub sites: usize,
    /// The number of objects cached in addition to the held ones.
    pub capacity: usize,
    /// Whether there is a disk for [`Output::Save`].
    pub has_disk: bool,
    /// Must be random, and new at each start.
    pub seed: Secret,
}

/// A connection to a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection(pub u32);

/// The sequence number of a committed transaction on its disk, from 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Ticket(pub u64);

/// The sequence number of a call since the cache started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u32);

/// An input of a cache. Inputs for a closed connection are ignored.
#[derive(Debug)]
pub enum Input<'a> {
    /// The connection of an [`Output::Dial`] is open, and this is the user's token.
    Opened(Connection, String),
    /// A frame has arrived.
    Frame(Connection, &'a [u8]),
    /// A connection has failed or ended, and why.
    Closed(Connection, String),
    /// The last [`Output::Save`] is on the disk, or why not.
    Saved(Result<(), String>),
    /// The disk has lost its contents, so a checkpoint is written.
    DiskLost,
    /// Asks for a new connection at once: the token has changed, or the network is back.
    Reconnect,
}

/// An action for a cache's driver. Outputs must be performed in order.
#[derive(Debug)]
pub enum Output {
    /// Connect to the site with this index, and get a token.
    Dial(Connection, usize),
    /// Send a frame.
    Send(Connection, Vec<u8>),
    /// End a connection, or the attempt at one.
    Close(Connection),
    /// Write to the disk in one step. The next comes after [`Input::Saved`].
    Save(Save),
    /// Report an event to the application.
    Event(Event),
    /// A Yjs update for the live documents of a name. They may have it already.
    Edited(Name, Blob),
    /// The live documents of a name have edits that are gone: they must be recreated, each with a new client id.
    Discarded(Name),
    /// A transaction will not become durable. Comes before [`Status::durable`] passes it.
    Refused(Ticket, Refusal),
    /// The outcome of a call.
    Answered(CallId, Result<Json, Stop>),
}

/// An event for the application.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// These objects may read differently now.
    Changed {
        /// Their names, in order.
        names: Vec<Name>,
    },
    /// A committed transaction was rolled back.
    Refused {
        /// The names that the transaction had written.
        names: Vec<Name>,
        /// The reason.
        why: Refusal,
    },
    /// The cache is connected to another site than before, or to its first.
    Moved {
        /// The site's index.
        site: usize,
    },
    /// Some data that the cache has shown was lost together with sites.
    Rewound,
    /// These parts of an object may have changed. Precedes the [`Event::Changed`] with its name; see
    /// [`CacheCore::report_keys`].
    Keys {
        /// The object.
        name: Name,
        /// In no order, and possibly with duplicates.
        keys: Vec<ChangedKey>,
    },
    /// The content of a refused transaction. Precedes its [`Output::Refused`] and [`Event::Refused`].
    RolledBack {
        /// The transaction.
        ticket: Ticket,
        /// The writes that were rolled back.
        writes: Writes,
        /// The reason.
        why: Refusal,
    },
    /// [`CacheCore::peers`] or [`CacheCore::presence_problem`] may have changed for the presences under a name.
    Presence {
        /// The name.
        name: Name,
    },
    /// A text, or a nested type in it, was deleted by someone who had not seen content that this cache had added.
    Lost {
        /// The text.
        name: Name,
        /// The Yjs updates of the whole text before the deletion. May be empty if the text was evicted meanwhile.
        updates: Vec<Blob>,
    },
}

/// The state of a cache's connection, queue and disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The index of the connected site.
    pub site: Option<usize>,
    /// Whether every site has failed since the last connection.
    pub is_offline: bool,
    /// Transactions that no site has acknowledged.
    pub unsent: usize,
    /// Transactions that are not known to be at enough sites.
    pub undurable: usize,
    /// All transactions up to this are on the disk. Without a disk all count as saved.
    pub saved: Ticket,
    /// All transactions up to this are durable, or were refused.
    pub durable: Ticket,
    /// Whether the whole state is on the disk; for a follower, all that it has committed or taken over.
    pub is_saved: bool,
    /// Why saving fails.
    pub disk_problem: Option<String>,
    /// A site's index, and why the cache is not connected to it or it accepts no writes.
    pub site_problem: Option<(usize, String)>,
}

/// A cache.
#[derive(Debug)]
pub struct CacheCore {
    config: Config,
    /// The persistent state.
    state: State,
    journal: Journal,
    interests: Interests,
    links: Links,
    outbox: Outbox,
    calls: Calls,
    presences: Presences,
    losses: Losses,
    tabs: Tabs,
    author: Author,
    reports_keys: bool,
    /// The run of the last transaction since the start, and its count.
    run: Option<(Run, u64)>,
    /// The number of random values derived from the seed.
    random_draws: u64,
    /// A site has reported that the token belongs to another user than the disk.
    is_locked: bool,
    outputs: Vec<Output>,
}

impl CacheCore {
    /// Starts a cache from its disk: the last whole [`Save`] and all later ones. A new disk has none.
    ///
    /// # Errors
    /// [`LoadError`]; leave the disk unchanged.
    pub fn open(config: Config, saves: &[impl AsRef<[u8]>]) -> Result<Self, LoadError> {
        let (state, journal) = Journal::load(saves, config.has_disk)?;
        Ok(Self::with(config, state, journal))
    }

    /// Starts a cache for a new disk with the objects of another, and without its transactions.
    ///
    /// # Errors
    /// As [`CacheCore::open`].
    pub fn copy(config: Config, saves: &[impl AsRef<[u8]>]) -> Result<Self, LoadError> {
        let (mut state, mut journal) = Journal::load(saves, config.has_disk)?;
        state.clear_queue();
        journal.rewrite();
        Ok(Self::with(config, state, journal))
    }

    fn with(config: Config, state: State, journal: Journal) -> Self {
        // Each start begins a new run.
        let run = None;
        planted_bug!(RunOutlivesStart => let run = state.queue.back().map(|entry| (entry.run, entry.count)));
        Self {
            interests: Interests::new(&state, config.capacity),
            author: Author { id: config.seed.number(b"author"), serial: 0 },
            presences: Presences::default(),
            losses: Losses::default(),
            tabs: Tabs::default(),
            reports_keys: false,
            run,
            config,
            state,
            journal,
            links: Links::default(),
            outbox: Outbox::default(),
            calls: Calls::default(),
            random_draws: 0,
            is_locked: false,
            outputs: Vec::new(),
        }
    }

    /// Handles an input.
    pub fn handle(&mut self, now: Millis, input: Input<'_>) {
        match input {
            Input::Opened(connection, token) => self.on_opened(now, connection, token),
            Input::Frame(connection, frame) => self.on_frame(now, connection, frame),
            Input::Closed(connection, why) => self.fail(now, connection, why),
            Input::Saved(outcome) => self.journal.saved(now, outcome),
            Input::DiskLost => self.journal.rewrite(),
            Input::Reconnect => self.reconnect(),
        }
    }

    /// Returns the outputs that are due.
    pub fn outputs(&mut self, now: Millis) -> Vec<Output> {
        if !self.tabs.is_following {
            self.keep_connected(now);
        }
        self.commit_next_call();
        if let Some(extent) = self.journal.due(now) {
            let omitted = self.omitted_scopes(extent);
            self.outputs.push(Output::Save(self.journal.next_save(&self.state, omitted)));
        }
        self.request_created(now);
        self.send_transactions(now);
        self.send_presences(now);
        self.expire_peers(now);
        self.queued_outputs()
    }

    /// Returns the outputs so far, such as a commit's events, and leaves saving and sending to [`CacheCore::outputs`].
    pub fn queued_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// The time at which [`CacheCore::outputs`] must be called if no input arrives.
    #[must_use]
    pub fn deadline(&self) -> Millis {
        if self.tabs.is_following {
            return Millis::MAX;
        }
        let retries =
            [self.journal.retry_at(), self.outbox.retry_at(), self.presence_deadline(), self.presences.expire_at];
        retries.into_iter().flatten().fold(self.links.deadline(self.config.sites), Millis::min)
    }

    /// Commits a transaction that has run on this cache as it is now. One that writes nothing has no ticket.
    ///
    /// # Errors
    /// [`Stop::Miss`], [`Stop::TooLarge`], [`Stop::Full`]; [`Stop::Invalid`], also during a [`CacheCore::stall`].
    pub fn commit(&mut self, mut draft: Draft) -> Result<Option<Ticket>, Stop> {
        draft.needs().for_each(|scope| self.interests.touch(scope));
        let created = std::mem::take(&mut draft.created);
        self.author.serial += draft.serials;
        let writes = draft.finish()?;
        if writes.is_empty() {
            created.into_iter().for_each(|scope| self.create(scope));
            return Ok(None);
        }
        if let Some(why) = self.stall() {
            return Err(Stop::Invalid(why));
        }
        let entry = self.next_entry(Body::Writes(writes))?;
        let ticket = entry.ticket;
        created.into_iter().for_each(|scope| self.create(scope));
        for write in entry.body.writes() {
            if self.losses.has_uncommitted(&write.name) {
                self.announce_losses_to(entry.stamp(), write);
            }
        }
        self.commit_entry(entry);
        Ok(Some(ticket))
    }

    fn commit_entry(&mut self, entry: Entry) {
        let mut names = Vec::new();
        for write in entry.body.writes() {
            self.announce(write);
            self.journal.require(write.name.as_str());
            names.push(write.name.clone());
        }
        self.change(Change::Committed(entry));
        self.announce_changed(names);
    }

    /// The reason why unsaved transactions can be neither saved nor sent. Commits fail while there is one.
    #[must_use]
    pub fn stall(&self) -> Option<String> {
        if self.tabs.is_following {
            return self.tabs.head.stall.clone();
        }
        let can_send = self.links.site().is_some() && !self.journal.is_blocking();
        let why = self.journal.problem().filter(|_| self.journal.is_broken() && !can_send)?;
        Some(["writes cannot be saved or sent (", why, "): free some space, and keep the cache open"].concat())
    }

    /// Whether a site has reported that the token belongs to another user than the disk.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.is_locked
    }

    /// The site's day, while the cache is connected.
    fn day(&self) -> Option<Day> {
        if self.tabs.is_following { self.tabs.head.day } else { self.links.day() }
    }

    /// Reports a write that is about to be applied to live documents and key listeners.
    fn announce(&mut self, write: &Write) {
        for edit in write.edits() {
            self.losses.note_edit(&write.name, edit);
        }
        self.announce_write(write);
        self.announce_edits(&write.name, write.edits());
        if write.ops.iter().any(Op::deletes_text) {
            self.outputs.push(Output::Discarded(write.name.clone()));
        }
    }

    fn enqueue(&mut self, body: Body) -> Result<Entry, Stop> {
        let entry = self.next_entry(body)?;
        self.change(Change::Committed(entry.clone()));
        Ok(entry)
    }

    /// Numbers a transaction. The caller must commit it.
    fn next_entry(&mut self, body: Body) -> Result<Entry, Stop> {
        if self.state.queue_bytes + body.cost() > MAX_QUEUE_BYTES {
            return Err(Stop::Full);
        }
        // A run that begins offline gets its day from the first site, so it cannot expire.
        let day = self.day();
        let (run, count) = match self.run {
            Some((run, count)) if run.day == day => (run, count + 1),
            _ if self.state.runs().len() >= MAX_RUNS => return Err(Stop::Full),
            _ => (Run::new(self.next_run_secret(), day), 1),
        };
        self.run = Some((run, count));
        let ticket = Ticket(self.state.last.0 + 1);
        self.tabs.committed = ticket;
        Ok(Entry { ticket, run, count, time: self.state.time.saturating_add(1), body })
    }

    fn change(&mut self, change: Change) {
        self.journal.record(&change, &self.state);
        self.tabs.note_change(&change);
        self.state.apply(change);
    }

    fn draw_random(&mut self) -> [u8; 16] {
        self.random_draws += 1;
        self.config.seed.derive(&self.random_draws.to_le_bytes())
    }

    fn announce_changed(&mut self, names: Vec<Name>) {
        if !names.is_empty() {
            let sorted: BTreeSet<Name> = gather(names);
            let names = sorted.iter().cloned().collect();
            self.outputs.push(Output::Event(Event::Changed { names }));
        }
    }

    fn announce_edits<'a>(&mut self, name: &Name, updates: impl Iterator<Item = &'a Blob>) {
        self.outputs.extend(updates.map(|update| Output::Edited(name.clone(), update.clone())));
    }

    /// Returns its current status.
    #[must_use]
    pub fn status(&self) -> Status {
        let queue = &self.state.queue;
        let is_following = self.tabs.is_following;
        let saved = if is_following { self.saved_by_leader() } else { self.journal.saved_ticket(&self.state) };
        Status {
            site: self.links.site(),
            is_offline: self.is_offline(),
            unsent: queue.len() - self.outbox.taken(queue),
            undurable: queue.len(),
            saved,
            durable: queue.front().map_or(self.state.last, |entry| Ticket(entry.ticket.0.saturating_sub(1))),
            is_saved: if is_following { saved >= self.tabs.committed } else { self.journal.is_saved() },
            disk_problem: self.journal.problem().map(str::to_owned),
            site_problem: self
                .links
                .problem()
                .or_else(|| Some((self.links.site()?, self.outbox.problem()?.to_owned()))),
        }
    }

    fn is_offline(&self) -> bool {
        if self.tabs.is_following { self.tabs.head.is_offline } else { self.links.is_offline(self.config.sites) }
    }

    /// The stable vector of the cached objects.
    #[must_use]
    pub fn vector(&self) -> &Vector {
        &self.state.point.vector
    }

    /// The highest Lamport time of all visible transactions.
    #[must_use]
    pub fn time(&self) -> u64 {
        self.state.time
    }

    /// The queued transactions, oldest first: the ticket, run, count and body of each.
    pub fn queue(&self) -> impl Iterator<Item = (Ticket, crate::RunId, u64, &Body)> {
        self.state.queue.iter().map(|entry| (entry.ticket, entry.run.id, entry.count, &entry.body))
    }

    /// Calls a procedure, after everything that this cache has seen and written. [`Output::Answered`] has the outcome.
    ///
    /// # Errors
    /// [`Stop::Offline`], [`Stop::TooLarge`], [`Stop::Full`]; then it is not called.
    pub fn call(&mut self, procedure: &str, input: Json) -> Result<CallId, Stop> {
        if self.is_offline() {
            return Err(Stop::Offline(procedure.to_owned()));
        }
        self.calls.push(Arc::new(crate::message::Call { procedure: procedure.to_owned(), input, who: String::new() }))
    }
}

impl Source for CacheCore {
    fn store(&self) -> &ObjectMap {
        &self.state.store
    }

    fn locate(&self, name: &str) -> Result<Option<&Scope>, Stop> {
        if self.is_locked {
            return Err(Stop::Denied(name.to_owned()));
        }
        self.state.covering(name).or_else(|| self.state.created.get(name)).map(Some).ok_or(Stop::Miss)
    }

    fn may_write(&self, name: &str) -> bool {
        // A cache that has never connected leaves the check to the site.
        !self.is_locked && self.state.access.as_ref().is_none_or(|access| access.may_write(name))
    }

    fn author(&self) -> Author {
        self.author
    }
}
