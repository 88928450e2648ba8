//! Holds back records that an older site cannot read, so that no write halts a group while it is being upgraded.
//!
//! An older site stops following a history at the first list, deletion or record in parts. A mark has no field for its
//! site's release, and older sites could not read one, so the writer's id encodes it:
//!
//! ```text
//! writer id = tag (24 bits)  random (40 bits)
//! ```
//!
//! The id of an older process is all random, and has the tag with a probability of 2^-24.

use super::SiteCore;
use crate::limits::MAX_TXN_BYTES;
use crate::message::Body;
use crate::{Millis, SiteId};

const TAG: u64 = 0x00f1_e803;
const RANDOM_BITS: u32 = 40;

/// The [writer id](super::Config::writer) for a random number. It tells other sites that this process reads lists,
/// deletions and large edits. A process with any other id counts as an older release, and waits for no site.
#[must_use]
pub fn writer_id(random: u64) -> u64 {
    TAG << RANDOM_BITS | random & ((1 << RANDOM_BITS) - 1)
}

pub(super) fn is_upgraded(writer: u64) -> bool {
    writer >> RANDOM_BITS == TAG
}

/// A site that keeps new kinds of records from being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UpgradeBlocker {
    /// Its last writer ran an older release.
    Older(SiteId),
    /// This process has not yet read a mark of one of its writers.
    Unread(SiteId),
}

impl UpgradeBlocker {
    pub(super) fn explain(self) -> String {
        match self {
            Self::Older(site) => format!(
                "site {site} runs an older release, without lists, deletions and edits above 1 MB: upgrade that site"
            ),
            Self::Unread(site) => format!(
                "the release of site {site} is not known yet, and lists, deletions and edits above 1 MB need a current \
                 one: start that site if it is down"
            ),
        }
    }
}

/// Whether an older site could not read the record of this transaction.
pub(super) fn needs_upgrade(body: &Body) -> bool {
    body.has_reserved() || body.size() > MAX_TXN_BYTES
}

impl SiteCore {
    pub(super) fn find_upgrade_blocker(&self, now: Millis) -> Option<UpgradeBlocker> {
        if !is_upgraded(self.config.writer) {
            return None;
        }
        if let Some((site, _)) = self.peers.iter().find(|(_, peer)| peer.is_upgraded == Some(false)) {
            return Some(UpgradeBlocker::Older(*site));
        }
        // A group of three must work while one site is down. Two upgraded sites suffice to make writes durable.
        let mut counting = self.peers.iter().filter(|(site, _)| self.mark.group.has_begun(**site));
        let has_partner = counting.clone().any(|(_, peer)| peer.is_upgraded == Some(true));
        let unread = counting.find(|(_, peer)| peer.is_upgraded.is_none() && !(has_partner && peer.is_silent(now)));
        unread.map(|(site, _)| UpgradeBlocker::Unread(*site))
    }
}
