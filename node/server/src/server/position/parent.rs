//! Moves a position of a topology cluster away from a broken link to its parent. Among nodes, placement does that.
//!
//! A holder hands over only to a candidate that reaches the parent, so the position settles.

use std::rc::Rc;
use std::time::Duration;

use flexlog_admin::control::Control;
use flexlog_protocol::Epoch;
use flexlog_protocol::api::{Answer, Request};
use flexlog_tree_config::placement::Basis;
use tokio::time::{sleep, timeout};

use super::{PositionHolder, witness};
use crate::links::Peer;
use crate::logging;
use crate::server::cluster::dialer::DIAL_TIMEOUT;

const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Runs for the life of the server, if its position has other candidates in the topology file.
pub(super) async fn watch_link(holder: Rc<PositionHolder>) {
    let Some(dialer) = holder.mode.dialer() else { return };
    // If the parent has the metadata, this process does not learn of its successor.
    let mut handed_over = None;
    let mut previous = None;
    while !holder.candidacy.standbys.is_empty() {
        sleep(CHECK_EVERY).await;
        let held = holder.claim.standby.borrow().holds();
        let found = if held > handed_over { better_candidate(&holder).await } else { None };
        // A parent that starts or fails over during one check looks like a broken link.
        if let Some(successor) = &found
            && found == previous
        {
            logging::warn!(successor, "cannot reach the parent sequencer, so a standby takes over: check the network");
            let basis = Basis { position: holder.candidacy.position, epoch: held.unwrap_or_default(), view: None };
            let request = Request::Operation { id: 1, json: Control::TakeOverFrom(basis).encode() };
            let answer = timeout(DIAL_TIMEOUT, witness::exchange(dialer, successor, request)).await;
            if matches!(answer, Ok(Some(Answer::Aux { .. }))) {
                handed_over = held;
            }
        }
        previous = found;
    }
}

/// The address of a candidate that reaches the parent, if this process does not.
async fn better_candidate(holder: &PositionHolder) -> Option<String> {
    let PositionHolder { candidacy, catalog, mode, .. } = holder;
    let record = catalog.tree().position(candidacy.position)?.clone();
    let parent = record.parent?;
    let is_linked = mode.link_statuses().iter().any(|link| link.peer == Peer::Position(parent) && link.down.is_none());
    if is_linked || witness::probe_holder(catalog, mode, parent, Epoch(0)).await {
        return None;
    }
    let standbys = record.standbys().unwrap_or_else(|| candidacy.standbys.clone());
    for other in standbys.into_iter().chain([record.address]) {
        if other != candidacy.candidate.address
            && witness::any_reaches(mode.dialer()?, std::slice::from_ref(&other), parent, Epoch(0)).await
        {
            return Some(other);
        }
    }
    None
}
