//! An execution in which a shard has many idle colors, and takes each step that could visit them.

use std::cell::Cell;
use std::rc::Rc;

use flexlog_engine::jobs::forgetting::ShardStep;
use flexlog_protocol::transfer::{Command, Scope};
use flexlog_protocol::{Color, Position};
use flexlog_storage_pm::ssd::SimFolder;

use super::operator::run_steps;
use super::shard::shard;
use super::{Checked, Play, Scenario};
use crate::net::Endpoint;
use crate::probes::set_limit;
use crate::transfers::tool::{Port, Step};
use crate::world::World;

const ATTEMPTS: usize = 20;
const IDLE_COLORS: u64 = 400;
/// The most entries that a step may visit. Each tag that it commits counts too.
const MAX_VISITS: usize = 300;

pub(super) const ALL: &[Scenario] = &[Scenario {
    name: "many-colors-are-idle",
    execution: 47,
    says: "beside many idle colors there is a checkpoint, a backup, a return, a failover and a forgotten color",
    cluster: shard(3, 0, 2),
    script: many_colors_are_idle,
}];

impl Play<'_> {
    /// Has clients and readers use only these colors, each until it has another record.
    fn appends_to(&mut self, colors: &[Color]) -> Checked {
        let end_of = |world: &World, color: Color| world.history.colors.get(&color).and_then(|truth| truth.end);
        let mut waiting = Vec::from_iter(colors.iter().map(|color| (*color, end_of(self.world, *color))));
        while !waiting.is_empty() {
            self.world.shape.colors = waiting.iter().map(|(color, _)| (*color, vec![0])).collect();
            self.world.shape.shards[0].colors = waiting.iter().map(|(color, _)| *color).collect();
            let has_grown = |world: &World, (color, end): &(Color, _)| end_of(world, *color) > *end;
            self.until("a color gets another record", |world| waiting.iter().any(|it| has_grown(world, it)))?;
            waiting.retain(|it| !has_grown(self.world, it));
        }
        Ok(())
    }

    /// Repeats a procedure until one attempt reaches its end.
    fn performs<F: Future<Output = Step> + 'static>(&mut self, what: &str, run: impl Fn(Port) -> F) -> Checked {
        self.begins(what);
        let is_done = Rc::new(Cell::new(false));
        for _ in 0..ATTEMPTS {
            let flag = Rc::clone(&is_done);
            self.world.start_tool(0, |port| {
                let attempt = run(port);
                async move { attempt.await.map(|()| flag.set(true)) }
            });
            while self.world.transfers.tools[0].is_some() {
                self.world.run_tool(0)?;
                self.world.rest()?;
                self.world.wait(5_000)?;
            }
            if is_done.get() {
                return Ok(());
            }
        }
        Err(self.fails(what, "was not reached"))
    }
}

fn many_colors_are_idle(play: &mut Play<'_>) -> Checked {
    for (name, value) in [
        ("MAX_ACTIVE", 2),
        ("MAX_LOADED", 3),
        ("BLOCK_ENTRIES", 8),
        ("RECENT_CHUNKS", u16::MAX),
        ("PAGES_PER_READ", 8),
        ("MAX_RECENT", 8),
    ] {
        set_limit(name, value);
    }
    // Without SSD files a store has no journal, and each checkpoint lists all colors.
    play.world.machines.iter_mut().for_each(|machine| machine.ssd = Some(SimFolder::new()));
    play.world.kind.omits_idle_from = 0;
    play.world.kind.eagerness = 3;
    play.all_serve()?;
    let colors = Vec::from_iter((1..=IDLE_COLORS).filter_map(|serial| Color::new(Position(0), false, serial)));
    colors.chunks(50).try_for_each(|some| play.appends_to(some))?;
    play.world.kind.eagerness = 0;
    // The first rewrite of each journal takes a step for every few bytes, and must end.
    for _ in 0..400 {
        play.world.wait(5_000)?;
    }
    play.appends()?;

    play.world.max_visits = Some(MAX_VISITS);
    (0..3).for_each(|member| play.wants_checkpoint(member, true));
    play.appends_to(&colors[..2])?;
    play.performs("a backup takes its snapshot", |port| async move {
        let snapshot = Command::Snapshot { id: u64::MAX, scope: Scope::All, is_held: false };
        port.command(&port.members(&[0]).await, snapshot).await
    })?;

    play.cut_off(Endpoint::Replica(2).site());
    (0..200).try_for_each(|_| play.happens())?;
    play.pass_seconds()?;
    play.until("the replica is dropped", |world| !world.view(0).contains(&2))?;
    play.appends_to(&colors[2..6])?;
    play.release();
    // What changes until it is back is all that its return may cost.
    play.only_retries();
    play.until("the replica is back", |world| world.is_whole(0))?;
    play.release();

    play.position_dies(0);
    play.appends_to(&colors[6..7])?;
    let forgotten = colors[7];
    play.world.color_deleted(forgotten)?;
    play.performs("the shard forgets a color", |port| {
        run_steps(port, forgotten, 0, vec![ShardStep::Drop, ShardStep::Forget], false)
    })?;
    play.world.transfers.forgotten.extend([forgotten]);
    play.appends()?;
    play.world.max_visits = None;

    // The final audit reads some that are idle since the beginning.
    colors[8..11].iter().chain(&colors[..3]).for_each(|color| play.world.shape.put_color(*color, vec![0]));
    Ok(())
}
