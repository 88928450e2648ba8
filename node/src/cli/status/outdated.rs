//! Finds the nodes and processes whose programs are too old for their finalized cluster.

use flexlog_admin::Cluster;
use flexlog_client::Client;
use flexlog_protocol::address::split;
use flexlog_tree_config::features::oldest_release;

use super::report::Process;
use super::{Sampled, waiting};

/// The numbers of a version such as `0.1.2`, which order the releases.
fn parse(version: &str) -> Option<Vec<u64>> {
    version.split('.').map(|number| number.parse().ok()).collect()
}

fn version_of(process: &Process) -> Option<Vec<u64>> {
    parse(&process.status()?.version)
}

/// Adds an alarm to each outdated process. Only a newer process knows the level to which the cluster is finalized.
pub(super) async fn add_alarms(sampled: &mut [Sampled]) {
    let oldest = sampled.iter().filter_map(|(process, _)| version_of(process)).min();
    let serving = sampled.iter_mut().filter(|(process, _)| process.status().is_some_and(|it| waiting(it).is_none()));
    let Some((newest, Some(client))) = serving.max_by_key(|(process, _)| version_of(process)) else { return };
    if version_of(newest) <= oldest {
        return;
    }
    let levels = match Cluster::new(client.clone(), Client::builder()).levels().await {
        Err(error) if error.is_transient() => {
            newest.alarms.push(format!("cannot check for outdated nodes ({error}): run the command again"));
            return;
        }
        // A program that cannot finalize denies the question to all but admins.
        levels => levels.unwrap_or_default(),
    };
    for (process, _) in sampled {
        // A node's gateway stands for its other servers.
        if split(&process.address).1.is_empty() {
            let alarm = process.status().and_then(|status| alarm(&status.version, levels.cluster));
            process.alarms.extend(alarm);
        }
    }
}

fn alarm(version: &str, level: u32) -> Option<String> {
    let needed = oldest_release(level)?;
    (parse(version)? < parse(needed)?)
        .then(|| format!("version {version} is too old for this finalized cluster: upgrade it to {needed} or later"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_release_before_the_level_is_too_old() {
        for (version, level, is_too_old) in
            [("0.1.1", 0, false), ("0.1.1", 3, true), ("0.1.2", 3, false), ("0.1.10", 3, false), ("", 3, false)]
        {
            assert_eq!(alarm(version, level).is_some(), is_too_old, "{version} at level {level}");
        }
        assert_eq!(alarm(env!("CARGO_PKG_VERSION"), flexlog_tree_config::features::LEVEL), None);
    }
}
