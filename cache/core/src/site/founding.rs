//! How a site's history begins: with a snapshot, and a first mark that names it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Group, Ledger, Mark, Position, Record};
use crate::{Day, Secret, SiteId, Vector};

/// What to write for a new site: first the snapshot, then the mark.
#[derive(Debug)]
pub struct Beginning {
    /// The mark.
    pub mark: Mark,
    /// What its snapshot is of.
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

    /// A site that joins. `newest` is a mark of another site that names it. `first` is that site's first mark from
    /// `newest.start` on, with its snapshot, read after that. All sites have what stands before it, so none needs records that the new
    /// one never had; and what follows it is not trimmed until the new one has it.
    #[must_use]
    pub fn of_member(site: SiteId, cluster: u128, newest: &Mark, (first, mut ledger): (Mark, Ledger)) -> Self {
        ledger.stabilize(&first.vector.meet(&newest.stable));
        let (mut group, day) = (newest.group.clone(), newest.day);
        group.join(&first.group);
        let (start, stable, settled) = (Position::default(), ledger.stable().clone(), 0);
        let (read, problems) = (BTreeMap::new(), Vec::new());
        let mark = Mark {
            site,
            cluster,
            writer: None,
            is_first: true,
            start,
            stable,
            day,
            group,
            settled,
            read,
            problems,
            ..first
        };
        Self { mark, ledger }
    }

    /// Takes a record that follows the mark in its history. For [`Beginning::alone`].
    pub fn replay(&mut self, record: Record) {
        match record {
            Record::Mark(mark) => {
                self.ledger.stabilize(&mark.stable);
                self.mark = *mark;
            }
            record => self.ledger.add(record),
        }
    }

    /// Makes a new site of a whole history, and removes all others: for a restored one, when no other site is left.
    #[must_use]
    pub fn alone(mut self, site: SiteId, cluster: u128, address: String) -> Self {
        let vector = self.ledger.vector().clone();
        self.ledger.stabilize(&vector);
        let mut group = self.mark.group;
        group.removed.extend(std::mem::take(&mut group.members).into_keys());
        group.add(site, address);
        let (start, stable, read, problems) = (Position::default(), vector.clone(), BTreeMap::new(), Vec::new());
        let mark = Mark {
            site,
            cluster,
            writer: None,
            is_first: true,
            start,
            vector,
            stable,
            group,
            read,
            problems,
            ..self.mark
        };
        Self { mark, ledger: self.ledger }
    }
}
