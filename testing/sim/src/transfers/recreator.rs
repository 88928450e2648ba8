//! Recreates a color under any owner, by the server's rules. The old color stays in use, as it does at replicas that
//! have not yet learned of the deletion.

use flexlog_protocol::{Color, Epoch};

use super::tool::{Port, Step};
use super::{FIRST_SERIAL, mover};
use crate::bug::Bug;
use crate::invariants::i17_positions_are_not_reused::{Recreated, highest_position};
use crate::shape::{place_of, position_of};
use crate::world::World;

struct Plan {
    deleted: Color,
    new: Recreated,
    shards: Vec<usize>,
}

pub(super) async fn run(port: Port) -> Step {
    let Some(Plan { deleted, new, shards }) = port.with(plan).await else { return Ok(()) };
    let keeps_epoch = port.with(|world| world.config.bug == Some(Bug::RecreatedInOlderEpoch)).await;
    if new.color.owner() != deleted.owner() && !keeps_epoch {
        mover::later_epoch(&port, deleted, new.color, Epoch(0)).await?;
    }
    port.with(move |world| {
        world.transfers.recreated.push(new);
        world.shape.put_color(new.color, shards);
        world.applications_learn(new.color);
    })
    .await;
    Ok(())
}

fn plan(world: &mut World) -> Option<Plan> {
    let deleted = world.shape.colors[world.chooser.index(world.shape.colors.len())].0;
    let saved = highest_position(&world.history, &world.transfers.recreated, deleted);
    let owner = if world.chooser.one_in(2) { place_of(deleted.owner()) } else { world.any_place() };
    let shards = world.any_shards_below(owner);
    let mut serial = FIRST_SERIAL + world.transfers.fresh_id();
    if position_of(owner) == deleted.owner() && world.config.bug != Some(Bug::RecreatedFromZero) {
        serial |= Color::SUCCESSOR;
    }
    let color = Color::new(position_of(owner), shards.len() > 1, serial)?;
    Some(Plan { deleted, new: Recreated { color, saved }, shards })
}
