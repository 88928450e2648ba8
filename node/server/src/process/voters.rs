//! Inspects and changes the voters of a cluster's metadata from outside its processes.

use std::sync::Arc;

use flexlog_tree_config::raft::{Locator, Role, VoterStatus};
use flexlog_tree_config::record::Voter;
use flexlog_tree_config::topology::MetadataPlace;
use flexlog_tree_config::{Metadata, operations};
use futures::future::join_all;

use super::preflight::voter_removals;
use super::{Options, Process};
use crate::error::StartError;

/// A client for a cluster's voters. Authenticates with the certificate of the process that the options name.
pub struct Voters<'a> {
    process: Process<'a>,
    locator: Arc<Locator>,
}

impl<'a> Voters<'a> {
    pub fn of(options: &'a Options) -> Result<Self, StartError> {
        if options.topology.metadata != MetadataPlace::Embedded {
            let file = options.topology.file.display();
            return Err(StartError::Topology(format!("{file} keeps its metadata in etcd: use etcdctl")));
        }
        let process = Process::find(options)?;
        Ok(Self { locator: process.locator(), process })
    }

    /// Reads the current voters. Until this succeeds, those of the file are assumed.
    pub async fn learn(&self) -> Result<(), StartError> {
        let cluster = operations::cluster(&*self.process.remote_metadata(&self.locator).await?).await?;
        self.locator.learn(cluster.map(|cluster| cluster.voters()).unwrap_or_default());
        Ok(())
    }

    /// Checks the file, and describes the effects of [`Voters::apply`] that need a confirmation.
    pub async fn removals(&self) -> Result<Vec<String>, StartError> {
        Ok(voter_removals(&*self.checked_metadata().await?, self.process.topology).await?)
    }

    /// Records the file's voters in the metadata.
    pub async fn apply(&self) -> Result<(), StartError> {
        let topology = self.process.topology;
        let metadata = self.checked_metadata().await?;
        operations::record_file_revision(&*metadata, topology).await?;
        self.locator.learn(operations::set_voters(&*metadata, |_| topology.voters().to_vec()).await?);
        Ok(())
    }

    /// The metadata, if the file may change its voters.
    async fn checked_metadata(&self) -> Result<Arc<dyn Metadata>, StartError> {
        let topology = self.process.topology;
        let metadata = self.process.remote_metadata(&self.locator).await?;
        if topology.voters().is_empty() {
            return Err(StartError::Topology(format!(
                "{} names no voters: write voters = [\"{}\", …] with 3 or 5 processes in [metadata], or give the root \
                 standbys",
                topology.file.display(),
                topology.root().name
            )));
        }
        self.process.check_file(&*metadata).await?;
        operations::agree(&operations::tree(&*metadata).await?, topology)?;
        self.process.check_exposure(&*metadata).await?;
        Ok(metadata)
    }

    /// Whether there is one leader, and exactly these voters vote.
    pub fn all_vote(statuses: &[(Voter, Result<VoterStatus, String>)]) -> bool {
        let has_exact_membership = |status: &VoterStatus| {
            status.voting.len() == statuses.len()
                && statuses.iter().all(|(voter, _)| status.voting.contains(&voter.name))
        };
        let count = |role| {
            let found = statuses.iter().filter_map(|(_, status)| status.as_ref().ok());
            found
                .filter(|it| {
                    it.role == role && it.warnings.is_empty() && (role == Role::Single || has_exact_membership(it))
                })
                .count()
        };
        count(Role::Single) == statuses.len() || (count(Role::Leader), count(Role::Follower) + 1) == (1, statuses.len())
    }

    /// The status that each voter reports; only the root's if there are no voters.
    pub async fn statuses(&self) -> Vec<(Voter, Result<VoterStatus, String>)> {
        let mut voters = self.locator.voters();
        let root = self.process.topology.root();
        if voters.is_empty() {
            voters.push(Voter { name: root.name.clone(), address: root.address.clone() });
        }
        let statuses = join_all(voters.iter().map(|voter| self.locator.status(voter))).await;
        voters.into_iter().zip(statuses).collect()
    }
}
