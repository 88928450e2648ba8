//! The state that a cache's handles and tasks share. A task that changes the core executes its outputs under the same
//! lock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use flexlog_cache_core::client::{self as core, CacheCore, CallId, Connection, Input, Output, Save, Ticket};
use flexlog_cache_core::{Draft, Json, Millis, Name};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, broadcast, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::changes::ChangeFeed;
use super::disk::Disk;
use super::refusals::{Backlog, RolledBack};
use super::socket::{self, Dialer};
use super::text::Inboxes;
use super::{Changes, Commit, Event, Events, Status};
use crate::Stop;

pub(super) struct Shared {
    inner: Mutex<Inner>,
    pub(super) dialer: Dialer,
    runtime: Handle,
    started_at: Instant,
    /// Wakes the tasks that wait for a change of the core.
    progress: Notify,
    /// Wakes the timer task when the deadline has become earlier.
    timer_wakeup: Notify,
}

pub(super) struct Inner {
    pub(super) core: CacheCore,
    pub(super) calls: BTreeMap<CallId, oneshot::Sender<Result<Json, Stop>>>,
    pub(super) texts: Inboxes,
    pub(super) is_closed: bool,
    pub(super) refused: Backlog,
    changes: ChangeFeed,
    /// Each channel's backlog is bounded by the core's window and by the user's holds.
    sockets: BTreeMap<Connection, (mpsc::UnboundedSender<Vec<u8>>, AbortHandle)>,
    /// `None` during a save, and after the last save of a closed cache.
    disk: Option<Disk>,
    is_saving: bool,
    /// The slots through which commits receive their refusal, by ticket.
    refusals: VecDeque<(Ticket, Weak<OnceLock<RolledBack>>)>,
    events: Option<broadcast::Sender<Event>>,
    deadline: Millis,
}

impl Inner {
    /// Whether the cache and its file are both closed.
    pub(super) fn is_fully_closed(&self) -> bool {
        self.is_closed && !self.is_saving && self.disk.is_none()
    }

    /// Why a transaction can be neither saved nor sent.
    pub(super) fn stall_of(&self, ticket: Ticket) -> Option<Stop> {
        self.core.stall().filter(|_| self.core.status().saved < ticket).map(Stop::Invalid)
    }
}

impl Shared {
    pub(super) fn start(core: CacheCore, dialer: Dialer, disk: Option<Disk>) -> Arc<Self> {
        let inner = Inner {
            core,
            calls: BTreeMap::new(),
            texts: Inboxes::default(),
            is_closed: false,
            refused: Backlog::default(),
            changes: ChangeFeed::default(),
            sockets: BTreeMap::new(),
            disk,
            is_saving: false,
            refusals: VecDeque::new(),
            events: Some(broadcast::Sender::new(Events::CAPACITY)),
            deadline: 0,
        };
        let progress = Notify::new();
        let timer_wakeup = Notify::new();
        let shared = Arc::new(Self {
            inner: Mutex::new(inner),
            dialer,
            runtime: Handle::current(),
            started_at: Instant::now(),
            progress,
            timer_wakeup,
        });
        tokio::spawn(shared.clone().run_timer());
        shared
    }

    fn now(&self) -> Millis {
        self.started_at.elapsed().as_millis() as Millis
    }

    async fn run_timer(self: Arc<Self>) {
        while let Ok(()) = self.with_core(|_, _| Ok(())) {
            let deadline = {
                let mut inner = self.inner.lock();
                inner.deadline = inner.core.deadline().min(self.now() + 60_000);
                self.started_at + Duration::from_millis(inner.deadline)
            };
            self.progress.notify_waiters();
            // Both a timeout and a wakeup lead to the next poll of the core.
            let _ = tokio::time::timeout_at(deadline, self.timer_wakeup.notified()).await;
        }
    }

    /// Runs a function on the core, unless the cache is closed.
    pub(super) fn with_core<R>(
        self: &Arc<Self>,
        action: impl FnOnce(&mut Inner, Millis) -> Result<R, Stop>,
    ) -> Result<R, Stop> {
        let mut inner = self.inner.lock();
        if inner.is_closed {
            return Err(Stop::Closed);
        }
        let outcome = action(&mut inner, self.now());
        self.dispatch(&mut inner);
        outcome
    }

    pub(super) fn handle(self: &Arc<Self>, input: Input<'_>) {
        // A closed cache ignores all inputs except the results of saves.
        let _ = self.with_core(|inner, now| {
            inner.core.handle(now, input);
            Ok(())
        });
        self.progress.notify_waiters();
    }

    /// Waits until `check` returns a value.
    pub(super) async fn wait_until<R>(&self, mut check: impl FnMut(&mut Inner) -> Option<R>) -> R {
        loop {
            let progress = self.progress.notified();
            if let Some(outcome) = check(&mut self.inner.lock()) {
                return outcome;
            }
            progress.await;
        }
    }

    pub(super) fn inspect<R>(&self, read: impl FnOnce(&mut Inner) -> R) -> R {
        read(&mut self.inner.lock())
    }

    pub(super) fn commit(self: &Arc<Self>, inner: &mut Inner, draft: Draft) -> Result<Commit, Stop> {
        let outcome = inner.core.commit(draft)?.map(|ticket| (ticket, Arc::default()));
        if let Some((ticket, refusal)) = &outcome {
            let durable = inner.core.status().durable;
            while inner.refusals.pop_front_if(|(ticket, _)| *ticket <= durable).is_some() {}
            inner.refusals.push_back((*ticket, Arc::downgrade(refusal)));
        }
        Ok(Commit { shared: self.clone(), outcome })
    }

    pub(super) fn events(&self) -> Events {
        Events(self.inner.lock().events.as_ref().map_or_else(|| broadcast::channel(1).1, broadcast::Sender::subscribe))
    }

    pub(super) fn changes(&self) -> Changes {
        let mut inner = self.inner.lock();
        inner.core.report_keys(true);
        inner.changes.subscribe()
    }

    /// Wakes the tasks waiting in [`Shared::wait_until`].
    pub(super) fn wake(&self) {
        self.progress.notify_waiters();
    }

    pub(super) fn status(&self) -> Status {
        let (status, is_closed) = self.inspect(|inner| (inner.core.status(), inner.is_closed));
        let site_problem = status.site_problem.map(|(site, why)| format!("site {}: {why}", self.dialer.site(site)));
        Status {
            site: status.site.filter(|_| !is_closed).map(|site| self.dialer.site(site).to_owned()),
            is_offline: status.is_offline,
            unsent: status.unsent,
            undurable: status.undurable,
            problem: status.disk_problem.or(site_problem),
        }
    }

    /// Ends connections and waits. Unsaved changes are still written.
    pub(super) fn close(self: &Arc<Self>) {
        let mut inner = self.inner.lock();
        if !std::mem::replace(&mut inner.is_closed, true) {
            // Without its sender, a socket tells the site that the cache has left.
            for (_, task) in std::mem::take(&mut inner.sockets).into_values() {
                self.runtime.spawn(async move {
                    tokio::time::sleep(socket::CLOSE_TIMEOUT).await;
                    task.abort();
                });
            }
            inner.calls.clear();
            inner.events = None;
            inner.changes.close();
            let unsent = inner.core.status().unsent;
            if unsent > 0 && inner.disk.is_none() && !inner.is_saving {
                tracing::warn!(
                    "{unsent} transactions are lost, since their cache was closed before sending them: give it a disk"
                );
            }
            self.dispatch(&mut inner);
        }
        drop(inner);
        self.timer_wakeup.notify_one();
        self.progress.notify_waiters();
    }

    pub(super) fn dispatch(self: &Arc<Self>, inner: &mut Inner) {
        for output in inner.core.outputs(self.now()) {
            match output {
                Output::Save(save) => self.save(inner, save),
                _ if inner.is_closed => {}
                Output::Dial(connection, site) => {
                    let (sender, frames) = mpsc::unbounded_channel();
                    let task = self.runtime.spawn(socket::run(self.clone(), connection, site, frames));
                    inner.sockets.insert(connection, (sender, task.abort_handle()));
                }
                // A socket that has ended reports that itself.
                Output::Send(connection, frame) => {
                    _ = inner.sockets.get(&connection).map(|(sender, _)| sender.send(frame))
                }
                Output::Close(connection) => {
                    inner.sockets.remove(&connection).into_iter().for_each(|(_, task)| task.abort())
                }
                Output::Event(core::Event::RolledBack { ticket, writes, why }) => {
                    let rolled_back = RolledBack { writes, why };
                    let at = inner.refusals.binary_search_by_key(&ticket, |(ticket, _)| *ticket);
                    if let Some(refusal) = at.ok().and_then(|at| inner.refusals[at].1.upgrade()) {
                        refusal.get_or_init(|| rolled_back.clone());
                    }
                    inner.refused.push(rolled_back);
                }
                Output::Event(event) => {
                    inner.changes.on_event(&event);
                    self.emit(inner, event);
                }
                Output::Edited(name, update) => inner.texts.edited(&name, &update),
                Output::Discarded(name) => inner.texts.discarded(&name),
                // `Event::RolledBack` has reported it.
                Output::Refused(..) => {}
                Output::Answered(call, outcome) => _ = inner.calls.remove(&call).map(|answer| answer.send(outcome)),
            }
        }
        if inner.is_closed {
            inner.disk = None;
        } else if inner.core.deadline() < inner.deadline {
            inner.deadline = inner.core.deadline();
            self.timer_wakeup.notify_one();
        }
    }

    fn save(self: &Arc<Self>, inner: &mut Inner, save: Save) {
        let (Some(mut disk), shared) = (inner.disk.take(), self.clone()) else { return };
        inner.is_saving = true;
        self.runtime.spawn_blocking(move || {
            let outcome = disk.save(&save).inspect_err(|why| tracing::warn!("{why}"));
            let mut inner = shared.inner.lock();
            inner.disk = Some(disk);
            inner.is_saving = false;
            inner.core.handle(shared.now(), Input::Saved(outcome));
            shared.dispatch(&mut inner);
            drop(inner);
            shared.progress.notify_waiters();
        });
    }

    fn emit(&self, inner: &Inner, event: core::Event) {
        if let core::Event::Refused { names, why } = &event {
            tracing::warn!(?names, "{why}");
        }
        if let core::Event::Lost { name, .. } = &event {
            tracing::warn!("edits of the text '{name}' are lost to a deletion: `Event::Lost` has their content");
        }
        let Some(events) = inner.events.as_ref().filter(|events| events.receiver_count() > 0) else { return };
        let texts = |names: Vec<Name>| names.iter().map(ToString::to_string).collect();
        // Its last receiver may have gone just now.
        let _ = events.send(match event {
            core::Event::Changed { names } => Event::Changed { names: texts(names) },
            core::Event::Refused { names, why } => Event::Refused { names: texts(names), why },
            core::Event::Moved { site } => Event::Moved { site: self.dialer.site(site).to_owned() },
            core::Event::Rewound => Event::Rewound,
            core::Event::Lost { name, updates } => Event::Lost {
                name: name.to_string(),
                updates: updates.iter().map(|update| update.0.to_vec()).collect(),
            },
            _ => return,
        });
    }
}
