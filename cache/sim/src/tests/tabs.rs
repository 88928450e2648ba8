//! A seeded simulation of tabs that are one cache. Messages, saves and replies are delayed; tabs crash, freeze and take
//! over at any step; the network and the disk fail. Tabs make calls, the user loses a right, and in some seeds
//! the site is restored from a backup, which rewinds the tabs.
//!
//! Each transaction adds 1 to a counter and its number to a set, so a reading shows what is missing or applied twice.

use std::collections::{BTreeSet, VecDeque};

use flexlog_cache_core::client::{CacheCore, CallId, Config, Connection, Event, Input, Output, Save, Ticket};
use flexlog_cache_core::frame::{self, Assembler};
use flexlog_cache_core::message::ToSite;
use flexlog_cache_core::site::{self, Beginning, Limits, Position, SessionId, SiteCore};
use flexlog_cache_core::{Draft, Json, Millis, Op, Refusal, Scope, Secret, SiteId, Source, Stop, Table, Txn, Writes};
use flexlog_testkit::simulation::Dice;

use super::harness::{Site, TODAY, config};
use crate::sites::{self, PROCEDURE};
use crate::users::{NAMES, STRICT};

const NAME: &str = "shared";
/// Some transactions also write this name. The user's right to it comes and goes.
const GUARDED: &str = "guarded";
const TABS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A leader that was replaced can still write the disk.
    NoFence,
    /// The leader's notes overtake each other.
    LateNotes,
    /// A leader does not name its next run when it connects.
    NoReservedRun,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Snapshot,
    Notes,
    Offer,
}

#[derive(Clone)]
struct Message {
    kind: Kind,
    term: u64,
    bytes: Vec<u8>,
}

struct Tab {
    core: CacheCore,
    /// 0 until it has a state.
    term: u64,
    is_leader: bool,
    is_frozen: bool,
    /// Whether it leads, and has sent a snapshot to another tab.
    has_followers: bool,
    /// Its calls without an outcome.
    calls: BTreeSet<CallId>,
    inbox: VecDeque<Message>,
    saving: Option<Save>,
    dialed: Option<Connection>,
    link: Option<(Connection, SessionId, Assembler)>,
    commits: Vec<(Ticket, usize)>,
}

struct Browser {
    rng: Dice,
    bug: Option<Bug>,
    now: Millis,
    site: Site,
    tabs: Vec<Tab>,
    term: u64,
    disk: Vec<Vec<u8>>,
    is_offline: bool,
    is_disk_failing: bool,
    /// For each transaction, those that it saw.
    causes: Vec<BTreeSet<usize>>,
    saved: BTreeSet<usize>,
    may_write_guarded: bool,
    /// The transactions that a tab has reported as rolled back.
    refused: BTreeSet<usize>,
    calls_made: i64,
    /// The procedure's results so far.
    answers: BTreeSet<Json>,
    backup: Option<Beginning>,
    /// Set by a restore, to the transactions that the lost site had.
    before_restore: Option<BTreeSet<usize>>,
    /// The kinds of rare events that have occurred.
    events: BTreeSet<&'static str>,
}

fn scope() -> Scope {
    NAME.try_into().unwrap()
}

fn read(source: &dyn Source) -> Option<(i64, BTreeSet<usize>)> {
    let mut draft = Draft::default();
    let mut txn = Txn::new(source, &mut draft);
    let members = txn.entries(NAME, Table::Set).ok()?;
    Some((txn.counter(NAME).ok()?, members.iter().map(|(member, _)| member.parse().unwrap()).collect()))
}

/// The number of the transaction with these writes; `None` for a call.
fn number_of(writes: &Writes) -> Option<usize> {
    writes.iter().flat_map(|write| &write.ops).find_map(|op| match op {
        Op::Put { key, .. } => key.parse().ok(),
        _ => None,
    })
}

impl Browser {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut browser = Self {
            rng: Dice::new(seed),
            bug,
            now: 0,
            site: Site::new(|_| {}),
            tabs: Vec::new(),
            term: 0,
            disk: Vec::new(),
            is_offline: false,
            is_disk_failing: false,
            causes: Vec::new(),
            saved: BTreeSet::new(),

            may_write_guarded: true,
            refused: BTreeSet::new(),
            calls_made: 0,
            answers: BTreeSet::new(),
            backup: None,
            before_restore: None,
            events: BTreeSet::new(),
        };
        browser.tabs = (0..TABS).map(|_| browser.new_tab()).collect();
        browser
    }

    fn new_tab(&mut self) -> Tab {
        let mut core = CacheCore::open(Config { seed: Secret(self.rng.random()), ..config() }, &[[]; 0]).unwrap();
        core.follow();
        let (inbox, saving, dialed, link, commits, calls) = Default::default();
        Tab {
            core,
            term: 0,
            is_leader: false,
            is_frozen: false,
            has_followers: false,
            calls,
            inbox,
            saving,
            dialed,
            link,
            commits,
        }
    }

    fn post(&mut self, from: usize, kind: Kind, bytes: Vec<u8>) {
        let message = Message { kind, term: self.tabs[from].term, bytes };
        for (_, tab) in self.tabs.iter_mut().enumerate().filter(|(at, _)| *at != from && !message.bytes.is_empty()) {
            tab.inbox.push_back(message.clone());
        }
    }

    fn lead(&mut self, at: usize) {
        self.lead_alone(at);
        self.post_snapshot(at);
    }

    fn post_snapshot(&mut self, leader: usize) {
        self.tabs[leader].has_followers = true;
        let snapshot = self.tabs[leader].core.snapshot();
        self.post(leader, Kind::Snapshot, snapshot);
    }

    /// Takes over as a tab that knows of no others.
    fn lead_alone(&mut self, at: usize) {
        while !self.tabs[at].inbox.is_empty() {
            self.receive(at);
        }
        self.resign(at);
        // A driver with followers that resumes after a pause drops its connection before it reads from it.
        for other in 0..TABS {
            if self.tabs[other].has_followers {
                self.hang_up(other);
                self.tabs[other].core.handle(self.now, Input::Reconnect);
            }
        }
        self.term += 1;
        let tab = &mut self.tabs[at];
        tab.core.lead(self.now, &self.disk).unwrap();
        tab.core.hold(self.now, &scope());
        tab.term = self.term;
        tab.is_leader = true;
    }

    fn resign(&mut self, at: usize) {
        self.hang_up(at);
        let tab = &mut self.tabs[at];
        tab.core.follow();
        tab.is_leader = false;
        tab.has_followers = false;
        tab.saving = None;
    }

    fn hang_up(&mut self, at: usize) {
        self.tabs[at].dialed = None;
        if let Some((_, session, _)) = self.tabs[at].link.take() {
            self.site.handle(site::Input::Left(session));
        }
    }

    fn receive(&mut self, at: usize) {
        let inbox = &mut self.tabs[at].inbox;
        if self.bug == Some(Bug::LateNotes) && inbox.len() > 1 && inbox.iter().all(|it| it.kind == Kind::Notes) {
            inbox.swap(0, 1);
        }
        let Some(Message { kind, term, bytes }) = inbox.pop_front() else { return };
        if kind == Kind::Snapshot && term > self.tabs[at].term {
            self.resign(at);
            self.tabs[at].term = term;
        } else if kind == Kind::Snapshot
            || term != self.tabs[at].term
            || self.tabs[at].is_leader != (kind == Kind::Offer)
        {
            return;
        }
        self.tabs[at].core.on_tab_message(self.now, &bytes).unwrap();
    }

    fn store(&mut self, at: usize) {
        let Some(save) = self.tabs[at].saving.take() else { return };
        if self.tabs[at].term != self.term && self.bug != Some(Bug::NoFence) {
            return self.resign(at);
        }
        let fails = self.is_disk_failing;
        if !fails {
            self.disk.retain(|_| !save.is_whole);
            self.disk.push(save.bytes);
        }
        self.tabs[at].core.handle(self.now, Input::Saved(if fails { Err("no space".to_owned()) } else { Ok(()) }));
    }

    fn use_network(&mut self, at: usize) {
        let tab = &mut self.tabs[at];
        if self.is_offline {
            if let Some(connection) = tab.dialed.or(tab.link.as_ref().map(|link| link.0)) {
                tab.core.handle(self.now, Input::Closed(connection, "offline".to_owned()));
            }
        } else if let Some(connection) = tab.dialed.take() {
            let rights = if self.may_write_guarded { "/" } else { NAME };
            tab.link = Some((connection, self.site.enter_with_rights("ann", &[rights]), Assembler::default()));
            tab.core.handle(self.now, Input::Opened(connection, "ann".to_owned()));
        } else if let Some((connection, session, _)) = tab.link {
            for frame in self.site.replies(session).iter().flat_map(frame::split) {
                tab.core.handle(self.now, Input::Frame(connection, &frame));
            }
        }
    }

    fn commit(&mut self, at: usize) {
        let (tab, number) = (&mut self.tabs[at], self.causes.len());
        let Some((_, seen)) = read(&tab.core) else { return };
        let mut draft = Draft::default();
        let mut txn = Txn::new(&tab.core, &mut draft);
        txn.count(NAME, 1).and_then(|()| txn.put(NAME, Table::Set, &number.to_string(), Some("".into()))).unwrap();
        // This fails if the tab knows that the right is gone.
        if self.rng.percent(20) && txn.count(GUARDED, 1).is_err() {
            return;
        }
        match tab.core.commit(draft) {
            Ok(ticket) => {
                tab.commits.extend(ticket.map(|ticket| (ticket, number)));
                self.causes.push(seen);
            }
            Err(stop) => assert_eq!(Some(stop.to_string()), tab.core.stall()),
        }
    }

    fn call(&mut self, at: usize) {
        let tab = &mut self.tabs[at];
        if let Ok(call) = tab.core.call(PROCEDURE, "0".into()) {
            tab.calls.insert(call);
            self.calls_made += 1;
        }
    }

    /// Ends all connections, as the site does when tokens expire.
    fn close_connections(&mut self) {
        for at in 0..TABS {
            if let Some((connection, ..)) = self.tabs[at].link {
                self.hang_up(at);
                self.tabs[at].core.handle(self.now, Input::Closed(connection, "closed by the site".to_owned()));
            }
        }
    }

    fn back_up(&mut self) {
        self.backup = Some(Beginning { mark: self.site.core.mark().clone(), ledger: self.site.core.ledger().clone() });
    }

    /// Replaces the site by a new one that begins with the backup.
    fn restore(&mut self) {
        let Some(backup) = self.backup.take() else { return };
        self.close_connections();
        self.before_restore = read(self.site.core.ledger()).map(|(_, numbers)| numbers);
        let Beginning { mark, ledger } = backup.alone(SiteId(2), 1, String::new());
        self.site.core = SiteCore::new(sites::config(1, 1, Limits::default()), 0, (Position(0), mark), ledger);
        self.site.log.clear();
        self.site.handle(site::Input::Day(TODAY));
    }

    fn on_rollback(&mut self, at: usize, writes: &Writes, why: &Refusal) -> Result<(), String> {
        match why {
            Refusal::Denied(name) if name == GUARDED => self.events.insert("denied"),
            Refusal::Lost if self.before_restore.is_some() => self.events.insert("lost"),
            _ => return Err(format!("Notified: tab {at} has a refusal without a cause: {why}")),
        };
        self.refused.extend(number_of(writes));
        Ok(())
    }

    fn on_answer(&mut self, at: usize, call: CallId, outcome: Result<Json, Stop>) -> Result<(), String> {
        let is_valid = match &outcome {
            // A restored site counts on from the backup, so its results may repeat the lost site's.
            Ok(result) => self.answers.insert(result.clone()) || self.before_restore.is_some(),
            Err(Stop::Offline(_)) => true,
            Err(Stop::Refused(Refusal::Lost)) => self.before_restore.is_some(),
            Err(_) => false,
        };
        self.events.extend(outcome.is_ok().then_some("answer"));
        if !self.tabs[at].calls.remove(&call) || !is_valid {
            return Err(format!("Once: {call:?} of tab {at} ends with {outcome:?}"));
        }
        Ok(())
    }

    /// Whether a transaction may be missing at the site, because it was refused or lost with a site.
    fn may_be_missing(&self, number: usize) -> bool {
        self.refused.contains(&number) || self.before_restore.as_ref().is_some_and(|lost| lost.contains(&number))
    }

    fn drive(&mut self, at: usize) -> Result<(), String> {
        for output in self.tabs[at].core.outputs(self.now) {
            let tab = &mut self.tabs[at];
            match (output, &mut tab.link) {
                (Output::Dial(connection, _), _) => tab.dialed = Some(connection),
                (Output::Close(_), _) => self.hang_up(at),
                (Output::Save(save), _) => tab.saving = Some(save),
                (Output::Send(_, frame), Some((_, session, assembler))) => match assembler.push(&frame, usize::MAX) {
                    Ok(None | Some((ToSite::Hello { .. }, _))) | Err(_) => {}
                    Ok(Some((mut message, length))) => {
                        if let (Some(Bug::NoReservedRun), ToSite::Resume(resume)) = (self.bug, &mut message) {
                            resume.runs.pop();
                        }
                        self.site.handle(site::Input::Message(*session, message, length));
                    }
                },
                (Output::Event(Event::RolledBack { writes, why, .. }), _) => self.on_rollback(at, &writes, &why)?,
                (Output::Event(Event::Rewound), _) => _ = self.events.insert("rewind"),
                (Output::Answered(call, outcome), _) => self.on_answer(at, call, outcome)?,
                _ => {}
            }
        }
        let tab = &mut self.tabs[at];
        let (message, status) = (tab.core.tab_message(), tab.core.status());
        let kind = if tab.is_leader { Kind::Notes } else { Kind::Offer };
        self.saved.extend(tab.commits.iter().filter(|(ticket, _)| *ticket <= status.saved).map(|(_, number)| number));
        self.post(at, kind, message);
        self.check(&format!("tab {at}"), &self.tabs[at].core)?;
        self.check("the site", self.site.core.ledger())
    }

    fn check(&self, who: &str, source: &dyn Source) -> Result<(), String> {
        let Some((count, shown)) = read(source) else { return Ok(()) };
        if count != shown.len() as i64 {
            return Err(format!("Once: {who} counts {count} for {shown:?}"));
        }
        // A takeover from a disk may hide what is stable until the site is reached, so only the site is checked.
        let lacks_cause =
            |number: usize| self.causes[number].difference(&shown).any(|cause| !self.may_be_missing(*cause));
        match shown.iter().find(|number| who == "the site" && lacks_cause(**number)) {
            Some(number) => Err(format!("Closed: {who} has {number} without its causes")),
            None => Ok(()),
        }
    }

    /// Replaces a tab by a new one, which outputs_after for a snapshot.
    fn crash(&mut self, at: usize) -> Result<(), String> {
        self.hang_up(at);
        self.tabs[at] = self.new_tab();
        self.greet(at)
    }

    fn leader(&self) -> Option<usize> {
        self.tabs.iter().position(|tab| tab.is_leader && tab.term == self.term && !tab.is_frozen)
    }

    fn greet(&mut self, at: usize) -> Result<(), String> {
        let Some(leader) = self.leader().filter(|_| self.tabs[at].term == 0) else { return Ok(()) };
        self.drive(leader)?;
        self.post_snapshot(leader);
        Ok(())
    }

    fn step(&mut self, is_fault_phase: bool) -> Result<(), String> {
        self.now += self.rng.within(1..40);
        let (at, choice) = (self.rng.below(TABS), self.rng.below(if is_fault_phase { 200 } else { 150 }));
        if self.tabs[at].is_frozen {
            self.tabs[at].is_frozen = is_fault_phase && self.rng.percent(95);
            return Ok(());
        }
        match choice {
            0..90 => self.receive(at),
            90..120 => self.store(at),
            120..148 => self.use_network(at),
            148..150 if self.leader().is_none() => self.lead(at),
            148..150 => self.greet(at)?,
            150..180 => self.commit(at),
            180..187 if self.leader().is_none() => self.lead(at),
            187..189 => self.lead(at),
            189..191 => self.crash(at)?,
            191..193 => self.tabs[at].is_frozen = true,
            193..195 => self.is_offline = !self.is_offline,
            195 => self.is_disk_failing = !self.is_disk_failing,
            196 => {
                self.may_write_guarded = !self.may_write_guarded;
                self.close_connections();
            }
            _ => self.call(at),
        }
        self.drive(at)
    }

    /// Runs one tab until it has handled all messages, saves and replies, for 100 ms. Returns the first violation.
    fn run_tab(&mut self, at: usize) -> Result<(), String> {
        let mut result = Ok(());
        for _ in 0..10 {
            self.now += 10;
            for action in [Self::receive, Self::store, Self::use_network] {
                action(self, at);
                result = result.and(self.drive(at));
            }
        }
        result
    }
}

/// Returns the kinds of rare events that occurred.
fn run(seed: u64, bug: Option<Bug>) -> Result<BTreeSet<&'static str>, String> {
    let mut browser = Browser::new(seed, bug);
    browser.lead(0);
    for step in 0..600 {
        match step {
            200 if seed % 4 == 3 => browser.back_up(),
            400 => browser.restore(),
            _ => browser.step(true)?,
        }
    }
    browser.is_offline = false;
    browser.is_disk_failing = false;
    // In half of the seeds the browser ends, and only the disk is left.
    if seed.is_multiple_of(2) {
        browser.tabs = (0..TABS).map(|_| browser.new_tab()).collect();
    }
    let mut expected = browser.saved.clone();
    expected.extend(browser.tabs.iter().flat_map(|tab| &tab.commits).map(|(_, number)| number));
    for _ in 0..100 {
        (0..100).try_for_each(|_| browser.step(false))?;
        expected.retain(|number| !browser.may_be_missing(*number));
        let at_site = read(browser.site.core.ledger());
        let is_settled =
            |tab: &Tab| read(&tab.core) == at_site && tab.core.status().undurable == 0 && tab.calls.is_empty();
        if browser.tabs.iter().all(is_settled) && at_site.is_some_and(|(_, shown)| expected.is_subset(&shown)) {
            let executions =
                Txn::new(browser.site.core.ledger(), &mut Draft::default()).counter(NAMES[STRICT]).unwrap();
            if executions > browser.calls_made {
                return Err(format!("Once: {} calls ran {executions} times", browser.calls_made));
            }
            return Ok(browser.events);
        }
    }
    let statuses: Vec<_> = browser.tabs.iter().map(|tab| (&tab.calls, tab.core.status(), read(&tab.core))).collect();
    Err(format!("Kept: the site has {:?} of {expected:?}; {statuses:?}", read(browser.site.core.ledger())))
}

#[test]
fn tabs_keep_each_write_once_and_in_order() {
    let seeds = std::env::var("FLEXLOG_TAB_SEEDS").map_or(100, |seeds| seeds.parse().unwrap());
    let mut events = BTreeSet::new();
    let mut failures = Vec::new();
    // In the last two, a replaced leader receives an offer between its resume message and the welcome.
    for seed in (0..seeds).chain([901, 935]) {
        match run(seed, None) {
            Ok(occurred) => events.extend(occurred),
            Err(violation) => failures.push(format!("seed {seed}: {violation}")),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    for event in ["answer", "denied", "rewind"] {
        assert!(events.contains(event), "no seed has the event '{event}'");
    }
}

#[test]
fn the_planted_bugs_of_tabs_are_found() {
    for bug in [Bug::NoFence, Bug::LateNotes] {
        assert!((0..2000).any(|seed| run(seed, Some(bug)).is_err()), "no seed finds {bug:?}");
    }
}

/// A leader without followers saves a write and freezes. A new tab takes over and sends it. The first tab then reads
/// from its old connection, or from a new one, before it learns of the takeover.
fn thaw_after_takeover(bug: Option<Bug>, reconnects: bool) -> Result<(), String> {
    let mut browser = Browser::new(0, bug);
    browser.lead_alone(0);
    browser.run_tab(0)?;
    browser.commit(0);
    browser.drive(0)?;
    let save = browser.tabs[0].saving.take().unwrap();
    browser.disk.retain(|_| !save.is_whole);
    browser.disk.push(save.bytes);

    browser.lead(1);
    browser.run_tab(1)?;
    assert_eq!(read(browser.site.core.ledger()), Some((1, [0].into())));

    if reconnects {
        browser.tabs[0].core.handle(browser.now, Input::Reconnect);
    }
    for _ in 0..5 {
        browser.drive(0)?;
        browser.use_network(0);
    }
    browser.run_tab(0)?;
    assert_eq!(read(&browser.tabs[0].core), Some((1, [0].into())));
    Ok(())
}

#[test]
fn a_frozen_leader_without_followers_shows_a_write_once_that_its_successor_has_sent() {
    assert_eq!(thaw_after_takeover(None, false), Ok(()));
    assert_eq!(thaw_after_takeover(None, true), Ok(()));
    assert_eq!(thaw_after_takeover(Some(Bug::NoReservedRun), false), Err("Once: tab 0 counts 2 for {0}".to_owned()));
}

/// The limit that `docs/internals/cache-protocol.md` states under "Tabs".
#[test]
fn a_write_that_was_sent_unsaved_counts_once_at_the_site_and_in_tabs_after_the_next_welcome() {
    let mut browser = Browser::new(0, None);
    browser.lead(0);
    browser.run_tab(0).unwrap();
    browser.is_disk_failing = true;
    browser.commit(0);
    // Once the disk counts as broken, the leader sends the write. It ends before it reads the reply.
    while read(browser.site.core.ledger()) != Some((1, [0].into())) {
        assert!(browser.now < 60_000, "the write is never sent");
        browser.now += 100;
        browser.store(0);
        browser.use_network(0);
        browser.drive(0).unwrap();
    }
    browser.hang_up(0);
    browser.tabs[0] = browser.new_tab();
    browser.is_disk_failing = false;

    // Tab 1 is frozen with the write, so the new leader fetches objects that contain it without knowing its run.
    browser.lead(0);
    browser.run_tab(0).unwrap();
    while !browser.tabs[1].inbox.is_empty() {
        browser.receive(1);
    }
    assert_eq!(read(&browser.tabs[1].core), Some((2, [0].into())));

    for at in [0, 1].repeat(20) {
        // Tabs count it twice until the welcome.
        _ = browser.run_tab(at);
    }
    for source in [&browser.tabs[0].core as &dyn Source, &browser.tabs[1].core, browser.site.core.ledger()] {
        assert_eq!(read(source), Some((1, [0].into())));
    }
}
