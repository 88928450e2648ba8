//! Log recovery: a new leader derives its initial state from its members' reports.
//!
//! Recovery is a pure function of the reports of *every* member of the view, all of which now refuse older leaders. The
//! longest log among them (highest leader epoch, then LSN) has every entry that may have settled, since a committed
//! entry is on all members. The others are sent the entries that they lack.
//!
//! A member whose report shows that it has lost acknowledged data is returned with the reason, so that the shard can
//! continue without it ([`RecoveryError::Unfit`]). That loses nothing: an acknowledged entry and its records were
//! persisted on *every* member of the view in force, so any intact member has them all. But a leader must not drop the
//! only log that reaches the commit known to *any* report, including that of a member to be dropped. It stops in that
//! case, and when the reports contradict the metadata. Nothing has been written at that point.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_protocol::peer::{ColorEnd, Range, SealReport, Staged};
use flexlog_protocol::transfer::PhaseChange;
use flexlog_protocol::{Assign, Body, Color, Entry, Epoch, Lsn, ReplicaId, SeqNum, SessionId, View, ViewNumber};
use rustc_hash::FxHashSet;

use super::log::{ranges, runs};

/// The reason why a leader cannot lead its shard. The members are unchanged, so a new leader would stop too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StopReason {
    /// The view has no members, or more than a leader can lead.
    #[error("the shard's view has {0} members: it must have 1 to {max}", max = super::MAX_MEMBERS)]
    ViewSize(usize),
    /// A member lacks entries that another one knows to be committed.
    #[error(
        "replica {member} has the shard log up to {last} only, but {commit} is committed: its store lost the end of \
         its log"
    )]
    Lost {
        /// The member that lacks the entries.
        member: ReplicaId,
        /// The LSN of its last entry.
        last: Lsn,
        /// The highest commit that another member knows.
        commit: Lsn,
    },
    /// The entries that a member reported do not cover its log above its commit without gaps.
    #[error("the shard log of replica {member} has no entry at {at} where one must be: its store is damaged")]
    Gap {
        /// The member with the longest log.
        member: ReplicaId,
        /// The first LSN at which the expected entry is missing.
        at: Lsn,
    },
    /// Two members have different entries at one LSN.
    #[error(
        "replica {member} differs from the longest shard log at entry {at}: its store belongs to another \
         history"
    )]
    Diverged {
        /// The member whose log is not a prefix of the longest.
        member: ReplicaId,
        /// The LSN of that member's last entry.
        at: Lsn,
    },
    /// The log has entries of this leader's epoch or a later one.
    #[error(
        "the shard log has entries of epoch {log}, which is not below this leaf's epoch: the metadata is older than \
         the log; restore the metadata"
    )]
    OldEpoch {
        /// The latest epoch in the log.
        log: Epoch,
    },
    /// The log has a later view than the metadata, or a different view with the same number.
    #[error(
        "the shard log is under view {log}, which is not the metadata's view: the metadata is older than the log; \
         restore the metadata"
    )]
    OldView {
        /// The view's number in the log.
        log: ViewNumber,
    },
    /// Another process holds the position by now.
    #[error("another process holds the position now")]
    Deposed,
}

/// The reason why the log cannot be recovered from a set of reports.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum RecoveryError {
    /// These members, by their index in the view, are faulty, and the others can continue without them.
    Unfit(Vec<(usize, StopReason)>),
    /// No leader can continue from these logs.
    Fatal(StopReason),
}

impl From<StopReason> for RecoveryError {
    fn from(reason: StopReason) -> Self {
        Self::Fatal(reason)
    }
}

/// The new leader's initial state.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Recovered {
    /// The last LSN of the longest log; the leader appends after it.
    pub(super) last: Lsn,
    /// Each member's last LSN, by its index in the view.
    pub(super) acked: Vec<Lsn>,
    /// The entries of the longest log above the minimum of `acked`.
    pub(super) unreplicated: Vec<Arc<Entry>>,
    /// The reported runs at or below the minimum of `acked`.
    pub(super) numbered: Vec<Assign>,
    /// The reported colors that have numbers, after applying the longest log, and the summaries of all reports.
    pub(super) colors: Vec<ColorEnd>,
    /// Whether those are all colors.
    pub(super) has_all_colors: bool,
    /// The open sessions after applying the longest log, and perhaps some unused ones: see [`sessions`].
    pub(super) sessions: Vec<SessionId>,
    /// Each member's staged appends that the longest log does not number.
    pub(super) staged: Vec<Vec<Staged>>,
    /// The phase changes after applying the longest log. A color's later change overrides earlier ones.
    pub(super) phases: Vec<PhaseChange>,
}

/// Recovers the log for a leader of `epoch`, from the reports of all members of `view` in its order.
pub(super) fn recover(epoch: Epoch, view: &View, reports: &[SealReport]) -> Result<Recovered, RecoveryError> {
    let latest = reports.iter().map(|report| report.last.0).max().ok_or(StopReason::ViewSize(0))?;
    if latest >= epoch {
        return Err(StopReason::OldEpoch { log: latest }.into());
    }
    check_view(view, reports)?;
    let longest = longest(view, reports)?;
    let entries = reports[longest].entries.clone();

    let tokens = entries.iter().flat_map(|entry| runs(entry)).flat_map(Assign::each);
    let numbered: FxHashSet<_> = tokens.map(|(token, _)| token).collect();
    let last = reports[longest].last.1;
    let acked: Vec<Lsn> = reports.iter().map(|report| report.last.1).collect();
    let sessions = sessions(&reports[longest].sessions, &entries);
    let change =
        |entry: &Arc<Entry>| if let Body::Command(command) = &entry.body { command.phase_change() } else { None };
    // The longest log may have no trace of a forgotten color whose appends another member still reports.
    let uncommitted = reports.iter().flat_map(|report| &report.entries).filter_map(change);
    let mut phases: Vec<_> = uncommitted.filter(|change| change.is_forget()).collect();
    phases.extend(&reports[longest].phases);
    phases.extend(entries.iter().filter_map(change));
    let colors = colors(reports, longest, &entries, &phases);
    let is_open = |staged: &Staged| !numbered.contains(&staged.token);
    let staged = reports.iter().map(|report| report.staged.iter().copied().filter(is_open).collect()).collect();
    let min_acked = acked.iter().min().copied().unwrap_or_default();
    let (unreplicated, below): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.lsn > min_acked);
    let numbered = below.iter().flat_map(|entry| runs(entry)).copied().collect();
    let has_all_colors = has_all_colors(&reports[longest]);
    Ok(Recovered { last, acked, unreplicated, numbered, colors, has_all_colors, sessions, staged, phases })
}

/// The index of the member with the longest log, provided that every other log is a prefix of it and reaches the
/// commit.
fn longest(view: &View, reports: &[SealReport]) -> Result<usize, RecoveryError> {
    let id = |index: usize| view.members.get(index).copied().unwrap_or_default();
    let commit = reports.iter().map(|report| report.commit).max().unwrap_or_default();
    let mut unfit: Vec<(usize, StopReason)> = Vec::new();
    let longest = loop {
        let is_fit = |index: &usize| unfit.iter().all(|(other, _)| other != index);
        let Some(longest) = (0..reports.len()).filter(is_fit).max_by_key(|index| reports[*index].last) else {
            // All members are unfit.
            return Err(unfit.first().map_or(StopReason::ViewSize(0), |(_, reason)| *reason).into());
        };
        let (_, last) = reports[longest].last;
        if last < commit {
            return Err(StopReason::Lost { member: id(longest), last, commit }.into());
        }
        match gap(&reports[longest]) {
            Some(at) => unfit.push((longest, StopReason::Gap { member: id(longest), at })),
            None => break longest,
        }
    };
    let SealReport { entries, last: (_, end), commit: known, .. } = &reports[longest];
    for (index, report) in reports.iter().enumerate() {
        let (last_epoch, last) = report.last;
        if unfit.iter().any(|(other, _)| *other == index) {
            continue;
        }
        if last < commit {
            unfit.push((index, StopReason::Lost { member: id(index), last, commit }));
            continue;
        }
        // `entries` has no gaps above the longest log's commit, so `last` is that commit or the LSN of one of them.
        let same = entries.iter().find(|entry| entry.lsn == last);
        if last > *end || same.is_some_and(|entry| entry.epoch != last_epoch) {
            let diverged = StopReason::Diverged { member: id(index), at: last };
            if report.commit > *known {
                // Either log may be the one with the acknowledged entries.
                return Err(diverged.into());
            }
            unfit.push((index, diverged));
        }
    }
    if unfit.is_empty() { Ok(longest) } else { Err(RecoveryError::Unfit(unfit)) }
}

/// The first LSN that is missing between a log's commit and its last.
pub(super) fn gap(report: &SealReport) -> Option<Lsn> {
    let mut end = report.commit;
    for entry in &report.entries {
        if entry.lsn != end.next() {
            return Some(end.next());
        }
        end = entry.lsn;
    }
    (end != report.last.1).then(|| end.next())
}

/// Checks that no member's log has a later view than the metadata.
fn check_view(view: &View, reports: &[SealReport]) -> Result<(), StopReason> {
    for report in reports {
        let written = report.entries.iter().filter_map(|entry| match &entry.body {
            Body::NewView(view) => Some(view),
            _ => None,
        });
        for seen in written.chain(&report.view) {
            if seen.number > view.number || (seen.number == view.number && seen.members != view.members) {
                return Err(StopReason::OldView { log: seen.number });
            }
        }
    }
    Ok(())
}

fn has_all_colors(report: &SealReport) -> bool {
    !report.colors.iter().any(|end| end.color.is_summary() && end.stable > SeqNum::MIN)
}

/// Each color's end after applying `entries`, which lie above the commit of the longest log.
fn colors(reports: &[SealReport], longest: usize, entries: &[Arc<Entry>], phases: &[PhaseChange]) -> Vec<ColorEnd> {
    let mut colors: BTreeMap<Color, ColorEnd> =
        reports[longest].colors.iter().map(|end| (end.color, end.clone())).collect();
    let forgotten: FxHashSet<_> =
        phases.iter().filter(|change| change.is_forget()).map(|change| change.color).collect();
    for entry in entries {
        for (color, range) in ranges(entry) {
            let known = colors.entry(color).or_insert(unnumbered(color));
            let is_removal = matches!(entry.body, Body::Hole { .. }) && range.first < known.end;
            if !is_removal {
                extend(known, range);
            }
        }
        if let Body::Command(command) = &entry.body
            && let Some(change) = command.phase_change().filter(|change| change.is_forget())
        {
            colors.remove(&change.color);
        }
        if let Body::EpochEnd { color, end, next } = entry.body {
            let known = colors.entry(color).or_insert(unnumbered(color));
            known.end = end;
            known.closed = true;
            // Neither an import nor an owner whose metadata was rolled back may use the epochs that this entry skips.
            if !color.is_wide() {
                known.stable = known.stable.max(SeqNum::first_of(next));
            }
        }
    }
    // Stable marks are sent separately from the log, so another member may know a higher one.
    let reported = reports.iter().flat_map(|report| &report.colors).filter(|end| !forgotten.contains(&end.color));
    let is_whole = has_all_colors(&reports[longest]);
    for other in reported.filter(|end| end.color.is_wide() || end.stable > SeqNum::MIN) {
        // A color that is listed counts as loaded.
        let is_left_out = !is_whole && !other.color.is_wide() && !colors.contains_key(&other.color);
        let color = if is_left_out { Color::summary(other.color.owner()) } else { other.color };
        let known = colors.entry(color).or_insert(unnumbered(color));
        known.stable = known.stable.max(other.stable);
    }
    for known in colors.values_mut() {
        known.own.retain(|range| known.color.is_wide() && range.end() > known.stable);
    }
    colors.into_values().collect()
}

/// The state of a color that has no numbers in the log.
pub(super) fn unnumbered(color: Color) -> ColorEnd {
    ColorEnd::narrow(color, SeqNum::MIN, false)
}

/// Advances a color's end over a range that the log uses for records or as a hole.
pub(super) fn extend(known: &mut ColorEnd, range: Range) {
    known.end = range.end();
    known.closed = false;
    match known.own.last_mut() {
        Some(last) if last.end() == range.first => last.count = last.count.saturating_add(range.count),
        _ => known.own.extend(known.color.is_wide().then_some(range)),
    }
}

/// The open sessions after applying `entries`. A repeated nonce names only one session, but which one depends on the
/// sessions closed before and in between, so both are kept. The other stays unused, and is closed as idle.
fn sessions(at_commit: &[SessionId], entries: &[Arc<Entry>]) -> Vec<SessionId> {
    let mut sessions = at_commit.to_vec();
    for entry in entries {
        match &entry.body {
            Body::OpenSession { .. } => sessions.push(SessionId { epoch: entry.epoch, lsn: entry.lsn }),
            Body::CloseSession(closed) => sessions.retain(|id| id != closed),
            _ => {}
        }
    }
    sessions
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::{ShardId, Token};

    const RED: Color = Color(1);
    const BLUE: Color = Color(2);
    const SESSION: SessionId = SessionId { epoch: Epoch(1), lsn: Lsn(2) };

    fn view() -> View {
        View { number: ViewNumber(1), members: vec![ReplicaId(11), ReplicaId(12), ReplicaId(13)] }
    }

    fn token(seq: u64) -> Token {
        Token { shard: ShardId(4), session: SESSION, seq }
    }

    fn staged(seq: u64) -> Staged {
        Staged { token: token(seq), color: RED, records: 1, digest: 0 }
    }

    fn n(epoch: u32, counter: u32) -> SeqNum {
        SeqNum::new(Epoch(epoch), counter)
    }

    fn entry(lsn: u64, body: Body) -> Arc<Entry> {
        Arc::new(Entry { lsn: Lsn(lsn), epoch: Epoch(2), body })
    }

    fn assign(seq: u64, counter: u32) -> Body {
        Body::Assign(vec![Assign::one(token(seq), RED, n(2, counter), 1)])
    }

    /// The report of a member with commit 10, in epoch 2, and these later entries.
    fn report(entries: &[Arc<Entry>], staged: Vec<Staged>) -> SealReport {
        SealReport {
            last: entries.last().map_or((Epoch(2), Lsn(10)), |entry| (entry.epoch, entry.lsn)),
            commit: Lsn(10),
            view: Some(view()),
            entries: entries.to_vec(),
            staged,
            colors: vec![ColorEnd::narrow(RED, n(1, 7), false)],
            sessions: vec![SESSION],
            phases: Vec::new(),
        }
    }

    fn run(reports: Vec<SealReport>) -> Result<Recovered, RecoveryError> {
        recover(Epoch(3), &view(), &reports)
    }

    /// The result when only the member at this index is unfit.
    fn without(index: usize, reason: StopReason) -> Result<Recovered, RecoveryError> {
        Err(RecoveryError::Unfit(vec![(index, reason)]))
    }

    #[test]
    fn a_fresh_shard_has_nothing() {
        let empty = SealReport {
            last: (Epoch(0), Lsn(0)),
            commit: Lsn(0),
            view: None,
            colors: vec![],
            sessions: vec![],
            ..report(&[], vec![])
        };
        let found = run(vec![empty.clone(), empty.clone(), empty]).unwrap();
        assert_eq!((found.last, found.acked, found.unreplicated), (Lsn(0), vec![Lsn(0); 3], vec![]));
        assert_eq!((found.colors, found.sessions, found.staged), (vec![], vec![], vec![vec![]; 3]));
    }

    #[test]
    fn the_longest_log_wins_and_its_tokens_are_not_staged() {
        let log = [entry(11, assign(1, 0)), entry(12, assign(2, 1)), entry(13, assign(3, 2))];
        let reports = vec![
            report(&log[..1], vec![staged(2), staged(3), staged(4)]),
            report(&log, vec![staged(4)]),
            report(&log[..2], vec![staged(3)]),
        ];
        let found = run(reports).unwrap();
        assert_eq!((found.last, found.acked), (Lsn(13), vec![Lsn(11), Lsn(13), Lsn(12)]));
        assert_eq!(found.unreplicated, log[1..]);
        assert_eq!(found.staged, [vec![staged(4)], vec![staged(4)], vec![]]);
        assert_eq!(found.colors, [ColorEnd::narrow(RED, n(2, 3), false)]);
    }

    #[test]
    fn a_higher_leader_epoch_beats_a_higher_lsn() {
        // No correct member reports this, so it must not be treated as the longest log.
        let mut inconsistent = report(&[], vec![]);
        inconsistent.last = (Epoch(1), Lsn(12));
        let log = [entry(11, assign(1, 0))];
        let stop = StopReason::Diverged { member: ReplicaId(12), at: Lsn(12) };
        assert_eq!(run(vec![report(&log, vec![]), inconsistent.clone(), report(&log, vec![])]), without(1, stop));
        // If the inconsistent member knows that its entry is committed, the other members may be the faulty ones.
        inconsistent.commit = Lsn(12);
        let lost = StopReason::Lost { member: ReplicaId(13), last: Lsn(11), commit: Lsn(12) };
        assert_eq!(run(vec![report(&log, vec![]), inconsistent, report(&log, vec![])]), Err(lost.into()));
    }

    #[test]
    fn color_ends_follow_the_longest_log() {
        let log = [
            entry(11, Body::EpochEnd { color: RED, end: n(1, 7), next: Epoch(2) }),
            entry(12, Body::Hole { color: BLUE, first: n(2, 0), count: 4 }),
        ];
        let found = run(vec![report(&log, vec![]), report(&log, vec![]), report(&log, vec![])]).unwrap();
        let ends = [
            ColorEnd { stable: n(2, 0), ..ColorEnd::narrow(RED, n(1, 7), true) },
            ColorEnd::narrow(BLUE, n(2, 4), false),
        ];
        assert_eq!(found.colors, ends);
        assert_eq!(found.unreplicated, []);
    }

    #[test]
    fn open_sessions_follow_the_longest_log() {
        let nonce = uuid::Uuid::from_u128(9);
        let log = [
            entry(11, Body::OpenSession { nonce }),
            entry(12, Body::OpenSession { nonce }),
            entry(13, Body::CloseSession(SESSION)),
        ];
        let found = run(vec![report(&log, vec![]), report(&[], vec![]), report(&[], vec![])]).unwrap();
        let opened = |lsn| SessionId { epoch: Epoch(2), lsn: Lsn(lsn) };
        assert_eq!(found.sessions, [opened(11), opened(12)]);
    }

    #[test]
    fn a_member_with_a_faulty_log_is_unfit() {
        let log = [entry(11, assign(1, 0)), entry(12, assign(2, 1))];
        let full = || report(&log, vec![]);

        let mut knows_more = full();
        knows_more.commit = Lsn(12);
        knows_more.entries = vec![];
        let lost = StopReason::Lost { member: ReplicaId(11), last: Lsn(11), commit: Lsn(12) };
        let reports = vec![report(&log[..1], vec![]), full(), knows_more];
        assert_eq!(run(reports), without(0, lost));

        for (entries, at) in [(vec![log[1].clone()], 11), (vec![log[0].clone()], 12), (vec![], 11)] {
            let gap = StopReason::Gap { member: ReplicaId(12), at: Lsn(at) };
            let reports = vec![report(&[], vec![]), SealReport { entries, ..full() }, report(&[], vec![])];
            assert_eq!(run(reports), without(1, gap));
        }

        let other = Arc::new(Entry { epoch: Epoch(1), ..Entry::clone(&log[0]) });
        let diverged = StopReason::Diverged { member: ReplicaId(13), at: Lsn(11) };
        assert_eq!(run(vec![full(), full(), report(&[other], vec![])]), without(2, diverged));
    }

    #[test]
    fn the_only_log_that_reaches_the_commit_is_not_dropped() {
        let log = [entry(11, assign(1, 0)), entry(12, assign(2, 1))];
        // This member's commit is 12, but it lacks the later entries; the others do not reach that commit.
        let mut needed = report(&log, vec![]);
        needed.commit = Lsn(12);
        needed.entries = vec![];
        needed.last = (Epoch(2), Lsn(14));
        let lost = StopReason::Lost { member: ReplicaId(13), last: Lsn(11), commit: Lsn(12) };
        let short = || report(&log[..1], vec![]);
        assert_eq!(run(vec![needed.clone(), short(), short()]), Err(lost.into()));
        let gap = StopReason::Gap { member: ReplicaId(11), at: Lsn(13) };
        let lost = StopReason::Lost { member: ReplicaId(13), last: Lsn(11), commit: Lsn(12) };
        let both = vec![(0, gap), (2, lost)];
        assert_eq!(run(vec![needed, report(&log, vec![]), short()]), Err(RecoveryError::Unfit(both)));
    }

    #[test]
    fn metadata_older_than_the_log_stops_recovery() {
        let log = [entry(11, assign(1, 0)), entry(12, assign(2, 1))];
        let full = || report(&log, vec![]);
        let old = StopReason::OldEpoch { log: Epoch(2) };
        assert_eq!(recover(Epoch(2), &view(), &[full(), full(), full()]), Err(old.into()));

        let mut later = view();
        later.number = ViewNumber(2);
        let old = || Err(StopReason::OldView { log: ViewNumber(2) }.into());
        assert_eq!(run(vec![full(), SealReport { view: Some(later.clone()), ..full() }, full()]), old());
        let log = [entry(11, Body::NewView(later))];
        assert_eq!(run(vec![report(&[], vec![]), report(&log, vec![]), report(&[], vec![])]), old());
    }
}
