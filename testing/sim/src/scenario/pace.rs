//! Runs the steps of a script among drawn faults. Each step meets faults for its first turns, and must end without
//! them.

use std::cell::Cell;
use std::rc::Rc;

use super::{Checked, Play};
use crate::catalog::{Catalog, Memory};
use crate::client::Client;
use crate::net::{Endpoint, Sites};
use crate::transfers::tool::{Port, Step, Tool};
use crate::world::World;

const FAULTY_TURNS: u32 = 12;
const MAX_TURNS: u32 = 1500;
/// The most events of a turn in which clients act.
const TURN_EVENTS: u64 = 60;

pub(super) struct Pace<'a, 'w> {
    pub(super) play: &'a mut Play<'w>,
    pub(super) store: Memory,
    /// Replicas that stay cut off, and down once they have crashed.
    pub(super) lost: Vec<usize>,
}

impl<'a, 'w> Pace<'a, 'w> {
    /// Gives the run a catalog, and each shard a client. The `unaware` replicas hear of no deletion.
    pub(super) fn new(play: &'a mut Play<'w>, unaware: Sites) -> Checked<Self> {
        let world = &mut *play.world;
        let catalog = Catalog::new(&world.shape, unaware)?;
        let store = catalog.store.clone();
        world.catalog = Some(catalog);
        world.clients = (0..world.shape.shards.len()).map(Client::pinned).collect();
        play.clients = world.clients.len();
        world.kind.eagerness = world.chooser.below(3);
        world.kind.fault_every = world.chooser.pick(&[100, 200, 600, 5000]);
        Ok(Self { play, store, lost: Vec::new() })
    }

    pub(super) fn end_loss(&mut self) {
        self.lost.clear();
        self.play.world.heal();
    }

    fn keep_lost(&mut self) {
        let side: Sites = self.lost.iter().copied().map(|at| Endpoint::Replica(at).site()).sum();
        self.lost.iter().for_each(|at| self.play.world.machines[*at].down_until = u64::MAX);
        if side != 0 && self.play.world.net.cuts.iter().all(|cut| cut.until < u64::MAX) {
            self.play.cut_off(side);
            self.play.world.silence(|from, to| (from.site() & side == 0) != (to.site() & side == 0));
        }
    }

    pub(super) fn turn(&mut self, has_faults: bool) -> Checked {
        if !has_faults {
            self.play.world.heal();
            crate::probes::restore_capacities();
        }
        self.keep_lost();
        self.play.world.reconcile(&self.store)?;
        self.play.world.config.faults = has_faults;
        for _ in 0..self.play.world.chooser.below(TURN_EVENTS) {
            self.play.happens()?;
            self.keep_lost();
        }
        let world = &mut *self.play.world;
        world.config.faults = false;
        if has_faults && world.chooser.one_in(3) {
            return Ok(());
        }
        world.rest()?;
        if world.transfers.tools[0].as_ref().is_none_or(Tool::waits) {
            world.wait(world.kind.replica_timeout / 4)?;
        }
        Ok(())
    }

    /// Takes turns until `poll` returns a value.
    pub(super) fn until<T>(
        &mut self,
        what: &str,
        mut poll: impl FnMut(&mut World) -> Checked<Option<T>>,
    ) -> Checked<T> {
        self.play.begins(what);
        for turn in 0..MAX_TURNS {
            if let Some(value) = poll(self.play.world)? {
                return Ok(value);
            }
            self.turn(turn < FAULTY_TURNS)?;
        }
        Err(self.play.fails(what, "was not reached"))
    }

    pub(super) fn pass(&mut self, what: &str, turns: u32) -> Checked {
        self.play.begins(what);
        (0..turns).try_for_each(|turn| self.turn(turn < FAULTY_TURNS))
    }

    /// Repeats a procedure until one attempt reaches its end.
    pub(super) fn perform<T: 'static, F>(&mut self, what: &str, procedure: impl Fn(Port) -> F) -> Checked<T>
    where
        F: Future<Output = Step<T>> + 'static,
    {
        let result = Rc::new(Cell::new(None));
        self.until(what, |world| {
            if world.transfers.tools[0].is_none() {
                let slot = Rc::clone(&result);
                world.start_tool(0, |port| {
                    let attempt = procedure(port);
                    async move { attempt.await.map(|value| slot.set(Some(value))) }
                });
            }
            world.run_tool(0)?;
            Ok(result.take())
        })
    }
}
