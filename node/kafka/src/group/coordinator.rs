//! The groups that this gateway coordinates: who may use them, their timers, and the storing of their changes.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_client::Client;
use flexlog_service::share::{Reservation, Share};
use futures::{StreamExt as _, stream};
use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::expiry;
use super::rebalance::Group;
use super::state::{Change, StoredGroup, Version};
use super::store::{Store, unix_secs};
use crate::error::{Code, Result};
use crate::gateway::Gateway;
use crate::session::Session;
use crate::{Principal, Right, internal};

const MAX_NAME_BYTES: usize = 255;
const TICK: Duration = Duration::from_millis(100);
const MAINTAIN_EVERY: Duration = Duration::from_secs(5);
/// How often the offsets of idle groups are compared with their partitions.
const EXPIRE_EVERY: Duration = Duration::from_secs(3600);
/// The most groups that maintenance changes at once.
const CHANGES_AT_ONCE: usize = 16;

/// What a request does with a group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Describe,
    Use,
}

impl Access {
    /// A principal has the groups that it was the first to use, and those whose names it could read as colors.
    fn is_granted(self, principal: &dyn Principal, name: &str, owner: &str) -> bool {
        let right = if self == Self::Use { Right::Read } else { Right::Describe };
        let is_own = owner.is_empty() || owner == principal.name();
        principal.may(right, Some(name)) || is_own && principal.may(Right::Read, None)
    }
}

/// The coordinator's copy of a group.
pub(crate) struct Live {
    name: String,
    owner: RefCell<String>,
    group: RefCell<Group>,
    /// The stored membership that it was loaded from, and the last that it wrote.
    loaded: Version,
    written: Cell<Version>,
    is_abandoned: Cell<bool>,
    /// Held during a write, so that writes do not race with each other, and keep their order.
    writing: Mutex<()>,
    memory: RefCell<Option<(Share, Option<Reservation>)>>,
}

impl Live {
    fn load(name: &str, stored: Option<&StoredGroup>) -> Self {
        let membership = stored.map(|group| group.membership.clone()).unwrap_or_default();
        Self {
            name: name.to_owned(),
            owner: stored.map(|group| group.owner.clone()).unwrap_or_default().into(),
            group: Group::restore(membership, Instant::now()).into(),
            loaded: stored.map(|group| group.version).unwrap_or_default(),
            written: Cell::new((uuid::Uuid::new_v4().as_u64_pair().1 as i64, 0)),
            is_abandoned: Cell::new(false),
            writing: Mutex::default(),
            memory: RefCell::default(),
        }
    }

    /// False once another coordinator has stored a membership.
    fn is_current(&self, stored: Option<&StoredGroup>) -> bool {
        let version = stored.map(|group| group.version).unwrap_or_default();
        !self.is_abandoned.get() && (version == self.loaded || version.0 == self.written.get().0)
    }

    fn abandon(&self) {
        self.is_abandoned.set(true);
        self.group.borrow_mut().abandon();
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn exists(&self, gateway: &Gateway) -> bool {
        !self.group.borrow().is_empty() || gateway.groups.store.state().get(&self.name).is_some()
    }

    pub fn is_usable_by(&self, session: &Session) -> bool {
        session.principal().is_none_or(|it| Access::Use.is_granted(&*it, &self.name, &self.owner.borrow()))
    }

    pub fn inspect<T>(&self, inspect: impl FnOnce(&Group) -> T) -> T {
        inspect(&self.group.borrow())
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut Group) -> Result<T>) -> Result<T> {
        if self.is_abandoned.get() { Err(Code::NOT_COORDINATOR.into()) } else { change(&mut self.group.borrow_mut()) }
    }

    /// Applies the timeouts that have passed.
    pub fn expire(&self, now: Instant) {
        for member in self.group.borrow_mut().tick(now) {
            tracing::info!(group = self.name, member, "a member has timed out, and its group rebalances");
        }
    }

    /// Makes room for `bytes` more. The group counts against the principal that first needs any.
    pub fn reserve(&self, session: &Session, bytes: usize) -> Result<()> {
        let own = session.caller()?.shares.members.clone();
        let mut memory = self.memory.borrow_mut();
        let (share, reserved) = memory.get_or_insert((own, None));
        let total = self.group.borrow().bytes() + bytes;
        reserved.iter_mut().for_each(|reserved| reserved.shrink_to(total));
        share.grow(reserved, total).map_err(|exhausted| Code::GROUP_MAX_SIZE_REACHED.because(exhausted))
    }

    async fn write_in_turn(&self, gateway: &Gateway, change: impl Fn() -> Result<Change>) -> Result<()> {
        let owner = self.owner.borrow().clone();
        let decide = |stored: Option<&StoredGroup>| match self.is_current(stored) {
            true => change().map(Some),
            false => Err(Code::NOT_COORDINATOR.into()),
        };
        gateway.groups.store.change(&self.name, &owner, decide).await
    }

    /// Stores a change, unless another coordinator has rebalanced the group.
    pub async fn write(&self, gateway: &Gateway, change: impl Fn() -> Result<Change>) -> Result<()> {
        let _turn = self.writing.lock().await;
        self.write_in_turn(gateway, change).await
    }

    /// Stores the membership if it has changed. That continues if the caller is cancelled.
    pub async fn save(self: &Rc<Self>, gateway: &Rc<Gateway>) -> Result<()> {
        if !self.group.borrow().has_unsaved() {
            return Ok(());
        }
        spawn_local(Rc::clone(self).save_now(Rc::clone(gateway))).await.unwrap_or(Err(Code::NOT_COORDINATOR.into()))
    }

    async fn save_now(self: Rc<Self>, gateway: Rc<Gateway>) -> Result<()> {
        let _turn = self.writing.lock().await;
        let Some(membership) = self.change(|group| Ok(group.take_unsaved()))? else { return Ok(()) };
        let (writer, count) = self.written.get();
        self.written.set((writer, count + 1));
        let change = || Ok(Change::Members(self.written.get(), membership.clone()));
        let saved = self.write_in_turn(&gateway, change).await;
        match saved {
            Ok(()) => self.group.borrow_mut().saved(membership.generation, Instant::now()),
            // The next request loads what is stored.
            Err(_) => self.abandon(),
        }
        saved
    }
}

/// A group in a list.
pub(crate) struct Listed {
    pub name: String,
    pub protocol_type: String,
    pub state: &'static str,
}

pub(crate) struct Coordinator {
    pub store: Store,
    live: RefCell<HashMap<String, Rc<Live>>>,
    has_live: Notify,
}

impl Coordinator {
    pub fn new(client: Client) -> Self {
        Self { store: Store::new(client), live: RefCell::default(), has_live: Notify::new() }
    }

    /// The copy of a group, if there is one and it is still current.
    fn current(&self, name: &str) -> Option<Rc<Live>> {
        let live = Rc::clone(self.live.borrow().get(name)?);
        if !live.is_current(self.store.state().get(name)) && (self.store.is_loaded() || live.is_abandoned.get()) {
            self.live.borrow_mut().remove(name)?.abandon();
            return None;
        }
        Some(live)
    }

    /// The copy of a group. The store must have caught up.
    fn load(&self, name: &str) -> Rc<Live> {
        self.current(name).unwrap_or_else(|| {
            let live = Rc::new(Live::load(name, self.store.state().get(name)));
            self.live.borrow_mut().insert(name.to_owned(), Rc::clone(&live));
            self.has_live.notify_one();
            live
        })
    }

    pub async fn run(gateway: &Rc<Gateway>) -> ! {
        let groups = &gateway.groups;
        let tick = async {
            loop {
                if groups.live.borrow().is_empty() {
                    groups.has_live.notified().await;
                }
                sleep(TICK).await;
                groups.tick(gateway);
            }
        };
        let maintain = async {
            let mut trimmed = None;
            loop {
                sleep(MAINTAIN_EVERY).await;
                groups.maintain(gateway).await;
                let upto = groups.store.last_unneeded().filter(|_| gateway.coordinated()(internal::GROUPS));
                if let Some(upto) = upto.filter(|_| upto > trimmed)
                    && groups.store.trim(upto).await.is_ok()
                {
                    trimmed = Some(upto);
                }
            }
        };
        let expire = async {
            groups.store.wait_until(|_| true).await;
            sleep(MAINTAIN_EVERY).await;
            loop {
                groups.delete_spent(gateway).await;
                sleep(EXPIRE_EVERY).await;
            }
        };
        tokio::select! {
            never = groups.store.run() => never,
            never = expire => never,
            never = tick => never,
            never = maintain => never,
        }
    }

    fn tick(&self, gateway: &Rc<Gateway>) {
        let (now, is_coordinated) = (Instant::now(), gateway.coordinated());
        self.live.borrow_mut().retain(|name, live| {
            if !is_coordinated(name) || live.is_abandoned.get() {
                live.abandon();
                return false;
            }
            live.expire(now);
            let group = live.group.borrow();
            let is_unused = Rc::strong_count(live) == 1;
            if group.has_unsaved() && live.writing.try_lock().is_ok() {
                spawn_local(Rc::clone(live).save_now(Rc::clone(gateway)));
            }
            !(is_unused && group.is_idle())
        });
    }

    /// Loads the groups whose members may all be gone, deletes unused groups, and copies old ones forward.
    async fn maintain(&self, gateway: &Gateway) {
        let (now, is_coordinated) = (unix_secs(), gateway.coordinated());
        let evicted = HashSet::<String>::from_iter(expiry::evicted(&self.store.state(), now));
        let is_due = |name: &str, group: &StoredGroup| {
            expiry::is_idle(group, now) && (group.offsets.is_empty() || evicted.contains(name))
        };
        let needs_work = |name: &str, group: &StoredGroup| {
            let is_orphaned = !group.membership.members.is_empty() && !self.live.borrow().contains_key(name);
            (is_orphaned || is_due(name, group) || self.store.needs_copy(group.base_bytes)) && is_coordinated(name)
        };
        let names = self.store.names(needs_work);
        if names.is_empty() || self.store.catch_up().await.is_err() {
            return;
        }
        let work = async |name: String| {
            if self.store.state().get(&name).is_some_and(|group| is_due(&name, group)) {
                if self.delete_idle(&name, now).await && evicted.contains(&name) {
                    tracing::warn!(group = name, "the consumer groups are at their size limit: an idle one is deleted");
                }
                return;
            }
            let live = self.load(&name);
            let _turn = live.writing.lock().await;
            if self.store.state().get(&name).is_some_and(|group| self.store.needs_copy(group.base_bytes)) {
                // A failure is met again in the next round.
                let _ = self.store.copy_forward(&name).await;
            }
        };
        stream::iter(names).for_each_concurrent(CHANGES_AT_ONCE, work).await;
    }

    /// Deletes the idle groups whose records are gone.
    async fn delete_spent(&self, gateway: &Gateway) {
        let (now, is_coordinated) = (unix_secs(), gateway.coordinated());
        for name in self.store.names(|name, group| expiry::is_idle(group, now) && is_coordinated(name)) {
            if expiry::has_only_spent_offsets(gateway, &name).await && self.store.catch_up().await.is_ok() {
                self.delete_idle(&name, now).await;
            }
        }
    }

    /// Deletes a group unless it is in use again, and returns whether it is gone. The store must have caught up.
    async fn delete_idle(&self, name: &str, now: i64) -> bool {
        let live = self.load(name);
        let _turn = live.writing.lock().await;
        let is_due = |stored: &&StoredGroup| expiry::is_idle(stored, now) && live.inspect(Group::is_idle);
        let deleted = self.store.change(name, "", |stored| Ok(stored.filter(is_due).map(|_| Change::Delete))).await;
        let is_gone = deleted.is_ok() && self.store.state().get(name).is_none();
        if is_gone {
            tracing::info!(group = name, "a consumer group is deleted, as it has had no members for long");
        }
        is_gone
    }
}

impl Session {
    /// Checks a group's name, and the right to a group of this owner.
    fn check_group(&self, name: &str, access: Access, owner: &str, audits_success: bool) -> Result<()> {
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
            return Err(Code::INVALID_GROUP_ID.because(format_args!("give a group.id of 1 to {MAX_NAME_BYTES} bytes")));
        }
        let Some(principal) = self.principal() else { return Ok(()) };
        let is_allowed = access.is_granted(&*principal, name, owner);
        if audits_success || !is_allowed {
            principal.audit(self.peer.ip(), "kafka-group", Some(name), is_allowed);
        }
        let refusal = || Code::GROUP_AUTHORIZATION_FAILED.because(principal.refusal(Right::Read, name));
        if is_allowed { Ok(()) } else { Err(refusal()) }
    }

    /// Checks the right to use a group, as far as a gateway can that does not coordinate it.
    pub fn authorize_group(&self, name: &str) -> Result<()> {
        let state = self.gateway.groups.store.state();
        self.check_group(name, Access::Use, state.get(name).map_or("", |group| &group.owner), false)
    }

    /// The coordinator's copy of a group, which is empty if the group does not exist.
    pub async fn group(&self, name: &str, access: Access) -> Result<Rc<Live>> {
        // A caller without roles must not cause reads of the log.
        self.check_group(name, access, "", false)?;
        if !self.gateway.coordinated()(name) {
            return Err(Code::NOT_COORDINATOR.into());
        }
        let groups = &self.gateway.groups;
        let live = match groups.current(name) {
            Some(live) => live,
            None => groups.store.catch_up().await.map(|()| groups.load(name))?,
        };
        let mut owner = live.owner.borrow_mut();
        self.check_group(name, access, &owner, true)?;
        if let Some(principal) = self.principal().filter(|_| access == Access::Use && owner.is_empty()) {
            principal.name().clone_into(&mut owner);
        }
        drop(owner);
        Ok(live)
    }

    /// A group without its expired members.
    pub async fn existing_group(&self, name: &str) -> Result<Rc<Live>> {
        let live = self.group(name, Access::Use).await?;
        live.expire(Instant::now());
        // A membership that is stored after a deletion would bring the group back.
        live.save(&self.gateway).await?;
        if live.exists(&self.gateway) { Ok(live) } else { Err(Code::GROUP_ID_NOT_FOUND.into()) }
    }

    /// The groups that this gateway coordinates and the caller may describe.
    pub async fn groups(&self) -> Result<Vec<Listed>> {
        let groups = &self.gateway.groups;
        groups.store.catch_up().await?;
        let (principal, is_coordinated) = (self.principal(), self.gateway.coordinated());
        let is_shown = |name: &str, owner: &str| {
            is_coordinated(name) && principal.as_ref().is_none_or(|it| Access::Describe.is_granted(&**it, name, owner))
        };
        let live = groups.live.borrow();
        let mut listed = Vec::new();
        for (name, live) in live.iter().filter(|(_, live)| live.exists(&self.gateway)) {
            live.expire(Instant::now());
            let (protocol_type, state) = live.inspect(|group| (group.protocol_type().to_owned(), group.state_name()));
            listed.extend(is_shown(name, &live.owner.borrow()).then(|| Listed {
                name: name.clone(),
                protocol_type,
                state,
            }));
        }
        for (name, group) in groups.store.state().groups().filter(|(name, _)| !live.contains_key(*name)) {
            let state = if group.membership.members.is_empty() { "Empty" } else { "Stable" };
            let protocol_type = group.membership.protocol_type.clone();
            listed.extend(is_shown(name, &group.owner).then(|| Listed { name: name.clone(), protocol_type, state }));
        }
        Ok(listed)
    }
}
