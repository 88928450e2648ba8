//! Reconfigures a running cluster to match its topology file, by the steps of a [`plan`](flexlog_tree_config::plan).
//!
//! It never starts or stops a process: a step that needs one says so and waits. Every step is idempotent.

use std::sync::Arc;
use std::time::Duration;

use flexlog_admin::control::Control;
use flexlog_admin::node::has_nodes;
use flexlog_admin::operation::{Survey, Target};
use flexlog_admin::{Cluster, drain, lost, mover};
use flexlog_client::Client;
use flexlog_protocol::{Epoch, Position, ReplicaId, ShardId};
use flexlog_tree_config::Metadata;
use flexlog_tree_config::fields::Stage;
use flexlog_tree_config::operations::{self, OperationError, Tree};
use flexlog_tree_config::plan::{self, Present, Step};
use flexlog_tree_config::record::PositionRecord;
use flexlog_tree_config::topology::Topology;

use super::preflight::nodes_refusal;
use super::{Options, Process, Voters};
use crate::error::{StartError, is_transient};
use crate::transport::NodeDialer;

/// Timeout for connecting to a process.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most attempts to move a color before the step fails.
const MOVE_TRIES: usize = 3;

/// The reason why a step did not complete.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The step is waiting. The text says for what, and what the operator can do.
    #[error("{0}")]
    Waiting(String),
    #[error(transparent)]
    Metadata(#[from] OperationError),
    #[error(transparent)]
    Cluster(#[from] flexlog_admin::Error),
    #[error(transparent)]
    Start(#[from] StartError),
}

impl StepError {
    /// Whether the step should be retried.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Waiting(_) => true,
            Self::Metadata(error) | Self::Start(StartError::Operation(error)) => is_transient(error),
            Self::Cluster(error) => error.is_transient(),
            Self::Start(_) => false,
        }
    }
}

/// A cluster and the topology to apply to it. Authenticates with the certificate of the process that the options name.
pub struct Apply<'a> {
    options: &'a Options,
    pub(super) topology: &'a Topology,
    pub(super) metadata: Arc<dyn Metadata>,
    pub(super) cluster: Cluster,
}

impl<'a> Apply<'a> {
    pub async fn connect(options: &'a Options) -> Result<Self, StepError> {
        let process = Process::find(options)?;
        let topology = &options.topology;
        let builder = Client::builder().connect_timeout(CONNECT_TIMEOUT);
        let builder = builder.dialer(NodeDialer::new(process.transport.clone(), process.key()));
        let client = builder.clone().connect_any(topology.addresses()).await.map_err(flexlog_admin::Error::from)?;
        let cluster = Cluster::new(client, builder);
        // Checked here too, because nodes may not admit this command to their metadata.
        if has_nodes(&cluster.client().status().await.map_err(flexlog_admin::Error::from)?.tree) {
            return Err(nodes_refusal(topology).into());
        }
        // Ask the cluster: the file may name future voters, and the root may be at another address.
        let locator = process.locator();
        locator.learn(cluster.control::<Survey>(&Control::Survey).await?.voters);
        process.cluster.get_or_init(|| cluster.client().cluster());
        let metadata = process.remote_metadata(&locator).await?;
        process.check_exposure(&*metadata).await?;
        Ok(Self { options, topology, metadata, cluster })
    }

    /// The steps to take, or else a list of all the changes that are impossible.
    pub async fn plan(&self) -> Result<Result<Vec<Step>, Vec<String>>, StepError> {
        let metadata = &*self.metadata;
        let cluster =
            operations::cluster(metadata).await?.ok_or(OperationError::Missing(flexlog_tree_config::Key::Cluster))?;
        let tree = self.tree().await?;
        let mut displaced = Vec::new();
        for shard in tree.shards.iter().filter(|record| self.is_removed(record.shard)) {
            displaced.extend(operations::colors_on(metadata, shard.shard).await?);
        }
        let standbys =
            drain::tree(&self.cluster).await?.positions.into_iter().map(|it| (it.name, it.standbys)).collect();
        let removed_shards = operations::removed_shards(metadata).await?;
        Ok(plan::plan(&Present { cluster, tree, standbys, removed_shards, displaced }, self.topology))
    }

    /// Prepares the cluster before the first step. Afterwards the file's new processes can start, and shards that are
    /// being removed get no new colors.
    pub async fn begin(&self) -> Result<(), StepError> {
        let metadata = &*self.metadata;
        self.cluster.control::<()>(&Control::Prepare).await?;
        operations::allow_other_files(metadata).await?;
        // Record the standbys in the metadata; otherwise each process would take them from its own version of the file.
        for known in drain::tree(&self.cluster).await?.positions {
            operations::set_standbys(metadata, known.position, &known.standbys).await?;
        }
        Ok(operations::add_missing(metadata, self.topology).await?)
    }

    fn is_removed(&self, shard: ShardId) -> bool {
        self.topology.shards().iter().all(|kept| kept.id != shard)
    }

    async fn tree(&self) -> Result<Tree, OperationError> {
        operations::tree(&*self.metadata).await
    }

    async fn position(&self, name: &str) -> Result<PositionRecord, StepError> {
        let gone = || OperationError::Shape(format!("sequencer '{name}' was removed meanwhile: run the command again"));
        Ok(self.tree().await?.position_named(name).ok_or_else(gone)?.clone())
    }

    /// Performs a step, or as much of it as is possible now.
    pub async fn take(&self, step: &Step) -> Result<(), StepError> {
        let metadata = &*self.metadata;
        if let Step::RemoveReplica(..) | Step::RemoveShard(_) | Step::RemoveSequencer(_) = step {
            // After an interrupted run the new voters may be recorded while the departing ones still vote.
            self.await_voters().await?;
        }
        match step {
            Step::AddShard(shard) => self.add_shard(*shard).await,
            Step::AddSequencer(name) => {
                let record = self.position(name).await?;
                self.running(name, &record.address).await?;
                // Wait until it serves, or its parent would block on it.
                self.await_serving(record.position, false).await?;
                operations::set_position_stage(metadata, record.position, Stage::Active).await?;
                self.await_serving(record.parent.unwrap_or_default(), true).await
            }
            Step::AddReplica(replica, _) => self.await_member(*replica).await,
            Step::Standbys(name, all) => {
                for (number, address) in (1..).zip(all) {
                    self.running(&Topology::standby_name(name, number), address).await?;
                }
                let record = self.position(name).await?;
                self.keep_holder(&record, &[std::slice::from_ref(&record.address), all].concat()).await?;
                Ok(operations::set_standbys(metadata, record.position, all).await?)
            }
            Step::MoveSequencer(name, address) => self.move_sequencer(name, address).await,
            Step::MoveReplica(replica, address) => self.move_replica(*replica, address).await,
            Step::MinView(shard, min_view) => {
                let waiting = || StepError::Waiting(format!("shard {shard} has fewer members: start its replicas"));
                operations::set_min_view(metadata, *shard, *min_view).await?.then_some(()).ok_or_else(waiting)
            }
            Step::Voters(wanted) => {
                operations::set_voters(metadata, |_| wanted.clone()).await?;
                self.await_voters().await
            }
            Step::RemoveReplica(replica, shard) => {
                self.complete_view(*shard).await?;
                if operations::remove_replica(metadata, *replica).await? {
                    return Ok(());
                }
                // The leader drops the replica only once all remaining replicas are members.
                drain::set_drained(&self.cluster, *replica, true).await.map_err(waiting)?;
                Err(StepError::Waiting(format!(
                    "replica {replica} stays until all others of shard {shard} are in the view"
                )))
            }
            Step::RemoveShard(shard) => self.remove_shard(*shard).await,
            Step::RemoveSequencer(name) => {
                let Some(record) = self.tree().await?.position_named(name).cloned() else { return Ok(()) };
                operations::set_position_stage(metadata, record.position, Stage::Removed).await?;
                self.await_without(record.parent.unwrap_or_default()).await
            }
        }
    }

    /// The file's replicas that are not in their shards' views.
    pub async fn absent(&self) -> Result<Vec<ReplicaId>, StepError> {
        let tree = self.tree().await?;
        let absent = tree.shards.iter().flat_map(|shard| outside_view(&tree, shard.shard));
        Ok(absent.filter(|replica| self.topology.replica(*replica).is_some()).collect())
    }

    /// Brings all of a shard's replicas into its view, because a leader drops a member only then. Non-members that the
    /// file lacks are removed; the others may join, even if an interrupted run drained them.
    async fn complete_view(&self, shard: ShardId) -> Result<(), StepError> {
        for replica in outside_view(&self.tree().await?, shard) {
            if self.topology.replica(replica).is_some() {
                drain::set_drained(&self.cluster, replica, false).await.map_err(waiting)?;
            } else {
                operations::remove_replica(&*self.metadata, replica).await?;
            }
        }
        Ok(())
    }

    async fn await_voters(&self) -> Result<(), StepError> {
        if self.topology.voters().is_empty() || Voters::all_vote(&Voters::of(self.options)?.statuses().await) {
            return Ok(());
        }
        Err(StepError::Waiting("not all voters vote yet: see `flexlog metadata status`".to_owned()))
    }

    fn how_to_start(&self, name: &str, address: &str) -> String {
        format!("start it at {address} with `flexlog run {name} --config {}`", self.topology.file.display())
    }

    async fn running(&self, name: &str, address: &str) -> Result<(), StepError> {
        let status_of_process = async { self.cluster.at(address).await.ok()?.client().status().await.ok() };
        let waiting = || StepError::Waiting(format!("{name} does not run: {}", self.how_to_start(name, address)));
        status_of_process.await.filter(|status| status.process == name).map(drop).ok_or_else(waiting)
    }

    /// Waits until a position serves; if it `has_changed`, in an incarnation that knows the change.
    async fn await_serving(&self, position: Position, has_changed: bool) -> Result<(), StepError> {
        Ok(self.cluster.renew(position, Epoch(0), has_changed.then_some(position)).await.map(drop)?)
    }

    /// Waits until a position serves without its removed child, unless the position is being removed too.
    async fn await_without(&self, position: Position) -> Result<(), StepError> {
        let tree = self.tree().await?;
        let stays = tree.position(position).is_some_and(|record| self.topology.sequencer(&record.name).is_some());
        if stays { self.await_serving(position, true).await } else { Ok(()) }
    }

    async fn await_member(&self, replica: ReplicaId) -> Result<(), StepError> {
        let record = operations::replica(&*self.metadata, replica).await?;
        if operations::shard(&*self.metadata, record.shard).await?.view.members.contains(&replica) {
            return Ok(());
        }
        self.running(&Topology::replica_name(replica), &record.addresses.concat()).await?;
        lost::require(&self.cluster, &[record.shard]).await?;
        drain::set_drained(&self.cluster, replica, false).await.map_err(waiting)?;
        Err(StepError::Waiting(format!("replica {replica} copies shard {}", record.shard)))
    }

    async fn add_shard(&self, shard: ShardId) -> Result<(), StepError> {
        let tree = self.tree().await?;
        // An active shard gets new colors, which would wait for its replicas.
        for record in
            tree.replicas_of(shard).filter(|_| tree.shard(shard).is_some_and(|it| it.stage() == Stage::Joining))
        {
            self.running(&Topology::replica_name(record.replica), &record.addresses.concat()).await?;
        }
        Ok(operations::set_shard_stage(&*self.metadata, shard, Stage::Active).await?)
    }

    /// Makes sure that a process at one of the addresses in `among` holds the position.
    async fn keep_holder(&self, record: &PositionRecord, among: &[String]) -> Result<(), StepError> {
        if record.holder.as_ref().is_some_and(|holder| !among.contains(&holder.address)) {
            drain::hand_over(&self.cluster, &record.name, among).await.map_err(waiting)?;
        }
        Ok(())
    }

    async fn move_sequencer(&self, name: &str, address: &str) -> Result<(), StepError> {
        let record = self.position(name).await?;
        let wanted = [vec![address.to_owned()], record.standbys().unwrap_or_default()].concat();
        let handed_over = self.keep_holder(&record, &wanted).await;
        if record.address == address {
            return handed_over;
        }
        let start = self.how_to_start(name, address);
        Err(StepError::Waiting(match handed_over {
            Ok(()) => format!("a standby holds '{name}': stop its first process, then {start}"),
            Err(_) => format!(
                "'{name}' has no standby to hand over to: {start}, and it takes over. Then stop the old process"
            ),
        }))
    }

    async fn move_replica(&self, replica: ReplicaId, address: &str) -> Result<(), StepError> {
        let record = operations::replica(&*self.metadata, replica).await?;
        let tree = self.tree().await?;
        if record.addresses == [address] {
            return self.await_member(replica).await;
        }
        if tree.shard(record.shard).is_some_and(|shard| shard.view.members.contains(&replica)) {
            self.complete_view(record.shard).await?;
        }
        let replicas = self.tree().await?.replicas_of(record.shard).count();
        let state = if tree.shard(record.shard).is_some_and(|shard| replicas > shard.min_view as usize) {
            drain::drain_replica(&self.cluster, replica).await.map_err(waiting)?;
            "is drained"
        } else {
            "cannot be spared, so appends will wait for it"
        };
        let name = Topology::replica_name(replica);
        Err(StepError::Waiting(format!("{name} {state}: stop it, then {}", self.how_to_start(&name, address))))
    }

    async fn remove_shard(&self, shard: ShardId) -> Result<(), StepError> {
        let metadata = &*self.metadata;
        let Some(record) = self.tree().await?.shard(shard).cloned() else { return Ok(()) };
        let has_served = record.stage() != Stage::Joining;
        // Mark all departing shards at once, so that no color moves twice.
        for other in
            self.tree().await?.shards.iter().filter(|it| self.is_removed(it.shard) && it.stage() == Stage::Active)
        {
            operations::set_shard_stage(metadata, other.shard, Stage::Leaving).await?;
        }
        let tree = self.tree().await?;
        let in_flight = self.cluster.control::<Survey>(&Control::Survey).await?.transfers;
        for color in operations::colors_on(metadata, shard).await? {
            let name = color.name.as_str();
            lost::require(&self.cluster, &color.shards).await?;
            if in_flight.iter().any(|transfer| transfer.name == color.name) {
                return Err(StepError::Waiting(format!(
                    "'{name}' is being moved or restored: wait for that, or run `flexlog color move {name} --cancel`"
                )));
            }
            let too_wide = || OperationError::Shape(format!("too few shards are left for '{name}': make it narrower"));
            let place = plan::relocate(&tree, &color).ok_or_else(too_wide)?;
            let owner = tree.position(place.owner).map(|record| record.name.clone());
            let needed = [color.shards.as_slice(), &place.shards].concat();
            let target = Target { owner, width: None, shards: place.shards };
            // A healthy move may take any time, but one that has lost a shard counts against the step's timeout.
            tokio::select! {
                moved = self.move_color(name, &target) => moved?,
                error = lost::watch(&self.cluster, &needed) => return Err(error.into()),
            }
        }
        if has_served {
            // A shard under a sequencer that has not joined never had a color, and may have no leader.
            let is_led = |leaf| tree.path(leaf).all(|position| position.stage() != Stage::Joining);
            let others =
                tree.shards.iter().filter(|it| it.shard != shard && it.stage() != Stage::Joining && is_led(it.leaf));
            let mut with_colors = Vec::new();
            for other in others {
                if !operations::colors_on(metadata, other.shard).await?.is_empty() {
                    with_colors.push(other.shard);
                }
            }
            lost::require(&self.cluster, &with_colors).await?;
            mover::settle_decisions(&self.cluster, shard, &with_colors).await?;
        }
        match operations::set_shard_stage(metadata, shard, Stage::Removed).await {
            // A color moved there just before the shard stopped accepting them.
            Err(OperationError::Shape(_)) => Err(StepError::Waiting(format!("shard {shard} still has colors"))),
            removed => {
                removed?;
                self.await_without(record.leaf).await
            }
        }
    }

    async fn move_color(&self, name: &str, target: &Target) -> Result<(), flexlog_admin::Error> {
        let mut tries = 1..;
        loop {
            let transfer = match mover::request(&self.cluster, name, target.clone()).await {
                Ok(Some(transfer)) => transfer,
                Ok(None) | Err(flexlog_admin::Error::Failed(flexlog_client::Failure::NoSuchColor(_))) => return Ok(()),
                Err(error) => return Err(error),
            };
            match mover::wait(&self.cluster, &transfer).await {
                Err(flexlog_admin::Error::Impossible(_)) if tries.next() < Some(MOVE_TRIES) => {}
                ended => return ended,
            }
        }
    }
}

fn outside_view(tree: &Tree, shard: ShardId) -> Vec<ReplicaId> {
    let is_member = |replica: &ReplicaId| tree.shard(shard).is_some_and(|it| it.view.members.contains(replica));
    tree.replicas_of(shard).map(|record| record.replica).filter(|replica| !is_member(replica)).collect()
}

/// Turns an error that a failover or restart resolves into a wait.
fn waiting(error: flexlog_admin::Error) -> StepError {
    StepError::Waiting(error.to_string())
}
