//! A seeded simulation of tabs that are one cache. Messages, saves and replies are delayed; tabs crash, freeze and take
//! over at any step; the network and the disk fail.
//!
//! Each transaction adds 1 to a counter and its number to a set, so a reading shows what is missing or applied twice.

use std::collections::{BTreeSet, VecDeque};

use flexlog_cache_core::client::{CacheCore, Config, Connection, Input, Output, Save, Ticket};
use flexlog_cache_core::frame::{self, Assembler};
use flexlog_cache_core::message::ToSite;
use flexlog_cache_core::site::{self, SessionId};
use flexlog_cache_core::{Draft, Millis, Scope, Secret, Source, Table, Txn};
use flexlog_testkit::simulation::Dice;

use super::harness::{Site, config};

const NAME: &str = "shared";
const TABS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A leader that was replaced can still write the disk.
    NoFence,
    /// The leader's notes overtake each other.
    LateNotes,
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

impl Browser {
    fn new_tab(&mut self) -> Tab {
        let mut core = CacheCore::open(Config { seed: Secret(self.rng.random()), ..config() }, &[[]; 0]).unwrap();
        core.follow();
        let (inbox, saving, dialed, link, commits) = Default::default();
        Tab { core, term: 0, is_leader: false, is_frozen: false, inbox, saving, dialed, link, commits }
    }

    fn post(&mut self, from: usize, kind: Kind, bytes: Vec<u8>) {
        let message = Message { kind, term: self.tabs[from].term, bytes };
        for (_, tab) in self.tabs.iter_mut().enumerate().filter(|(at, _)| *at != from && !message.bytes.is_empty()) {
            tab.inbox.push_back(message.clone());
        }
    }

    fn lead(&mut self, at: usize) {
        while !self.tabs[at].inbox.is_empty() {
            self.receive(at);
        }
        self.resign(at);
        // A driver that resumes after a pause drops its connection before it reads from it.
        for other in 0..TABS {
            if self.tabs[other].is_leader {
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
        let snapshot = tab.core.snapshot();
        self.post(at, Kind::Snapshot, snapshot);
    }

    fn resign(&mut self, at: usize) {
        self.hang_up(at);
        let tab = &mut self.tabs[at];
        tab.core.follow();
        tab.is_leader = false;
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
            tab.link = Some((connection, self.site.enter("ann"), Assembler::default()));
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
        match tab.core.commit(draft) {
            Ok(ticket) => {
                tab.commits.extend(ticket.map(|ticket| (ticket, number)));
                self.causes.push(seen);
            }
            Err(stop) => assert_eq!(Some(stop.to_string()), tab.core.stall()),
        }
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
                    Ok(Some((message, length))) => {
                        self.site.handle(site::Input::Message(*session, message, length));
                    }
                },
                (Output::Refused(_, why), _) => return Err(format!("tab {at} has a refusal: {why}")),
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
        match shown.iter().find(|number| who == "the site" && !self.causes[**number].is_subset(&shown)) {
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
        let snapshot = self.tabs[leader].core.snapshot();
        self.post(leader, Kind::Snapshot, snapshot);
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
            _ => {}
        }
        self.drive(at)
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let (tabs, disk, causes, saved) = Default::default();
    let (rng, site) = (Dice::new(seed), Site::new(|_| {}));
    let mut browser = Browser {
        rng,
        bug,
        now: 0,
        site,
        tabs,
        term: 0,
        disk,
        is_offline: false,
        is_disk_failing: false,
        causes,
        saved,
    };
    browser.tabs = (0..TABS).map(|_| browser.new_tab()).collect();
    browser.lead(0);
    (0..600).try_for_each(|_| browser.step(true))?;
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
        let at_site = read(browser.site.core.ledger());
        let is_settled = |tab: &Tab| read(&tab.core) == at_site && tab.core.status().undurable == 0;
        if browser.tabs.iter().all(is_settled) && at_site.is_some_and(|(_, shown)| expected.is_subset(&shown)) {
            return Ok(());
        }
    }
    let statuses: Vec<_> = browser.tabs.iter().map(|tab| (tab.core.status(), read(&tab.core))).collect();
    Err(format!("Kept: the site has {:?} of {expected:?}; {statuses:?}", read(browser.site.core.ledger())))
}

#[test]
fn tabs_keep_each_write_once_and_in_order() {
    let seeds = std::env::var("FLEXLOG_TAB_SEEDS").map_or(100, |seeds| seeds.parse().unwrap());
    // In these, a replaced leader connects with transactions that its successor has sent.
    let seeds = (0..seeds).chain([201, 219]);
    let failures: Vec<_> = seeds.filter_map(|seed| Some((seed, run(seed, None).err()?))).take(5).collect();
    assert_eq!(failures, []);
}

#[test]
fn the_planted_bugs_of_tabs_are_found() {
    for bug in [Bug::NoFence, Bug::LateNotes] {
        assert!((0..2000).any(|seed| run(seed, Some(bug)).is_err()), "no seed finds {bug:?}");
    }
}
