//! Finishes abandoned atomic appends: the server of a shard's first member executes the plans of a [`Sweeper`].

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use flexlog_engine::OWN;
use flexlog_engine::abandoned::{Part, Plan, Sweep, Sweeper};
use flexlog_protocol::api::{Failure, Request};
use flexlog_protocol::limits::MAX_DECISIONS;
use flexlog_protocol::{Note, SessionId, ShardId, Token};
use flexlog_tree_config::operations;
use futures::future::join_all;
use tokio::time::sleep;

use super::catalog::{Catalog, metadata_failure};
use super::decisions::Decisions;
use super::driver::Driver;
use super::lifecycle::Lifecycle;
use super::mode::Mode;
use super::throttle::Throttle;
use crate::logging;

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The task. It keeps no progress: whatever fails is in a later plan again.
pub(super) struct SweepTask {
    decisions: Decisions,
    warnings: Throttle,
    driver: Rc<Driver>,
    catalog: Rc<Catalog>,
    mode: Rc<Mode>,
}

impl SweepTask {
    pub(super) fn new(decisions: Decisions, driver: &Rc<Driver>, catalog: &Rc<Catalog>, mode: &Rc<Mode>) -> Self {
        Self {
            decisions,
            warnings: Throttle::default(),
            driver: Rc::clone(driver),
            catalog: Rc::clone(catalog),
            mode: Rc::clone(mode),
        }
    }

    pub(super) async fn run(self, lifecycle: Rc<Lifecycle>) {
        lifecycle.until_stopped(self.execute_plans()).await;
    }

    async fn execute_plans(&self) {
        let mut sweeper = Sweeper::new(MAX_DECISIONS);
        while self.driver.engine().has_members() {
            sleep(CHECK_EVERY).await;
            let Some((shard, Plan { sessions, commits, parts })) = self.plan(&mut sweeper) else { continue };
            if !sessions.is_empty() {
                self.close(shard, sessions);
            }
            if !commits.is_empty() {
                self.report(shard, self.forget(shard, commits).await);
            }
            for of_decider in parts.chunk_by(|one, next| one.0.shard == next.0.shard) {
                self.report(shard, self.resolve(shard, of_decider).await);
            }
        }
    }

    fn plan(&self, sweeper: &mut Sweeper) -> Option<(ShardId, Plan)> {
        let shard = self.mode.trimmed_shard(&self.catalog.tree())?;
        Some((shard, sweeper.plan(self.driver.now(), self.driver.engine().current_member()?)))
    }

    fn report(&self, shard: ShardId, outcome: Result<(), Failure>) {
        if let Err(why) = outcome
            && self.warnings.admits(&why.to_string())
        {
            logging::warn!(%shard, %why, "cannot finish abandoned atomic appends now; will retry");
        }
    }

    fn close(&self, shard: ShardId, sessions: Vec<SessionId>) {
        logging::info!(%shard, sessions = sessions.len(), "closing sessions that hold many decisions");
        for session in sessions {
            self.driver.engine_mut().request(OWN, Request::CloseSession { shard, session });
        }
        self.driver.run();
    }

    async fn forget(&self, own: ShardId, commits: BTreeSet<Token>) -> Result<(), Failure> {
        let resolved = self.sweep(own, commits).await?;
        if !resolved.is_empty() {
            self.sweep(own, resolved).await?;
        }
        Ok(())
    }

    /// Returns the commits that had pending parts.
    async fn sweep(&self, own: ShardId, commits: BTreeSet<Token>) -> Result<BTreeSet<Token>, Failure> {
        // The catalog's copy may lack a new shard that has a part.
        let tree = operations::tree(self.catalog.metadata()).await.map_err(metadata_failure)?;
        let shards = Vec::from_iter(tree.shards.iter().map(|record| record.shard));
        let mut sweep = Sweep::new(commits, shards.iter().copied());
        let answers = join_all(shards.iter().map(|shard| self.decisions.pending_parts(*shard))).await;
        for (shard, parts) in shards.into_iter().zip(answers) {
            self.decisions.write(shard, &sweep.on_parts(shard, parts?)).await?;
        }
        let commits = self.decisions.write(own, &sweep.finish()).await?.len();
        logging::info!(shard = %own, commits, "forgot the commits of abandoned atomic appends");
        Ok(sweep.needed().clone())
    }

    /// Resolves parts whose decisions are all on one shard.
    async fn resolve(&self, own: ShardId, parts: &[Part]) -> Result<(), Failure> {
        let decisions = Vec::from_iter(parts.iter().map(|(decision, _)| *decision));
        let outcomes = self.decisions.fetch_all(decisions[0].shard, &decisions).await?;
        let note = |(&(decision, color), commit)| Note::Resolve { color, decision, commit };
        self.decisions.write(own, &Vec::from_iter(parts.iter().zip(outcomes).map(note))).await.map(drop)
    }
}
