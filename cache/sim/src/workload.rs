//! The workload of caches: transactions on all data types, calls, and holds of names and prefixes.

use std::collections::BTreeSet;

use flexlog_cache_core::{Draft, Json, Scope, Stamp, Stop, Table, Txn};

use crate::DriverBug;
use crate::clients::App;
use crate::commits::CommitSet;
use crate::invariants::{Check, snapshot};
use crate::lists::Action;
use crate::model::{Commit, Effect, Value};
use crate::sites::PROCEDURE;
use crate::text::{self, Author, Character, Document};
use crate::users::{self, NAMES, PREFIXES, STRICT};
use crate::world::{Event, World};

/// A call's own commit, and its answers: it runs again where they are lost with sites.
const COMMITS_PER_CALL: usize = 4;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Task {
    Transact,
    Call,
    Hold,
    Release,
    List,
}

/// The kind of an operation in a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Count,
    CountFar,
    Raise,
    Assign,
    Set,
    Map,
    Type,
}

impl Kind {
    pub(crate) const ALL: [Self; 7] =
        [Self::Count, Self::CountFar, Self::Raise, Self::Assign, Self::Set, Self::Map, Self::Type];
}

/// A transaction that has not finished yet.
#[derive(Default)]
pub(crate) struct Pending {
    reads: Vec<usize>,
    /// A prefix whose names it lists.
    listed: Option<&'static str>,
    /// Character ids are assigned as it runs.
    writes: Vec<(usize, Effect)>,
    /// List operations and deletions, which run before `writes`.
    actions: Vec<(usize, Action)>,
    /// The effects of the actions in the last execution.
    action_effects: Vec<(usize, Effect)>,
    values: Vec<(usize, Value)>,
    pins: Vec<Scope>,
    is_final_read: bool,
    /// Whether its only write is an edit above the log's record limit.
    is_large: bool,
}

impl World {
    pub(crate) fn work(&mut self) -> Check {
        if !self.is_fault_phase() {
            return Ok(());
        }
        self.within(self.plan.max_task_pause, Event::Work);
        let client = self.rng.below(self.clients.len());
        let (task, name) = (self.rng.pick(&self.plan.tasks), self.rng.pick(&self.plan.names));
        let pending = match task {
            Task::Transact => Some(self.draw_transaction()),
            Task::List => Some(Pending { listed: Some(self.rng.pick(&PREFIXES)), ..Pending::default() }),
            _ => None,
        };
        let is_owner = self.clients[client].signed_in == self.clients[client].user;
        let Some(app) = self.clients[client].app.as_mut().filter(|_| is_owner) else { return Ok(()) };
        match task {
            Task::Transact | Task::List if app.pending.is_none() => app.pending = pending,
            Task::Call if self.budget >= COMMITS_PER_CALL => {
                let input: Json = self.budget.to_string().into();
                if let Ok(call) = app.core.call(PROCEDURE, input.clone()) {
                    app.calls.insert(call, (input, None));
                    self.budget -= COMMITS_PER_CALL;
                }
            }
            Task::Hold => {
                let scope = if self.rng.percent(50) { NAMES[name] } else { self.rng.pick(&PREFIXES) };
                app.holds.extend(users::scopes(&[scope]).iter().map(|scope| app.core.hold(self.now, scope)));
            }
            Task::Release if !app.holds.is_empty() => {
                app.core.release(&app.holds.swap_remove(self.rng.below(app.holds.len())));
                app.core.shrink(self.now);
            }
            _ => {}
        }
        self.drive_cache(client, false)?;
        self.resume_transaction(client)
    }

    fn draw_transaction(&mut self) -> Pending {
        let (rng, plan, mut pending) = (&mut self.rng, &self.plan, Pending::default());
        pending.reads = (0..rng.pick(&[0, 0, 1, 2, 3])).map(|_| rng.pick(&plan.names)).collect();
        for _ in 0..rng.pick(&[0, 1, 1, 1, 2, 2, 3]) {
            let (name, key) = (rng.pick(&plan.names), rng.pick(&["1", "1", "2"]).into());
            let (number, is_removal) = (rng.within(1..1000) as i64, rng.percent(40));
            let (effect, times) = match rng.pick(&plan.kinds) {
                Kind::Count => (Effect::Count(rng.pick(&[1, -1, number])), 1),
                Kind::CountFar => (Effect::Count(rng.pick(&[i64::MAX - number, i64::MIN + number])), 1),
                Kind::Raise => (Effect::Raise(number), 1),
                // Occasionally longer than a frame.
                Kind::Assign if rng.percent(1) => (Effect::Assign(format!("\"{number:020000}\"").into()), 1),
                Kind::Assign => (Effect::Assign(number.to_string().into()), 1),
                Kind::Set => (Effect::Put(Table::Set, key, (!is_removal).then(Json::default)), 1),
                Kind::Map => (Effect::Put(Table::Map, key, (!is_removal).then(|| number.to_string().into())), 1),
                Kind::Type => (Effect::Type(Character { client: 0, clock: 0 }), rng.pick(&[1, 1, 2, 12])),
            };
            pending.writes.extend(std::iter::repeat_n((name, effect), times));
        }
        if plan.large_edits > 0 && matches!(pending.writes[..], [(_, Effect::Type(_))]) {
            pending.is_large = true;
            self.plan.large_edits -= 1;
        }
        if self.plan.has_lists {
            pending.actions = self.draw_actions();
        }
        pending
    }

    /// Begins the client's final transaction, which reads every permitted name, unless it has completed.
    pub(crate) fn read_all(&mut self, client: usize) -> Check {
        let (is_needed, own) = (self.clients[client].needs_final_read, 4 + self.clients[client].user);
        if let Some(app) = self.clients[client].app.as_mut().filter(|app| is_needed && app.pending.is_none()) {
            app.pending =
                Some(Pending { reads: vec![0, 1, 2, 3, own, STRICT], is_final_read: true, ..Pending::default() });
        }
        self.resume_transaction(client)
    }

    /// Runs the client's transaction, if the objects that it missed have arrived.
    pub(crate) fn resume_transaction(&mut self, client: usize) -> Check {
        let is_waiting = |app: &App, pending: &Pending| pending.pins.iter().any(|pin| app.core.has(pin) == Ok(false));
        let is_due = |app: &mut Box<App>| app.pending.as_ref().is_some_and(|pending| !is_waiting(app, pending));
        let Some(mut app) = self.clients[client].app.take_if(is_due) else { return Ok(()) };
        let mut pending = app.pending.take().unwrap_or_default();
        let has_failed = pending.pins.iter().any(|pin| app.core.has(pin).is_err());
        if has_failed || self.attempt(client, &mut app, &mut pending)? {
            pending.pins.iter().for_each(|pin| app.core.release(pin));
            app.core.shrink(self.now);
        } else {
            app.pending = Some(pending);
        }
        self.clients[client].app = Some(app);
        self.drive_cache(client, true)
    }

    /// Returns whether the transaction has finished.
    fn attempt(&mut self, client: usize, app: &mut App, pending: &mut Pending) -> Result<bool, crate::Violation> {
        if !self.is_planted(DriverBug::KeepReads) {
            pending.values.clear();
        }
        if self.budget == 0 {
            pending.writes.clear();
            pending.actions.clear();
        }
        let mut draft = Draft::default();
        let ran = self.function(app, pending, &mut draft);
        if draft.has_missed() {
            self.pin(app, pending, &draft);
            return Ok(false);
        }
        let Ok((listed, read_back)) = ran else { return Ok(true) };
        for (name, value) in &pending.values {
            snapshot::check_read(&mut self.model, client, app.shown, *name, value)?;
        }
        if let Some(prefix) = pending.listed {
            snapshot::check_list(&mut self.model, client, app.shown, prefix, &listed)?;
        }
        self.clients[client].needs_final_read &= !pending.is_final_read;
        let shown = match app.core.commit(draft) {
            Ok(Some(_)) => {
                let effects = pending.action_effects.drain(..).chain(pending.writes.drain(..)).collect();
                app.shown | CommitSet::only(self.committed(client, app, effects))
            }
            Ok(None) => app.shown,
            Err(_) => return Ok(true),
        };
        read_back
            .iter()
            .try_for_each(|(name, value)| snapshot::check_read(&mut self.model, client, shown, *name, value))?;
        Ok(true)
    }

    /// Runs the transaction's body. Returns the listed names, and the value that it read after its writes.
    fn function(&mut self, app: &mut App, pending: &mut Pending, draft: &mut Draft) -> Result<Readings, Stop> {
        for (name, _) in pending.writes.iter().filter(|(_, effect)| matches!(effect, Effect::Type(_))) {
            self.open_document(app, *name, draft)?;
        }
        let mut txn = Txn::new(&app.core, draft);
        for name in &pending.reads[pending.values.len()..] {
            pending.values.push((*name, Value::read(&mut txn, NAMES[*name])?));
        }
        let listed = pending.listed.map(|prefix| txn.names(prefix)).transpose()?.unwrap_or_default();
        pending.action_effects.clear();
        for (place, action) in &pending.actions {
            let effects = self.run_action(&mut txn, app.shown, *place, *action)?;
            pending.action_effects.extend(effects.into_iter().map(|effect| (*place, effect)));
        }
        let mut typed = [0; NAMES.len()];
        for (place, effect) in &mut pending.writes {
            let name = NAMES[*place];
            match effect {
                Effect::Count(by) => txn.count(name, *by),
                Effect::Raise(to) => txn.raise(name, *to),
                Effect::Assign(value) => txn.assign(name, value.clone()),
                Effect::Put(table, key, value) => txn.put(name, *table, key, value.clone()),
                Effect::Type(character) => {
                    let next = app.documents.get(place).ok_or(Stop::Closed)?.author.next;
                    *character = Character { clock: next.clock + typed[*place], ..next };
                    typed[*place] += 1;
                    txn.edit(
                        name,
                        if pending.is_large { text::large_update(*character) } else { text::update(&[*character]) },
                    )
                }
            }?;
        }
        let read_back =
            pending.reads.first().map(|name| Value::read(&mut txn, NAMES[*name]).map(|value| (*name, value)));
        Ok((listed, read_back.transpose()?))
    }

    fn open_document(&mut self, app: &mut App, name: usize, draft: &mut Draft) -> Result<(), Stop> {
        if !app.documents.contains_key(&name) {
            let updates = Txn::new(&app.core, draft).updates(NAMES[name])?;
            let characters: BTreeSet<Character> = updates.iter().flat_map(text::characters).collect();
            self.yjs_clients += 1;
            let new = Author { next: Character { client: self.yjs_clients, clock: 0 }, last: CommitSet::NONE };
            let (hold, author) =
                (app.core.hold(self.now, &NAMES[name].try_into()?), app.old_authors.remove(&name).unwrap_or(new));
            app.documents.insert(name, Document { hold, author, characters });
        }
        Ok(())
    }

    /// Holds every scope that a transaction has requested, until it has finished.
    fn pin(&mut self, app: &mut App, pending: &mut Pending, draft: &Draft) {
        self.count("misses");
        let mut needs: Vec<&Scope> = draft.needs().collect();
        if self.is_planted(DriverBug::NoPins) {
            needs.retain(|scope| app.core.has(scope) != Ok(true));
        }
        let pins = needs.into_iter().map(|scope| app.core.hold(self.now, scope)).collect();
        std::mem::replace(&mut pending.pins, pins).iter().for_each(|pin| app.core.release(pin));
    }

    /// Adds the last transaction of the queue to the model.
    fn committed(&mut self, client: usize, app: &mut App, effects: Vec<(usize, Effect)>) -> usize {
        let (id, saw, mut needs) = (self.model.commits.len(), app.shown, CommitSet::NONE);
        for (name, effect) in &effects {
            if let (Effect::Type(_), Some(Document { author, .. })) = (effect, app.documents.get_mut(name)) {
                needs |= self.model.editors(*name, saw) | std::mem::replace(&mut author.last, CommitSet::only(id));
                author.next.clock += 1;
            }
        }
        let last = app.core.queue().last().map(|(_, run, count, _)| (run, count));
        let stamp = last.map(|(run, _)| Stamp { time: app.core.time(), run });
        let (user, day) = (self.clients[client].user, app.day.filter(|_| app.core.status().site.is_some()));
        let commit = Commit { user, stamp, effects, saw, causes: saw, needs, day, answer: None };
        self.trace(|| format!("cache {client} commits {id} as {last:?}: {commit:?}"));
        self.model.by_count.extend(last.map(|last| (last, id)));
        self.budget -= 1;
        self.count("transactions");
        self.model.add(commit)
    }
}

type Readings = (Vec<flexlog_cache_core::Name>, Option<(usize, Value)>);
