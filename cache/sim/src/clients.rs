//! The driver of caches: it executes their outputs on modelled disks, and checks what they show after each step.

use std::collections::BTreeMap;

use flexlog_cache_core::client::{self, CacheCore, CallId, Config, Connection, Input, Output, Save, Ticket};
use flexlog_cache_core::message::Body;
use flexlog_cache_core::{ChangedKey, Day, Json, Millis, Scope, Secret, Source};

use crate::DriverBug;
use crate::commits::CommitSet;
use crate::invariants::{Check, Invariant, forward, kept, notified, once, present, snapshot};
use crate::model::{Commit, Value};
use crate::plan::ADDRESSES;
use crate::presence::Presence;
use crate::text::{self, Author, Document};
use crate::users::NAMES;
use crate::workload::Pending;
use crate::world::{Event, World};

#[derive(Clone, Default)]
pub(crate) struct Disk {
    pub(crate) saves: Vec<Vec<u8>>,
    /// The disk fails until this time.
    pub(crate) failing: Millis,
    /// The commits that were reported as saved on it, and not reported as lost since.
    pub(crate) promised: CommitSet,
    /// Whether a site has identified its user.
    pub(crate) has_owner: bool,
}

impl Disk {
    fn write(&mut self, save: Save) {
        if save.is_whole {
            self.saves.clear();
        }
        self.saves.push(save.bytes);
    }
}

/// A device or a tab.
#[derive(Default)]
pub(crate) struct Client {
    pub(crate) user: usize,
    pub(crate) signed_in: usize,
    pub(crate) disk: Option<usize>,
    /// The index of its preferred address. The others follow in a ring.
    pub(crate) home: usize,
    /// For each address, the times until which requests and replies are lost.
    pub(crate) cuts: [(Millis, Millis); ADDRESSES],
    /// Whether its read of every permitted name after the fault phase is outstanding.
    pub(crate) needs_final_read: bool,
    pub(crate) app: Option<Box<App>>,
    pub(crate) incarnation: u32,
}

/// The state that a crash loses.
pub(crate) struct App {
    pub(crate) core: CacheCore,
    pub(crate) sockets: BTreeMap<Connection, usize>,
    saving: Option<Save>,
    wakes_at: Millis,
    pub(crate) pending: Option<Pending>,
    pub(crate) holds: Vec<Scope>,
    /// Its presences, by the index of their name.
    pub(crate) presences: BTreeMap<usize, Presence>,
    pub(crate) documents: BTreeMap<usize, Document>,
    /// [`DriverBug::OldClientId`]: the authors of discarded documents.
    pub(crate) old_authors: BTreeMap<usize, Author>,
    /// The calls without an outcome: each one's input, and its commit once it is committed.
    pub(crate) calls: BTreeMap<CallId, (Json, Option<usize>)>,
    tickets: BTreeMap<Ticket, usize>,
    pub(crate) day: Option<Day>,
    /// The visible commits, and those of them that are queued.
    pub(crate) shown: CommitSet,
    queued: CommitSet,
    /// The last value of each name, unless a change was reported since.
    pub(crate) values: [Option<std::rc::Rc<Value>>; NAMES.len()],
    /// The last value of each name, and the keys that were reported since.
    pub(crate) keys: [Option<(Value, Vec<ChangedKey>)>; NAMES.len()],
    is_rewound: bool,
}

impl World {
    pub(crate) fn add_client(&mut self) {
        let client = self.clients.len();
        let disk = self.rng.percent(90).then(|| {
            self.disks.push(Disk::default());
            self.disks.len() - 1
        });
        let (user, home) = (client % 2, client % self.plan.sites);
        self.clients.push(Client { user, signed_in: user, disk, home, ..Client::default() });
        self.within(300, Event::Boot { client });
    }

    /// A new tab begins as a copy of another's disk.
    pub(crate) fn add_tab(&mut self, of: usize) -> Check {
        let Client { user, disk: Some(mut disk), home, .. } = self.clients[of] else { return Ok(()) };
        let is_copy = !self.is_planted(DriverBug::SharedDisk);
        let original = disk;
        if is_copy {
            self.disks.push(Disk { saves: self.disks[original].saves.clone(), ..Disk::default() });
            disk = self.disks.len() - 1;
        }
        self.clients.push(Client { user, signed_in: user, disk: Some(disk), home, ..Client::default() });
        self.count("tabs");
        self.boot(self.clients.len() - 1, is_copy)
    }

    pub(crate) fn boot(&mut self, client: usize, is_copy: bool) -> Check {
        let Client { disk, app: None, .. } = self.clients[client] else { return Ok(()) };
        let config = Config {
            sites: ADDRESSES,
            capacity: self.plan.capacity,
            has_disk: disk.is_some(),
            seed: Secret(self.rng.random()),
        };
        let core = match disk.map(|disk| &mut self.disks[disk].saves) {
            Some(saves) if is_copy => CacheCore::copy(config, &std::mem::take(saves)),
            saves => CacheCore::open(config, saves.map_or(&[][..], |saves| saves)),
        };
        let mut core = core
            .or_else(|error| Invariant::Kept.broken(format!("the disk of cache {client} cannot be loaded: {error}")))?;
        self.trace(|| format!("cache {client} starts at {:?}", core.vector()));
        core.report_keys(true);
        self.injection.first_days.remove(&client);
        self.clients[client].app = Some(Box::new(App {
            core,
            sockets: BTreeMap::new(),
            saving: None,
            wakes_at: Millis::MAX,
            pending: None,
            holds: Vec::new(),
            presences: BTreeMap::new(),
            documents: BTreeMap::new(),
            old_authors: BTreeMap::new(),
            calls: BTreeMap::new(),
            tickets: BTreeMap::new(),
            day: None,
            shown: CommitSet::NONE,
            queued: CommitSet::NONE,
            values: Default::default(),
            keys: Default::default(),
            is_rewound: false,
        }));
        self.drive_cache(client, true)
    }

    pub(crate) fn crash_cache(&mut self, client: usize, duration: Millis) {
        let Some(app) = self.clients[client].app.take() else { return };
        self.clients[client].incarnation += 1;
        app.sockets.into_values().for_each(|socket| self.close_socket(socket));
        if let Some((save, disk)) = app.saving.zip(self.clients[client].disk).filter(|_| self.rng.percent(50)) {
            self.disks[disk].write(save);
        }
        self.count("cache crashes");
        self.after(duration, Event::Boot { client });
    }

    fn close_socket(&mut self, socket: usize) {
        self.sockets[socket].client = None;
        self.request(socket, None);
    }

    pub(crate) fn sign_in(&mut self, client: usize, user: usize) -> Check {
        if std::mem::replace(&mut self.clients[client].signed_in, user) == user {
            return Ok(());
        }
        self.deliver_to_cache(client, Input::Reconnect)
    }

    pub(crate) fn wake(&mut self, client: usize) -> Check {
        let Some(app) = self.clients[client].app.as_mut().filter(|app| app.wakes_at <= self.now) else { return Ok(()) };
        app.wakes_at = Millis::MAX;
        self.drive_cache(client, false)?;
        self.resume_transaction(client)
    }

    /// A save that fails may be on the disk all the same.
    pub(crate) fn store(&mut self, client: usize, started_as: u32) -> Check {
        let Client { disk: Some(disk), app: Some(app), incarnation, .. } = &mut self.clients[client] else {
            return Ok(());
        };
        let Some(save) = app.saving.take_if(|_| *incarnation == started_as) else { return Ok(()) };
        let disk = &mut self.disks[*disk];
        let fails = self.now < disk.failing;
        if !fails || self.rng.percent(30) {
            disk.write(save);
        }
        self.deliver_to_cache(client, Input::Saved(if fails { Err("the disk is full".to_owned()) } else { Ok(()) }))
    }

    pub(crate) fn record_day(&mut self, client: usize, day: Day) {
        let Some(app) = &mut self.clients[client].app else { return };
        app.day = Some(day);
        for commit in app.queued.iter() {
            let known = &mut self.model.commits[commit].day;
            *known = Some(known.map_or(day, |known| known.min(day)));
        }
    }

    pub(crate) fn deliver_to_cache(&mut self, client: usize, input: Input<'_>) -> Check {
        let Some(app) = &mut self.clients[client].app else { return Ok(()) };
        let may_change = matches!(input, Input::Frame(..));
        app.core.handle(self.now, input);
        self.drive_cache(client, may_change)?;
        self.resume_transaction(client)
    }

    /// Executes and checks the core's outputs. All values are read if they may have changed.
    pub(crate) fn drive_cache(&mut self, client: usize, may_change: bool) -> Check {
        let Some(mut app) = self.clients[client].app.take() else { return Ok(()) };
        let mut answers = Vec::new();
        let mut outputs = app.core.outputs(self.now);
        if self.is_planted(DriverBug::NoKeysOfRollback)
            && outputs.iter().any(|output| matches!(output, Output::Refused(..)))
        {
            outputs.retain(|output| !matches!(output, Output::Event(client::Event::Keys { .. })));
        }
        for output in outputs {
            match output {
                Output::Answered(call, outcome) => answers.push((app.calls.remove(&call), outcome)),
                output => self.execute_output(client, &mut app, output)?,
            }
        }
        self.observe(client, &mut app)?;
        present::check(self, client, &app)?;
        // No event is due for an object that is evicted and fetched again.
        for (place, name) in NAMES.into_iter().enumerate() {
            if app.core.locate(name).is_err() {
                app.values[place] = None;
                app.keys[place] = None;
            }
        }
        if may_change {
            snapshot::check_values(self, client, &mut app)?;
        }
        for (call, outcome) in answers {
            self.count(if outcome.is_ok() { "calls answered" } else { "calls failed" });
            once::check_outcome(self, app.shown, call.map(|(_, commit)| commit), &outcome)?;
        }
        let deadline = app.core.deadline();
        if deadline <= self.now {
            return Invariant::Live.broken(format!("cache {client} outputs_after to be called again at once"));
        }
        if deadline < app.wakes_at {
            app.wakes_at = deadline;
            self.after(deadline - self.now, Event::Wake { client });
        }
        self.clients[client].app = Some(app);
        Ok(())
    }

    fn execute_output(&mut self, client: usize, app: &mut App, output: Output) -> Check {
        let Client { user, home, incarnation: started_as, .. } = self.clients[client];
        let place = |name: &str| NAMES.iter().position(|other| *other == name);
        if !matches!(output, Output::Send(..) | Output::Save(_)) {
            self.trace(|| format!("cache {client} outputs {output:?}"));
        }
        match output {
            Output::Dial(connection, site) => {
                let socket = self.dial(Some((client, connection)), user, (home + site) % ADDRESSES);
                app.sockets.insert(connection, socket);
                self.within(self.plan.network_delay, Event::Open { socket });
            }
            Output::Send(connection, frame) => {
                if let Some(socket) = app.sockets.get(&connection) {
                    self.request(*socket, Some(frame));
                }
            }
            Output::Close(connection) => {
                app.sockets.remove(&connection).into_iter().for_each(|socket| self.close_socket(socket))
            }
            Output::Save(save) => {
                self.mix(&save.bytes);
                if app.saving.replace(save).is_some() {
                    return Invariant::Kept.broken(format!("cache {client} has two saves in flight"));
                }
                self.within(self.plan.disk_delay, Event::Store { client, started_as });
            }
            Output::Edited(name, update) => {
                if let Some(document) = place(name.as_str()).and_then(|name| app.documents.get_mut(&name)) {
                    document.characters.extend(text::characters(&update));
                }
            }
            Output::Discarded(name) => {
                if let Some((name, document)) = place(name.as_str()).and_then(|name| app.documents.remove_entry(&name))
                {
                    app.core.release(&document.hold);
                    app.old_authors.extend(self.is_planted(DriverBug::OldClientId).then_some((name, document.author)));
                }
            }
            Output::Refused(ticket, why) => {
                let commit = app.tickets.get(&ticket).copied();
                notified::check_refusal(self, commit, &why)?;
                self.model.refused |= commit.into_iter().collect();
                app.shown = app.shown - commit.into_iter().collect();
                self.count(notified::kind_of(&why));
            }
            Output::Event(client::Event::Changed { names }) => {
                names.iter().filter_map(|name| place(name.as_str())).for_each(|name| app.values[name] = None);
            }
            Output::Event(client::Event::Keys { name, keys }) => {
                if let Some((_, named)) = place(name.as_str()).and_then(|name| app.keys[name].as_mut()) {
                    named.extend(keys);
                }
            }
            Output::Event(client::Event::Moved { .. }) => self.count("moves"),
            Output::Event(client::Event::Rewound) => app.is_rewound = true,
            Output::Event(_) | Output::Answered(..) => {}
        }
        Ok(())
    }

    /// Computes the visible commits: those of the cache's vector, and its queue.
    fn observe(&mut self, client: usize, app: &mut App) -> Check {
        let (stable, status) = (self.model.within(app.core.vector()), app.core.status());
        let (mut queued, mut saved) = (CommitSet::NONE, CommitSet::NONE);
        for (ticket, run, count, body) in app.core.queue() {
            // The core commits a call when its turn has come.
            if let Body::Call(call) = body
                && let Some((_, commit @ None)) = app.calls.values_mut().find(|(input, _)| *input == call.input)
            {
                let (user, causes) = (self.clients[client].user, stable | queued);
                let id = self.model.add(Commit { user, causes, day: app.day, ..Commit::default() });
                self.model.by_count.insert((run, count), *commit.insert(id));
            }
            let commit = self.model.by_count.get(&(run, count)).copied().filter(|_| *body != Body::Empty);
            app.tickets.extend(commit.map(|commit| (ticket, commit)));
            queued |= commit.into_iter().collect();
            saved |= commit.filter(|_| ticket <= status.saved).into_iter().collect();
        }
        let (shown, is_rewound) = (stable | queued, std::mem::take(&mut app.is_rewound));
        if is_rewound {
            self.count("rewinds");
            crate::invariants::k_safe::check_rewind(self, client)?;
            app.queued
                .iter()
                .for_each(|commit| self.model.commits[commit].causes = self.model.commits[commit].causes & shown);
        } else {
            forward::check(client, app.shown, shown)?;
        }
        if let Some(disk) = self.clients[client].disk.map(|disk| &mut self.disks[disk]) {
            disk.promised = saved | if is_rewound { disk.promised & shown } else { disk.promised };
            disk.has_owner |= status.site.is_some() && status.is_saved;
            // After a start, all state comes from the disk.
            if app.shown.is_empty() {
                kept::check(client, disk.promised - self.model.refused, shown)?;
            }
        }
        if shown != app.shown {
            self.trace(|| format!("cache {client} shows {stable:?} and {queued:?}"));
            snapshot::check_causes(&self.model, client, shown)?;
        }
        self.losses.exposed |= stable;
        self.losses.exposed_in_any_form |= self.model.named_by(app.core.vector());
        app.shown = shown;
        app.queued = queued;
        // A document ends with the right to read it.
        for (_, document) in
            app.documents.extract_if(.., |name, _| app.core.locate(NAMES[*name]).is_err()).collect::<Vec<_>>()
        {
            app.core.release(&document.hold);
        }
        Ok(())
    }
}
