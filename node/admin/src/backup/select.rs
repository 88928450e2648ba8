//! Selects the backup that a command means, and the colors to restore from it.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::api::{cursors_of, functions_state_of};
use flexlog_protocol::labels::{RestoredFrom, TRANSIENT};
use flexlog_protocol::{ClusterId, Labels};
use flexlog_tree_config::ColorName;
use flexlog_tree_config::access::composed;
use uuid::Uuid;

use super::manifest::{Entry, Manifest};
use super::topics::{empty_partitions, partition_suffixes};
use super::{Error, Remarks, Repository, RestoreOptions};
use crate::similar;

/// The id of the newest backup of `preferred`, or of any cluster if that has none. Says which it chose if the
/// repository has backups of several clusters.
///
/// # Errors
/// There is no backup, or a manifest that may be the newest cannot be read.
pub async fn newest(repository: &Repository, preferred: Option<ClusterId>, remark: Remarks<'_>) -> Result<u64, Error> {
    let clusters = repository.clusters().await?;
    let wanted = preferred.filter(|cluster| clusters.contains(cluster));
    for id in repository.ids().await?.into_iter().rev() {
        if clusters.len() <= 1 {
            return Ok(id);
        }
        let cluster = repository.summary(id).await?.cluster;
        if wanted.is_none_or(|wanted| wanted == cluster) {
            remark(&format!(
                "{} has backups of {} clusters: using backup {id}, of cluster {cluster}. Choose another with \
                 --of or --id",
                repository.location(),
                clusters.len()
            ));
            return Ok(id);
        }
    }
    Err(repository.is_empty())
}

/// The names in a backup, and each of them by its composed form.
struct Names<'a>(&'a BTreeSet<String>, BTreeMap<String, &'a String>);

impl<'a> Names<'a> {
    fn new(known: &'a BTreeSet<String>) -> Self {
        Self(known, known.iter().rev().map(|name| (composed(name), name)).collect())
    }

    /// Finds `name` as typed, or else in another Unicode normalization form.
    fn resolve(&self, name: &str) -> Option<String> {
        self.0.get(name).or_else(|| self.1.get(&composed(name)).copied()).cloned()
    }
}

/// What the names of a color's partitions, state and cursors add to its own. The empty suffix stands for itself.
pub(super) fn family_suffixes(labels: &Labels) -> impl Iterator<Item = String> + use<> {
    let colors = partition_suffixes(labels).chain([String::new(), functions_state_of("")]);
    colors.flat_map(|suffix| [cursors_of(&suffix), suffix])
}

/// The partitions that the `named` topics, or all, lacked at the cut, which may fall within a topic's creation.
fn absent_partitions<'a>(
    entries: &'a [Entry],
    elsewhere: impl Iterator<Item = &'a String>,
    named: &[String],
) -> Vec<Entry> {
    let known: BTreeSet<String> =
        entries.iter().map(|it| &it.name).chain(elsewhere).map(|name| composed(name)).collect();
    let named: BTreeSet<String> = named.iter().map(|name| composed(name)).collect();
    let topics = entries.iter().filter(|entry| named.is_empty() || named.contains(&composed(&entry.name)));
    topics.flat_map(empty_partitions).filter(|entry| !known.contains(&composed(&entry.name))).collect()
}

/// Labels the colors of a backup, so that an application's consumers recognize them under their new ids.
///
/// The label names this run, not the backup: a color that another run restores may have had new records in between.
fn label_origins(entries: &mut [Entry], cluster: ClusterId, omitted: &[String]) {
    let run = Uuid::new_v4();
    let omitted: BTreeSet<&String> = omitted.iter().collect();
    for Entry { name, labels, image, .. } in entries {
        labels.remove(RestoredFrom::LABEL);
        if !omitted.contains(&*name) {
            RestoredFrom { run: run.to_string(), cluster, color: image.color }.save_in(labels);
        }
    }
}

/// Keeps the labels of origin only if an application's state is among the colors. Nothing else reads them.
pub(super) fn unlabel_without_application(entries: &mut [Entry]) {
    let state_suffix = functions_state_of("");
    if entries.iter().any(|entry| entry.name.ends_with(&state_suffix)) {
        return;
    }
    for entry in entries {
        entry.labels.remove(RestoredFrom::LABEL);
    }
}

/// The entries to restore, under the names that they are to get.
pub(super) async fn entries(
    repository: &Repository,
    manifest: Manifest,
    options: &RestoreOptions,
    remark: Remarks<'_>,
) -> Result<Vec<Entry>, Error> {
    let Manifest { summary, mut entries, lost, omitted } = manifest;
    let id = summary.id;
    label_origins(&mut entries, summary.cluster, &omitted);
    let elsewhere = omitted.iter().chain(lost.colors.iter().map(|lost| &lost.name));
    for entry in absent_partitions(&entries, elsewhere, &options.names) {
        remark(&format!("the Kafka partition '{}' did not exist at backup {id}, so it counts as empty", entry.name));
        entries.push(entry);
    }
    let present: BTreeSet<String> = entries.iter().map(|entry| entry.name.clone()).collect();
    // Of two lost colors with one name, the later one wins.
    let older: BTreeMap<String, u64> = lost.colors.into_iter().map(|lost| (lost.name, lost.backup)).collect();
    let known: BTreeSet<String> = present.iter().chain(older.keys()).cloned().collect();

    let mut wanted = BTreeSet::new();
    // What each wanted color's name adds to the name that was given.
    let mut suffixes = BTreeMap::new();
    let names = LazyCell::new(|| Names::new(&known));
    for name in &options.names {
        let unknown = || {
            let hint = similar::hint(similar::closest(name, &known));
            Error::Impossible(format!("backup {id} has no color '{name}'{hint}: check the name, or `--id`"))
        };
        let name = names.resolve(name).ok_or_else(unknown)?;
        let labels = entries.iter().find(|entry| entry.name == name).map(|entry| entry.labels.clone());
        for suffix in family_suffixes(&labels.unwrap_or_default()) {
            let found = if suffix.is_empty() { Some(name.clone()) } else { names.resolve(&format!("{name}{suffix}")) };
            suffixes.extend(found.map(|found| (found, suffix)));
        }
    }
    wanted.extend(suffixes.keys().cloned());
    if options.names.is_empty() {
        entries.retain(|entry| !entry.labels.contains_key(TRANSIENT));
        wanted.extend(present.iter().cloned().chain(omitted.iter().cloned()));
        if options.only_missing {
            wanted.extend(older.keys().cloned());
        }
    }
    entries.retain(|entry| wanted.contains(&entry.name));
    for name in omitted.iter().filter(|name| present.contains(*name) && wanted.contains(*name)) {
        remark(&format!("color '{name}' may lack atomic appends: their deciding shard was unavailable at backup {id}"));
    }

    let mut sources = BTreeMap::<u64, BTreeSet<String>>::new();
    for (name, backup) in &older {
        if wanted.contains(name) && !present.contains(name) {
            remark(&format!("color '{name}' comes from the older backup {backup}: it was unavailable at backup {id}"));
            let names = sources.entry(*backup).or_default();
            names.insert(name.clone());
            // Cursors on an intact shard are deleted with their color.
            names.extend(Some(cursors_of(name)).filter(|cursors| !known.contains(cursors)));
        } else if wanted.contains(name) || options.names.is_empty() {
            remark(&format!("a color '{name}' that was lost with its shard is not restored: it is in `--id {backup}`"));
        }
    }
    for name in wanted.difference(&known) {
        remark(&format!("color '{name}' is in no backup: it was unavailable"));
    }
    for (backup, names) in sources {
        let found = repository.chosen(Some(backup)).await?.entries;
        for mut entry in found.into_iter().filter(|entry| names.contains(&entry.name)) {
            // The label of an earlier restore would hide that this color has lost records.
            entry.labels.remove(RestoredFrom::LABEL);
            entries.push(entry);
        }
    }

    if let Some(new_name) = &options.new_name {
        if options.names.len() != 1 {
            return Err(Error::Impossible("--rename applies to one color: give exactly one --color".to_owned()));
        }
        for entry in &mut entries {
            // Any other has the cursors of a color from an older backup.
            entry.name = suffixes.get(&entry.name).map_or_else(|| cursors_of(new_name), |it| format!("{new_name}{it}"));
            ColorName::new(entry.name.clone()).map_err(|error| Error::Impossible(format!("--rename: {error}")))?;
        }
    }
    Ok(entries)
}

/// Removes the entries whose names differ from another's only in their normalization form, and returns those names. An
/// old cluster can have such colors, but new ones are created under the composed name, whose entry therefore stays.
pub(super) fn remove_twins(entries: &mut Vec<Entry>) -> Vec<String> {
    let mut taken: BTreeSet<String> = entries.iter().map(|entry| entry.name.clone()).collect();
    let is_twin = |entry: &mut Entry| {
        let normal = composed(&entry.name);
        normal != entry.name && !taken.insert(normal)
    };
    entries.extract_if(.., is_twin).map(|entry| entry.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_differ_only_in_their_form_stay_apart() {
        let names = ["e\u{301}", "u\u{308}", "\u{e9}"].map(str::to_owned);
        let known = BTreeSet::from(names.clone());
        for name in &names {
            assert_eq!(Names::new(&known).resolve(name).as_ref(), Some(name));
        }
        assert_eq!(Names::new(&known).resolve("\u{fc}").as_deref(), Some("u\u{308}"));
        let mut entries = Vec::from(names.map(|name| Entry { name, ..Entry::default() }));
        assert_eq!(remove_twins(&mut entries), ["e\u{301}"]);
        assert_eq!(entries.len(), 2);
    }
}
