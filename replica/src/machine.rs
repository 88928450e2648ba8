//! The state machine [`Replica`]: its parts, its startup, and the dispatch of each input to the part that handles it.
//!
//! A step that concerns one part is a method of that part, and borrows only the state that it needs. Steps that span
//! several parts are in the submodules, each of which uses only later ones: `following` (messages from the leader),
//! `buffering` (the fast path), `learning` (a learner's catch-up), `divergence` (a shard that has lost commits),
//! `commit` (committed entries) and `role` (joining and leaving a view).

mod buffering;
mod commit;
mod decision_slots;
mod divergence;
mod following;
mod learning;
mod paging;
mod reports;
mod role;
mod tag_journal;
mod tag_slots;
mod withholding;

use std::sync::Arc;

use flexlog_protocol::ages::{Ages, ShardClock};
use flexlog_protocol::api::{AppendRefusal, AppendRequest, Failure, Request, RequestId};
use flexlog_protocol::holes::Presence;
use flexlog_protocol::media::Recovered;
use flexlog_protocol::peer::{PeerMessage, ToLeader};
use flexlog_protocol::transfer::{Ask, Command, Phase};
use flexlog_protocol::{Color, Epoch, Lsn, ReplicaId, SeqNum, ShardId, Time, View, ViewNumber, limits};

use crate::appenders::Appenders;
use crate::catch_up::donor::{CopyRequest, Donor, PeerFetch, PullRequest};
use crate::catch_up::learner::Learner;
use crate::catch_up::pull::{Puller, Unavailable};
use crate::catch_up::snapshots::SnapshotRequest;
use crate::checkpoint::Journal;
use crate::discards::Discards;
use crate::exports::Exports;
use crate::follower::Follower;
use crate::io::{Io, Seal};
use crate::message::{ConnId, CopyPurpose, Damage, FetchId, Records, RestoreError, Summary};
use crate::readers::{Count, Goal, QueryKind, ReadHandler, Readers};
use crate::releases::Releases;
use crate::removals::Removals;
use crate::repair::{Read, RepairHandler, Repairs};
use crate::state::{Origin, State, runs_of};
use crate::{Input, Output, ensure};
use paging::Paging;
use role::Role;

/// Each opening of a store has 2^`ID_BITS` request ids, more than it can use.
const ID_BITS: u32 = 40;

/// One member of one shard.
#[derive(Debug)]
pub struct Replica {
    role: Role,
    /// The view in the server's copy of the metadata, if the server reports it.
    known_view: Option<ViewNumber>,
    state: State,
    follower: Follower,
    appenders: Appenders,
    pub(crate) readers: Readers,
    exports: Exports,
    discards: Discards,
    releases: Releases,
    removals: Removals,
    puller: Puller,
    donor: Donor,
    repairs: Repairs,
    journal: Journal,
    paging: Paging,
    /// When more memory of dropped tags is freed, or more colors become idle.
    cleanup_at: Option<Time>,
    /// The end of the pause after a step of the journal's rewrite.
    rewrite_at: Option<Time>,
    /// When the recent tags are merged, and how many of them are left once that has begun.
    merge_at: Option<(Time, usize)>,
    io: Io,
}

// Part of the released API. The boxed closures inside share no mutable state.
impl std::panic::UnwindSafe for Replica {}
impl std::panic::RefUnwindSafe for Replica {}

impl Replica {
    /// Restores a member from its store's contents. Also returns the first outputs for the store.
    ///
    /// # Errors
    /// When the store's contents are not a replica's.
    pub fn restore(id: ReplicaId, shard: ShardId, recovered: Recovered) -> Result<(Self, Vec<Output>), RestoreError> {
        let Recovered { fence, checkpoint, entries, committed, staged, mut marks, pages } = recovered;
        let (journal, mut state) =
            checkpoint.map(|(upto, bytes)| Journal::recover(upto, &bytes)).transpose()?.unwrap_or_default();
        state.tags.budget.has_journal = journal.is_enabled();
        let mut replica = Self {
            role: Role::Member,
            known_view: None,
            state,
            follower: Follower::new(fence),
            appenders: Appenders::new(),
            readers: Readers::default(),
            exports: Exports::default(),
            discards: Discards::default(),
            releases: Releases::default(),
            removals: Removals::default(),
            puller: Puller::default(),
            donor: Donor::default(),
            repairs: Repairs::default(),
            journal,
            paging: Paging::default(),
            cleanup_at: None,
            rewrite_at: None,
            merge_at: None,
            io: Io::new(id, shard, fence),
        };
        let Self { state, io, paging, .. } = &mut replica;
        paging.add(state.tags.base());
        state.discard_all(io);
        for entry in entries {
            if let Some(base) = paging.current() {
                base.pages().evict();
                if !state.load_tags(&entry, &marks).is_empty() {
                    paging::read_wanted(base, pages.as_deref())?;
                }
            }
            state.append(&Arc::new(entry), Origin::Store(&mut marks)).map_err(RestoreError)?;
        }
        state.log.mark_persisted(state.log.last().1);
        let orphans = staged.into_iter().filter(|staged| !state.recover_staged(*staged, &mut marks));
        io.drop_staged(orphans.map(|staged| staged.token).collect());
        // The store may have discarded records that these entries trim, and recovered appends that they drop, so apply
        // them again.
        replica.apply_upto(committed);
        replica.state.tags.merge_all();
        replica.state.clock.applied_at = None;
        // A replica that was dropped without its knowledge may serve what it has settled.
        let is_outside = replica.view().is_some_and(|view| !view.members.contains(&id));
        replica.role = if is_outside { Role::Outside } else { Role::Member };
        let out = std::mem::take(&mut replica.io.out);
        Ok((replica, out))
    }

    /// Counts a recovered staged append against the limit on staged bytes. Without this, each restart would admit as
    /// many again, until no member had space for those of the others.
    pub fn count_recovered(&mut self, append: &flexlog_protocol::Append) {
        self.state.sessions.describe_staged(append);
    }

    /// Limits the bytes of staged client appends to `bytes`, or to [`limits::MAX_STAGED_BYTES`] if that is less.
    ///
    /// Members may hold different appends when their stores are full, and each still needs space for those of all
    /// others. So the limit should be at most the store's size divided by twice the number of members.
    #[must_use]
    pub fn with_staged_limit(mut self, bytes: u64) -> Self {
        self.appenders.max_staged_bytes = bytes.min(limits::MAX_STAGED_BYTES);
        self
    }

    /// Derives request ids from `opened`, the number of times that the store was opened, so that an answer to an
    /// earlier process is never mistaken for an answer to this one.
    #[must_use]
    pub fn opened(mut self, opened: u64) -> Self {
        self.readers.queries.start_ids_after(opened << ID_BITS);
        self.releases.start_ids_after(opened << ID_BITS);
        self.io.start_ids_after(opened << ID_BITS);
        self
    }

    /// Handles `input`, and appends the resulting outputs to `out`, in order.
    pub fn handle(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        self.step(now, out, |this| this.dispatch(input));
    }

    fn step(&mut self, now: Time, out: &mut Vec<Output>, action: impl FnOnce(&mut Self)) {
        self.io.now = now;
        std::mem::swap(&mut self.io.out, out);
        let start = self.io.out.len();
        self.readers.is_confirmed = self.readers.is_confirmed || self.is_led();
        action(self);
        if self.state.undecided.has_new() {
            self.tick_decisions();
        }
        self.maintain_tables();
        self.releases.advance(&self.state, &mut self.io);
        self.removals.advance(&self.state, &mut self.io);
        self.maintain_pages();
        self.puller.update_timer(&self.io);
        self.withhold_discards(start);
        std::mem::swap(&mut self.io.out, out);
        debug_assert_eq!(self.validate(), Ok(()));
    }

    /// Checks the invariants that hold after every step, whatever the input. It takes constant time; debug builds call
    /// it at the end of [`Replica::handle`].
    ///
    /// # Errors
    /// The invariant that is broken, which is a bug in this crate.
    pub fn validate(&self) -> Result<(), &'static str> {
        let Self { role, state: State { log, tags, .. }, readers, puller, io, .. } = self;
        log.validate()?;
        tags.validate(log.commit(), log.last().1)?;
        readers.queries.validate()?;
        self.follower.validate(io.seal)?;
        self.repairs.validate(role.is_member())?;
        ensure(role.is_member() || readers.colors().next().is_none(), "only a member has readers")?;
        let is_following = matches!(io.seal, Seal::Following(_));
        ensure(is_following || !puller.is_blocked(), "blocked entries come from the current leader")?;
        let is_pulling = puller.is_blocked() && !io.is_stopped();
        ensure(is_pulling == puller.next_deadline().is_some(), "the pull timer runs exactly while pulling")?;
        let Role::Learner(learner) = role else { return Ok(()) };
        ensure(is_following, "a learner has a leader")?;
        ensure(!puller.is_blocked(), "a learner accepts no entries")?;
        ensure(self.state.sessions.usage.tokens == 0, "a learner has no staged appends")?;
        ensure(learner.checkpoint().is_none_or(|upto| upto == log.last().1), "a finished copy ends at the last entry")
    }

    fn dispatch(&mut self, input: Input) {
        match input {
            Input::Request { from, request } => self.on_request(from, request),
            Input::Append { from, request } => self.on_append(from, &request),
            Input::Disconnected(conn) => {
                self.appenders.disconnect(conn);
                self.readers.disconnect(conn);
                self.exports.disconnect(conn);
                self.releases.disconnect(conn);
                self.removals.disconnect(conn);
            }
            Input::Full(conn) => self.readers.backpressure.set_full(conn, true),
            Input::Taken(conn) => {
                self.readers.backpressure.set_full(conn, false);
                self.reads().start_queued_reads(conn);
            }
            Input::Leader(envelope) => self.on_leader(envelope.leader, envelope.message),
            Input::LeaderReplaced(position) => self.on_leader_replaced(position),
            Input::Peer { from, message } => self.on_peer(from, message),
            Input::PeerReplaced(peer) => {
                self.role.end_copy_if(|learner| learner.donor() == peer && learner.checkpoint().is_none());
                self.donor.snapshots.cancel(peer);
                self.puller.on_peer_replaced(peer, &self.state, &mut self.io);
                self.repair().tick(Some(peer));
            }
            Input::CommitsDelayed => self.ask_for_commit(),
            Input::Durable { upto } => self.on_durable(upto),
            Input::Room(room) => self.appenders.free_space = room,
            Input::StageRefused(token) => {
                self.puller.verifier.restart();
                self.appenders.on_stage_refused(token, &mut self.state.sessions, &mut self.io);
            }
            Input::RefillAdvanced => _ = self.io.send_leader(ToLeader::Learning),
            Input::Refilled { copy, missing } => self.step_learner(|it, io| it.on_refilled(copy, missing, io)),
            Input::CopyRefused => self.on_copy_refused(),
            // The checkpoint that ends a copy is required, since the log continues from it.
            Input::CheckpointRefused if self.role.copied_upto().is_some() => self.io.stop(
                "its store has no room for the state that it copied: give the replica a larger area, and start it again"
                    .into(),
            ),
            Input::CheckpointWanted if self.may_write_checkpoint() => self.write_checkpoint(),
            Input::JournalReady(store) => self.on_journal_ready(store),
            Input::Pages(read) => self.on_pages(read),
            Input::CheckpointRefused | Input::CheckpointWanted => {}
            Input::StoreFailed(why) => self.io.stop(why),
            Input::LeftOut => self.leave_view(),
            Input::ViewKnown(number) => self.on_view_known(number),
            Input::ColorDeleted(color) => self.reads().fail_all(color, &Failure::deleted(color)),
            Input::Fetched { fetch, result } => self.on_fetched(fetch, result),
            Input::ReadsArchive(fetch) => self.reads().on_archive_read(fetch),
            Input::Scanned { fetch, records } => self.reads().on_scanned(fetch, records),
            Input::Summarized { fetch, query, summary } => self.reads().on_summarized(fetch, &query, *summary),
            Input::FindExcess { from, id, .. } if !self.role.is_member() => {
                self.io.fail((from, id), self.io.catching_up())
            }
            Input::FindExcess { from, id, color, upto, limit } => {
                let count = Count::new(upto, Goal::Excess(limit));
                self.reads().query((from, id), color, QueryKind::Stats(count), None, 0);
            }
            Input::Unavailable { fetch, why } => self.on_unavailable(fetch, why),
            Input::Damaged { damage, since } => self.repair().on_scrub_damaged(damage, since),
            Input::Tick => self.tick(),
        }
    }

    fn reads(&mut self) -> ReadHandler<'_> {
        ReadHandler { readers: &mut self.readers, state: &self.state, io: &mut self.io }
    }

    fn repair(&mut self) -> RepairHandler<'_> {
        let is_member = self.role.is_member();
        let is_led = self.is_led();
        let Self { repairs, readers, donor, exports, state, io, .. } = self;
        RepairHandler { repairs, readers, donor, exports, state, io, is_member, is_led }
    }

    fn on_request(&mut self, from: ConnId, request: Request) {
        if let Some(id) = request.awaited().filter(|_| !self.role.is_member()) {
            return self.io.fail((from, id), self.io.catching_up());
        }
        // The request passed the server's check before the color was forgotten, and would now find an empty color.
        if let Some((id, color)) = request.awaited().zip(request.color())
            && self.appenders.forgotten.contains(color)
        {
            return self.io.fail((from, id), Failure::deleted(color));
        }
        match request {
            Request::Append(request) => self.on_append(from, &request),
            Request::OpenSession { id, shard, .. } if shard != self.io.shard => {
                self.io.fail((from, id), Failure::NoSuchShard(shard));
            }
            Request::OpenSession { id, nonce, early, .. } => {
                self.appenders.openings.request((from, id), nonce, early, &self.state, &mut self.io);
            }
            Request::CloseSession { shard, session } => {
                if shard == self.io.shard {
                    self.state.sessions.request_close(session, &mut self.io);
                }
            }
            Request::Read { id, color, number, wait_micros } => {
                self.reads().query((from, id), color, QueryKind::Read(number), None, wait_micros);
            }
            Request::ReadNext { id, color, tag, from: first, wait_micros } => {
                self.reads().query((from, id), color, QueryKind::Next(first), tag, wait_micros);
            }
            Request::ReadPrev { id, color, tag, upto, wait_micros } => {
                self.reads().query((from, id), color, QueryKind::Prev(upto), tag, wait_micros);
            }
            Request::SeekTime { id, color, time, upto } => {
                let goal = time.map_or(Goal::Latest, Goal::FirstAt);
                self.reads().query((from, id), color, QueryKind::Stats(Count::new(upto, goal)), None, 0);
            }
            Request::ReleaseTags { id, color, tags, upto } => {
                self.releases.request((from, id), color, tags, upto, &mut self.io)
            }
            Request::TagSlot { id, color, tag } => {
                self.reads().query((from, id), color, QueryKind::TagSlot, Some(tag), 0)
            }
            Request::SpentTags { id, color } => self.reads().query((from, id), color, QueryKind::SpentTags, None, 0),
            Request::Remove { id, color, ranges } => self.removals.request((from, id), color, ranges, &mut self.io),
            Request::ProducerState { id, color, tag } => {
                self.reads().query((from, id), color, QueryKind::ProducerState, Some(tag), 0)
            }
            Request::Stable { id, color, .. } if color.is_wide() => self.refuse_unsupported((from, id)),
            Request::Stable { id, color, from: first, tag, wait_micros } => {
                let kind = QueryKind::Stable { from: first, waits: wait_micros > 0 };
                self.reads().query((from, id), color, kind, tag, wait_micros)
            }
            Request::RemovedExtents { id, color } => {
                self.reads().query((from, id), color, QueryKind::RemovedExtents, None, 0)
            }
            Request::Tail { id, color } => self.reads().query((from, id), color, QueryKind::Tail, None, 0),
            Request::Trim { id, color, upto } => self.reads().query((from, id), color, QueryKind::Trim(upto), None, 0),
            Request::Note { id, shard, note } => self.reads().note((from, id), shard, note),
            Request::Subscribe { id, color, tag, from: first, credit } => {
                self.reads().subscribe((from, id), color, tag, first, credit);
            }
            Request::Credit { id, bytes } => self.reads().feed_after((from, id), |it| it.add_credit(bytes)),
            Request::Unsubscribe { id } => self.readers.unsubscribe((from, id)),
            Request::PayloadFilter { subscription, tags, .. } => {
                if let Some(subscription) = self.readers.subscriptions.get_mut((from, subscription)) {
                    subscription.omitted_tags = tags;
                }
            }
            Request::Stats { id, color, upto } => {
                self.reads().query((from, id), color, QueryKind::Stats(Count::new(upto, Goal::Tally)), None, 0)
            }
            Request::Shard { id, request } if request.shard != self.io.shard => {
                self.io.fail((from, id), Failure::NoSuchShard(request.shard));
            }
            Request::Shard { id, request } => match request.ask {
                // A request from within the process has not passed the decoder, which makes the same check.
                Ask::Command(Command::Finish(finish)) if !finish.is_valid() => self.refuse_unsupported((from, id)),
                ask => self.exports.on_request((from, id), ask, &mut self.io),
            },
            Request::Bind { .. } => {}
            // The server answers these itself.
            Request::Lookup { id, .. }
            | Request::CreateColor { id, .. }
            | Request::Colors { id, .. }
            | Request::Status { id }
            | Request::Ping { id }
            | Request::Aux { id, .. }
            | Request::Quota { id, .. }
            | Request::Labels { id, .. }
            | Request::DeleteColor { id, .. }
            | Request::Locate { id, .. }
            | Request::Operation { id, .. }
            | Request::Access { id, .. }
            | Request::CheckExtensions { id }
            | Request::Unknown { id }
            | Request::Since { id, .. } => self.refuse_unsupported((from, id)),
        }
    }

    fn refuse_unsupported(&mut self, requester: (ConnId, RequestId)) {
        self.io.fail(requester, Failure::Unsupported("this request at a replica".into()));
    }

    fn on_append(&mut self, from: ConnId, request: &AppendRequest) {
        // A stopped replica reports its failure instead.
        let is_outside = self.is_learning() || !self.role.is_member() && !self.io.is_stopped();
        let may_lack_session = self.may_lack_session(request);
        let Self { appenders, puller, donor, state, io, .. } = self;
        // The leader would ignore its report. The client retries until this replica is a member.
        if is_outside {
            return appenders.refuse_early(from, request, io);
        }
        let staged_before = state.sessions.usage.tokens;
        match appenders.append(from, request, state, io) {
            Some(retries) => {
                if state.sessions.usage.tokens > staged_before {
                    puller.on_sent_by_client(io.now, request.session);
                }
                retries.to_read.iter().for_each(|token| donor.read_numbered(io.id, *token, state, io));
                puller.unblock(state, io);
                retries.answer(state, io);
            }
            None if may_lack_session => appenders.refuse_early(from, request, io),
            None => request.appends.iter().for_each(|it| io.refuse(from, it.token(), AppendRefusal::SessionExpired)),
        }
    }

    /// Whether a request's session may be open though it is unknown here. The store may have lost the end of its log in
    /// a restart, or the shard may have continued without notifying this replica.
    fn may_lack_session(&self, AppendRequest { shard, session, .. }: &AppendRequest) -> bool {
        let is_newer = (session.epoch, session.lsn) > (self.state.log.commit_epoch(), self.commit());
        !self.is_led() || is_newer && *shard == self.io.shard
    }

    fn on_peer(&mut self, peer: ReplicaId, message: PeerMessage) {
        let Self { role, state, puller, donor, io, .. } = self;
        donor.pin.on_message(peer, io.now);
        match message {
            PeerMessage::Pull { token } => donor.on_pull(peer, token, state, io),
            PeerMessage::Pulled(append) => {
                if !(self.appenders.forgotten.contains(append.color()) && puller.cancel_if_outdated(append.token())) {
                    puller.on_pulled(peer, append, &mut state.sessions, io);
                }
            }
            PeerMessage::Predecessor { token } => puller.on_predecessor(token, &state.sessions),
            PeerMessage::NotHere { token } => puller.on_not_here(peer, token, &state.sessions, io),
            PeerMessage::CopyFrom { copy, behind, runs } => {
                donor.snapshots.request(SnapshotRequest { peer, copy, min_commit: behind, runs });
                self.send_snapshots();
            }
            PeerMessage::CopyRead { copy, color, from, upto } => {
                donor.on_copy_read(CopyRequest { peer, copy, color, from, upto }, role.is_member(), state, io);
            }
            PeerMessage::CopyState { copy, same, upto, piece, whole } => {
                if let Role::Learner(learner) = role
                    && learner.expects(peer, copy)
                {
                    match learner.on_snapshot_chunk(upto, &piece, whole, io) {
                        Ok(Some(decoded)) => self.on_snapshot(peer, same, upto, decoded),
                        Ok(None) => {}
                        Err(error) => io.stop(format!("the state of replica {peer}: {error}")),
                    }
                }
            }
            PeerMessage::HasState { copy, commit } => donor.snapshots.on_has_state(peer, copy, commit),
            PeerMessage::NextState { copy } => donor.snapshots.on_next_state(peer, copy, io.now),
            PeerMessage::Copied { copy, color, records, covered, condition } => match CopyPurpose::of(copy) {
                CopyPurpose::Pull => match puller.on_copied((color, covered), records, condition, state, io) {
                    Ok(None) => {}
                    Ok(Some((token, slot))) => self.appenders.on_replaced(token, slot, &mut state.sessions, io),
                    Err(Unavailable) => self.on_pull_unavailable(peer),
                },
                CopyPurpose::CatchUp => self.step_learner(|learner, io| {
                    learner.expects(peer, copy).then(|| learner.on_copied(color, records, covered, io))?
                }),
                CopyPurpose::Repair => self.repair().on_copied(peer, copy, &records),
            },
            PeerMessage::Refill { copy, message } => self.on_refill(peer, copy, message),
            PeerMessage::CannotCopy { copy, damaged, .. } => match CopyPurpose::of(copy) {
                CopyPurpose::Repair => self.repair().on_refused(peer, copy, damaged),
                // The leader will see no progress.
                CopyPurpose::Pull | CopyPurpose::CatchUp => role.end_copy_if(|learner| learner.expects(peer, copy)),
            },
        }
    }

    fn on_fetched(&mut self, fetch: FetchId, result: Result<Records, Damage>) {
        if let Some(read) = self.readers.finish_fetch(fetch) {
            let (conn, _) = read.caller();
            self.repair().on_fetched(fetch, Read::Client(read), result);
            return self.reads().start_queued_reads(conn);
        }
        if self.exports.has_read(fetch) {
            if let Some((read, damage)) = self.exports.on_fetched(fetch, result, &mut self.io) {
                self.repair().on_read_damaged(damage, Some(Read::Snapshot(read)));
            }
            return;
        }
        let Some(result) = result.map(|records| self.donor.collect(fetch, records, &mut self.io)).transpose() else {
            return;
        };
        match (self.donor.finish_fetch(fetch), result) {
            (Some(PeerFetch::Copy(request)), result) => self.repair().on_fetched(fetch, Read::Peer(request), result),
            (Some(PeerFetch::Pull(request)), Ok(records)) => self.on_append_read(request, Some(records)),
            (Some(PeerFetch::Pull(request)), Err(damage)) => {
                // Nothing repairs a record that is gone, so a later read would fail too.
                let is_gone =
                    matches!(self.state.presence(damage.color, damage.number), Presence::Hole | Presence::Trimmed);
                self.on_append_read(request, is_gone.then(Records::new));
                self.repair().on_read_damaged(damage, None);
            }
            // An unreadable record is treated as missing and is written. If the store has its number, it keeps the old
            // record, which is repaired later.
            (None, result) => {
                self.step_learner(|learner, io| learner.on_fetched(fetch, &result.unwrap_or_default(), io))
            }
        }
    }

    fn on_append_read(&mut self, request: PullRequest, records: Option<Records>) {
        if request.peer == self.io.id {
            self.appenders.on_read_back(&request, records, &mut self.state, &mut self.io);
        } else {
            request.answer(records, &mut self.io);
        }
    }

    /// Fails a fetch, so that its requester retries here or elsewhere. No repair starts, and no peer is told that this
    /// copy is damaged.
    fn on_unavailable(&mut self, fetch: FetchId, why: String) {
        if let Some(read) = self.readers.finish_fetch(fetch) {
            self.reads().fail(&read, Failure::NotReady(why));
            return self.reads().start_queued_reads(read.caller().0);
        }
        if self.exports.has_read(fetch) {
            return self.exports.on_unavailable(fetch, why, &mut self.io);
        }
        match self.donor.finish_fetch(fetch) {
            Some(PeerFetch::Copy(request)) => request.refuse(why, false, &mut self.io),
            Some(PeerFetch::Pull(request)) => self.on_append_read(request, None),
            None => self.step_learner(|learner, io| learner.on_fetched(fetch, &Records::new(), io)),
        }
    }

    fn tick(&mut self) {
        self.io.writes.tick(self.io.now);
        self.repair().tick(None);
        self.reads().expire();
        self.exports.tick(&mut self.io);
        self.releases.expire(&mut self.io);
        self.removals.expire(&mut self.io);
        self.donor.snapshots.tick(self.journal.chunk_bytes(), &mut self.io);
        self.donor.pin.tick(self.io.now);
        self.puller.tick(&mut self.state, &mut self.io);
        self.step_learner(Learner::tick);
        self.tick_decisions();
    }

    /// Answers the clients that have waited too long for a decision or a note.
    fn tick_decisions(&mut self) {
        for color in self.state.undecided.tick(self.io.now) {
            self.wake(color);
        }
        self.readers.notes.expire(&mut self.io);
    }

    /// The time of the next [`Input::Tick`](crate::Input::Tick), unless another input changes it first.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let deadlines = [
            self.io.writes.next_deadline(),
            self.readers.next_deadline(),
            self.exports.next_deadline(),
            self.donor.snapshots.next_deadline(),
            self.donor.pin.next_deadline(),
            self.cleanup_at,
            self.rewrite_at,
            self.merge_at.map(|(at, _)| at),
            self.paging.next_deadline(),
            self.releases.next_deadline(),
            self.removals.next_deadline(),
            self.puller.next_deadline(),
            self.role.learner().and_then(Learner::next_deadline),
            self.repairs.next_deadline(),
            self.state.undecided.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// The member's positions and counters.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let State { log, sessions, colors, tags, .. } = &self.state;
        Summary {
            last: log.last().1,
            commit: log.commit(),
            view: log.view().map(|view| view.number).unwrap_or_default(),
            epoch: self.io.seal.leader().map(|leader| leader.epoch).unwrap_or_default(),
            sessions: sessions.open.len() as u64,
            colors: colors.states().len() as u64,
            staged: sessions.usage.tokens as u64,
            tags: tags.occupied_slots() as u64,
            stopped: self.io.stop_reason(),
        }
    }

    /// The newest view in its log, committed or not.
    #[must_use]
    pub fn view(&self) -> Option<&View> {
        self.state.log.newest_view()
    }

    /// The wanted colors with numbers in the log, committed or not. They are unordered and may repeat.
    pub fn numbered_colors(&self, is_wanted: impl Fn(Color) -> bool + Copy) -> impl Iterator<Item = Color> {
        // Omit colors that were only queried. For a wide color that cannot be determined.
        let numbered = self.state.colors.states().select(move |color, _| is_wanted(color)).filter(|(_, state)| {
            state.narrow().is_none_or(|narrow| !narrow.spans.is_empty() || narrow.settled.trim.is_some())
        });
        numbered
            .map(|(color, _)| color)
            .chain(self.state.log.uncommitted().flat_map(|entry| runs_of(entry)).map(|run| run.color))
            .filter(move |color| is_wanted(*color))
    }

    /// The latest epoch that a color has reached in its log, committed or not; `None` if it has no numbers there.
    #[must_use]
    pub fn latest_epoch(&self, color: Color) -> Option<Epoch> {
        let committed = self.last_number(color).map(|last| last.max(self.stable(color)));
        let uncommitted =
            self.state.log.uncommitted().flat_map(|entry| runs_of(entry)).filter(|run| run.color == color);
        uncommitted.map(|run| run.first).chain(committed).max().map(SeqNum::epoch)
    }

    /// The colors from `from` on that the replica has state for, ascending.
    pub fn colors_from(&self, from: Color) -> impl Iterator<Item = Color> {
        self.state.colors.states().iter_from(from).map(|(color, _)| color)
    }

    /// Whether the replica has state for `color`.
    #[must_use]
    pub fn knows(&self, color: Color) -> bool {
        self.state.colors.states().contains(color)
    }

    /// The committed phase of `color` on this shard.
    #[must_use]
    pub fn phase(&self, color: Color) -> Phase {
        self.state.phases.committed(color)
    }

    /// The id of the newest fetch, which distinguishes reads before a repair from reads after it.
    #[must_use]
    pub fn newest_fetch(&self) -> FetchId {
        self.io.newest_fetch()
    }

    /// The commit index: the last entry that this member knows to be committed.
    #[must_use]
    pub fn commit(&self) -> Lsn {
        self.state.log.commit()
    }

    /// Whether an entry of the current leader is known to be committed, and hence all recovered entries too. A
    /// restarted replica may lack the end of its log until the leader has accepted its report.
    #[must_use]
    pub fn is_led(&self) -> bool {
        let epoch = self.io.seal.leader().map(|leader| leader.epoch);
        self.follower.is_accepted && epoch == Some(self.state.log.commit_epoch())
    }

    /// Whether the replica serves no clients, because it knows of no view that includes it.
    #[must_use]
    pub fn is_outside(&self) -> bool {
        !self.role.is_member() || self.state.log.view().is_none()
    }

    /// Whether the replica is catching up from a donor.
    #[must_use]
    pub fn is_learning(&self) -> bool {
        self.role.learner().is_some()
    }

    /// Whether entries are blocked on missing records. If the store lacks space for them, a checkpoint may free some.
    #[must_use]
    pub fn is_waiting_for_records(&self) -> bool {
        self.puller.is_blocked()
    }

    /// Whether the staged appends are so near their limit that a record of the maximum size would be refused.
    #[must_use]
    pub fn is_at_staged_limit(&self) -> bool {
        let usage = &self.state.sessions.usage;
        usage.tokens >= self.appenders.max_staged_tokens()
            || usage.bytes > self.appenders.max_staged_bytes.saturating_sub(limits::MAX_RECORD_BYTES as u64)
    }

    /// Whether [`Input::CheckpointWanted`](crate::Input::CheckpointWanted) would write a checkpoint.
    #[must_use]
    pub fn may_write_checkpoint(&self) -> bool {
        // A learner may have only copied records, which no state covers yet.
        let has_state = if self.is_learning() { self.role.copied_upto().is_none() } else { self.commit() > Lsn(0) };
        has_state && !self.io.is_stopped()
    }

    /// Whether the checkpoint at `upto` ends a copy, so that the replica cannot do without it.
    #[must_use]
    pub fn ends_copy_at(&self, upto: Lsn) -> bool {
        self.role.copied_upto() == Some(upto)
    }

    /// Whether a checkpoint is written and not durable yet.
    #[must_use]
    pub fn is_writing_checkpoint(&self) -> bool {
        self.io.writes.has_checkpoint()
    }

    fn write_checkpoint(&mut self) {
        let checkpoint = self.journal.checkpoint(&mut self.state, &mut self.io);
        self.io.persist(checkpoint);
    }

    /// Whether the repair backlog is so large that scrubbing should pause.
    #[must_use]
    pub fn has_much_to_repair(&self) -> bool {
        self.repairs.is_busy()
    }

    /// The number of damaged ranges for which [`Output::Damaged`](crate::Output::Damaged) has not been emitted yet.
    #[must_use]
    pub fn untold_damage(&self) -> u64 {
        self.repairs.unreported() as u64
    }

    /// The first record that was found without an intact copy, and is not repaired or deleted yet.
    #[must_use]
    pub fn first_lost(&self) -> Option<(Color, SeqNum)> {
        self.repairs.first_lost(&self.state)
    }

    /// The replica's shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.io.shard
    }

    /// The nonce that a session was opened with, if it is open here.
    #[must_use]
    pub fn nonce_of(&self, session: flexlog_protocol::SessionId) -> Option<uuid::Uuid> {
        self.state.sessions.open.get(&session).map(|session| session.nonce)
    }

    /// Like [`Self::nonce_of`], also for a closed session that still answers retries.
    #[must_use]
    pub fn nonce_of_known(&self, session: flexlog_protocol::SessionId) -> Option<uuid::Uuid> {
        self.state.sessions.get(session).map(|session| session.nonce)
    }

    /// Whether this nonce names an open session.
    #[must_use]
    pub fn has_nonce(&self, nonce: uuid::Uuid) -> bool {
        self.state.sessions.by_nonce(nonce).is_some()
    }

    /// The number of open sessions whose nonces begin with these 64 bits.
    #[must_use]
    pub fn sessions_with_prefix(&self, prefix: u64) -> usize {
        self.state.sessions.count_with_prefix(prefix)
    }

    /// The nonces of all open sessions.
    pub fn nonces(&self) -> impl Iterator<Item = uuid::Uuid> {
        self.state.sessions.open.values().map(|session| session.nonce)
    }

    /// The stable mark of `color`: all numbers below it are settled here.
    #[must_use]
    pub fn stable(&self, color: Color) -> SeqNum {
        self.state.colors.stable(color)
    }

    /// The shard's time.
    #[must_use]
    pub fn clock(&self) -> ShardClock {
        self.state.clock
    }

    /// The stamps of the records of `color`. They mean nothing until the [clock](Self::clock) has a time.
    #[must_use]
    pub fn ages(&self, color: Color) -> Ages {
        self.state.colors.get(color).map(|known| known.ages()).unwrap_or_default()
    }

    /// The number that no reader of `color` passes here.
    #[must_use]
    pub fn readable_end(&self, color: Color) -> SeqNum {
        self.state.readable_end(color)
    }

    /// A number above all records of `color` here, committed or not.
    #[must_use]
    pub fn numbered_end(&self, color: Color) -> SeqNum {
        self.state.numbered_end(color)
    }

    /// An upper bound on the committed numbers of `color` in this shard, or `None` if there are none.
    #[must_use]
    pub fn last_number(&self, color: Color) -> Option<SeqNum> {
        self.state.colors.end(color)?.below()
    }

    /// The last untrimmed number up to `upto` that is not known to be a hole.
    #[must_use]
    pub fn last_record_upto(&self, color: Color, upto: SeqNum) -> Option<SeqNum> {
        let known = self.state.colors.get(color);
        known.as_deref().and_then(|state| state.narrow()).map_or(Some(upto), |state| state.prev_record(upto))
    }

    /// A warning, if the gaps between the records of compacted colors are near their limit.
    #[must_use]
    pub fn gap_warning(&self) -> Option<String> {
        let percent = self.state.colors.packed_percent_if_high()?;
        Some(format!(
            "the gaps in the compacted colors of shard {} take {percent} % of their limit, and compaction stops at \
             90 %: trim such a color, or move it to another shard",
            self.shard()
        ))
    }

    /// Whether compaction may remove these records. It leaves a tenth of the space for gaps to aborted transactions.
    #[must_use]
    pub fn has_space_to_compact(&self, color: Color, ranges: &[std::ops::Range<SeqNum>]) -> bool {
        self.state.colors.has_space_within(flexlog_protocol::holes::MAX_PACKED_BYTES / 10 * 9, color, ranges)
    }

    /// Whether a committed entry has made `number` a hole. That may be forgotten once it is trimmed.
    #[must_use]
    pub fn is_hole(&self, color: Color, number: SeqNum) -> bool {
        self.state.colors.is_hole(color, number)
    }

    /// The inclusive trim point of `color`.
    #[must_use]
    pub fn trim_point(&self, color: Color) -> Option<SeqNum> {
        self.state.colors.trim_point(color)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::{Incarnation, Position};

    const LEADER: Incarnation = Incarnation { position: Position(0), epoch: Epoch(1), uuid: uuid::Uuid::nil() };

    fn fresh() -> Replica {
        Replica::restore(ReplicaId(1), ShardId(1), Recovered::default()).unwrap().0
    }

    fn assert_caught(rule: &'static str, plant: impl FnOnce(&mut Replica)) {
        let mut replica = fresh();
        assert_eq!(replica.validate(), Ok(()));
        plant(&mut replica);
        assert_eq!(replica.validate(), Err(rule));
    }

    #[test]
    fn validation_detects_invalid_states() {
        assert_caught("commit <= persisted <= last", |it| it.state.log.mark_persisted(Lsn(1)));
        assert_caught("the leader has a report", |it| it.io.seal = Seal::Following(LEADER));
        assert_caught("the seal's epoch never decreases", |it| it.follower = Follower::new(Some(LEADER)));
        assert_caught("a learner has a leader", |it| {
            it.role = Role::Learner(Learner::start(ReplicaId(2), Lsn(1), &it.state.log, None, &mut it.io));
        });
        assert_caught("only a member has readers", |it| {
            it.reads().subscribe((ConnId(1), 1), Color(1), None, SeqNum::MIN, 1);
            it.role = Role::Outside;
        });
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "commit <= persisted <= last")]
    fn every_step_is_validated() {
        let mut replica = fresh();
        replica.state.log.mark_persisted(Lsn(1));
        replica.handle(Time(0), Input::Tick, &mut Vec::new());
    }
}
