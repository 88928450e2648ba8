//! The list of an application's deployments, and the rules for changing it. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::manifest::{Declared, Manifest};
use crate::Limit;
use crate::shell::remote::endpoint::redact;

/// Each heartbeat of each worker lists the functions of all deployments.
const MAX_DEPLOYMENTS: usize = 32;
const MAX_FUNCTIONS: usize = 2000;

/// The stored form. New fields need defaults.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Catalog {
    /// Counts changes, so that a worker never goes back to an older catalog.
    pub revision: u64,
    /// In the order of their versions.
    pub entries: Vec<Entry>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub version: u32,
    pub url: String,
    pub sdk: String,
    /// That of the handler protocol; 0 if the manifest has none.
    #[serde(default)]
    pub revision: u32,
    pub streaming: bool,
    pub functions: Vec<Declared>,
}

impl Entry {
    pub fn has(&self, function: &str) -> bool {
        self.functions.iter().any(|declared| declared.name == function)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.url == other.url || self.functions.iter().any(|declared| other.has(&declared.name))
    }
}

/// Numbers of unfinished calls, by version and function.
pub(super) type Unfinished = BTreeMap<u32, BTreeMap<String, usize>>;

pub(super) fn calls_of(entry: &Entry, unfinished: &Unfinished) -> usize {
    let Some(counts) = unfinished.get(&entry.version) else { return 0 };
    entry.functions.iter().filter_map(|declared| counts.get(&declared.name)).sum()
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Intent {
    /// An operator wants new calls to go to this URL.
    Promote,
    /// A worker starts with this URL among its options. That must not undo a later deployment.
    Ensure,
    /// The same, for a URL that was already deployed. That must not undo its removal either.
    Refresh,
}

/// What the application has apart from its catalog.
#[derive(Default)]
pub(super) struct Surroundings {
    pub unfinished: Unfinished,
    /// Functions and versions that workers serve without a deployment.
    pub others: BTreeSet<(String, u32)>,
}

impl Catalog {
    pub fn parse(json: Option<&str>) -> Result<Self, String> {
        let catalog = json.map(serde_json::from_str).transpose();
        catalog.map(Option::unwrap_or_default).map_err(|error| {
            format!("the list of deployments is unreadable ({error}): use the release that wrote it, or a newer one")
        })
    }

    pub fn get(&self, version: u32) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.version == version)
    }

    pub fn has_url(&self, url: &str) -> bool {
        self.entries.iter().any(|entry| entry.url == url)
    }

    /// The newest later deployment with the same URL or a function of the same name.
    pub fn replacement(&self, entry: &Entry) -> Option<u32> {
        let later = self.entries.iter().filter(|later| later.version > entry.version);
        later.rev().find(|later| later.overlaps(entry)).map(|later| later.version)
    }

    /// The functions that take calls from outside.
    pub fn callable(&self) -> BTreeSet<&str> {
        let current = self.entries.iter().filter(|entry| self.replacement(entry).is_none());
        current.flat_map(|entry| &entry.functions).map(|declared| &*declared.name).collect()
    }

    /// The limits of each function's newest version.
    pub fn limits(&self) -> BTreeMap<&str, &[Limit]> {
        let mut limits = BTreeMap::new();
        for declared in self.entries.iter().flat_map(|entry| &entry.functions) {
            limits.insert(&*declared.name, &*declared.limits);
        }
        limits
    }

    /// Adds or updates the deployment at `url`, and returns its version. After an error the catalog must be discarded.
    pub fn deploy(
        &mut self,
        url: &str,
        manifest: &Manifest,
        intent: Intent,
        around: &Surroundings,
    ) -> Result<u32, String> {
        if intent == Intent::Refresh && !self.has_url(url) {
            return Err("it has been undeployed".to_owned());
        }
        let version = self.choose_version(url, manifest, intent, around)?;
        // A deployment that was current until now may still gain calls, so only those replaced earlier can go.
        let is_spent = |entry: &&Entry| self.replacement(entry).is_some() && calls_of(entry, &around.unfinished) == 0;
        let spent: Vec<u32> = self.entries.iter().filter(is_spent).map(|entry| entry.version).collect();
        let is_new = self.get(version).is_none();
        let is_overwritten = |entry: &Entry| is_new && entry.url == url && spent.contains(&entry.version);
        self.entries.retain(|entry| entry.version != version && !is_overwritten(entry));
        let Manifest { sdk, streaming, functions, .. } = manifest;
        let url = url.to_owned();
        self.entries.push(Entry {
            version,
            url,
            sdk: sdk.clone(),
            revision: manifest.revision,
            streaming: *streaming,
            functions: functions.clone(),
        });
        self.entries.sort_by_key(|entry| entry.version);
        let mut spent = spent.into_iter().filter(|spent| *spent != version);
        while self.is_too_large() {
            let oldest = spent.next().ok_or_else(|| {
                format!(
                    "an application has at most {MAX_DEPLOYMENTS} deployments with {MAX_FUNCTIONS} functions in all: see \
                     `flexlog-functions deployments`, and `undeploy` one"
                )
            })?;
            self.entries.retain(|entry| entry.version != oldest);
        }
        Ok(version)
    }

    fn is_too_large(&self) -> bool {
        let functions: usize = self.entries.iter().map(|entry| entry.functions.len()).sum();
        self.entries.len() > MAX_DEPLOYMENTS || functions > MAX_FUNCTIONS
    }

    fn choose_version(
        &self,
        url: &str,
        manifest: &Manifest,
        intent: Intent,
        around: &Surroundings,
    ) -> Result<u32, String> {
        let is_declared = |name: &str| manifest.functions.iter().any(|declared| declared.name == name);
        let mut rivals = around.others.iter().filter(|(name, _)| is_declared(name));
        if let Some(version) = manifest.version {
            if let Some(entry) = self.get(version).filter(|entry| entry.url != url) {
                return Err(format!(
                    "version {version} is deployed at {}: give the handler another version, or undeploy that one",
                    redact(&entry.url)
                ));
            }
            if let Some((name, _)) = rivals.find(|(_, other)| *other == version) {
                return Err(format!(
                    "a worker already serves '{name}' in version {version}: give the handler a higher one"
                ));
            }
            return Ok(version);
        }
        if let Some(entry) = self.entries.iter().rfind(|entry| entry.url == url) {
            let mut later = self.entries.iter().filter(|later| later.version > entry.version);
            let is_newest = rivals.all(|(_, other)| *other < entry.version)
                && !later
                    .any(|later| later.overlaps(entry) || later.functions.iter().any(|one| is_declared(&one.name)));
            if is_newest || intent != Intent::Promote {
                return Ok(entry.version);
            }
        }
        let deployed = self.entries.iter().map(|entry| entry.version);
        let others = around.others.iter().map(|(_, version)| *version);
        let highest = deployed.chain(others).chain(around.unfinished.keys().copied()).max().unwrap_or(0);
        highest.checked_add(1).ok_or_else(|| format!("no version is above {highest}: give the handler a version"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn manifest(version: Option<u32>, names: &[&str]) -> Manifest {
        let functions: Vec<_> = names.iter().map(|name| json!({ "name": name })).collect();
        Manifest::parse(&json!({ "protocol": 2, "version": version, "functions": functions }).to_string()).unwrap()
    }

    fn promote(catalog: &mut Catalog, url: &str, names: &[&str]) -> u32 {
        catalog.deploy(url, &manifest(None, names), Intent::Promote, &Surroundings::default()).unwrap()
    }

    fn versions(catalog: &Catalog) -> Vec<u32> {
        catalog.entries.iter().map(|entry| entry.version).collect()
    }

    #[test]
    fn a_url_is_updated_in_place_unless_another_has_replaced_it() {
        let mut catalog = Catalog::default();
        assert_eq!(promote(&mut catalog, "blue", &["order"]), 1);
        assert_eq!(promote(&mut catalog, "mail", &["mail"]), 2);
        assert_eq!(promote(&mut catalog, "blue", &["order", "refund"]), 1);
        assert_eq!(promote(&mut catalog, "green", &["order"]), 3);
        assert_eq!(catalog.callable(), ["mail", "order"].into());
        let restart = catalog.deploy("blue", &manifest(None, &["order"]), Intent::Ensure, &Surroundings::default());
        assert_eq!(restart, Ok(1));
        assert_eq!(promote(&mut catalog, "blue", &["order"]), 4);
        assert_eq!(versions(&catalog), [2, 3, 4]);
    }

    #[test]
    fn a_refresh_does_not_bring_back_a_url_that_was_undeployed() {
        let mut catalog = Catalog::default();
        promote(&mut catalog, "blue", &["order"]);
        promote(&mut catalog, "green", &["order"]);
        let refresh = |catalog: &mut Catalog| {
            catalog.deploy("blue", &manifest(None, &["order"]), Intent::Refresh, &Surroundings::default())
        };
        assert_eq!(refresh(&mut catalog), Ok(1));
        catalog.entries.remove(0);
        assert!(refresh(&mut catalog).unwrap_err().contains("undeployed"));
        assert_eq!(versions(&catalog), [2]);
    }

    #[test]
    fn versions_are_above_those_of_other_functions_and_never_shared() {
        let mut catalog = Catalog::default();
        let around = Surroundings { others: [("order".to_owned(), 5)].into(), ..Surroundings::default() };
        let mut deploy = |url, version| catalog.deploy(url, &manifest(version, &["order"]), Intent::Promote, &around);
        assert_eq!(deploy("a", None), Ok(6));
        assert!(deploy("b", Some(6)).unwrap_err().contains("version 6 is deployed at a"));
        assert!(deploy("b", Some(5)).unwrap_err().contains("already serves 'order' in version 5"));
        assert_eq!(deploy("b", Some(u32::MAX)), Ok(u32::MAX));
        assert!(deploy("c", None).unwrap_err().contains("no version is above"));
    }

    #[test]
    fn a_full_catalog_forgets_only_replaced_deployments_without_calls() {
        let mut catalog = Catalog::default();
        for nth in 0..MAX_DEPLOYMENTS {
            promote(&mut catalog, &nth.to_string(), &["order"]);
        }
        let mut deploy_with_calls_up_to = |last: u32| {
            let unfinished = (1..=last).map(|version| (version, [("order".to_owned(), 1)].into())).collect();
            let around = Surroundings { unfinished, ..Surroundings::default() };
            let mut changed = catalog.clone();
            changed.deploy("new", &manifest(None, &["order"]), Intent::Promote, &around).map(|_| catalog = changed)
        };
        assert!(deploy_with_calls_up_to(31).unwrap_err().contains("at most 32 deployments"));
        deploy_with_calls_up_to(1).unwrap();
        assert_eq!(versions(&catalog), [1].into_iter().chain(3..=33).collect::<Vec<_>>());
    }
}
