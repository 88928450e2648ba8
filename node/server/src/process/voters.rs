//! Looking at the voters of a cluster's metadata, and changing them, from outside its processes.

use std::sync::Arc;

use flexlog_tree_config::operations;
use flexlog_tree_config::raft::{Locator, Role, VoterStatus};
use flexlog_tree_config::record::Voter;
use flexlog_tree_config::topology::MetadataPlace;
use futures::future::join_all;

use super::{Options, Process};
use crate::error::StartError;

/// The voters of a cluster. Asks with the certificate of the process that the options name.
#[doc(hidden)]
pub struct Voters<'a> {
    process: Process<'a>,
    locator: Arc<Locator>,
}

#[doc(hidden)]
impl<'a> Voters<'a> {
    pub fn of(options: &'a Options) -> Result<Self, StartError> {
        if options.topology.metadata != MetadataPlace::Embedded {
            let file = options.topology.file.display();
            return Err(StartError::Topology(format!("{file} keeps its metadata in etcd: use etcdctl")));
        }
        let process = Process::find(options)?;
        Ok(Self { locator: process.locator(), process })
    }

    /// Reads who the voters are. Until that has succeeded, they are taken to be those of the file.
    pub async fn learn(&self) -> Result<(), StartError> {
        let cluster = operations::cluster(&*self.process.remote_metadata(&self.locator).await?).await?;
        self.locator.learn(cluster.map(|cluster| cluster.voters()).unwrap_or_default());
        Ok(())
    }

    /// Names the file's voters in the metadata.
    pub async fn apply(&self) -> Result<(), StartError> {
        let (topology, metadata) = (self.process.topology, self.process.remote_metadata(&self.locator).await?);
        if topology.voters().is_empty() {
            return Err(StartError::Topology(format!(
                "{} names no voters: write voters = [\"{}\", …] with 3 or 5 processes in [metadata], or give the root standbys",
                topology.file.display(),
                topology.root().name
            )));
        }
        operations::agree(&operations::tree(&*metadata).await?, topology)?;
        self.process.check_exposure(&*metadata).await?;
        self.locator.learn(operations::set_voters(&*metadata, |_| topology.voters().to_vec()).await?);
        Ok(())
    }

    /// Whether one serves, and the others and no more vote with it.
    pub fn all_vote(statuses: &[(Voter, Result<VoterStatus, String>)]) -> bool {
        let is_whole = |status: &VoterStatus| {
            status.voting.len() == statuses.len()
                && statuses.iter().all(|(voter, _)| status.voting.contains(&voter.name))
        };
        let count = |role| {
            let found = statuses.iter().filter_map(|(_, status)| status.as_ref().ok());
            found
                .filter(|it| it.role == role && it.warnings.is_empty() && (role == Role::Single || is_whole(it)))
                .count()
        };
        count(Role::Single) == statuses.len() || (count(Role::Leader), count(Role::Follower) + 1) == (1, statuses.len())
    }

    /// What each says of itself; the root alone where there are no voters.
    pub async fn statuses(&self) -> Vec<(Voter, Result<VoterStatus, String>)> {
        let (mut voters, root) = (self.locator.voters(), self.process.topology.root());
        if voters.is_empty() {
            voters.push(Voter { name: root.name.clone(), address: root.address.clone() });
        }
        let statuses = join_all(voters.iter().map(|voter| self.locator.status(voter))).await;
        voters.into_iter().zip(statuses).collect()
    }
}
