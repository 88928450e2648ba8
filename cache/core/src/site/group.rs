//! The sites that replicate each other. Membership is a state-based CRDT, so marks can spread it in any order.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::limits::MAX_SITES;
use crate::message::Point;
use crate::{Scope, Secret, SiteId, Vector, frame};

/// A site that was added and not removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Higher than the numbers of all sites known when it was added. The site with the lowest is the home.
    pub number: u64,
    /// The version of its address, and the address at which other sites reach its log.
    pub address: (u32, String),
    /// The version of its strict scopes, and those scopes. They apply at all sites.
    pub strict: (u32, Vec<Scope>),
    /// Whether all other sites know it. Until then it serves no caches, and its copies do not count.
    pub has_begun: bool,
}

/// The sites.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The key that signs stable vectors.
    pub key: Secret,
    /// The current members.
    pub members: BTreeMap<SiteId, Member>,
    /// The removed sites.
    pub removed: BTreeSet<SiteId>,
}

impl Group {
    /// Adds a site, unless there are too many; or changes its address.
    pub fn add(&mut self, site: SiteId, address: String) {
        let number = self.members.values().map(|member| member.number + 1).max().unwrap_or(0);
        if let Some(member) = self.members.get_mut(&site) {
            member.address = (member.address.0.saturating_add(u32::from(member.address.1 != address)), address);
        } else if self.members.len() < MAX_SITES && !self.removed.contains(&site) {
            self.members
                .insert(site, Member { number, address: (0, address), strict: (0, Vec::new()), has_begun: false });
        }
    }

    /// Removes a site.
    pub fn remove(&mut self, site: SiteId) {
        self.members.remove(&site);
        self.removed.insert(site);
    }

    /// Merges another site's view of the group.
    pub fn join(&mut self, other: &Self) {
        other.removed.iter().for_each(|site| self.remove(*site));
        for (site, theirs) in other.members.iter().filter(|(site, _)| !self.removed.contains(site)) {
            let ours = self.members.entry(*site).or_insert_with(|| theirs.clone());
            ours.number = ours.number.max(theirs.number);
            ours.has_begun |= theirs.has_begun;
            if theirs.address > ours.address {
                ours.address = theirs.address.clone();
            }
            if theirs.strict > ours.strict {
                ours.strict = theirs.strict.clone();
            }
        }
    }

    /// The scopes that only procedures may write.
    #[must_use]
    pub fn strict(&self) -> Vec<Scope> {
        let all: BTreeSet<&Scope> = self.members.values().flat_map(|member| &member.strict.1).collect();
        all.into_iter().cloned().collect()
    }

    pub(super) fn set_strict(&mut self, site: SiteId, strict: &[Scope]) {
        if let Some(member) = self.members.get_mut(&site).filter(|member| member.strict.1 != strict) {
            member.strict = (member.strict.0.saturating_add(1), strict.to_vec());
        }
    }

    /// The site that runs calls.
    #[must_use]
    pub fn home(&self) -> Option<SiteId> {
        self.members.iter().map(|(site, member)| (member.number, *site)).min().map(|(_, site)| site)
    }

    /// Whether a site is a member and has begun.
    #[must_use]
    pub fn has_begun(&self, site: SiteId) -> bool {
        self.members.get(&site).is_some_and(|member| member.has_begun)
    }

    pub(super) fn sign(&self, vector: &Vector) -> Point {
        Point { vector: vector.clone(), seal: self.key.number(&frame::encode(vector)).to_le_bytes() }
    }

    /// Whether a site of this group has signed the point. A new cache's empty point needs no signature.
    pub(super) fn has_signed(&self, point: &Point) -> bool {
        *point == Point::default()
            || u64::from_le_bytes(self.sign(&point.vector).seal) == u64::from_le_bytes(point.seal)
    }
}
