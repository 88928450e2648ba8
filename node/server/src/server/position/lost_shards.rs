//! Shards whose replicas do not answer: serving the other shards meanwhile, and giving one up.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use flexlog_protocol::api::Failure;
use flexlog_protocol::{Color, ShardId};
use flexlog_sequencer::Sequencer;
use flexlog_tree_config::nodes::{self, Node};
use flexlog_tree_config::operations::{self, Tree};
use futures::future::join_all;
use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::logging;
use crate::server::clients::fence::Fence;
use crate::server::cluster::dialer::Dialer;
use crate::server::colors::catalog::Catalog;
use crate::server::colors::operations::failure;
use crate::server::driver::Driver;
use crate::server::mode::Mode;

/// Delay before a metadata read is retried.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// The most colors of one batch that are read concurrently.
const MAX_LOOKUPS: usize = 32;

/// The shards without which the position served after the last run of the engine.
#[derive(Default)]
pub(crate) struct MissingShards(RefCell<Option<Vec<ShardId>>>);

impl MissingShards {
    /// Starts the sequencer's lookups. Returns whether it now serves without a different set of shards.
    pub(crate) fn check(&self, driver: &Rc<Driver>, catalog: &Rc<Catalog>, mode: &Mode) -> bool {
        let lookups = driver.engine_mut().take_lookups();
        if !lookups.is_empty() {
            spawn_local(look_up_shards(Rc::clone(driver), Rc::clone(catalog), lookups));
        }
        let missing = driver.engine().sequencer().and_then(Sequencer::serves_without);
        if self.0.replace(missing.clone()) != missing
            && let Some(shards) = missing
        {
            // Among nodes this is routine while shards start, and the health checks report it if it lasts.
            if mode.is_node() {
                logging::info!(?shards, "these shards wait for their replicas to start");
            } else {
                logging::warn!(?shards, "these shards cannot be sealed: their colors wait, and all others are served");
            }
            return true;
        }
        false
    }
}

async fn look_up_shards(driver: Rc<Driver>, catalog: Rc<Catalog>, colors: Vec<Color>) {
    let look_up = async |color: &Color| loop {
        match catalog.finder().any_version(*color).await {
            Ok(record) => return (*color, record.map(|record| record.shards).unwrap_or_default()),
            Err(_) => sleep(RETRY_AFTER).await,
        }
    };
    let mut placements = Vec::new();
    for batch in colors.chunks(MAX_LOOKUPS) {
        placements.extend(join_all(batch.iter().map(&look_up)).await);
    }
    driver.step(|engine| engine.place(placements));
}

/// Deletes a shard's colors, and removes it or gives it empty replicas on nodes, unless this process can reach one of
/// its replicas.
pub(crate) async fn give_up(fence: &Fence, mode: &Mode, shard: ShardId) -> Result<(), Failure> {
    let tree = operations::tree(fence).await.map_err(failure)?;
    let reaches = async |record| match mode.dialer() {
        Some(dialer) => dialer.reaches(record).await,
        None => true,
    };
    let answers = join_all(tree.replicas_of(shard).map(&reaches)).await;
    if let Some((record, _)) = tree.replicas_of(shard).zip(answers).find(|(_, answers)| *answers) {
        return Err(Failure::Metadata(flexlog_admin::lost::not_lost(shard, record.replica).to_string()));
    }
    if let Mode::Gateway { dialer, .. } | Mode::Hosted { dialer, .. } = mode {
        let reachable = reachable_nodes(dialer, &tree).await;
        nodes::reset_shard(fence, shard, &reachable).await.map_err(failure)?;
    } else if !operations::give_up_shard(fence, shard).await.map_err(failure)? {
        return Err(Failure::NotReady(format!("a move to shard {shard} is still being aborted: try again")));
    }
    logging::warn!(%shard, "the shard was given up, and its colors were deleted");
    Ok(())
}

/// The names of the nodes that accept a connection.
async fn reachable_nodes(dialer: &Dialer, tree: &Tree) -> Vec<String> {
    let probe = async |node: Node| dialer.probe(&node.address).await.map(|_| node.name);
    join_all(nodes::nodes(tree).into_iter().map(probe)).await.into_iter().flatten().collect()
}
