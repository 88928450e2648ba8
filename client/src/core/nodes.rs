//! Routing: the known nodes, which of them need a connection, and where each request goes.
//!
//! Nodes are numbered in order of discovery. The user's addresses come first and are the *seed nodes*, which answer
//! cluster-wide requests. A shard's members are known from the last lookup of one of its colors. A [`Route`] lists
//! interchangeable nodes, and stays with one until it is unreachable or not ready. The caller owns the connections and
//! reports their state.
//!
//! A cluster of one process has all its shards at one address, each on a thread of its own. Each shard but the first
//! may count as a node of its own at that address, so that it has its own connection.

use flexlog_protocol::backoff::Backoff;
use rustc_hash::FxHashMap;
use uuid::Uuid;

use flexlog_protocol::api::ShardInfo;
use flexlog_protocol::{ReplicaId, ShardId, Time, View, ViewNumber, address};

/// A node's index in order of discovery. 0 is the user's first address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeId(pub u32);

impl NodeId {
    /// The first seed node.
    pub const HOME: Self = Self(0);
}

/// Where a request goes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum To {
    /// A seed node, or any other node if all seeds are unreachable.
    Home,
    /// A node with a member of this shard.
    Shard(ShardId),
}

/// The shard that a cluster of one process serves on the thread that accepts connections.
const FIRST_SHARD: ShardId = ShardId(1);
/// Idle time after which a connection is closed, in microseconds.
const IDLE_MICROS: u64 = 60_000_000;
/// The minimum interval between lookups of a shard, and their timeout, in microseconds.
pub(super) const LOOKUP_AGAIN_MICROS: u64 = 2_000_000;
/// The first interval after a lookup that returned an outdated view, in microseconds. It doubles with each try.
const OUTDATED_RETRY_MICROS: u64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Link {
    /// No connection attempt has finished yet.
    #[default]
    Unknown,
    Up,
    Unreachable,
}

#[derive(Clone, Debug, Default)]
struct Node {
    address: String,
    link: Link,
    wanted: bool,
    /// May have something to send.
    woken: bool,
    /// Has had something to send since the last check for idle connections.
    was_used: bool,
    /// When it was last in use.
    needed: Time,
    /// The shard that its connections are bound to, where its address has several.
    shard: Option<ShardId>,
    /// Whether the current connection is bound.
    is_bound: bool,
    /// Whether to connect now, without waiting for the backoff.
    redial: bool,
    /// It is connected, but has not answered a ping in time.
    is_doubted: bool,
}

/// The nodes that are known.
#[derive(Clone, Debug)]
pub(super) struct Nodes {
    list: Vec<Node>,
    by_address: FxHashMap<String, NodeId>,
    /// Whether the set of wanted nodes has changed.
    changed: bool,
    /// Whether some node has `redial` set.
    has_redials: bool,
}

impl Nodes {
    fn id_of(&mut self, address: &str) -> NodeId {
        if let Some(id) = self.by_address.get(address) {
            return *id;
        }
        let id = NodeId(self.list.len() as u32);
        self.list.push(Node { address: address.to_owned(), ..Node::default() });
        self.by_address.insert(address.to_owned(), id);
        id
    }

    /// The node of a shard that is in the process of `from`.
    fn of_shard(&mut self, from: NodeId, shard: ShardId) -> NodeId {
        let Some(address) = self.address(from).map(str::to_owned) else { return from };
        let first = self.id_of(&address);
        if shard <= FIRST_SHARD {
            return first;
        }
        self.list[first.0 as usize].shard = Some(FIRST_SHARD);
        let known = self.list.iter().position(|node| node.shard == Some(shard) && node.address == address);
        NodeId(known.unwrap_or_else(|| {
            self.list.push(Node { address, shard: Some(shard), ..Node::default() });
            self.list.len() - 1
        }) as u32)
    }

    /// The shard that the connection to a node is to be bound to, before anything else is sent. Once for each
    /// connection.
    pub(super) fn take_binding(&mut self, node: NodeId) -> Option<ShardId> {
        let node = self.list.get_mut(node.0 as usize)?;
        node.shard.filter(|_| !std::mem::replace(&mut node.is_bound, true))
    }

    fn link(&self, node: NodeId) -> Link {
        self.list.get(node.0 as usize).map_or(Link::Unknown, |node| node.link)
    }

    pub(super) fn address(&self, node: NodeId) -> Option<&str> {
        self.list.get(node.0 as usize).map(|node| &*node.address)
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.link(node) == Link::Up
    }

    /// The connected nodes.
    pub(super) fn up(&self) -> impl Iterator<Item = NodeId> {
        (0..self.list.len() as u32).map(NodeId).filter(|node| self.is_up(*node))
    }

    fn is_unreachable(&self, node: NodeId) -> bool {
        self.link(node) == Link::Unreachable
    }

    /// Returns whether that is new.
    pub(super) fn doubt(&mut self, node: NodeId) -> bool {
        self.list.get_mut(node.0 as usize).is_some_and(|node| !std::mem::replace(&mut node.is_doubted, true))
    }

    pub(super) fn heard(&mut self, node: NodeId) {
        if let Some(node) = self.list.get_mut(node.0 as usize) {
            node.is_doubted = false;
        }
    }

    fn is_doubted(&self, node: NodeId) -> bool {
        self.list.get(node.0 as usize).is_some_and(|node| node.is_doubted)
    }

    /// Whether the last attempt has failed for every node that is needed.
    pub(super) fn are_all_unreachable(&self) -> bool {
        self.wanted().all(|(node, _)| self.is_unreachable(node))
    }

    /// Requests a connection to a node, and marks it as having something to send.
    pub(super) fn wake(&mut self, node: NodeId) {
        if let Some(node) = self.list.get_mut(node.0 as usize) {
            node.woken = true;
            node.was_used = true;
            self.changed |= !node.wanted;
            node.wanted = true;
        }
    }

    fn set(&mut self, node: NodeId, link: Link) {
        if let Some(node) = self.list.get_mut(node.0 as usize) {
            node.link = link;
            node.is_bound = false;
            node.is_doubted = false;
            node.woken = true;
        }
    }

    pub(super) fn take_woken(&mut self, into: &mut Vec<NodeId>) {
        for (id, node) in self.list.iter_mut().enumerate() {
            if std::mem::take(&mut node.woken) {
                into.push(NodeId(id as u32));
            }
        }
    }

    /// Ends the backoff of an unreachable node.
    fn redial(&mut self, node: NodeId) {
        if let Some(node) = self.list.get_mut(node.0 as usize).filter(|node| node.link == Link::Unreachable) {
            node.redial = true;
            self.has_redials = true;
        }
    }

    pub(super) fn take_redials(&mut self) -> Vec<NodeId> {
        if !std::mem::take(&mut self.has_redials) {
            return Vec::new();
        }
        let nodes = (0..).map(NodeId).zip(&mut self.list);
        nodes.filter_map(|(id, node)| std::mem::take(&mut node.redial).then_some(id)).collect()
    }

    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    pub(super) fn wanted(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let wanted = self.list.iter().enumerate().filter(|(_, node)| node.wanted);
        wanted.map(|(id, node)| (NodeId(id as u32), node.address.as_str()))
    }
}

/// Interchangeable nodes, and the index of the current one.
#[derive(Debug, Clone)]
struct Route {
    nodes: Vec<NodeId>,
    at: usize,
}

impl Route {
    fn new(nodes: Vec<NodeId>, start: usize) -> Self {
        let at = start % nodes.len().max(1);
        Self { nodes, at }
    }

    /// The current node, or the next better one if it is unreachable or doubted.
    fn pick(&mut self, nodes: &Nodes) -> NodeId {
        let count = self.nodes.len();
        let reachable =
            || (0..count).map(|step| (self.at + step) % count).filter(|at| !nodes.is_unreachable(self.nodes[*at]));
        let there = reachable().find(|at| !nodes.is_doubted(self.nodes[*at])).or_else(|| reachable().next());
        self.at = there.unwrap_or(self.at);
        self.nodes.get(self.at).copied().unwrap_or(NodeId::HOME)
    }

    /// `node` has failed a request: the next one is asked, unless the route has moved on already.
    fn move_on(&mut self, node: NodeId) {
        if self.nodes.get(self.at) == Some(&node) {
            self.at = (self.at + 1) % self.nodes.len();
        }
    }
}

/// Members of a shard that are on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lane {
    pub node: NodeId,
    pub members: Vec<ReplicaId>,
}

/// A shard's view and the nodes of its members.
#[derive(Clone, Debug)]
pub(super) struct Location {
    pub view: View,
    /// One for each node.
    pub lanes: Vec<Lane>,
    route: Route,
    /// The name of one of its colors, for lookups; empty if none is known.
    name: String,
    /// Whether its members have their own addresses, which may change. Not so in a single-process cluster.
    moves: bool,
    /// The newest view that a member has reported.
    heard: ViewNumber,
    /// Whether a failure since the last lookup suggests that this is stale.
    suspect: bool,
    looked_up: Option<Time>,
    /// The number of lookups without a recent enough answer.
    tries: u32,
    /// Whether the last lookup was answered, with an older view than a member has reported.
    is_outdated: bool,
    /// The member in the client's own process, or the last that was there.
    local: Option<NodeId>,
    /// Whether reads return to that member once a lookup shows that it is in the view.
    is_returning: bool,
}

impl Location {
    fn reads_locally(&self) -> bool {
        self.route.nodes.get(self.route.at).is_some_and(|node| Some(*node) == self.local)
    }

    fn is_stale(&self) -> bool {
        self.suspect || self.heard > self.view.number
    }

    /// When the next lookup is due, if it is stale.
    fn next_lookup(&self) -> Time {
        // A node learns of a view only moments after its members, and appends wait for a member that is unknown.
        let backoff = Backoff::from_micros(OUTDATED_RETRY_MICROS, LOOKUP_AGAIN_MICROS);
        let interval = if self.is_outdated { backoff.micros(self.tries) } else { LOOKUP_AGAIN_MICROS };
        self.looked_up.map_or(Time::default(), |at| at.after(interval))
    }
}

/// The nodes, and the routes to them.
#[derive(Clone, Debug)]
pub(super) struct Routing {
    pub nodes: Nodes,
    /// Whether the shards of one process are nodes of their own.
    pub splits_shards: bool,
    /// The addresses of the client's own process, whose members it prefers for reads.
    pub local_addresses: Vec<String>,
    seed_nodes: Route,
    locations: FxHashMap<ShardId, Location>,
    /// Shards that have left the cluster. Their locations stay, for the logs that still name them.
    removed: Vec<ShardId>,
    /// Whether some location may be stale.
    stale: bool,
    /// A random offset into each shard's members, which spreads clients over them.
    spread: usize,
    sweep: Time,
}

impl Routing {
    /// `seed_nodes` are the addresses that the user gave, at least one.
    pub(super) fn new(seed: Uuid, seed_nodes: &[String]) -> Self {
        let mut nodes = Nodes { list: Vec::new(), by_address: FxHashMap::default(), changed: true, has_redials: false };
        let mut ids: Vec<_> = seed_nodes.iter().map(|address| nodes.id_of(address)).collect();
        ids.sort_unstable();
        ids.dedup();
        if let Some(first) = nodes.list.first_mut() {
            first.wanted = true;
        }
        Self {
            nodes,
            splits_shards: false,
            local_addresses: Vec::new(),
            seed_nodes: Route::new(ids, 0),
            locations: FxHashMap::default(),
            removed: Vec::new(),
            stale: false,
            // The top bits of a random uuid: its version is elsewhere.
            spread: (seed.as_u128() >> 96) as usize,
            sweep: Time::default(),
        }
    }

    /// Records a shard's location as reported by `from`. Returns whether it has changed.
    pub(super) fn learn(&mut self, from: NodeId, info: &ShardInfo, name: &str) -> bool {
        if let Some(location) = self.locations.get_mut(&info.shard) {
            location.is_outdated = location.heard > info.view.number;
            if location.view.number > info.view.number {
                return false;
            }
        }
        self.removed.retain(|shard| *shard != info.shard);
        let moves = info.addresses.iter().any(|address| !address.is_empty());
        let from = if self.splits_shards && !moves { self.nodes.of_shard(from, info.shard) } else { from };
        let mut lanes: Vec<Lane> = Vec::new();
        for (member, address) in info.view.members.iter().zip(&info.addresses) {
            let node = if address.is_empty() { from } else { self.nodes.id_of(address) };
            match lanes.iter_mut().find(|lane| lane.node == node) {
                Some(lane) => lane.members.push(*member),
                None => lanes.push(Lane { node, members: vec![*member] }),
            }
        }
        if let Some(location) = self.locations.get_mut(&info.shard) {
            location.suspect = false;
            if location.lanes == lanes && location.view == info.view {
                if std::mem::take(&mut location.is_returning)
                    && let Some(local) = location.local
                {
                    self.prefer(To::Shard(info.shard), local);
                }
                return false;
            }
        }
        let nodes: Vec<_> = lanes.iter().map(|lane| lane.node).collect();
        // A member that has restarted and rejoined is needed for the next append.
        nodes.iter().for_each(|node| self.nodes.redial(*node));
        let before = self.locations.get(&info.shard);
        // Reads stay at their node, unless one is local.
        let start = before.and_then(|location| {
            let reader = location.route.nodes.get(location.route.at)?;
            nodes.iter().position(|node| node == reader)
        });
        // A cluster of one process offers no choice.
        let local = nodes.iter().position(|node| moves && self.is_local(*node));
        let start = local.or(start).unwrap_or_else(|| self.spread.wrapping_add(info.shard.0 as usize));
        let location = Location {
            view: info.view.clone(),
            lanes,
            local: local.map(|at| nodes[at]).or(before.and_then(|location| location.local)),
            is_returning: false,
            route: Route::new(nodes, start),
            name: name.to_owned(),
            moves,
            heard: before.map_or(info.view.number, |location| location.heard),
            suspect: false,
            looked_up: before.and_then(|location| location.looked_up),
            tries: 0,
            is_outdated: before.is_some_and(|location| location.is_outdated),
        };
        self.locations.insert(info.shard, location);
        true
    }

    fn is_local(&self, node: NodeId) -> bool {
        let process = self.nodes.address(node).map(|it| address::split(it).0);
        self.local_addresses.iter().any(|own| Some(own.as_str()) == process)
    }

    /// Whether another node could serve the reads at this one. One in the client's own process is never slower.
    pub(super) fn has_alternative_to(&self, node: NodeId) -> bool {
        self.nodes.by_address.len() > 1 && !self.is_local(node)
    }

    /// The member in the client's own process, if it is connected and the shard's reads go there. Dials it if needed.
    pub(super) fn local_reader(&mut self, shard: ShardId) -> Option<NodeId> {
        let local = self.locations.get(&shard).filter(|location| location.reads_locally())?.local?;
        if self.nodes.link(local) == Link::Unknown {
            self.nodes.wake(local);
        }
        self.nodes.is_up(local).then_some(local)
    }

    pub(super) fn location(&self, shard: ShardId) -> Option<&Location> {
        self.locations.get(&shard)
    }

    /// Forgets the color by which a shard is looked up. A status request replaces the lookup, starting now.
    pub(super) fn forget_name(&mut self, shard: ShardId) {
        if let Some(location) = self.locations.get_mut(&shard) {
            (location.name, location.looked_up) = (String::new(), None);
        }
    }

    /// A shard has left the cluster, and is not looked up again.
    pub(super) fn remove(&mut self, shard: ShardId) {
        if !self.is_removed(shard) {
            self.removed.push(shard);
        }
    }

    pub(super) fn is_removed(&self, shard: ShardId) -> bool {
        self.removed.contains(&shard)
    }

    pub(super) fn removed(&self) -> &[ShardId] {
        &self.removed
    }

    /// Whether a shard's location is known, but none of its colors.
    pub(super) fn is_nameless(&self, shard: ShardId) -> bool {
        self.locations.get(&shard).is_some_and(|location| location.name.is_empty())
    }

    /// Picks the node for a request, and wakes it.
    pub(super) fn pick(&mut self, to: To) -> NodeId {
        let location = if let To::Shard(shard) = to { self.locations.get_mut(&shard) } else { None };
        let any_will_do = location.is_none();
        let route = location.map_or(&mut self.seed_nodes, |location| &mut location.route);
        let mut node = route.pick(&self.nodes);
        if any_will_do && self.nodes.is_unreachable(node) {
            node = self.nodes.up().next().unwrap_or(node);
        }
        self.nodes.wake(node);
        if self.nodes.is_unreachable(node) {
            // Use whichever node reconnects first.
            route.nodes.iter().for_each(|node| self.nodes.wake(*node));
        }
        node
    }

    /// A reachable node that can answer for `to`, at an address that is not among those `tried`.
    pub(super) fn alternative(&self, to: To, tried: &[NodeId]) -> Option<NodeId> {
        let is_candidate = |node: &NodeId| {
            let address = self.nodes.address(*node);
            !self.nodes.is_unreachable(*node) && tried.iter().all(|other| self.nodes.address(*other) != address)
        };
        match to {
            To::Home => self.seed_nodes.nodes.iter().copied().chain(self.nodes.up()).find(is_candidate),
            To::Shard(shard) => self.locations.get(&shard)?.route.nodes.iter().copied().find(is_candidate),
        }
    }

    /// Sends later requests to `node`, if it is on their route.
    pub(super) fn prefer(&mut self, to: To, node: NodeId) {
        let location = if let To::Shard(shard) = to { self.locations.get_mut(&shard) } else { None };
        let route = location.map_or(&mut self.seed_nodes, |location| &mut location.route);
        route.at = route.nodes.iter().position(|other| *other == node).unwrap_or(route.at);
    }

    /// `node` has failed a request.
    pub(super) fn move_on(&mut self, to: To, node: NodeId) {
        match to {
            To::Home => self.seed_nodes.move_on(node),
            To::Shard(shard) => {
                if let Some(location) = self.locations.get_mut(&shard) {
                    location.route.move_on(node);
                }
            }
        }
    }

    pub(super) fn connected(&mut self, node: NodeId) {
        self.nodes.set(node, Link::Up);
    }

    /// Records a lost connection or a failed attempt.
    pub(super) fn away(&mut self, node: NodeId) {
        // A node that was closed as idle is not unreachable: its next request reconnects.
        let is_seed = self.seed_nodes.nodes.contains(&node);
        let wanted = is_seed || self.nodes.list.get(node.0 as usize).is_some_and(|node| node.wanted);
        self.nodes.set(node, if wanted { Link::Unreachable } else { Link::Unknown });
        // Its members may have moved or been replaced.
        for location in self.locations.values_mut() {
            if location.moves && location.lanes.iter().any(|lane| lane.node == node) {
                location.suspect = true;
                self.stale = true;
            }
        }
    }

    /// Records a view that a member has reported.
    pub(super) fn heard_of(&mut self, shard: ShardId, view: &View) {
        if let Some(location) = self.locations.get_mut(&shard)
            && location.view.number < view.number
        {
            if location.heard < view.number {
                // Look it up at once, because appends wait for a member that is still unknown.
                (location.heard, location.looked_up) = (view.number, None);
            }
            self.stale = true;
        }
    }

    /// A member is not where it was asked, or not in its shard's view.
    pub(super) fn suspect(&mut self, shard: ShardId) {
        if let Some(location) = self.locations.get_mut(&shard).filter(|location| location.moves) {
            location.suspect = true;
            self.stale = true;
        }
    }

    /// The next shard with a stale location, where to ask, and the color to look up (empty if none is known). It is
    /// returned again until an answer is recent enough.
    pub(super) fn take_stale(&mut self, now: Time) -> Option<(ShardId, To, String)> {
        if !self.stale {
            return None;
        }
        self.stale = false;
        let mut found = None;
        for (shard, location) in self.locations.iter_mut().filter(|(_, location)| location.is_stale()) {
            if self.removed.contains(shard) {
                (location.suspect, location.heard) = (false, location.view.number);
                continue;
            }
            self.stale = true;
            if found.is_none() && now >= location.next_lookup() {
                // Alternate, because either may be silent for a long time.
                let is_unreachable =
                    location.moves && location.lanes.iter().all(|lane| self.nodes.is_unreachable(lane.node));
                let to = if is_unreachable || location.tries.is_multiple_of(2) { To::Home } else { To::Shard(*shard) };
                location.tries = location.tries.wrapping_add(1);
                location.looked_up = Some(now);
                location.is_outdated = false;
                found = Some((*shard, to, location.name.clone()));
            }
        }
        found
    }

    /// Whether the check for idle connections is due.
    pub(super) fn is_sweep_due(&self, now: Time) -> bool {
        now >= self.sweep && self.nodes.list.len() > 1
    }

    /// Closes idle connections, and looks for local members to return to. `needs` returns whether a node is in use.
    pub(super) fn sweep(&mut self, now: Time, needs: impl Fn(NodeId) -> bool) {
        self.sweep = now.after(IDLE_MICROS / 4);
        // A client that only reads hears of no new view, so it asks.
        for location in self.locations.values_mut().filter(|it| it.local.is_some() && !it.reads_locally()) {
            if location.lanes.iter().any(|lane| needs(lane.node)) {
                location.is_returning = true;
                location.suspect = true;
                self.stale = true;
            }
        }
        let seed_node = self.seed_nodes.pick(&self.nodes);
        for (id, node) in self.nodes.list.iter_mut().enumerate() {
            let id = NodeId(id as u32);
            if std::mem::take(&mut node.was_used) || id == seed_node || id == NodeId::HOME || needs(id) {
                node.needed = now;
            } else if node.wanted && now >= node.needed.after(IDLE_MICROS) {
                node.wanted = false;
                node.link = if node.link == Link::Unreachable { Link::Unknown } else { node.link };
                self.nodes.changed = true;
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let extra = self.nodes.list.iter().skip(1).any(|node| node.wanted);
        let lookup = self.locations.values().filter(|location| self.stale && location.is_stale());
        extra.then_some(self.sweep).into_iter().chain(lookup.map(Location::next_lookup)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::ViewNumber;

    fn info(view: u32, addresses: &[&str]) -> ShardInfo {
        ShardInfo {
            shard: ShardId(7),
            view: View { number: ViewNumber(view), members: (1..=addresses.len() as u32).map(ReplicaId).collect() },
            addresses: addresses.iter().map(|address| (*address).to_owned()).collect(),
        }
    }

    fn routing(seed_nodes: &[&str]) -> Routing {
        let seed_nodes: Vec<_> = seed_nodes.iter().map(|address| (*address).to_owned()).collect();
        Routing::new(Uuid::nil(), &seed_nodes)
    }

    #[test]
    fn members_are_grouped_by_their_nodes() {
        let mut routing = routing(&["a"]);
        assert!(routing.learn(NodeId(0), &info(1, &["", "b", "", "c"]), "x"));
        let lanes: Vec<_> =
            routing.location(ShardId(7)).unwrap().lanes.iter().map(|lane| (lane.node.0, lane.members.len())).collect();
        assert_eq!(lanes, [(0, 2), (1, 1), (2, 1)]);
        assert!(!routing.learn(NodeId(0), &info(1, &["", "b", "", "c"]), "x"), "no news");
        assert!(!routing.learn(NodeId(0), &info(0, &["d"]), "x"), "older than what is known");
        assert!(routing.learn(NodeId(2), &info(2, &["a", "b"]), "x"));
        assert_eq!(routing.location(ShardId(7)).unwrap().lanes.len(), 2);
        // Nobody is connected to before there is something to ask.
        assert_eq!(routing.nodes.wanted().map(|(id, _)| id.0).collect::<Vec<_>>(), [0]);
    }

    #[test]
    fn shards_of_one_process_have_a_connection_each_which_is_bound_once() {
        let mut routing = Routing { splits_shards: true, ..routing(&["a"]) };
        let node_of = |routing: &mut Routing, from, shard| {
            routing.learn(from, &ShardInfo { shard: ShardId(shard), ..info(1, &["", ""]) }, "x");
            routing.pick(To::Shard(ShardId(shard)))
        };
        assert_eq!(node_of(&mut routing, NodeId::HOME, 1), NodeId::HOME);
        assert_eq!(routing.nodes.take_binding(NodeId::HOME), None, "one shard needs none");
        let second = node_of(&mut routing, NodeId::HOME, 2);
        assert_eq!((second, routing.nodes.address(second)), (NodeId(1), Some("a")));
        assert_eq!([1, 2, 3].map(|shard| node_of(&mut routing, second, shard).0), [0, 1, 2], "whoever says so");
        for (node, shard) in [(NodeId::HOME, 1), (second, 2), (second, 2)] {
            routing.connected(node);
            assert_eq!([(); 2].map(|()| routing.nodes.take_binding(node)), [Some(ShardId(shard)), None]);
        }
    }

    #[test]
    fn a_route_stays_until_its_node_is_away_or_not_ready() {
        let mut routing = routing(&["a"]);
        routing.learn(NodeId(0), &info(1, &["", "b", "c"]), "x");
        let to = To::Shard(ShardId(7));
        let first = routing.pick(to);
        assert_eq!(routing.pick(to), first);
        routing.away(first);
        let second = routing.pick(to);
        assert_ne!(second, first);
        routing.connected(first);
        assert_eq!(routing.pick(to), second, "it does not go back");
        routing.move_on(to, first);
        assert_eq!(routing.pick(to), second, "somebody else's trouble");
        routing.move_on(to, second);
        let third = routing.pick(to);
        assert!(third != first && third != second);
        for node in [first, second, third] {
            routing.away(node);
        }
        assert_eq!(routing.pick(to), third);
        routing.connected(second);
        assert_eq!(routing.pick(to), second);
    }

    #[test]
    fn a_member_that_rejoins_is_dialed_at_once() {
        let mut routing = routing(&["a"]);
        routing.learn(NodeId(0), &info(1, &["b", "c"]), "x");
        routing.nodes.wake(NodeId(2));
        routing.away(NodeId(2));
        routing.learn(NodeId(0), &info(2, &["b"]), "x");
        assert_eq!(routing.nodes.take_redials(), []);
        routing.learn(NodeId(0), &info(3, &["b", "c"]), "x");
        assert_eq!(routing.nodes.take_redials(), [NodeId(2)]);
        routing.learn(NodeId(0), &info(3, &["b", "c"]), "x");
        assert_eq!(routing.nodes.take_redials(), []);
    }

    #[test]
    fn a_lookup_that_returns_an_outdated_view_is_repeated_with_backoff() {
        let mut routing = routing(&["a"]);
        routing.learn(NodeId(0), &info(1, &["b"]), "x");
        routing.heard_of(ShardId(7), &info(2, &["b", "c"]).view);
        let mut now = Time(0);
        for tries in 1..20 {
            assert!(routing.take_stale(now).is_some());
            routing.learn(NodeId(0), &info(1, &["b"]), "x");
            now = now.after((OUTDATED_RETRY_MICROS << tries).min(LOOKUP_AGAIN_MICROS));
            assert_eq!(routing.next_deadline(), Some(now));
        }
    }

    #[test]
    fn reads_return_to_the_local_member_once_a_lookup_confirms_it() {
        let mut routing = Routing { local_addresses: vec!["a".to_owned()], ..routing(&["a"]) };
        let to = To::Shard(ShardId(7));
        let view = info(2, &["b/r1", "c/r2", "a/r3"]);
        let local = NodeId(3);
        routing.learn(NodeId::HOME, &info(1, &["b/r1", "c/r2"]), "x");
        routing.learn(NodeId::HOME, &view, "x");
        assert_eq!(routing.pick(to), local);
        routing.sweep(Time(1), |_| true);
        assert_eq!(routing.take_stale(Time(1)), None);

        routing.move_on(to, local);
        routing.learn(NodeId::HOME, &view, "x");
        routing.sweep(Time(2), |_| true);
        assert_ne!(routing.pick(to), local);
        assert!(routing.take_stale(Time(2)).is_some());
        routing.learn(NodeId::HOME, &view, "x");
        assert_eq!(routing.pick(to), local);
        routing.away(local);
        assert_ne!(routing.pick(to), local);
    }

    #[test]
    fn clients_spread_over_the_members() {
        let mut seen = std::collections::BTreeSet::new();
        for i in 0..64_u128 {
            let mut routing = Routing::new(Uuid::from_u128(i << 96), &["a".into()]);
            routing.learn(NodeId(0), &info(1, &["", "b", "c"]), "x");
            seen.insert(routing.pick(To::Shard(ShardId(7))));
        }
        assert_eq!(seen.len(), 3);
    }

    #[test]
    fn without_a_seed_node_any_node_answers_for_the_cluster() {
        let mut routing = routing(&["a", "b"]);
        routing.learn(NodeId(0), &info(1, &["", "c"]), "x");
        assert_eq!(routing.pick(To::Home), NodeId(0));
        routing.away(NodeId(0));
        assert_eq!(routing.pick(To::Home), NodeId(1));
        routing.away(NodeId(1));
        routing.connected(NodeId(2));
        assert_eq!(routing.pick(To::Home), NodeId(2));
        routing.away(NodeId(2));
        routing.pick(To::Home);
        assert!(routing.nodes.wanted().map(|(id, _)| id.0).take(2).eq([0, 1]), "the first that is back answers");
        routing.connected(NodeId(0));
        assert_eq!(routing.pick(To::Home), NodeId(0));
    }

    #[test]
    fn what_nothing_needs_is_dropped_after_a_while_and_the_seed_node_is_not() {
        let mut routing = routing(&["a"]);
        routing.learn(NodeId(0), &info(1, &["b", "c"]), "x");
        routing.nodes.wake(NodeId(1));
        routing.nodes.wake(NodeId(2));
        let wanted = |routing: &Routing| routing.nodes.wanted().map(|(id, _)| id.0).collect::<Vec<_>>();
        for step in 0..=8 {
            let now = Time(step * IDLE_MICROS / 4);
            assert!(routing.is_sweep_due(now) && routing.next_deadline() == Some(now));
            routing.sweep(now, |node| node == NodeId(2) || step == 0);
            assert_eq!(wanted(&routing), if step < 4 { vec![0, 1, 2] } else { vec![0, 2] });
        }
        routing.nodes.wake(NodeId(1));
        assert_eq!(wanted(&routing), [0, 1, 2]);
    }

    #[test]
    fn a_connection_that_is_used_only_between_the_checks_stays_open() {
        let mut routing = routing(&["a"]);
        routing.learn(NodeId(0), &info(1, &["b"]), "x");
        for step in 0..=8 {
            if step % 3 == 0 {
                assert_eq!(routing.pick(To::Shard(ShardId(7))), NodeId(1));
            }
            routing.sweep(Time(step * IDLE_MICROS / 4), |_| false);
            assert!(routing.nodes.wanted().any(|(id, _)| id == NodeId(1)), "{step}");
        }
    }

    #[test]
    fn a_shard_is_looked_up_again_when_its_view_is_another_or_a_member_is_away() {
        let mut routing = routing(&["a"]);
        routing.learn(NodeId(0), &info(1, &["", ""]), "x");
        routing.away(NodeId(0));
        assert_eq!(routing.take_stale(Time(5)), None, "all are where the seed node is");
        routing.heard_of(ShardId(7), &info(1, &["", ""]).view);
        assert_eq!(routing.take_stale(Time(5)), None);
        routing.heard_of(ShardId(7), &info(2, &["", ""]).view);
        let [seed, member] = [To::Home, To::Shard(ShardId(7))].map(|to| (ShardId(7), to, "x".to_owned()));
        assert_eq!(routing.take_stale(Time(5)), Some(seed.clone()));
        // Until it is answered.
        let at = routing.next_deadline().unwrap();
        assert_eq!((at, routing.take_stale(Time(6))), (Time(5 + LOOKUP_AGAIN_MICROS), None));
        assert_eq!(routing.take_stale(at), Some(member));
        routing.learn(NodeId(0), &info(1, &["", ""]), "x");
        assert_eq!(routing.take_stale(at.after(LOOKUP_AGAIN_MICROS)), Some(seed.clone()), "older than what was heard");
        routing.learn(NodeId(0), &info(2, &["a", "b"]), "x");
        assert_eq!((routing.take_stale(Time(u64::MAX)), routing.next_deadline()), (None, None));
        routing.away(NodeId(0));
        let at = routing.next_deadline().unwrap();
        assert_eq!(routing.take_stale(at), Some(seed));
        routing.heard_of(ShardId(7), &info(3, &["", ""]).view);
        assert!(routing.take_stale(at).is_some(), "a further view is looked up at once");
    }
}
