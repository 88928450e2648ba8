//! A machine with one replica's medium on it: opening its store step by step, and the member that runs over it.
//!
//! The order of the steps is that of the embedded cluster, with the metadata between them; a crash may come after each, and
//! inside each where the medium is told to fail.

use std::sync::Arc;

use flexlog_engine::{SlowRead, StoreAt};
use flexlog_protocol::media::{Background, Recovered};
use flexlog_protocol::{ClusterId, Incarnation, ReplicaId, ShardId, StoreId};
use flexlog_replica::{Damage, Replica};
use flexlog_storage_pm::device::{Fences, SimDevice, SimMedia};
use flexlog_storage_pm::ssd::SimFolder;
use flexlog_storage_pm::{Advanced, Closed, Intended, Mark, Options, Owner};
use flexlog_tree_config::identity::{self, Opening};
use uuid::Uuid;

use crate::bug::Bug;
use crate::metadata::{Judge, Metadata};
use crate::rot::Found;
use crate::store::{Engine, Observed, Store};

pub(crate) const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0x5f10));
/// Events of a medium after which nothing is broken any more.
const NEVER: u64 = 1 << 60;
/// Segments that a medium has beyond the limit of its area.
const SPARE_SEGMENTS: u64 = 8;

pub(crate) fn replica_id(member: usize) -> ReplicaId {
    ReplicaId(member as u32 + 1)
}

/// Which replica this is.
pub(crate) fn member_of(id: ReplicaId) -> usize {
    id.0 as usize - 1
}

/// The process of a replica that runs.
pub(crate) struct Member {
    pub(crate) engine: Engine,
    /// Something happened since the engine was idle last.
    pub(crate) is_stirred: bool,
    /// What other threads have not done yet.
    pub(crate) job: Option<(StoreAt, Background)>,
    pub(crate) reads: Vec<SlowRead>,
    /// The newest incarnation that it was asked to seal to, and whether it has.
    pub(crate) sealing: Option<Incarnation>,
    pub(crate) follows: Option<Incarnation>,
    /// It was told to learn, and has a copy up to here: it serves nobody before a view that it is in has committed behind
    /// that.
    pub(crate) outside: Option<u64>,
    pub(crate) damage: Found,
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

    pub(crate) fn store(&self) -> &Store {
        &self.observed().store
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.engine.members()[0].failure().is_some()
    }

    /// How many writes the fence covers that is under way.
    pub(crate) fn fence(&self) -> Option<u64> {
        self.observed().fence.map(|_| self.observed().covered)
    }
}

/// A replica's process, by how far the opening of its store is.
pub(crate) enum Process {
    Closed,
    Found(Closed<SimDevice>),
    /// The metadata knows of the end of the last opening.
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

/// See the module.
pub(crate) struct Machine {
    pub(crate) member: usize,
    shard: ShardId,
    pub(crate) media: SimMedia,
    /// Where older records move to, if anywhere.
    pub(crate) ssd: Option<SimFolder>,
    pub(crate) process: Process,
    /// The medium will fail, and the power with it.
    pub(crate) armed: bool,
    /// It is not started before this event.
    pub(crate) down_until: u64,
    /// It stands still until this event.
    pub(crate) still_until: u64,
    /// How often the store was opened.
    pub(crate) opened: u64,
    /// A copy from an earlier opening: how often the store was opened then.
    pub(crate) image: Option<(u64, Media)>,
    /// The right media, while an older image is in their place.
    pub(crate) aside: Option<Media>,
    /// What the log lost, by its bytes of the area, for a store that refuses what is left.
    pub(crate) lost: Vec<(u64, Vec<u8>)>,
    fences: Fences,
    pub(crate) options: Options,
    /// The most bytes of appends that its member holds staged.
    pub(crate) staged_limit: u64,
}

impl Machine {
    pub(crate) fn new(member: usize, shard: ShardId, fences: Fences, options: Options, ssd: Option<SimFolder>) -> Self {
        let media = SimMedia::new(options.limit_bytes + SPARE_SEGMENTS * options.segment_bytes);
        media.set_fences(fences);
        Self {
            member,
            shard,
            media,
            ssd,
            process: Process::Closed,
            armed: false,
            down_until: 0,
            still_until: 0,
            opened: 0,
            image: None,
            aside: None,
            lost: Vec::new(),
            fences,
            options,
            staged_limit: u64::MAX,
        }
    }

    pub(crate) fn up(&self) -> Option<&Member> {
        if let Process::Up(member) = &self.process { Some(member) } else { None }
    }

    pub(crate) fn up_mut(&mut self) -> Option<&mut Member> {
        if let Process::Up(member) = &mut self.process { Some(member) } else { None }
    }

    /// The power is gone: any part of what was not fenced is lost.
    pub(crate) fn power_cut(&mut self, seed: u64) {
        self.process = Process::Closed;
        self.ssd = self.ssd.as_ref().map(|ssd| ssd.crash(seed));
        self.replace(self.media.crash(seed));
    }

    /// The power is gone: of the lines that were not fenced those stay whose bit is set.
    pub(crate) fn power_cut_but_for(&mut self, kept: u64) {
        self.process = Process::Closed;
        self.ssd = self.ssd.as_ref().map(SimFolder::copy);
        self.replace(self.media.crash_with(kept));
    }

    /// The process is killed, the machine goes on: what the store gave to its medium is there. Returns how many writes a
    /// fence covers that was under way.
    pub(crate) fn kill(&mut self) -> Option<u64> {
        let covered = self.up().filter(|member| !member.has_failed()).and_then(Member::fence);
        self.process = Process::Closed;
        // A fence that was under way goes on without the one who asked for it; what it does not cover is where it was.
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

    pub(crate) fn disarm(&mut self) {
        self.media.fail_fence(NEVER);
        self.media.fail_write(NEVER);
        if let Some(ssd) = &self.ssd {
            ssd.fail_append(0);
            ssd.fail_sync(0);
        }
        self.armed = false;
    }

    /// Puts an image from an earlier opening in the place of the medium, if there is one. The process must not run.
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

    /// Puts the right medium back. Returns whether it was away.
    pub(crate) fn swap_out_image(&mut self) -> bool {
        let Some((media, ssd)) = self.aside.take() else { return false };
        self.process = Process::Closed;
        self.media = media;
        self.ssd = ssd;
        true
    }

    /// Takes the next step of opening the store. `believing`: without a look at its identity. The last step returns it.
    pub(crate) fn open_step(
        &mut self,
        metadata: &mut Metadata,
        nonce: Uuid,
        believing: bool,
    ) -> Result<Option<(Store, Recovered)>, OpenFailure> {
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

    /// Starts the engine over the opened store.
    pub(crate) fn start(&mut self, store: Store, recovered: Recovered, bug: Option<Bug>) -> Result<(), String> {
        let (id, sealing) = (replica_id(self.member), recovered.fence);
        let mut store = Observed::new(store, bug);
        let replica =
            flexlog_engine::restore(id, self.shard, &mut store, recovered).map_err(|error| error.to_string())?;
        let replica = replica.opened(self.opened).with_staged_limit(self.staged_limit);
        let damage = store.store.damaged().into_iter().map(Damage::from).collect();
        let member = flexlog_engine::Member::new(id, replica, store, format!("store {}", self.member), self.opened);
        self.process = Process::Up(Box::new(Member {
            engine: Engine::new(vec![member.with_damage(damage)], None),
            is_stirred: true,
            job: None,
            reads: Vec::new(),
            sealing,
            follows: None,
            outside: None,
            damage: Found::default(),
            store_failure: None,
        }));
        Ok(())
    }
}
