//! Selects the voters of the embedded metadata: those that the file names, or a default set if the root has standbys.

use std::collections::BTreeSet;

use flexlog_text::spelling::nearest;

use super::reader::Section;
use super::{MetadataPlace, Topology};
use crate::record::Voter;

const EXAMPLE: &str = "[\"root\", \"replica-1\", \"replica-2\"]";

/// The voters of an otherwise valid topology. `section` is its `[metadata]` table.
pub(super) fn voters(topology: &Topology, section: Option<&Section<'_>>) -> Vec<Voter> {
    match (section.filter(|section| section.has("voters")), &topology.metadata) {
        (Some(section), MetadataPlace::Embedded) => named(topology, section),
        (None, MetadataPlace::Embedded) if !topology.root().standbys.is_empty() => chosen(topology),
        (Some(section), MetadataPlace::Etcd { .. }) => {
            section.report("voters", "voters applies only to backend = \"embedded\": leave it out");
            Vec::new()
        }
        (None, _) => Vec::new(),
    }
}

/// The root and its standbys, the other sequencers and theirs, and the replicas.
fn processes(topology: &Topology) -> Vec<Voter> {
    let voter = |name, address: &String| Voter { name, address: address.clone() };
    let others = topology.sequencers().iter().filter(|sequencer| sequencer.parent.is_some());
    let mut all = Vec::new();
    for sequencer in std::iter::once(topology.root()).chain(others) {
        all.push(voter(sequencer.name.clone(), &sequencer.address));
        let standbys = (1..).zip(&sequencer.standbys);
        all.extend(standbys.map(|(number, address)| voter(Topology::standby_name(&sequencer.name, number), address)));
    }
    let replicas = topology.shards().iter().flat_map(|shard| &shard.replicas);
    all.extend(replicas.map(|replica| voter(Topology::replica_name(replica.id), &replica.address)));
    all
}

/// Chooses five voters, or three with fewer than five processes, spread as evenly as possible over the hosts.
fn chosen(topology: &Topology) -> Vec<Voter> {
    let host = |voter: &Voter| voter.address.rsplit_once(':').map(|(host, _)| host.to_owned());
    let (mut left, mut voters) = (processes(topology), Vec::<Voter>::new());
    let count = if left.len() >= 5 { 5 } else { 3 };
    while voters.len() < count {
        let beside = |at: &usize| voters.iter().filter(|voter| host(voter) == host(&left[*at])).count();
        let Some(next) = (0..left.len()).min_by_key(beside) else { break };
        voters.push(left.remove(next));
    }
    voters
}

fn named(topology: &Topology, section: &Section<'_>) -> Vec<Voter> {
    let (names, all, root) = (section.texts("voters", EXAMPLE), processes(topology), &topology.root().name);
    for name in names.iter().filter(|name| all.iter().all(|process| process.name != **name)) {
        let guess = nearest(name, all.iter().map(|process| process.name.as_str()));
        let guess = guess.map(|guess| format!(" (did you mean {guess}?)")).unwrap_or_default();
        let message = format!(
            "voters: there is no process '{name}'{guess}: write a sequencer's name, NAME-standby-N or replica-ID"
        );
        section.report("voters", message);
    }
    let distinct = BTreeSet::from_iter(&names).len();
    if !section.is_reported("voters")
        && (distinct != names.len() || !matches!(distinct, 3 | 5) || !names.contains(root))
    {
        let message =
            format!("voters must name 3 or 5 different processes, '{root}' among them: write voters = {EXAMPLE}");
        section.report("voters", message);
    }
    all.into_iter().filter(|process| names.contains(&process.name)).collect()
}
