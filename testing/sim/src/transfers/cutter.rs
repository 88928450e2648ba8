//! Takes a cut of all shards, as a backup does, and reads its records while the cluster goes on.

use flexlog_protocol::SeqNum;
use flexlog_protocol::transfer::{Command, Scope};

use super::tool::{Port, Step, pause};
use crate::bug::Bug;
use crate::invariants::i16_cuts_are_consistent as i16;

pub(crate) async fn run(port: Port) -> Step {
    let (shards, is_held) = port.with(|world| (world.shape.shards.len(), !world.is_bug(Bug::CutWithoutHold))).await;
    let members = port.members(&Vec::from_iter(0..shards)).await;
    let (id, mut snapshots) = (port.fresh_id().await, Vec::new());
    if is_held {
        port.command(&members, Command::Hold(id)).await?;
    }
    // A slow one gives the shards that it has released time to get ahead of the others.
    let is_slow = port.one_in(3).await || !is_held;
    for members in members.chunks(if is_slow { 1 } else { shards }) {
        if is_held && port.one_in(8).await {
            // A late duplicate. The connections of this model outlast a member's restart, so it takes another.
            port.reconnected().await.command(members, Command::Hold(id)).await?;
        }
        snapshots.extend(port.snapshots(members, id, Scope::All, is_held).await?);
        while is_slow && !port.with(|world| world.chooser.one_in(10)).await {
            pause().await;
        }
    }
    let images: Vec<_> = snapshots.iter().map(|taken| taken.image.clone()).collect();
    port.with(move |world| {
        world.counts.cuts += 1;
        i16::taken(&world.history, &images)
    })
    .await?;
    for (shard, taken) in snapshots.iter().enumerate() {
        for image in taken.image.colors.iter().cloned() {
            let records = port.read(taken, image.color, SeqNum::MIN..image.end).await?;
            port.with(move |world| i16::read(&world.history, shard, &image, &records)).await?;
        }
    }
    Ok(())
}
