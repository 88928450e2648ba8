//! One attempt at a move: it copies, closes the source, copies the rest, opens the target, switches the name and drops
//! the source. It keeps nothing: the target's snapshots say what is left to do. A restore takes the same steps from a
//! backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flexlog_engine::standby;
use flexlog_protocol::api::{Answer, AppendRefusal, Request};
use flexlog_protocol::transfer::{ColorImage, Command, Finish, Phase, PhaseChange, Placement, Scope, TagState};
use flexlog_protocol::{Append, Color, Epoch, Note, Record, SeqNum, Token};

use super::tool::{Port, Step, Stop, Taken, pause};
use super::{Move, Stage};
use crate::bug::Bug;
use crate::invariants::Checked;
use crate::invariants::i16_cuts_are_consistent::has_record;
use crate::shape::{place_of, shard_id, shard_of};
use crate::world::World;

/// So many numbers of a wide target go to one shard.
const STRIPE: u32 = 3;
/// The most records of an append, and the most appends under way: small stores have room for no more.
const MAX_RECORDS: usize = 2;
const MAX_OPEN: usize = 6;

struct Mover {
    port: Port,
    plan: Move,
}

pub(super) async fn run(port: Port, plan: Move) -> Step {
    let (mut stage, target) = (plan.stage, plan.target);
    let mover = Mover { port, plan };
    let Mover { port, plan } = &mover;
    if stage == Stage::Copying {
        mover.transfer().await?;
        stage = Stage::Switched;
    }
    let (color, shards) = if stage == Stage::Switched { (plan.source, &plan.from) } else { (target, &plan.onto) };
    if stage == Stage::Cancelled {
        port.command(&port.members(&plan.from).await, mover.enter(plan.source, Phase::Open)).await?;
        // A shard that has finished, or never began, has it open.
        port.try_command(&port.members(shards).await, mover.enter(color, Phase::Closed)).await?;
    }
    port.command(&port.members(shards).await, mover.enter(color, Phase::Dropped)).await?;
    port.with(move |world| world.end_move(target)).await;
    Ok(())
}

/// What the snapshots of a color have.
#[derive(Clone)]
pub(crate) struct Contents {
    pub(crate) color: Color,
    images: Vec<ColorImage>,
    pub(crate) records: BTreeMap<SeqNum, Record>,
    end: SeqNum,
    pub(crate) trim: Option<SeqNum>,
}

impl Contents {
    pub(crate) fn is_hole(&self, number: SeqNum) -> bool {
        self.images.iter().flat_map(|image| &image.holes).any(|hole| (hole.first..hole.end()).contains(&number))
    }

    /// The latest epoch that they mention.
    pub(crate) fn epoch(&self) -> Epoch {
        self.end.max(self.trim.unwrap_or_default()).epoch()
    }
}

async fn take_snapshots(port: &Port, color: Color, shards: &[usize]) -> Step<Vec<Taken>> {
    let (members, id) = (port.members(shards).await, port.fresh_id().await);
    port.snapshots(&members, id, Scope::Color(color), false).await
}

/// Reads snapshots: to their ends if they are the last to be copied, else as far as all shards have settled.
async fn read(port: &Port, source: Color, snapshots: &[Taken], is_last: bool) -> Step<Contents> {
    let open_from = |image: ColorImage| image.undecided.first().map_or(image.stable, |(range, _)| range.first);
    let upto = snapshots.iter().map(|taken| open_from(taken.of(source))).min().filter(|_| !is_last);
    let mut records = BTreeMap::new();
    for taken in snapshots {
        let image = taken.of(source);
        let read = port.read(taken, source, SeqNum::MIN..image.end.min(upto.unwrap_or(SeqNum::MAX))).await?;
        records.extend(read.into_iter().filter(|(number, record)| has_record(&image, *number, record)));
    }
    let images: Vec<ColorImage> = snapshots.iter().map(|taken| taken.of(source)).collect();
    let trim = images.iter().filter_map(|image| image.trim).max();
    let end = images.iter().map(|image| image.end).max().unwrap_or_default();
    Ok(Contents { color: source, images, records, end, trim })
}

/// Reads a color that stays in use.
pub(crate) async fn back_up(port: Port, color: Color, shards: Vec<usize>) -> Step<Contents> {
    let snapshots = take_snapshots(&port, color, &shards).await?;
    let contents = read(&port, color, &snapshots, true).await?;
    port.release(&snapshots).await;
    Ok(contents)
}

/// One attempt to fill and open the target of a restore, whose owner serves in `next`.
pub(crate) async fn restore(port: Port, mut plan: Move, backup: Contents, next: Epoch) -> Step {
    plan.attempt = port.fresh_id().await;
    let mover = Mover { port, plan };
    let Mover { port, plan } = &mover;
    port.try_command(&port.members(&plan.onto).await, mover.enter(plan.target, Phase::Importing)).await?;
    let copies = mover.fill_with_tags(&backup).await?;
    mover.finish(&backup, copies, next).await
}

impl Mover {
    fn enter(&self, color: Color, phase: Phase) -> Command {
        Command::Enter(PhaseChange { color, attempt: self.plan.attempt, phase })
    }

    /// All up to the switch.
    async fn transfer(&self) -> Step {
        let (port, &Move { source, ref from, target, ref onto, attempt, .. }) = (&self.port, &self.plan);
        port.try_command(&port.members(onto).await, self.enter(target, Phase::Importing)).await?;
        if port.one_in(2).await {
            let snapshots = take_snapshots(&self.port, source, from).await?;
            self.fill(&read(port, source, &snapshots, false).await?).await?;
            port.remove(from[0], move |world, member, id| world.draw_removal(member, source, id)).await?;
            port.release(&snapshots).await;
        }
        port.command(&port.members(from).await, self.enter(source, Phase::Closed)).await?;
        let snapshots = self.settle().await?;
        let contents = read(port, source, &snapshots, true).await?;
        let copies = self.fill_with_tags(&contents).await?;
        let next = later_epoch(port, source, target, contents.epoch()).await?;
        self.finish(&contents, copies, next).await?;
        pause().await;
        if port.with(move |world| world.switch(attempt, next)).await? { Ok(()) } else { Err(Stop::GivesUp) }
    }

    async fn fill_with_tags(&self, contents: &Contents) -> Step<Vec<ColorImage>> {
        let copies = self.fill(contents).await?;
        for (shard, _) in self.plan.onto.iter().zip(&copies).filter(|(_, copy)| copy.phase == Phase::Importing) {
            self.copy_removals(*shard, contents.clone()).await?;
        }
        if let ([image], [copy]) = (&contents.images[..], &copies[..]) {
            self.set_tags(image, copy).await?;
        }
        Ok(copies)
    }

    /// Removes the records that the source has lost since they were copied to this shard.
    async fn copy_removals(&self, shard: usize, source: Contents) -> Step {
        let target = self.plan.target;
        let removal = move |world: &mut World, _, id| {
            let truth = world.history.color(target);
            let here = truth.records.keys().copied().filter(|number| truth.is_at(shard, *number));
            let stale: Vec<_> = here.filter(|number| source.is_hole(*number)).collect();
            if world.is_bug(Bug::MoveKeepsRemoved) { None } else { world.removal_of(target, &stale, id) }
        };
        self.port.remove(shard, removal).await
    }

    /// Opens the target, which continues in the epoch `next`.
    async fn finish(&self, contents: &Contents, copies: Vec<ColorImage>, next: Epoch) -> Step {
        let (port, &Move { target, ref onto, attempt, .. }) = (&self.port, &self.plan);
        let Contents { end, trim, .. } = *contents;
        for (shard, copy) in onto.iter().zip(copies).filter(|(_, copy)| copy.phase == Phase::Importing) {
            // Every attempt must tell all shards of a wide color the same end, whatever an older one still adds.
            let end = if target.is_wide() { end } else { copy.end };
            let finish = Finish { color: target, attempt, own_end: copy.end, end, next, trim };
            port.command(&port.members(&[*shard]).await, Command::Finish(finish)).await?;
        }
        Ok(())
    }

    /// Ends the decisions that records of the closed source wait for. Returns its last snapshots.
    async fn settle(&self) -> Step<Vec<Taken>> {
        let (port, color) = (&self.port, self.plan.source);
        let note = async |shard: usize, note: Note| {
            let request = |id, _| Request::Note { id, shard: shard_id(shard), note: note.clone() };
            let answers = port.call(&port.members(&[shard]).await, request).await?;
            Step::Ok(matches!(answers[..], [Answer::Noted { commit: true, .. }]))
        };
        loop {
            let snapshots = take_snapshots(&self.port, color, &self.plan.from).await?;
            let waiting = snapshots.iter().flat_map(|taken| taken.of(color).undecided);
            let decisions: BTreeSet<Token> = waiting.map(|(_, decision)| decision).collect();
            if decisions.is_empty() {
                return Ok(snapshots);
            }
            port.release(&snapshots).await;
            for decision in decisions {
                let commit = note(shard_of(decision.shard), Note::Decide { decision, commit: false }).await?;
                note(self.plan.from[0], Note::Resolve { color, decision, commit }).await?;
            }
        }
    }

    /// Imports the records that the target lacks, and returns its images.
    async fn fill(&self, Contents { records, .. }: &Contents) -> Step<Vec<ColorImage>> {
        let Move { target, ref onto, .. } = self.plan;
        loop {
            let copies = take_snapshots(&self.port, target, onto).await?;
            self.port.release(&copies).await;
            let copies: Vec<ColorImage> = copies.iter().map(|taken| taken.of(target)).collect();
            let mut is_done = true;
            for (nth, copy) in copies.iter().enumerate().filter(|(_, copy)| copy.phase == Phase::Importing) {
                let is_here = |number: SeqNum| (number.counter() / STRIPE) as usize % onto.len() == nth;
                let runs = runs(records.range(copy.end..).filter(|(number, _)| is_here(**number)), copy.end);
                if !runs.is_empty() {
                    is_done = false;
                    self.import(onto[nth], runs).await?;
                }
            }
            if is_done {
                return Ok(copies);
            }
        }
    }

    /// Appends in a session of its own, and waits until some member tells what became of the last append.
    async fn import(&self, shard: usize, mut runs: Vec<(Placement, Vec<Record>)>) -> Step {
        let (port, color, conn) = (&self.port, self.plan.target, self.port.conn);
        let (members, nonce) = (port.members(&[shard]).await, port.with(|world| world.chooser.uuid()).await);
        let opened = port
            .call(&members, |id, _| Request::OpenSession { id, shard: shard_id(shard), nonce, early: false })
            .await?;
        let [Answer::SessionOpened { session, .. }] = opened[..] else { return Err(Stop::GivesUp) };
        // As when a client gives up one append of several.
        if runs.len() > 1 && port.one_in(5).await {
            runs.remove(0);
        }
        let last = Token { shard: shard_id(shard), session, seq: runs.len() as u64 };
        let append = |(seq, (placement, records)): (u64, (Placement, _))| {
            Append::guarded(Token { seq, ..last }, color, Some(placement.to_guard()), records).ok().map(Arc::new)
        };
        let appends: Vec<_> = (1..).zip(runs).filter_map(append).collect();
        port.with(move |world| {
            appends.iter().for_each(|append| world.history.sends_import(append));
            for member in world.history.shards[shard].view.clone() {
                world.outside().append(conn, member, 1, appends.clone());
            }
        })
        .await;
        let ends = |answer: &Answer| match answer {
            Answer::Appended(appended) => appended.runs.iter().any(|run| run.each().any(|(token, _)| token == last)),
            Answer::AppendRefused { token, .. } => *token == last,
            _ => false,
        };
        let answer = port.answer(ends).await?;
        let lacks_room = matches!(answer, Answer::AppendRefused { why: AppendRefusal::Busy | AppendRefusal::Full, .. });
        port.with(move |world| {
            world.transfers.refusals += u32::from(lacks_room);
            world.outside().request(conn, members[0], Request::CloseSession { shard: last.shard, session });
        })
        .await;
        if lacks_room { Err(Stop::GivesUp) } else { Ok(()) }
    }

    async fn set_tags(&self, image: &ColorImage, copy: &ColorImage) -> Step {
        let Move { target: color, ref onto, attempt, .. } = self.plan;
        let forgotten = copy.tags.iter().filter(|state| image.tags.iter().all(|other| other.tag != state.tag));
        let mut tags: Vec<_> = forgotten.map(|state| TagState { last: None, ..state.clone() }).collect();
        tags.extend(image.tags.iter().filter(|state| !copy.tags.contains(state)).cloned());
        if tags.is_empty() || copy.phase != Phase::Importing {
            return Ok(());
        }
        self.port.command(&self.port.members(onto).await, Command::SetTags { color, attempt, tags }).await
    }
}

/// Has the target's owner serve above all that the closed source has told anybody, and returns that epoch. A tail
/// leaves no trace in a log, so the epoch of the source's owner counts too.
pub(super) async fn later_epoch(port: &Port, source: Color, target: Color, known: Epoch) -> Step<Epoch> {
    let holder = port.with(move |world| world.metadata.holders[place_of(source.owner())]).await;
    let above = holder.ok_or(Stop::GivesUp)?.epoch.max(known);
    for _ in 0..100 {
        if let Some(next) = port.with(move |world| world.serves_above(target, above)).await? {
            return Ok(next);
        }
        pause().await;
    }
    Err(Stop::GivesUp)
}

impl World {
    /// The epoch in which the owner of a color serves, if that is above this one. One that serves below is claimed
    /// again.
    fn serves_above(&mut self, color: Color, above: Epoch) -> Checked<Option<Epoch>> {
        let serves = |at: &usize| self.engine(*at).sequencer().is_some_and(|it| it.serves());
        let Some(at) = self.holder(place_of(color.owner())).filter(serves) else { return Ok(None) };
        let epoch = self.sequencers[at].incarnation.epoch;
        if epoch <= above {
            return self.drive_standby(at, standby::Input::Again).map(|()| None);
        }
        let truth = self.history.color(color);
        truth.floor = truth.floor.max(SeqNum::first_of(epoch));
        Ok(Some(epoch))
    }
}

/// The next appends of these records, behind the number where their shard ends.
fn runs<'a>(records: impl Iterator<Item = (&'a SeqNum, &'a Record)>, mut end: SeqNum) -> Vec<(Placement, Vec<Record>)> {
    let mut runs: Vec<(Placement, Vec<Record>)> = Vec::new();
    for (&first, record) in records {
        match runs.last_mut() {
            Some((_, run)) if first == end && run.len() < MAX_RECORDS => run.push(record.clone()),
            _ => runs.push((Placement { after: end, first }, vec![record.clone()])),
        }
        end = first.above();
    }
    runs.truncate(MAX_OPEN);
    runs
}
