//! Starts attempts for a worker's own calls, and takes over those of dead workers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flexlog_planted::planted_bug;
use futures::FutureExt;
use futures::channel::mpsc;
use tracing::Instrument;

use super::{Engine, Running, State};
use crate::core::admin::Stuck;
use crate::core::attempt::Attempt;
use crate::core::index::Call;
use crate::core::journal::{Journal, Stop};
use crate::core::record::{Event, Id, Phase};
use crate::core::status::{Activity, Status};

impl Engine {
    /// Whether this worker is to run a call, and does not.
    fn is_orphan(&self, state: &State, id: Id, call: &Call) -> bool {
        call.stuck.is_none()
            && !self.stays_parked(state, id, call)
            && !state.running.contains_key(&id)
            && state.index.owner(id, call) == Some(self.me)
    }

    pub(super) fn adopt(self: &Arc<Self>, state: &mut State, id: Id) {
        if state.index.call(id).is_some_and(|call| self.is_orphan(state, id, call)) {
            self.begin(state, id, None);
        }
    }

    /// Takes over all orphans, oldest first.
    pub(super) fn adopt_orphans(self: &Arc<Self>, state: &mut State) {
        // The search visits every call, so it runs only after a change.
        if !std::mem::take(&mut state.index.may_have_orphans) {
            return;
        }
        let orphans = state.index.calls().filter(|(id, call)| self.is_orphan(state, **id, call));
        for id in orphans.map(|(id, call)| (call.number, *id)).collect::<BTreeMap<_, _>>().into_values() {
            self.begin(state, id, None);
        }
    }

    /// Starts an attempt. Without a journal, the call is taken over first.
    pub(super) fn begin(self: &Arc<Self>, state: &mut State, id: Id, journal: Option<Journal>) {
        let Some(call) = state.index.call(id).filter(|_| self.heartbeat.phase() != Phase::Left) else { return };
        let engine = Arc::clone(self);
        let function = call.init.function.clone();
        let began = call.at;
        let (sender, events) = mpsc::unbounded();
        let status = Status::starting(began);
        state.running.insert(id, Running { events: sender, status: status.clone() });
        let span = tracing::info_span!("call", %id, function);
        let task = async move {
            let journal = match journal {
                Some(journal) => Ok(journal),
                None => engine.take_over(id, &status).boxed().await,
            };
            let stop = match journal {
                Ok(journal) => Attempt::new(journal, events, status.clone()).run().await,
                Err(_) => Stop::Taken,
            };
            engine.on_attempt_end(id, &status, (function, began), stop);
        };
        self.host.spawn(task.instrument(span).boxed());
    }

    /// Reads a call's journal, and appends that this worker owns it now.
    async fn take_over(self: &Arc<Self>, id: Id, status: &Status) -> Result<Journal, Stop> {
        let mut journal = Journal::load(self, id).await.ok_or(Stop::Taken)?;
        journal.check_unfinished()?;
        let was_parked_here = journal.head.parked.is_some() && journal.head.init.owner == self.me;
        let init = &mut journal.head.init;
        let version =
            self.handlers.newest(&init.function).filter(|_| init.options.is_unbound).map(|(version, _)| version);
        init.version = version.unwrap_or(init.version);
        if journal.head.stuck.is_some() || !self.handlers.serves(&journal.head.init) {
            return Err(Stop::Taken);
        }
        // The call may be what kills its workers. A random pause lets the calls that died with it get ahead.
        let backs_off = journal.takeovers >= 2;
        planted_bug!(NoBackoff => let backs_off = false);
        if backs_off {
            let why = format!("{} workers in a row ended while it ran", journal.takeovers + 1);
            let what = format!("its next try: {why}");
            if journal.takeovers > 3 {
                tracing::warn!(%id, function = journal.head.init.function, "a call waits for {what}");
            }
            status.set(Activity::Waiting, what, self.host.now());
            let longest = 25_u64 << journal.takeovers.min(17);
            let pause = self.host.random() as u64 % longest;
            let report = status.failure_report(None);
            report.set("the function", &why, journal.takeovers + 1, self.host.now() + pause);
            self.host.sleep(Duration::from_millis(pause)).await;
            status.resume();
        }
        if self.heartbeat.phase() == Phase::Left {
            return Err(Stop::Taken);
        }
        while !journal.append(&[journal.entry(Event::Take { owner: self.me, version })]).await? {}
        if !was_parked_here {
            self.metrics.takeovers.inc();
            tracing::info!("taken over");
        }
        Ok(journal)
    }

    fn on_attempt_end(self: &Arc<Self>, id: Id, status: &Status, (function, began): (String, u64), stop: Stop) {
        let mut state = self.state.lock();
        if state.running.get(&id).is_some_and(|running| running.status.is(status)) {
            state.running.remove(&id);
        }
        // The call may still be this worker's, or have been retried already.
        state.index.may_have_orphans |= !matches!(stop, Stop::Ended(_) | Stop::Parked);
        // A record after the pin may have gone to the attempt that was ending.
        if stop == Stop::Parked && state.partial_until.is_none() {
            self.adopt(&mut state, id);
        }
        drop(state);
        match stop {
            Stop::Ended(answer) => {
                let outcome = if answer.is_ok() { "done" } else { "failed" };
                tracing::debug!(outcome, "ended");
                self.metrics.ended.with_label_values(&[function.as_str(), outcome]).inc();
                let seconds = self.host.now().saturating_sub(began) as f64 / 1000.0;
                self.metrics.seconds.with_label_values(&[&function]).observe(seconds);
                self.state.lock().notify_listeners(id, &answer);
            }
            Stop::Stuck(why) => {
                tracing::error!(%id, function, why, "a call is stuck: see `flexlog-functions show`, then `retry` or `kill`");
                if let Some(hook) = &self.config.on_stuck {
                    hook(Stuck { id, function, why });
                }
            }
            Stop::Taken | Stop::Parked => {}
        }
    }
}
