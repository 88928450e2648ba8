//! The connected caches, and the scopes and runs that each follows.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::SessionId;
use crate::message::{Point, Resume};
use crate::{Access, Day, Millis, Name, RunId, Scope, Stamp, Write};

#[derive(Debug)]
pub(super) enum Phase {
    /// Authenticated, and not resumed yet.
    Entered,
    /// Waits until the site has every dot that the cache has seen.
    Probing(Point),
    Resuming(Resume),
    Ready,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) access: Access,
    pub(super) phase: Phase,
    /// The followed scopes, each with its size when it was requested, and the sum of the sizes.
    pub(super) scopes: BTreeMap<Scope, usize>,
    pub(super) followed_bytes: usize,
    pub(super) runs: BTreeSet<RunId>,
    /// The run of the transactions that it sends.
    pub(super) run: Option<(RunId, Day)>,
    /// Whether its transactions are ignored until `Again`, because one was not accepted.
    pub(super) is_skipping: bool,
    /// Acknowledgements, each with the number of confirmed records that it waits for, and its transaction's cost.
    pub(super) unacknowledged: VecDeque<(u64, RunId, u64, usize)>,
    pub(super) unacknowledged_bytes: usize,
    pub(super) pending: PendingUpdate,
    /// When it was last sent an update.
    pub(super) updated_at: Millis,
}

/// The content of a session's next update.
#[derive(Debug, Default)]
pub(super) struct PendingUpdate {
    pub(super) writes: Vec<(Stamp, Arc<Write>)>,
    pub(super) runs: BTreeSet<RunId>,
    /// The runs with a new answer.
    pub(super) answered: BTreeSet<RunId>,
    pub(super) requested: BTreeSet<Scope>,
    pub(super) compacted: BTreeSet<Name>,
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    pub(super) all: BTreeMap<SessionId, Session>,
    pub(super) followers: Index<Scope>,
    pub(super) watchers: Index<RunId>,
    /// The sessions that probe or resume, that have a pending update, and that wait for an acknowledgement.
    pub(super) waiting: BTreeSet<SessionId>,
    pub(super) with_pending: BTreeSet<SessionId>,
    pub(super) unacknowledged: BTreeSet<SessionId>,
    /// When to check next for sessions that need a heartbeat.
    pub(super) heartbeat_at: Millis,
    /// The bytes of objects scanned for caches in the current call of `outputs`.
    pub(super) work: usize,
    /// Texts that are being compacted.
    pub(super) compacting: BTreeSet<Name>,
    /// Those of them that were deleted meanwhile, and must be compacted again.
    pub(super) deleted_while_compacting: BTreeSet<Name>,
}

#[derive(Debug)]
pub(super) struct Index<K>(BTreeMap<K, BTreeSet<SessionId>>);

impl<K> Default for Index<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> Index<K> {
    pub(super) fn insert(&mut self, key: K, session: SessionId) {
        self.0.entry(key).or_default().insert(session);
    }

    pub(super) fn remove(&mut self, key: &K, session: SessionId) {
        if self.0.get_mut(key).is_some_and(|sessions| sessions.remove(&session) && sessions.is_empty()) {
            self.0.remove(key);
        }
    }
}

impl Session {
    pub(super) fn new(access: Access) -> Self {
        Self {
            access,
            phase: Phase::Entered,
            scopes: BTreeMap::new(),
            followed_bytes: 0,
            runs: BTreeSet::new(),
            run: None,
            is_skipping: false,
            unacknowledged: VecDeque::new(),
            unacknowledged_bytes: 0,
            pending: PendingUpdate::default(),
            updated_at: 0,
        }
    }
}

impl Sessions {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn remove(&mut self, id: SessionId) -> Option<Session> {
        let session = self.all.remove(&id)?;
        session.scopes.keys().for_each(|scope| self.followers.remove(scope, id));
        session.runs.iter().for_each(|run| self.watchers.remove(run, id));
        for set in [&mut self.waiting, &mut self.with_pending, &mut self.unacknowledged] {
            set.remove(&id);
        }
        Some(session)
    }

    /// Changes the pending update of each session that follows a name, once.
    pub(super) fn notify_followers(&mut self, name: &Name, change: impl Fn(&mut PendingUpdate)) {
        let followers = Scope::around(name.as_str()).filter_map(|scope| self.followers.0.get(scope)).flatten();
        let followers: BTreeSet<SessionId> = followers.copied().collect();
        for id in followers {
            self.all.get_mut(&id).into_iter().for_each(|session| change(&mut session.pending));
            self.with_pending.insert(id);
        }
    }

    /// Changes the pending update of each session that waits for a run.
    pub(super) fn notify_watchers(&mut self, run: RunId, change: impl Fn(&mut PendingUpdate)) {
        for id in self.watchers.0.get(&run).into_iter().flatten() {
            self.all.get_mut(id).into_iter().for_each(|session| change(&mut session.pending));
            self.with_pending.insert(*id);
        }
    }
}
