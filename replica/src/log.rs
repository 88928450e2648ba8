//! The member's copy of the shard log, with its received, persisted and committed positions.

use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;

use flexlog_protocol::holes::run_of;
use flexlog_protocol::media::LogEnd;
use flexlog_protocol::transfer::Command;
use flexlog_protocol::{Body, Color, Entry, Epoch, Incarnation, Lsn, Note, SeqNum, ShardId, Tag, View, ViewNumber};
use rustc_hash::FxBuildHasher;

use crate::history::{History, Term};
use crate::{Validity, ensure};

/// Why a member cannot follow its leader any further. Only a faulty peer or store causes this.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum LogError {
    #[error("the shard log goes from {last} to {next}: entries are missing")]
    Gap { last: Lsn, next: Lsn },
    #[error("entry {lsn} was written in epoch {epoch}, after one of epoch {last}")]
    EpochRegressed { lsn: Lsn, epoch: Epoch, last: Epoch },
}

/// A color, and the hash of one of its tags. A collision costs a subscriber only a search that finds nothing.
pub(crate) type TagKey = (Color, u64);

pub(crate) fn tag_key(color: Color, tag: &Tag) -> TagKey {
    (color, FxBuildHasher.hash_one(tag.as_bytes()))
}

/// A shard log. Only uncommitted entries stay in memory.
#[derive(Debug, Default)]
pub(crate) struct ShardLog {
    last: (Epoch, Lsn),
    persisted: Lsn,
    commit: Lsn,
    /// The epoch of the entry at commit.
    commit_epoch: Epoch,
    /// The entries above commit.
    uncommitted: VecDeque<Arc<Entry>>,
    /// The number of color and tag trims among the uncommitted entries.
    uncommitted_trims: usize,
    /// The view in force at commit.
    view: Option<View>,
    /// The last lsn of each leader epoch, ascending, up to `last`.
    runs: Vec<LogEnd>,
    /// The known [leaders](Term::leader) of recent epochs.
    pub(crate) leaders: BTreeMap<Epoch, u64>,
    /// The tags of newly numbered appends, each with its append's exclusive end. Subscriptions take them before each
    /// commit.
    pub(crate) numbered_tags: Vec<(TagKey, SeqNum)>,
}

/// The maximum number of remembered epochs. Logs are compared by their epochs.
pub(crate) const MAX_RUNS: usize = 1024;

impl ShardLog {
    pub(crate) fn restore(last: (Epoch, Lsn), view: Option<View>, runs: Vec<LogEnd>) -> Self {
        Self { last, persisted: last.1, commit: last.1, commit_epoch: last.0, view, runs, ..Self::default() }
    }

    /// The last lsn of each leader epoch, as far back as is remembered.
    pub(crate) fn runs(&self) -> &[LogEnd] {
        &self.runs
    }

    /// The last lsn of each leader epoch, up to the commit.
    pub(crate) fn committed_runs(&self) -> Vec<LogEnd> {
        runs_upto(&self.runs, self.commit)
    }

    /// The end of the committed prefix that this log shares with a log of these runs. Each epoch has one leader, so two
    /// logs that share an entry of an epoch are identical up to it.
    pub(crate) fn common_prefix_end(&self, theirs: &[LogEnd]) -> Lsn {
        let mine = self.committed_runs();
        let common = |(epoch, last): &LogEnd| {
            let (_, here) = mine.iter().find(|(own, _)| own == epoch)?;
            Some((*last).min(*here))
        };
        theirs.iter().filter_map(common).max().unwrap_or_default()
    }

    /// The last entry before the first epoch that has another leader in `theirs`.
    pub(crate) fn end_of_same_leaders(&self, theirs: &Self) -> Lsn {
        let is_same =
            |epoch: &Epoch| self.leaders.get(epoch).zip(theirs.leaders.get(epoch)).is_none_or(|(a, b)| a == b);
        self.runs.iter().take_while(|(epoch, _)| is_same(epoch)).last().map_or(Lsn(0), |(_, last)| *last)
    }

    /// Notes a leader that sends entries.
    pub(crate) fn note_leader(&mut self, leader: Incarnation) {
        let (high, low) = leader.uuid.as_u64_pair();
        if self.leaders.insert(leader.epoch, (high ^ low).max(1)).is_none() {
            let has_entries = |epoch: &Epoch| self.runs.binary_search_by_key(epoch, |(epoch, _)| *epoch).is_ok();
            self.leaders.retain(|epoch, _| *epoch == leader.epoch || has_entries(epoch));
        }
    }

    /// The committed part of the log.
    pub(crate) fn history(&self, shard: ShardId) -> History {
        let term = |(epoch, last): LogEnd| Term { epoch, last, leader: self.leaders.get(&epoch).copied().unwrap_or(0) };
        History { shard, terms: self.committed_runs().into_iter().map(term).collect() }
    }

    /// The known leaders of the committed entries.
    pub(crate) fn committed_leaders(&self) -> impl Iterator<Item = (Epoch, u64)> {
        self.committed_runs().into_iter().filter_map(|(epoch, _)| Some((epoch, *self.leaders.get(&epoch)?)))
    }

    /// Whether the committed log proves that it never had the entry at `lsn` of this epoch.
    pub(crate) fn excludes(&self, epoch: Epoch, lsn: Lsn) -> bool {
        let run = self.runs.iter().rfind(|(of, _)| *of <= epoch);
        epoch < self.commit_epoch && run.is_some_and(|(of, last)| *of < epoch || *last < lsn)
    }

    /// Removes the entries above `upto`, which is not below commit, and returns them.
    pub(crate) fn truncate(&mut self, upto: Lsn) -> Vec<Arc<Entry>> {
        let kept_count = self.uncommitted.partition_point(|entry| entry.lsn <= upto);
        let removed: Vec<_> = self.uncommitted.drain(kept_count..).collect();
        self.runs = runs_upto(&self.runs, upto);
        self.last = self.uncommitted.back().map_or((self.commit_epoch, self.commit), |entry| (entry.epoch, entry.lsn));
        self.persisted = self.persisted.min(self.last.1);
        self.uncommitted_trims = self.uncommitted.iter().filter(|entry| is_trim(&entry.body)).count();
        removed
    }

    /// The epoch and lsn of the last entry.
    pub(crate) fn last(&self) -> (Epoch, Lsn) {
        self.last
    }

    /// The last entry that is durable on this member, together with all earlier ones.
    pub(crate) fn persisted(&self) -> Lsn {
        self.persisted
    }

    /// The epoch and lsn of the last entry that is durable on this member.
    pub(crate) fn durable_end(&self) -> (Epoch, Lsn) {
        if self.persisted >= self.last.1 {
            return self.last;
        }
        self.uncommitted_at(self.persisted).map_or((self.commit_epoch, self.commit), |entry| (entry.epoch, entry.lsn))
    }

    /// The commit index: all entries up to it are durable on every member of the view in force.
    pub(crate) fn commit(&self) -> Lsn {
        self.commit
    }

    /// The epoch of the last committed entry.
    pub(crate) fn commit_epoch(&self) -> Epoch {
        self.commit_epoch
    }

    pub(crate) fn uncommitted(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.uncommitted.iter()
    }

    /// The entry at `lsn`, which is above commit.
    pub(crate) fn uncommitted_at(&self, lsn: Lsn) -> Option<&Arc<Entry>> {
        let at = lsn.0.checked_sub(self.commit.0 + 1)?;
        self.uncommitted.get(usize::try_from(at).ok()?)
    }

    /// The highest trim of `color` above commit.
    pub(crate) fn uncommitted_trim(&self, color: Color) -> Option<SeqNum> {
        self.max_uncommitted_trim(|body| match body {
            Body::Trim { color: trimmed, upto } if *trimmed == color => Some(*upto),
            _ => None,
        })
    }

    /// The highest trim of any tag of `color` above commit.
    pub(crate) fn uncommitted_tag_trim(&self, color: Color) -> Option<SeqNum> {
        self.max_uncommitted_trim(|body| match body {
            Body::Note(Note::TrimTag { color: trimmed, upto, .. }) if *trimmed == color => Some(*upto),
            _ => None,
        })
    }

    /// Whether an entry above commit may release tags of `color`.
    pub(crate) fn has_uncommitted_release(&self, color: Color) -> bool {
        let releases = |body: &Body| matches!(body, Body::Command(Command::SetTags { color: of, .. }) if *of == color);
        self.uncommitted_trims > 0 && self.uncommitted.iter().any(|entry| releases(&entry.body))
    }

    fn max_uncommitted_trim(&self, upto: impl Fn(&Body) -> Option<SeqNum>) -> Option<SeqNum> {
        if self.uncommitted_trims == 0 {
            None
        } else {
            self.uncommitted.iter().filter_map(|entry| upto(&entry.body)).max()
        }
    }

    /// Whether an uncommitted trim covers this number.
    pub(crate) fn will_trim(&self, color: Color, number: SeqNum) -> bool {
        Some(number) <= self.uncommitted_trim(color)
    }

    /// Whether an uncommitted entry makes this number a hole, or trims a tag beyond it.
    pub(crate) fn may_remove(&self, of: Color, number: SeqNum) -> bool {
        Some(number) <= self.uncommitted_tag_trim(of)
            || self.uncommitted.iter().any(|entry| match entry.body {
                Body::Hole { color, first, count } => color == of && run_of(first, count).contains(&number),
                _ => false,
            })
    }

    /// The view in force at commit.
    pub(crate) fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    /// Replaces the view by one without members, which precedes all others. In every release, a replica that restarts
    /// from this state serves no client until it commits a view that includes it.
    pub(crate) fn forget_view(&mut self) {
        self.view = Some(View { number: ViewNumber(0), members: Vec::new() });
    }

    /// The view in force at `lsn`, which is above commit.
    pub(crate) fn view_at(&self, lsn: Lsn) -> Option<&View> {
        self.uncommitted.iter().rev().filter(|entry| entry.lsn <= lsn).find_map(|entry| view_of(entry)).or(self.view())
    }

    pub(crate) fn newest_view(&self) -> Option<&View> {
        self.view_at(self.last.1)
    }

    /// Appends the next entry. Returns false for a duplicate.
    pub(crate) fn append(&mut self, entry: &Arc<Entry>) -> Result<bool, LogError> {
        let (epoch, last) = self.last;
        if entry.lsn <= last {
            return Ok(false);
        }
        if entry.lsn != last.next() {
            return Err(LogError::Gap { last, next: entry.lsn });
        }
        if entry.epoch < epoch {
            return Err(LogError::EpochRegressed { lsn: entry.lsn, epoch: entry.epoch, last: epoch });
        }
        self.last = (entry.epoch, entry.lsn);
        match self.runs.last_mut() {
            Some((run, last)) if *run == entry.epoch => *last = entry.lsn,
            _ => self.runs.push(self.last),
        }
        if self.runs.len() > MAX_RUNS {
            self.runs.remove(0);
        }
        self.uncommitted.push_back(Arc::clone(entry));
        self.uncommitted_trims += usize::from(is_trim(&entry.body));
        Ok(true)
    }

    pub(crate) fn mark_persisted(&mut self, lsn: Lsn) {
        self.persisted = self.persisted.max(lsn);
    }

    /// Commits and returns the next entry, if it is at or below `upto`.
    pub(crate) fn commit_next(&mut self, upto: Lsn) -> Option<Arc<Entry>> {
        let entry = self.uncommitted.pop_front_if(|entry| entry.lsn <= upto)?;
        self.commit = entry.lsn;
        self.commit_epoch = entry.epoch;
        match &entry.body {
            Body::NewView(view) => self.view = Some(view.clone()),
            body if is_trim(body) => self.uncommitted_trims -= 1,
            _ => {}
        }
        Some(entry)
    }

    pub(crate) fn validate(&self) -> Validity {
        ensure(self.commit <= self.persisted && self.persisted <= self.last.1, "commit <= persisted <= last")?;
        ensure(self.commit_epoch <= self.last.0, "epochs ascend")?;
        ensure(self.uncommitted.len() as u64 == self.last.1.0 - self.commit.0, "all entries above commit are kept")
    }
}

pub(crate) fn view_of(entry: &Entry) -> Option<&View> {
    if let Body::NewView(view) = &entry.body { Some(view) } else { None }
}

/// Whether an entry may remove records or tags.
fn is_trim(body: &Body) -> bool {
    matches!(body, Body::Trim { .. } | Body::Note(Note::TrimTag { .. }) | Body::Command(Command::SetTags { .. }))
}

/// The runs of a log that ends at `upto`.
fn runs_upto(runs: &[LogEnd], upto: Lsn) -> Vec<LogEnd> {
    let mut kept = Vec::new();
    let mut before = Lsn(0);
    for (epoch, last) in runs {
        if before < upto {
            kept.push((*epoch, (*last).min(upto)));
        }
        before = *last;
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::ReplicaId;

    fn entry(epoch: u32, lsn: u64) -> Arc<Entry> {
        let view = View { number: ViewNumber(lsn as u32), members: vec![ReplicaId(1)] };
        Arc::new(Entry { lsn: Lsn(lsn), epoch: Epoch(epoch), body: Body::NewView(view) })
    }

    #[test]
    fn entries_must_be_consecutive() {
        let mut log = ShardLog::default();
        assert_eq!(log.append(&entry(1, 1)), Ok(true));
        assert_eq!(log.append(&entry(1, 1)), Ok(false), "a duplicate entry is ignored");
        assert_eq!(log.append(&entry(1, 3)), Err(LogError::Gap { last: Lsn(1), next: Lsn(3) }));
        assert_eq!(log.append(&entry(3, 2)), Ok(true));
        assert!(matches!(log.append(&entry(2, 3)), Err(LogError::EpochRegressed { .. })));
    }

    #[test]
    fn a_trim_is_pending_until_it_is_committed() {
        let mut log = ShardLog::default();
        for (lsn, color, counter) in [(1, 1, 5), (2, 2, 9), (3, 1, 3)] {
            let body = Body::Trim { color: Color(color), upto: SeqNum::new(Epoch(1), counter) };
            log.append(&Arc::new(Entry { lsn: Lsn(lsn), epoch: Epoch(1), body })).unwrap();
        }
        let uncommitted = |log: &ShardLog| {
            (log.uncommitted_trim(Color(1)), log.uncommitted_trim(Color(2)), log.uncommitted_trim(Color(3)))
        };
        assert_eq!(uncommitted(&log), (Some(SeqNum::new(Epoch(1), 5)), Some(SeqNum::new(Epoch(1), 9)), None));
        while log.commit_next(Lsn(2)).is_some() {}
        assert_eq!(uncommitted(&log), (Some(SeqNum::new(Epoch(1), 3)), None, None));
        log.commit_next(Lsn(3));
        assert_eq!(uncommitted(&log), (None, None, None));
    }

    #[test]
    fn the_view_in_force_is_that_of_the_last_new_view_at_or_before() {
        let mut log = ShardLog::default();
        for lsn in 1..=3 {
            log.append(&entry(1, lsn)).unwrap();
        }
        assert_eq!(log.view(), None);
        assert_eq!(log.view_at(Lsn(2)).map(|view| view.number), Some(ViewNumber(2)));
        assert_eq!(log.commit_next(Lsn(1)).map(|entry| entry.lsn), Some(Lsn(1)));
        assert_eq!(log.commit_next(Lsn(1)), None);
        assert_eq!(log.view().map(|view| view.number), Some(ViewNumber(1)));
        assert_eq!(log.view_at(Lsn(2)).map(|view| view.number), Some(ViewNumber(2)));
    }

    #[test]
    fn the_common_prefix_of_two_logs_follows_from_their_epochs() {
        let mut log = ShardLog::default();
        for (epoch, lsn) in [(1, 1), (1, 2), (1, 3), (3, 4), (3, 5)] {
            log.append(&entry(epoch, lsn)).unwrap();
        }
        log.mark_persisted(Lsn(5));
        assert_eq!(log.runs(), [(Epoch(1), Lsn(3)), (Epoch(3), Lsn(5))]);
        assert_eq!(log.common_prefix_end(&[(Epoch(1), Lsn(2))]), Lsn(0), "nothing is committed");
        while log.commit_next(Lsn(4)).is_some() {}
        for (theirs, common_end) in [
            (vec![], 0),
            (vec![(1, 2)], 2),
            (vec![(1, 3), (2, 9)], 3),
            (vec![(1, 3), (3, 4)], 4),
            (vec![(1, 3), (3, 7)], 4),
            (vec![(2, 4)], 0),
        ] {
            let theirs: Vec<LogEnd> = theirs.into_iter().map(|(epoch, lsn)| (Epoch(epoch), Lsn(lsn))).collect();
            assert_eq!(log.common_prefix_end(&theirs), Lsn(common_end), "{theirs:?}");
        }
        assert_eq!(log.truncate(Lsn(4)).iter().map(|entry| entry.lsn.0).collect::<Vec<_>>(), [5]);
        assert_eq!(
            (log.last(), log.persisted(), log.runs().last()),
            ((Epoch(3), Lsn(4)), Lsn(4), Some(&(Epoch(3), Lsn(4))))
        );
        assert_eq!(log.append(&entry(4, 5)), Ok(true));
        assert_eq!(log.runs(), [(Epoch(1), Lsn(3)), (Epoch(3), Lsn(4)), (Epoch(4), Lsn(5))]);
    }
}
