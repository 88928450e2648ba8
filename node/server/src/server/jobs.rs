//! The list of a server's [background jobs](flexlog_engine::jobs), and the host in which they run.
//!
//! The jobs that the simulator runs are in the engine. Those here need a client, a file or the archive.

mod compaction;
mod forgetting;
pub(crate) mod holds;
pub(crate) mod orphans;
pub(crate) mod rebalancer;
pub(crate) mod retention_file;

use std::cell::RefMut;
use std::rc::Rc;
use std::sync::Arc;

use flexlog_engine::jobs::abandoned::{Part, Shards, Sweeper};
use flexlog_engine::jobs::clock::{Clock, ProvisionalAges};
use flexlog_engine::jobs::keys::KeyExpiry;
use flexlog_engine::jobs::reaper::Reaper;
use flexlog_engine::jobs::retention::Retention;
use flexlog_engine::jobs::{Host, JobRequest, JobState, Runner, Scope};
use flexlog_protocol::api::{Failure, RequestId};
use flexlog_protocol::{Note, ShardId, Time, Token};
use flexlog_replica::Miss;
use flexlog_storage_pm::ReplicaStore;
use flexlog_storage_pm::device::AnyDevice;
use flexlog_tree_config::operations;
use uuid::Uuid;

use self::compaction::Compactor;
pub(crate) use self::compaction::ProgressFile;
use self::forgetting::{CatalogEviction, Forgetter};
use self::holds::HoldScan;
use self::orphans::{OrphanFinder, OrphanSearch};
use self::rebalancer::{Rebalance, Rebalancer};
use self::retention_file::{RetentionFile, SaveAges};
use super::NodeConnector;
use super::cluster::decisions::Decisions;
use super::colors::catalog::{Catalog, metadata_failure};
use super::colors::deletion::Deleter;
use super::driver::Driver;
use super::lifecycle::Lifecycle;
use super::mode::Mode;
use super::position::PositionHolder;
use crate::access::Access;
use crate::engine::Engine;
use crate::metrics::Report;

/// The parts of a server that its jobs may touch.
pub(crate) struct JobHost {
    pub(crate) connect: NodeConnector,
    pub(crate) decisions: Decisions,
    pub(crate) progress: ProgressFile,
    pub(crate) retention_file: RetentionFile,
    pub(crate) driver: Rc<Driver>,
    pub(crate) catalog: Rc<Catalog>,
    pub(crate) mode: Rc<Mode>,
    pub(crate) holder: Option<Rc<PositionHolder>>,
    pub(crate) deleter: Rc<Deleter>,
    pub(crate) orphans: Rc<OrphanFinder>,
    pub(crate) rebalancer: Rc<Rebalancer>,
    pub(crate) access: Arc<Access>,
    pub(crate) report: Arc<Report>,
}

impl JobHost {
    /// Runs all jobs from the server's start to its stop, and then saves their files.
    pub(crate) async fn run(self, lifecycle: Rc<Lifecycle>) {
        let Some(Ok(())) = lifecycle.until_stopped(lifecycle.started()).await else { return };
        self.progress.load().await;
        let host = SharedHost(Rc::new(self));
        let jobs = Runner::new(&host)
            .with::<Clock>()
            .with::<ProvisionalAges>()
            .with::<SaveAges>()
            .with::<Retention>()
            .with::<KeyExpiry>()
            .with::<Compactor>()
            .with::<Sweeper>()
            .with::<Reaper>()
            .with::<Forgetter>()
            .with::<CatalogEviction>()
            .with::<HoldScan>()
            .with::<OrphanSearch>()
            .with::<Rebalance>();
        lifecycle.until_stopped(jobs.run()).await;
        host.progress.save().await;
        if let Err(error) = host.retention_file.update(&host).await {
            crate::logging::warn!(%error, "records may be kept longer");
        }
    }
}

/// A job's handle of its server. Work that outlasts a turn keeps a clone.
#[derive(Clone)]
pub(crate) struct SharedHost(Rc<JobHost>);

impl std::ops::Deref for SharedHost {
    type Target = JobHost;

    fn deref(&self) -> &JobHost {
        &self.0
    }
}

impl Host for SharedHost {
    type Store = ReplicaStore<AnyDevice>;

    fn state(&self) -> &JobState {
        self.driver.jobs()
    }

    fn engine(&self) -> RefMut<'_, Engine> {
        self.driver.engine_mut()
    }

    fn is_in(&self, scope: Scope) -> bool {
        match scope {
            Scope::EachMember => self.driver.engine().has_members(),
            Scope::FirstMember => self.mode.trimmed_shard(&self.catalog.tree()).is_some(),
            Scope::Root => self.holder.as_ref().is_some_and(|holder| holder.claim().holds_root()),
        }
    }

    fn level(&self) -> u32 {
        self.catalog.level()
    }

    fn now(&self) -> Time {
        self.driver.now()
    }

    fn random(&self) -> u128 {
        Uuid::new_v4().as_u128()
    }

    fn send(&self, requests: Vec<(RequestId, JobRequest)>) {
        self.driver.step(|engine| {
            for (id, request) in requests {
                engine.job_request(id, request);
            }
        });
    }

    async fn sleep_until(&self, at: Time) {
        self.driver.sleep_until(Some(at)).await;
    }

    async fn yield_now(&self) {
        tokio::task::yield_now().await;
    }

    async fn wait_for_pages(&self, misses: &[Miss]) -> bool {
        self.driver.wait_for_pages(misses).await
    }
}

impl Shards for SharedHost {
    async fn list(&self) -> Result<Vec<ShardId>, Failure> {
        // The catalog's copy may lack a new shard.
        let tree = operations::tree(self.catalog.metadata()).await.map_err(metadata_failure)?;
        Ok(tree.shards.iter().map(|record| record.shard).collect())
    }

    async fn write(&self, shard: ShardId, notes: &[Note]) -> Result<Vec<bool>, Failure> {
        self.decisions.write(shard, notes).await
    }

    async fn decide(&self, shard: ShardId, decisions: &[Token]) -> Result<Vec<bool>, Failure> {
        self.decisions.fetch_all(shard, decisions).await
    }

    async fn pending_parts(&self, shard: ShardId) -> Result<Vec<Part>, Failure> {
        self.decisions.pending_parts(shard).await
    }
}
