//! The start of a site's history: a snapshot, and a first mark that names it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Group, Ledger, Mark, Position, Record};
use crate::{Day, Secret, SiteId, Vector};

/// The initial state of a new site. Write the snapshot first, and then the mark.
#[derive(Debug)]
pub struct Beginning {
    /// The mark.
    pub mark: Mark,
    /// The state in the mark's snapshot.
    pub ledger: Ledger,
}

impl Beginning {
    /// The first site of a new group. `site` and `key` must be random.
    #[must_use]
    pub fn of_group(site: SiteId, cluster: u128, address: String, key: Secret) -> Self {
        let mut group = Group { key, members: BTreeMap::new(), removed: BTreeSet::new() };
        group.add(site, address);
        let mark = Mark {
            site,
            cluster,
            writer: None,
            is_first: true,
            start: Position::default(),
            vector: Vector::default(),
            stable: Vector::default(),
            day: Day(0),
            forgotten: Day(0),
            group,
            settled: 0,
            read: BTreeMap::new(),
            problems: Vec::new(),
        };
        Self { mark, ledger: Ledger::default() }
    }

    /// A site that joins a group. `newest` is a mark of another site that names it. `first` is that site's first mark
    /// from `newest.start` on, with its snapshot, and must be read after `newest`. All sites have the records before
    /// it, so none needs records that the new site lacks, and later records are not trimmed until the new site has
    /// them.
    #[must_use]
    pub fn of_member(site: SiteId, cluster: u128, newest: &Mark, (first, mut ledger): (Mark, Ledger)) -> Self {
        ledger.stabilize(&first.vector.meet(&newest.stable));
        let mut group = newest.group.clone();
        group.join(&first.group);
        let mark = Mark {
            site,
            cluster,
            writer: None,
            is_first: true,
            start: Position::default(),
            stable: ledger.stable().clone(),
            day: newest.day,
            group,
            settled: 0,
            read: BTreeMap::new(),
            problems: Vec::new(),
            ..first
        };
        Self { mark, ledger }
    }

    /// Applies the next record after the mark in its history.
    pub fn replay(&mut self, record: Record) {
        match record {
            Record::Mark(mark) => {
                self.ledger.stabilize(&mark.stable);
                self.mark = *mark;
            }
            record => self.ledger.add(record),
        }
    }

    /// Creates a new site from a replayed history, and removes all other sites. This recovers a group from a backup.
    #[must_use]
    pub fn alone(mut self, site: SiteId, cluster: u128, address: String) -> Self {
        let vector = self.ledger.vector().clone();
        self.ledger.stabilize(&vector);
        let mut group = self.mark.group;
        group.removed.extend(std::mem::take(&mut group.members).into_keys());
        group.add(site, address);
        let mark = Mark {
            site,
            cluster,
            writer: None,
            is_first: true,
            start: Position::default(),
            stable: vector.clone(),
            vector,
            group,
            read: BTreeMap::new(),
            problems: Vec::new(),
            ..self.mark
        };
        Self { mark, ledger: self.ledger }
    }
}
