//! I14: an append that its client was told is durable gets its number, whatever becomes of the client and the
//! sequencers.
//!
//! It is told so only when all members of a view have it on their media. The promise ends in two ways, and in no other:
//! none of those members has stayed in the view with its log whole, or the leader closes the session after hearing
//! nothing of it for half a minute more.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::api::StagedReport;
use flexlog_protocol::limits::SESSION_SPARE_MICROS;
use flexlog_protocol::{ReplicaId, SessionId, Time, Token, ViewNumber};

use super::{Checked, Invariant, Violation, check};
use crate::history::{History, Identity, identity};
use crate::machine::replica_id;
use crate::shape::shard_of;

const I14: Invariant = Invariant::DurableGetsItsNumber;

/// What members have told a client of an append.
#[derive(Debug, Default)]
pub(crate) struct Reported {
    /// For each view that was named, its members that have not reported.
    lacking: BTreeMap<ViewNumber, BTreeSet<ReplicaId>>,
    /// Those that have reported it, and were in the view with their logs whole ever since.
    holders: BTreeSet<usize>,
    /// When its client was told that it is durable.
    pub(crate) promised: Option<Time>,
}

/// A member tells a client that it has staged appends.
pub(crate) fn reports(history: &mut History, member: usize, report: &StagedReport) -> Checked {
    let is_holder = history.members(history.home(member)).any(|(other, _)| other == member);
    for token in report.seqs.iter().map(|&seq| Token { shard: report.shard, session: report.session, seq }) {
        let Some(written) = history.ledgers[member].written(token).filter(|written| written.durable) else {
            let what = format!("member {member} tells a client that it has {token}, its medium does not have it");
            return Err(Violation { invariant: I14, what });
        };
        let reported = history.reported.entry((token, identity(&written.append))).or_default();
        let members = || report.view.members.iter().copied().collect();
        reported.lacking.entry(report.view.number).or_insert_with(members).remove(&replica_id(member));
        reported.holders.extend(is_holder.then_some(member));
    }
    Ok(())
}

/// A replica leaves the view, is told to learn, or loses the end of its log.
pub(crate) fn drops_out(history: &mut History, member: usize) {
    history.reported.values_mut().for_each(|reported| _ = reported.holders.remove(&member));
}

/// An application is told that an append is durable.
pub(crate) fn promised(history: &mut History, append: (Token, Identity), is_cloned: bool) -> Checked {
    let (token, _) = append;
    let (is_closed, is_kept) = (history.is_closed(token), is_numbered(history, append));
    let reported = history.reported.entry(append).or_default();
    // The session may close while the reports are in flight: its client is frozen, or has a twin.
    let has_ended = is_kept || is_cloned && reported.holders.is_empty();
    check(!is_closed || has_ended, I14, || format!("{token} is called durable, and its session is closed"))?;
    reported.promised = Some(history.now);
    check(reported.lacking.values().any(BTreeSet::is_empty), I14, || {
        format!("{token} is called durable, and of no view all members have said so: {reported:?}")
    })
}

fn is_numbered(history: &History, (token, own): (Token, Identity)) -> bool {
    history.appends.get(&token).is_some_and(|numbered| identity(numbered) == own)
}

/// The promises that hold, and are not kept yet.
fn open(history: &History) -> impl Iterator<Item = (Token, Time)> {
    let held = history.reported.iter().filter(|(append, it)| !it.holders.is_empty() && !is_numbered(history, **append));
    let promised = held.filter_map(|((token, _), reported)| Some((*token, reported.promised?)));
    promised.filter(|(token, _)| !history.is_closed(*token))
}

/// The entry commits that closes a session.
pub(crate) fn closes(history: &History, shard: usize, session: SessionId) -> Checked {
    let mut of_session = open(history).filter(|(token, _)| shard_of(token.shard) == shard && token.session == session);
    of_session.try_for_each(|(token, at)| {
        check(history.now >= at.after(SESSION_SPARE_MICROS / 2), I14, || {
            format!("{token} was called durable at {at:?}, and its session is closed at {:?}", history.now)
        })
    })
}

/// A promise that is still to be kept, if there is one.
pub(crate) fn unkept(history: &History) -> Option<Violation> {
    let (token, _) = open(history).next()?;
    let reports: Vec<_> = history.reports_of(token).collect();
    let what = format!("{token} was called durable, and gets no number: {reports:?}");
    Some(Violation { invariant: I14, what })
}
