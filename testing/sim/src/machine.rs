//! A machine with one replica's media: the steps of opening its store, and the member that runs on it.
//!
//! The steps are those of a server, with the metadata operations between them. A crash may follow each step, or
//! interrupt one if the medium has an injected fault.

use std::collections::BTreeSet;
use std::sync::Arc;

use flexlog_engine::{Message, PositionConfig, SlowRead, StoreAt};
use flexlog_protocol::media::{Background, Recovered};
use flexlog_protocol::peer::NodeMessage;
use flexlog_protocol::{ClusterId, Incarnation, Lsn, ReplicaId, ShardId, StoreId};
use flexlog_replica::{Damage, Input, Replica};
use flexlog_storage_pm::device::{Fences, SimDevice, SimMedia};
use flexlog_storage_pm::ssd::{Folder, SimFolder};
use flexlog_storage_pm::{Advanced, Closed, Intended, Mark, Options, Owner};
use flexlog_tree_config::identity::{self, Opening};
use uuid::Uuid;

use crate::bug::Bug;
use crate::commit_file::CommitFile;
use crate::invariants::restaged::Restaged;
use crate::jobs::RunningJobs;
use crate::metadata::{Judge, Metadata};
use crate::rot::Found;
use crate::store::{Engine, Observed, SimStore};

pub(crate) const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0x5f10));
/// A count of medium operations that no run reaches.
const NEVER: u64 = 1 << 60;
/// Segments that a medium has beyond the limit of its area.
const SPARE_SEGMENTS: u64 = 16;
/// A capacity that no run fills.
const LARGE_SSD_BYTES: u64 = 1 << 40;

pub(crate) fn replica_id(member: usize) -> ReplicaId {
    ReplicaId(member as u32 + 1)
}

/// The index of a replica.
pub(crate) fn member_of(id: ReplicaId) -> usize {
    id.0 as usize - 1
}

/// A running replica's process.
pub(crate) struct Member {
    pub(crate) engine: Engine,
    /// How many messages at the front of the engine's queue the invariants have seen, if it also has a position.
    pub(crate) inspected: usize,
    /// Whether anything happened since the engine was last idle.
    pub(crate) is_stirred: bool,
    /// Its commit, and the number of its checkpoints, when its removals were last checked.
    pub(crate) checked_removals: Option<(Lsn, usize)>,
    /// Pending work for other threads.
    pub(crate) job: Option<(StoreAt, Background)>,
    pub(crate) reads: Vec<SlowRead>,
    pub(crate) jobs: Option<RunningJobs>,
    /// The newest incarnation that asked it to seal, and the one that it has sealed to.
    pub(crate) sealing: Option<Incarnation>,
    pub(crate) follows: Option<Incarnation>,
    /// The last leader that has allowed it to report appends before they are durable.
    pub(crate) buffers_for: Option<Incarnation>,
    /// The end of its copy, if it was told to learn. It serves nobody until a view that contains it has committed after
    /// that.
    pub(crate) outside: Option<u64>,
    pub(crate) damage: Found,
    pub(crate) restaged: Restaged,
    /// The first error of its store after an injected fault: the only reason for which it may stop.
    pub(crate) store_failure: Option<String>,
}

impl Member {
    pub(crate) fn replica(&self) -> &Replica {
        self.engine.members()[0].replica()
    }

    pub(crate) fn observed(&self) -> &Observed {
        self.engine.members()[0].store()
    }

    pub(crate) fn observed_mut(&mut self) -> &mut Observed {
        self.engine.members_mut()[0].store_mut()
    }

    pub(crate) fn store(&self) -> &SimStore {
        &self.observed().store
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.engine.members()[0].failure().is_some()
    }

    /// Copies the messages between the member and the engine's own leader that were queued since the last call.
    pub(crate) fn take_local_messages(&mut self) -> Vec<NodeMessage> {
        let inspected = std::mem::replace(&mut self.inspected, self.engine.queued().len());
        let Some((own_leader, _)) = self.engine.holding() else { return Vec::new() };
        let id = self.engine.members()[0].id();
        let shard = self.replica().shard();
        let copy = |message: &Message| match message {
            Message::Member(_, Input::Leader(message)) if message.leader == own_leader => {
                Some(NodeMessage::ToMember { shard, to: id, message: message.clone() })
            }
            Message::Leader(_, flexlog_sequencer::Input::Member { from, message }) if *from == id => {
                Some(NodeMessage::ToLeader { shard, from: id, message: message.clone() })
            }
            _ => None,
        };
        self.engine.queued().iter().skip(inspected).filter_map(copy).collect()
    }

    /// The number of writes that the fence in flight covers.
    pub(crate) fn fence(&self) -> Option<u64> {
        self.observed().fence.map(|_| self.observed().covered)
    }
}

/// The stage that a replica's process has reached in opening its store.
pub(crate) enum Process {
    Closed,
    Found(Closed<SimDevice>),
    /// The metadata has recorded the completion of the previous opening.
    Told(Closed<SimDevice>),
    Intended(Intended<SimDevice>),
    Begun(Intended<SimDevice>),
    Advanced(Advanced<SimDevice>),
    Counted(Advanced<SimDevice>),
    Up(Box<Member>),
}

/// Why a step of an opening failed.
#[derive(Debug)]
pub(crate) enum OpenFailure {
    /// The store is not the replica's.
    Refused(String),
    Store(String),
}

/// The area's medium and the folder of SSD files.
pub(crate) type Media = (SimMedia, Option<SimFolder>);

/// The storage settings that all machines of a run share.
#[derive(Clone, Copy)]
pub(crate) struct Storage {
    pub(crate) fences: Fences,
    pub(crate) options: Options,
    pub(crate) has_ssd: bool,
    /// The capacity of the SSD in bytes, if it is limited.
    pub(crate) ssd_limit: Option<u64>,
    /// The most bytes of appends that a member holds staged.
    pub(crate) staged_limit: u64,
}

/// One replica's media, and the process that runs over them.
pub(crate) struct Machine {
    pub(crate) member: usize,
    /// The candidate for the shard's leaf that shares the replica's engine, as in `serve`.
    pub(crate) candidate: Option<usize>,
    shard: ShardId,
    pub(crate) media: SimMedia,
    /// The SSD that older records move to, if there is one.
    pub(crate) ssd: Option<SimFolder>,
    pub(crate) commit_file: CommitFile,
    pub(crate) process: Process,
    /// Whether the medium has an injected fault pending, which usually also cuts the power.
    pub(crate) armed: bool,
    /// The log entries after which a full disk is freed.
    entries_while_full: Option<u64>,
    /// It is not started before this event.
    pub(crate) down_until: u64,
    /// It is paused until this event.
    pub(crate) still_until: u64,
    /// How often the store was opened.
    pub(crate) opened: u64,
    /// A copy of the media from an earlier opening, and the open count at that time.
    pub(crate) image: Option<(u64, Media)>,
    /// The current media, while an older image replaces them.
    pub(crate) aside: Option<Media>,
    /// The bytes that the log lost, by offset. They are restored if the store refuses to open without them.
    pub(crate) lost: Vec<(u64, Vec<u8>)>,
    fences: Fences,
    pub(crate) options: Options,
    /// The most bytes of appends that its member holds staged.
    pub(crate) staged_limit: u64,
    /// Whether its process is of a version with the fast path.
    pub(crate) has_fast_path: bool,
}

impl Machine {
    pub(crate) fn new(member: usize, shard: ShardId, storage: Storage) -> Self {
        let Storage { fences, options, has_ssd, ssd_limit, staged_limit } = storage;
        let ssd = has_ssd.then(SimFolder::new);
        if let (Some(ssd), Some(limit)) = (&ssd, ssd_limit) {
            ssd.set_limit(limit);
        }
        let media = SimMedia::new(options.limit_bytes + SPARE_SEGMENTS * options.segment_bytes);
        media.set_fences(fences);
        Self {
            member,
            candidate: None,
            shard,
            media,
            ssd,
            commit_file: CommitFile::default(),
            process: Process::Closed,
            armed: false,
            entries_while_full: None,
            down_until: 0,
            still_until: 0,
            opened: 0,
            image: None,
            aside: None,
            lost: Vec::new(),
            fences,
            options,
            staged_limit,
            has_fast_path: false,
        }
    }

    pub(crate) fn up(&self) -> Option<&Member> {
        if let Process::Up(member) = &self.process { Some(member) } else { None }
    }

    pub(crate) fn up_mut(&mut self) -> Option<&mut Member> {
        if let Process::Up(member) = &mut self.process { Some(member) } else { None }
    }

    /// The names of its SSD files.
    pub(crate) fn ssd_files(&self) -> BTreeSet<String> {
        let names = self.ssd.iter().flat_map(|ssd| ssd.list().unwrap_or_default());
        names.filter(|name| name.ends_with(".ssd")).collect()
    }

    /// Cuts the power. Any subset of the unfenced writes is lost.
    pub(crate) fn power_cut(&mut self, seed: u64) {
        self.process = Process::Closed;
        self.ssd = self.ssd.as_ref().map(|ssd| ssd.crash(seed));
        self.commit_file.power_cut();
        self.replace(self.media.crash(seed));
    }

    /// Cuts the power. The unfenced cache lines whose bits are set in `kept` survive.
    pub(crate) fn power_cut_but_for(&mut self, kept: u64) {
        self.process = Process::Closed;
        self.ssd = self.ssd.as_ref().map(SimFolder::copy);
        self.replace(self.media.crash_with(kept));
    }

    /// Kills the process, so everything written to the medium survives. Returns the number of writes that a fence in
    /// flight covers.
    pub(crate) fn kill(&mut self) -> Option<u64> {
        let covered = self.up().filter(|member| !member.has_failed()).and_then(Member::fence);
        self.process = Process::Closed;
        // A fence in flight completes without its process. Later writes stay unfenced.
        self.media.finish_fence();
        if self.armed {
            self.ssd = self.ssd.as_ref().map(SimFolder::copy);
            self.replace(self.media.copy());
        }
        covered
    }

    fn replace(&mut self, media: SimMedia) {
        media.set_fences(self.fences);
        self.media = media;
        self.armed = false;
    }

    /// Takes all free space, as another program would. A store that does not exist yet can still be created.
    pub(crate) fn fill_disk(&mut self) {
        if self.opened == 0 {
            return;
        }
        self.media.set_limit(0);
        self.entries_while_full = Some(self.options.segment_bytes / 100);
        if let Some(ssd) = &self.ssd {
            ssd.set_limit(LARGE_SSD_BYTES);
            ssd.set_limit(ssd.room().map_or(0, |(free, capacity)| capacity - free));
        }
    }

    /// A store on a disk without a free byte has one segment for entries, and here that takes only about a hundred.
    pub(crate) fn on_entry(&mut self) {
        match &mut self.entries_while_full {
            Some(0) => self.free_disk(),
            Some(left) => *left -= 1,
            None => {}
        }
    }

    pub(crate) fn free_disk(&mut self) {
        self.entries_while_full = None;
        self.media.set_limit(self.options.limit_bytes + SPARE_SEGMENTS * self.options.segment_bytes);
        if let Some(ssd) = &self.ssd {
            ssd.set_limit(LARGE_SSD_BYTES);
        }
    }

    pub(crate) fn disarm(&mut self) {
        self.media.fail_fence(NEVER);
        self.media.fail_write(NEVER);
        if let Some(ssd) = &self.ssd {
            ssd.fail_append(0);
            ssd.fail_sync(0);
        }
        self.armed = false;
    }

    /// Replaces the media with an image from an earlier opening, if there is one. The process must not run.
    pub(crate) fn swap_in_image(&mut self) {
        if let (Some((opened, image)), None) = (&self.image, &self.aside)
            && *opened < self.opened
        {
            let (media, ssd) = (image.0.copy(), image.1.as_ref().map(SimFolder::copy));
            media.set_fences(self.fences);
            let right = std::mem::replace(&mut self.media, media);
            self.aside = Some((right, std::mem::replace(&mut self.ssd, ssd)));
        }
    }

    /// Discards the media for good. An image from an earlier opening takes their place if `is_older` and there is one;
    /// otherwise they are blank.
    pub(crate) fn lose_media(&mut self, is_older: bool, storage: Storage) {
        if is_older {
            self.swap_in_image();
        }
        if self.aside.take().is_none() {
            *self = Self { candidate: self.candidate, ..Self::new(self.member, self.shard, storage) };
        }
    }

    /// Restores the current media. Returns whether an image had replaced them.
    pub(crate) fn swap_out_image(&mut self) -> bool {
        let Some((media, ssd)) = self.aside.take() else { return false };
        self.process = Process::Closed;
        self.media = media;
        self.ssd = ssd;
        true
    }

    /// Takes the next step of opening the store; the last step returns it. `believing` skips the identity check.
    pub(crate) fn open_step(
        &mut self,
        metadata: &mut Metadata,
        nonce: Uuid,
        believing: bool,
    ) -> Result<Option<(SimStore, Recovered)>, OpenFailure> {
        let member = self.member;
        let store = |error: flexlog_storage_pm::OpenError| OpenFailure::Store(error.to_string());
        let mut tell = |judge: Judge, store, n, nonce| {
            if believing { Ok(()) } else { metadata.step(member, judge, Opening { store, n, nonce }) }
        };
        self.process = match std::mem::replace(&mut self.process, Process::Closed) {
            up @ Process::Up(_) => up,
            Process::Closed => {
                let owner = Owner { cluster: CLUSTER, replica: replica_id(member) };
                let what = format!("store {member}");
                let device = self.media.device();
                let closed = Closed::open(device, what, owner, StoreId(nonce), self.options).map_err(store)?;
                Process::Found(match &self.ssd {
                    Some(ssd) => closed.with_ssd(Arc::new(ssd.clone())),
                    None => closed,
                })
            }
            Process::Found(closed) => {
                if let Mark::Opened { n: n @ 1.., nonce: Some(nonce) } = closed.mark() {
                    tell(identity::finish, closed.identity().id, n - 1, nonce)?;
                }
                Process::Told(closed)
            }
            Process::Told(closed) => Process::Intended(closed.intend(nonce).map_err(store)?),
            Process::Intended(intended) => {
                tell(identity::begin, intended.identity().id, intended.identity().opened, intended.nonce())?;
                Process::Begun(intended)
            }
            Process::Begun(intended) => Process::Advanced(intended.advance().map_err(store)?),
            Process::Advanced(advanced) => {
                let identity = advanced.identity();
                tell(identity::finish, identity.id, identity.opened.saturating_sub(1), advanced.nonce())?;
                Process::Counted(advanced)
            }
            Process::Counted(advanced) => {
                if self.aside.is_some() && !believing {
                    return Err(OpenFailure::Store("an older image was taken for the replica's store".to_owned()));
                }
                let opened = advanced.identity().opened;
                let (store, recovered) = advanced.finish().map_err(store)?;
                self.opened = opened;
                if self.image.as_ref().is_none_or(|(n, _)| opened > n + 2) {
                    self.image = Some((opened, (self.media.copy(), self.ssd.as_ref().map(SimFolder::copy))));
                }
                return Ok(Some((store, recovered)));
            }
        };
        Ok(None)
    }

    /// Starts the engine over the opened store, as a candidate for `position` if there is one.
    pub(crate) fn start(
        &mut self,
        store: SimStore,
        mut recovered: Recovered,
        position: Option<PositionConfig>,
        bug: Option<Bug>,
    ) -> Result<(), String> {
        let (id, sealing) = (replica_id(self.member), recovered.fence);
        let mut store = Observed::new(store, &recovered, bug);
        // Only runs like `serve` have the file, so that the other runs cover replicas that have lost it.
        let (history, recorder) = position.is_some().then(|| self.commit_file.open()).unzip();
        let history = history.unwrap_or_default();
        history.restore_commit(&mut recovered);
        let replica =
            flexlog_engine::restore(id, self.shard, &mut store, recovered).map_err(|error| error.to_string())?;
        let mut replica = replica.with_history(&history).opened(self.opened).with_staged_limit(self.staged_limit);
        if self.has_fast_path {
            replica = replica.with_fast_path(self.options.segment_bytes);
        }
        let damage = store.store.damaged().into_iter().map(Damage::from).collect();
        let mut member = flexlog_engine::Member::new(id, replica, store, format!("store {}", self.member), self.opened);
        member.enable_tag_journal(crate::store::JOURNAL_CHUNK_BYTES);
        let engine = Engine::new(vec![member.with_damage(damage).with_recorder(recorder)], position);
        self.process = Process::Up(Box::new(Member {
            engine: if self.has_fast_path { engine.with_fast_path() } else { engine },
            jobs: None,
            inspected: 0,
            is_stirred: true,
            checked_removals: None,
            job: None,
            reads: Vec::new(),
            sealing,
            follows: None,
            buffers_for: None,
            outside: None,
            damage: Found::default(),
            restaged: Restaged::default(),
            store_failure: None,
        }));
        Ok(())
    }
}
