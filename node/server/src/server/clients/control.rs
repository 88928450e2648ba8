//! Passes each operation of the control protocol to the part that executes it.

use std::rc::Rc;

use async_trait::async_trait;
use bytes::Bytes;
use flexlog_admin::control::{ColorToRestore, Control};
use flexlog_admin::node::{Founded, NodeList, SettingsChange};
use flexlog_admin::operation::Balance;
use flexlog_admin::orphans::NodeStores;
use flexlog_admin::recovery::RecoveryOperation;
use flexlog_admin::upgrade::Levels;
use flexlog_engine::standby::Input;
use flexlog_protocol::api::Failure;
use flexlog_protocol::{Epoch, Lsn, ReplicaId};
use flexlog_replica::Replica;
use flexlog_replica::history::Term;
use flexlog_tree_config::level::LEVEL;
use flexlog_tree_config::nodes::{NodeState, Settings};
use flexlog_tree_config::{Metadata, operations};

use super::fence::Fence;
use super::finalizer::finalize;
use crate::server::cluster::decisions::pending_page;
use crate::server::colors::catalog::{Catalog, color_name};
use crate::server::colors::operations::{Transfers, failure, renew, reply};
use crate::server::colors::settings::SettingsKeeper;
use crate::server::colors::topics::Topics;
use crate::server::driver::Driver;
use crate::server::jobs::orphans::OrphanFinder;
use crate::server::jobs::rebalancer::Rebalancer;
use crate::server::mode::Mode;
use crate::server::position::lost_shards::give_up;
use crate::server::position::reconcile::Roster;
use crate::server::position::{PositionHolder, witness};
use crate::server::reports::monitor::Monitor;

/// The operations that concern a node rather than one of its servers.
#[async_trait(?Send)]
pub(crate) trait NodeControl {
    fn own_state(&self) -> NodeState;
    fn introduce(&self, member: String);
    fn includes(&self, replica: ReplicaId, end: Term) -> Option<bool>;
    fn stores(&self) -> NodeStores;
    async fn list(&self) -> NodeList;
    async fn set_leaving(&self, store: &dyn Metadata, name: &str, is_leaving: bool) -> Result<(), Failure>;
    async fn configure(&self, store: &dyn Metadata, change: SettingsChange) -> Result<Settings, Failure>;
    async fn init(self: Rc<Self>, settings: Settings) -> Result<Founded, Failure>;
    async fn recover(self: Rc<Self>, step: RecoveryOperation) -> Result<Bytes, Failure>;
}

/// The parts of a server that operations reach.
pub(crate) struct ControlHandler {
    pub(crate) name: String,
    pub(crate) transfers: Transfers,
    pub(crate) topics: Topics,
    pub(crate) driver: Rc<Driver>,
    pub(crate) catalog: Rc<Catalog>,
    pub(crate) mode: Rc<Mode>,
    pub(crate) holder: Option<Rc<PositionHolder>>,
    pub(crate) rebalancer: Rc<Rebalancer>,
    pub(crate) settings: Rc<SettingsKeeper>,
    pub(crate) monitor: Rc<Monitor>,
    pub(crate) orphans: Rc<OrphanFinder>,
}

impl ControlHandler {
    /// Executes an operation whose sender has the right to it. A change goes through `fence`, unless it names an id
    /// that is never reused, or only raises a value.
    pub(crate) async fn execute(&self, fence: &Fence, control: Control) -> Result<Bytes, Failure> {
        let Self { transfers, topics, catalog, mode, .. } = self;
        match control {
            // A start has migrated the cluster.
            Control::Prepare => reply(()),
            Control::Move { name, target } => reply(transfers.begin_move(fence, &name, &target).await?),
            Control::Restore { name, target, run } => {
                let mut begun = transfers.begin_restores(fence, &[ColorToRestore { name, target }], run).await?;
                reply(begun.pop().map(|color| color.transfer))
            }
            Control::Balance(balance) => reply(self.set_balance(fence, balance).await?),
            Control::Epoch(position) => {
                let holder = operations::position(fence, position).await.map_err(failure)?.holder;
                reply(holder.map_or(Epoch(0), |holder| holder.epoch))
            }
            Control::Renew { position, above } => {
                reply(renew(catalog, mode, self.holder.as_ref(), position, above).await?)
            }
            Control::Survey => reply(transfers.survey().await.map_err(failure)?),
            Control::Claim(to) => reply(operations::claim_transfer(fence, to).await.map_err(failure)?),
            Control::Finish { to, attempt } => {
                reply(operations::finish_transfer(catalog.metadata(), to, attempt).await.map_err(failure)?)
            }
            Control::Fail { to, attempt, why } => {
                reply(operations::fail_transfer(catalog.metadata(), to, attempt, &why).await.map_err(failure)?)
            }
            Control::Abandon(to) => reply(transfers.abandon(catalog.metadata(), to).await?),
            Control::Await(transfer) => reply(transfers.await_outcome(&transfer).await?),
            Control::DrainFrom { basis, .. } | Control::TakeOverFrom(basis) if !basis.is_current(&catalog.tree()) => {
                reply("its leader or view has changed meanwhile")
            }
            Control::DrainFrom { replica, is_drained, .. } => reply(self.drain(replica, is_drained)?),
            Control::TakeOverFrom(_) => {
                if let Some(holder) = &self.holder {
                    holder.drive_standby(Input::TakeOver);
                }
                reply(())
            }

            Control::GiveUp(shard) => reply(give_up(fence, mode, shard).await?),
            Control::GivenUp => reply(operations::given_up_shards(fence).await.map_err(failure)?),
            Control::Drained => reply(self.roster().map(Roster::drained).unwrap_or_default()),
            Control::ProbeHolder(position, epoch) => reply(witness::probe_holder(catalog, mode, position, epoch).await),

            Control::Reserve(names, above) => {
                reply(operations::reserve_names(fence, &names, above).await.map_err(failure)?)
            }
            Control::Reservations => {
                let cluster = operations::cluster(fence).await.map_err(failure)?;
                reply(cluster.map(|cluster| cluster.reservations()).unwrap_or_default())
            }
            Control::Release(names) => reply(operations::release_names(fence, &names).await.map_err(failure)?),
            Control::BeginRestores { run, colors } => reply(transfers.begin_restores(fence, &colors, Some(run)).await?),
            Control::FinishRestores(colors) => {
                self.settings.on_records(&transfers.finish_restores(&colors).await?);
                reply(())
            }

            Control::Describe => reply(self.node()?.own_state()),
            Control::Init(settings) => reply(self.node()?.init(settings).await?),
            Control::Introduce(member) => {
                self.node()?.introduce(member);
                reply(())
            }
            Control::List => reply(self.node()?.list().await),
            Control::Remove(name) => reply(self.node()?.set_leaving(fence, &name, true).await?),
            Control::Keep(name) => reply(self.node()?.set_leaving(fence, &name, false).await?),
            Control::Configure(change) => reply(self.node()?.configure(fence, change).await?),
            Control::Recovery(step) => self.node()?.recover(step).await,
            Control::Includes { replica, epoch, lsn, leader } => {
                reply(self.node()?.includes(replica, Term { epoch, last: Lsn(lsn), leader }))
            }

            Control::Levels => reply(Levels { cluster: catalog.tree().level(), program: LEVEL }),
            Control::HasLevel4 => reply(true),
            Control::Finalize => reply(finalize(catalog, mode).await?),

            Control::Alarms => reply(self.monitor.alarms()),
            Control::TagLimit => reply(self.driver.engine().replicas().map(Replica::max_tag_slots).min()),
            Control::PendingParts { shard, after } => reply(pending_page(&self.driver.engine(), shard, after)?),

            Control::Stores => reply(self.node()?.stores()),
            Control::Orphans => reply(self.orphans.search().await?),
            Control::DeleteOrphan(replica, store) => reply(self.orphans.delete((replica, store)).await?),

            Control::GetTopic(name) => reply(topics.get(color_name(&name)?).await?),
            Control::PeekTopic(name) => reply(topics.peek(color_name(&name)?).await?),
            Control::ListTopics { after } => reply(topics.list(after.as_deref().map(color_name).transpose()?).await?),
            Control::DescribeTopic(topic) => reply(topics.describe(&topic).await?),
            Control::CreateTopic { name, definition } => {
                reply(topics.create(fence, &color_name(&name)?.composed(), &definition).await?)
            }
            Control::ChangeTopic { expected, definition } => reply(topics.change(fence, &expected, &definition).await?),
            Control::DeleteTopic(color) => reply(topics.delete(color).await?),
        }
    }

    /// The node whose gateway this server is.
    pub(crate) fn node(&self) -> Result<Rc<dyn NodeControl>, Failure> {
        match &*self.mode {
            Mode::Gateway { node, .. } => node.upgrade().ok_or_else(|| Failure::NotReady("it is stopping".to_owned())),
            Mode::Hosted { .. } => {
                Err(Failure::Metadata(format!("use the address of the node, without '/{}'", self.name)))
            }
            Mode::Up { .. } | Mode::UpShard { .. } | Mode::Topology { .. } => Err(Failure::Unsupported(
                "operations on nodes here: this cluster was not started with `flexlog serve`".to_owned(),
            )),
        }
    }

    async fn set_balance(&self, fence: &Fence, balance: Balance) -> Result<(), Failure> {
        // The placement would move the leaders back.
        if balance.leaders && self.mode.is_node() {
            let why = "nodes spread their leaders by themselves: run `flexlog cluster balance colors`";
            return Err(Failure::Metadata(why.to_owned()));
        }
        operations::set_balance(fence, balance).await.map_err(failure)?;
        self.rebalancer.wake();
        Ok(())
    }

    fn roster(&self) -> Option<&Roster> {
        self.holder.as_deref().map(PositionHolder::roster)
    }

    fn drain(&self, replica: ReplicaId, is_drained: bool) -> Result<(), Failure> {
        if self.roster().is_some_and(|roster| roster.drain(replica, is_drained)) {
            return Ok(());
        }
        Err(Failure::Metadata(format!("'{}' does not lead replica {replica} now: try again", self.name)))
    }
}
