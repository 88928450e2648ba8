//! Workers that run triggers, the faults that strike them, and the calls that they have started.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::source::Cluster;
use super::unconditional::{Unconditional, UnconditionalSwap};
use crate::core::engine::{Config, Engine, Handler};
use crate::core::record::{Answer, Entry, Event, Id};
use crate::core::sim::{TIMING, World};
use crate::core::tests::rig::{Checked, Rig};
use crate::core::trace::Trace;
use crate::core::triggers::Triggers;
use crate::{CallError, Ctx, Error, Target};

/// Two functions that take any input, and a short while.
pub const PLAIN: &str = "plain";
pub const KEYED: &str = "keyed";

thread_local! {
    /// The code crashes before it waits for a signal.
    pub static IS_BROKEN: Cell<bool> = const { Cell::new(false) };
}

/// Their code. It fails in the way that its input names.
async fn run(ctx: Ctx, input: String) -> Answer {
    ctx.sleep(Duration::from_millis(ctx.random() % 30)).await?;
    if input.contains("delegates") {
        for _ in 0..2 {
            ctx.call(Target::<(), i64>::named(PLAIN, None), &()).await?;
        }
    }
    if input.contains("waits") {
        if IS_BROKEN.get() {
            std::panic::resume_unwind(Box::new("a scripted failure"));
        }
        ctx.signal::<()>("go").await?;
    }
    if input.contains("panics") {
        std::panic::resume_unwind(Box::new("a scripted failure"));
    }
    if input.contains("retries") {
        ctx.run("effect", |_| async { Err::<(), _>("busy") }).await?;
    }
    if input.contains("fails") { Err(Error::failed("a scripted failure")) } else { Ok("0".into()) }
}

/// A call, as the log has it. `began` and `ended` are positions in the log.
#[derive(Debug)]
pub struct Started {
    pub id: Id,
    pub function: String,
    pub at: u64,
    pub key: Option<String>,
    pub input: String,
    pub trace: Option<Trace>,
    pub began: usize,
    pub ended: Option<usize>,
}

pub struct Fleet<'a> {
    pub rig: &'a mut Rig,
    pub cluster: Cluster,
    pub workers: Vec<(u64, Triggers)>,
    /// This many workers are kept running.
    pub wanted: usize,
}

/// A rig for a [`Fleet`]. Its client runs no triggers, so it takes no part in the choice of the first worker.
pub fn rig(world: World) -> Rig {
    let mut rig = Rig::new(world, TIMING);
    rig.wanted = 0;
    rig.world.kill(rig.client.0);
    rig
}

impl<'a> Fleet<'a> {
    pub fn new(rig: &'a mut Rig) -> Self {
        let mut fleet = Self { cluster: Cluster::new(&rig.world), rig, workers: Vec::new(), wanted: 2 };
        fleet.step();
        fleet
    }

    pub fn random_below(&self, below: u64) -> u64 {
        self.rig.world.random_below(below)
    }

    /// Milliseconds since the start.
    pub fn now(&self) -> u64 {
        self.rig.world.now() / 1000
    }

    pub fn step(&mut self) {
        self.workers.retain(|(process, _)| self.rig.world.is_alive(*process));
        while self.workers.len() < self.wanted {
            let handlers = [PLAIN, KEYED].map(|function| {
                let start = |ctx: Ctx, input: String| run(ctx, input).boxed();
                let handler = Handler {
                    is_keyed: function == KEYED,
                    is_replaced: false,
                    knows_seeds: true,
                    check: |_| Ok(()),
                    start: Arc::new(start),
                };
                (function.to_owned(), [(1, handler)].into())
            });
            let (process, engine) = self.rig.world.worker(
                Config { handlers: handlers.into(), on_end: Some(Box::new(|_, _, _, _| {})), ..Config::default() },
                TIMING,
            );
            let triggers = Triggers { engine, environment: Arc::new(self.cluster.clone()) };
            triggers.start().unwrap();
            self.workers.push((process, triggers));
        }
        self.rig.step();
    }

    /// Lets time pass, and calls `each` every 10 ms.
    pub fn pass_with(&mut self, millis: u64, mut each: impl FnMut(&mut Self)) {
        let end = self.now() + millis;
        for next in (self.now()..end).step_by(10) {
            each(self);
            while self.now() <= next {
                self.step();
            }
        }
    }

    pub fn pass(&mut self, millis: u64) {
        self.pass_with(millis, |_| {});
    }

    /// No worker runs for this long.
    pub fn outage(&mut self, millis: u64) {
        self.workers.drain(..).for_each(|(process, _)| self.rig.world.kill(process));
        let (process, _) = self.rig.world.worker(Config::default(), TIMING);
        // Time only advances to a timer, and this worker's heartbeats would make it the first.
        self.rig.world.pause(process, 1000 * millis);
        self.rig.advance(millis);
        self.rig.world.kill(process);
        self.step();
    }

    /// Now and then kills or pauses a worker, or makes it act as a second first worker.
    pub fn disturb(&mut self) {
        let Some((process, triggers)) = self.workers.get(self.random_below(2) as usize) else { return };
        match self.random_below(600) {
            0 => self.rig.world.kill(*process),
            1 => self.rig.world.pause(*process, self.random_below(5_000_000)),
            2..5 if flexlog_planted::is_planted(UnconditionalSwap) => self.add_buggy_rival(*process, &triggers.engine),
            2..5 => triggers.run_as_rival(),
            _ => {}
        }
    }

    /// Starts a second worker in the process of another, with a log that drops the conditions on cursors.
    fn add_buggy_rival(&self, process: u64, beside: &Engine) {
        let log = Arc::new(Unconditional(Arc::clone(&beside.log)));
        let engine =
            Engine::new((Arc::clone(&beside.host), log, Arc::clone(&beside.tables.store)), Config::default(), TIMING);
        let triggers = Triggers { engine: engine.unwrap(), environment: Arc::new(self.cluster.clone()) };
        self.rig.world.on(process, async move {
            if triggers.engine.launch().await.is_ok() {
                triggers.run_as_rival();
            }
        });
    }

    /// Has a worker do something, and waits for that.
    pub fn ask<T: Send + 'static, F: Future<Output = Result<T, CallError>> + Send + 'static>(
        &mut self,
        ask: impl FnOnce(Triggers) -> F,
    ) -> Checked<T> {
        self.step();
        let (process, triggers) = self.workers.last().cloned().ok_or("no worker")?;
        let asked = self.rig.ask_of((process, Arc::clone(&triggers.engine)), |_| ask(triggers));
        asked?.map_err(|error| error.to_string())
    }

    /// Lets time pass until `check` succeeds. After two minutes its error is final.
    pub fn until<T>(&mut self, mut check: impl FnMut(&mut Self) -> Checked<T>) -> Checked<T> {
        let deadline = self.now() + 120_000;
        loop {
            match check(self) {
                Err(_) if self.now() < deadline => self.pass(500),
                outcome => return outcome,
            }
        }
    }

    /// All calls so far, in the order of their starts.
    pub fn calls(&self) -> Vec<Started> {
        let mut calls = Vec::new();
        let mut by_id = HashMap::new();
        for (position, (_, payload)) in self.rig.world.log().iter().enumerate() {
            let Entry { at, id, event } = Entry::of(payload).unwrap();
            match event {
                Event::Init(init) => {
                    by_id.insert(id, calls.len());
                    let trace = init.options.trace;
                    calls.push(Started {
                        id,
                        function: init.function,
                        at,
                        key: init.key,
                        input: init.input,
                        trace,
                        began: position,
                        ended: None,
                    });
                }
                Event::End { .. } => calls[by_id[&id]].ended = Some(position),
                _ => {}
            }
        }
        calls
    }
}

/// The first error of a script while a bug is planted.
pub fn error_with<B: std::any::Any>(bug: B, script: fn(&mut Rig) -> Checked) -> String {
    flexlog_planted::plant(Some(bug));
    let found = (0..100).find_map(|seed| {
        let mut rig = rig(World::new(seed));
        let outcome = script(&mut rig);
        // Only the script's own checks count. The general ones are run to reset them.
        _ = rig.check(|_| Ok(()));
        outcome.err()
    });
    flexlog_planted::plant(None::<B>);
    found.expect("the bug makes no difference")
}
