//! Finishes abandoned atomic appends with the real [`Sweeper`] and [`Plan::finish`], as a server does.

use std::cell::Cell;

use flexlog_engine::jobs::abandoned::{LOOK_MICROS, Part, Plan, Shards, Sweep, Sweeper};
use flexlog_protocol::api::{Answer, Failure, Request};
use flexlog_protocol::{Note, ShardId, Time, Token};
use flexlog_replica::Replica;

use super::SWEEPER;
use super::tool::{Port, Step, Stop, Tool};
use crate::bug::Bug;
use crate::finale::{JOIN_MICROS, JOIN_ROUNDS};
use crate::invariants::{Checked, i08_all_or_none as i08, liveness};
use crate::shape::{shard_id, shard_of};
use crate::world::World;

impl World {
    /// A sweep continues, or one starts at any replica, even a stale one.
    pub(crate) fn sweeper_acts(&mut self) -> Checked {
        if self.transfers.tools[SWEEPER].is_none() && self.chooser.one_in(8) {
            let member = self.chooser.index(self.machines.len());
            let mut plan = self.plan_sweep(member);
            // Mostly leave the parts to their clients, so that commits remain frequent.
            if !self.chooser.one_in(8) {
                plan.parts.clear();
            }
            self.start_sweep(member, plan);
        }
        self.run_tool(SWEEPER)
    }

    /// Sweeps the commits before readers resolve their parts. The first round closes their sessions.
    pub(crate) fn sweep_commits(&mut self) -> Checked {
        for _ in 0..2 {
            for shard in 0..self.shape.shards.len() {
                let Some(&member) = self.history.shards[shard].view.first() else { continue };
                let plan = Plan { parts: Vec::new(), ..self.plan_sweep(member) };
                if plan != Plan::default() {
                    self.run_sweep(member, plan)?;
                    self.wait(JOIN_MICROS)?;
                }
            }
        }
        Ok(())
    }

    /// With all clients gone, sweeps must leave no decision and no pending part at any member.
    pub(crate) fn finish_sweeps(&mut self) -> Checked {
        let is_left = |it: &Replica| it.decision_slots() > 0 || it.pending_parts(None).next().is_some();
        for round in 0..JOIN_ROUNDS {
            let mut members = 0..self.machines.len();
            let Some(member) = members.find(|at| self.viewed_member(*at).is_some_and(is_left)) else { return Ok(()) };
            self.run_sweep(member, self.plan_sweep(member))?;
            self.make_room(round);
            self.wait(JOIN_MICROS)?;
        }
        Err(liveness::stuck("decisions or pending parts remain after their clients have vanished"))
    }

    /// A replica that takes itself for a member.
    fn own_member(&self, at: usize) -> Option<&Replica> {
        Some(self.machines[at].up()?.replica()).filter(|replica| !replica.is_outside())
    }

    fn viewed_member(&self, at: usize) -> Option<&Replica> {
        let shard = shard_of(self.own_member(at)?.shard());
        let is_in_view = self.shape.shards[shard].is_open && self.history.shards[shard].view.contains(&at);
        if is_in_view { self.own_member(at) } else { None }
    }

    /// Plans as if the slots were full, and all clients had been frozen between two looks.
    fn plan_sweep(&self, member: usize) -> Plan {
        let Some(replica) = self.own_member(member) else { return Plan::default() };
        let mut sweeper = Sweeper::new(0);
        sweeper.plan(Time(0), replica);
        sweeper.plan(Time(LOOK_MICROS), replica)
    }

    /// Runs a sweep for as long as it gets answers.
    fn run_sweep(&mut self, member: usize, plan: Plan) -> Checked {
        self.start_sweep(member, plan);
        while self.transfers.tools[SWEEPER].as_ref().is_some_and(|tool| !Tool::waits(tool)) {
            self.run_tool(SWEEPER)?;
            self.rest()?;
        }
        self.end_tool(SWEEPER);
        Ok(())
    }

    fn start_sweep(&mut self, member: usize, plan: Plan) {
        self.end_tool(SWEEPER);
        if plan != Plan::default() {
            let shard = self.history.home(member);
            self.start_tool(SWEEPER, |port| run(port, member, shard, plan));
        }
    }
}

async fn run(port: Port, member: usize, own: usize, mut plan: Plan) -> Step {
    let conn = port.conn;
    for &session in &plan.sessions {
        let request = Request::CloseSession { shard: shard_id(own), session };
        port.with(move |world| world.outside().request(conn, member, request)).await;
    }
    if port.with(|world| world.is_bug(Bug::AbandonedCommitsStay)).await {
        plan.commits.clear();
    }
    let shards = PortShards { port, own, stop: Cell::new(None), forgotten: Cell::new(None) };
    let _ = plan.finish(shard_id(own), &shards).await;
    let PortShards { port, stop, forgotten, .. } = shards;
    stop.into_inner().map_or(Ok(()), Err)?;

    // A client thaws, and repeats a commit whose answer it has missed.
    let Some(decision) = forgotten.get() else { return Ok(()) };
    let commit = write(&port, own, Note::Decide { decision, commit: true }).await?;
    let how = || "its client repeats the commit".to_owned();
    Ok(port.with(move |world| i08::seen(&mut world.history, decision, commit, how)).await?)
}

/// The shards, as the sweeper of the shard `own` reaches them.
struct PortShards {
    port: Port,
    own: usize,
    /// Why a request has failed. A violation outranks the others.
    stop: Cell<Option<Stop>>,
    forgotten: Cell<Option<Token>>,
}

impl PortShards {
    async fn attempt<T>(&self, step: impl Future<Output = Step<T>>) -> Result<T, Failure> {
        step.await.map_err(|stop| {
            self.stop.set(self.stop.take().filter(|earlier| matches!(earlier, Stop::Broken(_))).or(Some(stop)));
            Failure::NotReady(String::new())
        })
    }
}

impl Shards for PortShards {
    async fn list(&self) -> Result<Vec<ShardId>, Failure> {
        let own = self.own;
        let listed = self.port.with(move |world| {
            let is_listed = |at: &usize| {
                world.shape.shards[*at].is_open && (*at == own || !world.is_bug(Bug::SweepAsksOnlyItsShard))
            };
            (0..world.shape.shards.len()).filter(is_listed).map(shard_id).collect()
        });
        Ok(listed.await)
    }

    async fn write(&self, shard: ShardId, notes: &[Note]) -> Result<Vec<bool>, Failure> {
        let write_all = async {
            let mut outcomes = Vec::new();
            for note in notes {
                if let Note::Forget { decision } = *note {
                    self.port.with(move |world| i08::forgotten(&mut world.history, decision)).await?;
                    self.forgotten.set(Some(decision));
                }
                outcomes.push(write(&self.port, shard_of(shard), note.clone()).await?);
            }
            Ok(outcomes)
        };
        self.attempt(write_all).await
    }

    async fn decide(&self, shard: ShardId, decisions: &[Token]) -> Result<Vec<bool>, Failure> {
        self.write(shard, &Vec::from_iter(decisions.iter().map(|&decision| Note::Decide { decision, commit: false })))
            .await
    }

    async fn pending_parts(&self, shard: ShardId) -> Result<Vec<Part>, Failure> {
        let ask = async {
            let member = self.port.members(&[shard_of(shard)]).await[0];
            write_at(&self.port, member, Sweep::barrier(shard, self.port.fresh_id().await)).await?;
            let parts =
                self.port.with(move |world| Some(Vec::from_iter(world.own_member(member)?.pending_parts(None))));
            parts.await.ok_or(Stop::GivesUp)
        };
        self.attempt(ask).await
    }
}

async fn write(port: &Port, shard: usize, note: Note) -> Step<bool> {
    write_at(port, port.members(&[shard]).await[0], note).await
}

async fn write_at(port: &Port, member: usize, note: Note) -> Step<bool> {
    let request = |id, shard| Request::Note { id, shard: shard_id(shard), note: note.clone() };
    Ok(matches!(port.call(&[member], request).await?[..], [Answer::Noted { commit: true, .. }]))
}
