//! Combines the statuses of all processes, and picks the authoritative one for each position, shard and replica.

use std::collections::BTreeMap;

use flexlog_admin::health::{is_about_slow_replica, once_per_node};
use flexlog_admin::node::{NodeInfo, NodeList, has_nodes};
use flexlog_protocol::address::split;
use flexlog_protocol::api::{
    LinkStatus, PositionInfo, PositionStatus, ReplicaStatus, ShardPlace, ShardStatus, Status, TreeInfo,
};
use flexlog_protocol::limits::{BASE_TAGS, MAX_RECORDS_PER_TOKEN, MAX_TAG_TAILS};
use flexlog_protocol::peer::{Child, Peer};
use flexlog_protocol::{Position, ReplicaId, ShardId};
use flexlog_tree_config::topology::Topology;

/// A process, and its status.
pub(super) struct Process {
    /// Its name in the topology, or that of a node or server.
    pub(super) name: String,
    /// Where it was asked.
    pub(super) address: String,
    /// The first sample, or why there is none.
    pub(super) answer: Result<Status, String>,
    /// The second sample.
    pub(super) later: Option<Status>,
    /// The tag slots of each of its replicas, if it has said so.
    pub(super) tag_limit: Option<u64>,
    pub(super) alarms: Vec<String>,
}

impl Process {
    pub(super) fn new(name: String, address: String, answer: Result<Status, String>) -> Self {
        Self { name, address, answer, later: None, tag_limit: None, alarms: Vec::new() }
    }

    /// The newest sample.
    pub(super) fn status(&self) -> Option<&Status> {
        self.later.as_ref().or(self.answer.as_ref().ok())
    }

    /// A counter's increase per second; `None` without two samples.
    fn rate(&self, of: impl Fn(&Status) -> u64) -> Option<f64> {
        let (first, later) = (self.answer.as_ref().ok()?, self.later.as_ref()?);
        // The counters of a process that has restarted in between began at zero again.
        let micros = later.uptime_micros.checked_sub(first.uptime_micros).filter(|micros| *micros > 0)?;
        Some(of(later).saturating_sub(of(first)) as f64 * 1e6 / micros as f64)
    }
}

/// The status of a whole cluster.
pub(super) struct Report {
    /// All processes. The first is the one that the command connected to, and it has answered.
    pub(super) processes: Vec<Process>,
    /// The status of that first process.
    pub(super) asked: Status,
    /// Only in a cluster of `flexlog serve`.
    pub(super) nodes: Option<NodeList>,
    /// `None` if the first process does not say.
    pub(super) is_finalized: Option<bool>,
    /// Problems that fail `--check` by themselves, each with the name of its process or node.
    pub(super) alarms: Vec<String>,
    /// Warnings about the machine where this command runs.
    own: Vec<String>,
}

/// The names and addresses of a position's candidates: the primary, then its standbys.
pub(super) fn processes_of(info: &PositionInfo) -> impl Iterator<Item = (String, String)> + '_ {
    let standbys = (1..).zip(&info.standbys);
    let standbys = standbys.map(|(number, address)| (Topology::standby_name(&info.name, number), address.clone()));
    let candidates = std::iter::once((info.name.clone(), info.address.clone())).chain(standbys);
    candidates.map(|(name, address)| {
        let name = match split(&address) {
            (_, "") => name,
            // Several nodes run a server that is named after the position.
            (node, server) if server == info.name => format!("{server}@{node}"),
            (_, server) => server.to_owned(),
        };
        (name, address)
    })
}

/// Whether a replica takes appends, and is not nearly full.
pub(super) fn is_well(status: &ReplicaStatus) -> bool {
    status.is_ok() && !status.full && status.shortage.is_empty()
}

impl Report {
    /// The first of `processes` has answered.
    pub(super) fn new(
        processes: Vec<Process>,
        nodes: Option<NodeList>,
        is_finalized: Option<bool>,
        own: Vec<String>,
    ) -> Self {
        let asked = processes.first().and_then(Process::status).cloned().unwrap_or_default();
        let report = Self { processes, asked, nodes, is_finalized, alarms: Vec::new(), own };
        let mut alarms = Vec::new();
        for process in &report.processes {
            alarms.extend(process.alarms.iter().map(|text| format!("{}: {text}", report.source(process))));
        }
        Self { alarms, ..report }
    }

    /// The name of a process's node, or else its own.
    fn source<'a>(&'a self, process: &'a Process) -> &'a str {
        self.node_at(&process.address).map_or(&process.name, |node| &node.name)
    }

    /// How to finish an upgrade, if that is still to do.
    pub(super) fn upgrade_advice(&self) -> Option<&'static str> {
        (self.is_finalized == Some(false)).then_some(
            "not finalized: once every node or process is upgraded, `flexlog cluster finalize` turns on the new formats \
             and features, and rules out a rollback to an earlier release",
        )
    }

    pub(super) fn tree(&self) -> &TreeInfo {
        &self.asked.tree
    }

    /// Why the metadata does not answer. It is only slow if the list of nodes, which waits longer, is current.
    pub(super) fn metadata_away(&self) -> Option<&str> {
        if self.nodes.as_ref().is_some_and(|list| !list.stale) { None } else { self.tree().stale.as_deref() }
    }

    pub(super) fn is_one_process(&self) -> bool {
        self.tree().positions.iter().all(|position| position.address.is_empty())
    }

    /// The node that runs the server at `address`.
    pub(super) fn node_at(&self, address: &str) -> Option<&NodeInfo> {
        self.nodes.as_ref()?.nodes.iter().find(|node| node.address == split(address).0)
    }

    fn process(&self, name: &str) -> Option<&Process> {
        self.processes.iter().find(|process| process.name == name)
    }

    fn statuses(&self) -> impl Iterator<Item = &Status> {
        self.processes.iter().filter_map(Process::status)
    }

    fn shards(&self) -> impl Iterator<Item = &ShardStatus> {
        self.statuses().flat_map(|status| &status.shards)
    }

    /// Why the process of this name does not answer, if it does not.
    pub(super) fn away(&self, name: &str) -> Option<&str> {
        self.process(name)?.answer.as_ref().err().map(String::as_str)
    }

    /// A position's status, and the numbers that it grants per second.
    pub(super) fn position(&self, position: Position) -> Option<(&PositionStatus, Option<f64>)> {
        let all = self.processes.iter().filter_map(|process| {
            let status = process.status()?.position.as_ref().filter(|status| status.position == position)?;
            Some((status, process.rate(|status| status.position.as_ref().map_or(0, |position| position.granted))))
        });
        // Standbys report epoch 0.
        all.max_by_key(|(status, _)| status.epoch)
    }

    /// The name and address of a position's holder, or of its primary if it has none.
    pub(super) fn holder(&self, info: &PositionInfo) -> (String, String) {
        let holder = processes_of(info).find(|(_, address)| *address == info.holder);
        holder.or_else(|| processes_of(info).next()).unwrap_or_default()
    }

    /// The candidates other than the holder: name, address, why it is unreachable, and its state.
    pub(super) fn standbys(&self, info: &PositionInfo) -> impl Iterator<Item = (String, String, Option<&str>, String)> {
        let (holder, _) = self.holder(info);
        processes_of(info).filter(move |(name, _)| *name != holder).map(move |(name, address)| {
            let away = self.away(&name);
            let status = self.process(&name).and_then(Process::status).and_then(|status| status.position.as_ref());
            let state = match (away, status) {
                (Some(why), _) => format!("not reachable: {why}"),
                (None, Some(status)) if status.standby => "waiting".to_owned(),
                (None, Some(status)) if status.epoch.0 > 0 => self.state(info, status),
                (None, Some(_)) => "starting, or about to take over".to_owned(),
                (None, None) => "not known".to_owned(),
            };
            (name, address, away, state)
        })
    }

    /// A shard's status according to its leader, or else to its most advanced replica. A member may know of a stall
    /// that the leader does not see.
    pub(super) fn shard(&self, place: &ShardPlace) -> Option<&ShardStatus> {
        let found = self.statuses().filter_map(|status| {
            let leads = status.position.as_ref().is_some_and(|it| it.position == place.leaf && !it.standby);
            Some((leads, status.shards.iter().find(|shard| shard.shard == place.shard)?))
        });
        let (_, best) = found.max_by_key(|(leads, shard)| (*leads, shard.epoch, shard.commit))?;
        let is_stalled_member = |other: &&ShardStatus| {
            other.state.starts_with("stalled")
                && other.replicas.iter().any(|it| place.view.members.contains(&it.replica))
        };
        Some(self.shards().find(is_stalled_member).filter(|_| best.is_serving()).unwrap_or(best))
    }

    pub(super) fn replica(&self, replica: ReplicaId) -> Option<&ReplicaStatus> {
        self.shards().flat_map(|shard| &shard.replicas).find(|status| status.replica == replica)
    }

    pub(super) fn connections(&self) -> u64 {
        // This command's own connection does not count.
        self.statuses().map(|status| status.connections.saturating_sub(1)).sum()
    }

    /// The total and the rate of appends. Each replica of a shard counts all of them.
    pub(super) fn appends(&self) -> (u64, Option<f64>) {
        let mut shards: BTreeMap<ShardId, (u64, Option<f64>)> = BTreeMap::new();
        for process in &self.processes {
            let Some(status) = process.status() else { continue };
            let Some(shard) = status.shards.iter().find(|shard| !shard.replicas.is_empty()) else { continue };
            let (appends, rate) = shards.entry(shard.shard).or_default();
            *appends = (*appends).max(status.appends);
            *rate = rate.iter().copied().chain(process.rate(|status| status.appends)).reduce(f64::max);
        }
        let rates = shards.values().filter_map(|(_, rate)| *rate);
        let rate = self.processes.iter().any(|process| process.later.is_some()).then(|| rates.sum());
        (shards.values().map(|(appends, _)| appends).sum(), rate)
    }

    /// The name of a process that a link leads to.
    pub(super) fn name_of(&self, peer: Peer) -> String {
        match peer {
            Peer::Replica(replica) => Topology::replica_name(replica),
            Peer::Position(position) => self.position_name(position),
        }
    }

    pub(super) fn position_name(&self, position: Position) -> String {
        let found = self.tree().positions.iter().find(|info| info.position == position);
        found.map_or_else(|| format!("position {position}"), |info| info.name.clone())
    }

    /// The names of the children that a position waits for.
    pub(super) fn awaited(&self, status: &PositionStatus) -> Vec<String> {
        let name = |child: &Child| match child {
            Child::Position(position) => self.position_name(*position),
            Child::Shard(shard) => format!("shard {shard}"),
        };
        status.awaited.iter().map(name).collect()
    }

    /// A position's epoch and state, as text.
    pub(super) fn state(&self, info: &PositionInfo, status: &PositionStatus) -> String {
        let epoch = status.epoch;
        if epoch.0 == 0 {
            return "starting: it has not claimed its position yet".to_owned();
        }
        if info.epoch > epoch {
            let newer = info.epoch;
            return format!("epoch {epoch}, replaced: another process has claimed the position with epoch {newer}");
        }
        let awaited = self.awaited(status).join(", ");
        let mut words = match (status.serving, awaited.is_empty()) {
            (true, true) => format!("epoch {epoch}, serving"),
            (true, false) => format!("epoch {epoch}, serving, waits for {awaited} again"),
            (false, false) => format!("epoch {epoch}, waits for {awaited}"),
            (false, true) => format!("epoch {epoch}, its shards recover"),
        };
        if let Some(parent) = info.parent
            && status.parent_epoch.is_none()
        {
            words.push_str(&format!(", not joined to {}", self.position_name(parent)));
        }
        words
    }

    /// The warnings of all processes, each with the name of its process or node if there are several.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut by_source: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
        for process in &self.processes {
            let texts = process.status().into_iter().flat_map(|status| &status.warnings);
            let texts = texts.filter(|text| self.slow_nodes().next().is_none() || !is_about_slow_replica(text));
            by_source.entry(self.source(process)).or_default().extend(texts.map(|text| (&*process.name, &**text)));
        }
        let mut all = self.own.clone();
        all.extend(self.slow_nodes().map(|(name, why)| format!("{name}: {why}")));
        for name in self.processes.iter().map(|process| self.source(process)) {
            let warnings = by_source.remove(name).unwrap_or_default();
            for (_, text) in once_per_node(&warnings) {
                all.push(if self.is_one_process() { text } else { format!("{name}: {text}") });
            }
        }
        all
    }

    /// The name of each slow node, and how it is slow.
    fn slow_nodes(&self) -> impl Iterator<Item = (&String, &String)> {
        let nodes = self.nodes.iter().flat_map(|list| &list.nodes);
        nodes.filter_map(|node| Some((&node.name, node.slow.as_ref()?)))
    }

    /// The number of tag slots that a shard uses.
    pub(super) fn tags(&self, shard: ShardId) -> u64 {
        self.shards().filter(|of| of.shard == shard).map(|of| of.tags).max().unwrap_or(0)
    }

    /// The number of tag slots of a shard: the least among its replicas.
    fn tag_limit(&self, shard: ShardId) -> u64 {
        let has_shard = |process: &&Process| {
            process.status().is_some_and(|status| status.shards.iter().any(|of| of.shard == shard))
        };
        let limits = self.processes.iter().filter(has_shard).filter_map(|process| process.tag_limit);
        limits.min().unwrap_or(MAX_TAG_TAILS as u64)
    }

    /// Whether a shard has free slots for the tags of any one append.
    fn has_tag_slots(&self, shard: ShardId) -> bool {
        let limit = self.tag_limit(shard);
        self.tags(shard) <= limit - ((MAX_RECORDS_PER_TOKEN * BASE_TAGS) as u64).min(limit / 4)
    }

    /// Advice for a shard that has used half of its tag slots.
    pub(super) fn tags_low(&self, shard: ShardId) -> Option<String> {
        let (tags, most) = (self.tags(shard), self.tag_limit(shard));
        (tags >= most / 2).then(|| {
            format!(
                "{tags} of {most} tags: free the slots of finished tags before new ones are refused (`flexlog forget`)"
            )
        })
    }

    /// Links that are down although both ends answer: source or its node, target, link and cause.
    pub(super) fn broken_links(&self) -> impl Iterator<Item = (&str, String, &LinkStatus, &str)> {
        self.processes.iter().flat_map(move |process| {
            let links = process.status().map(|status| status.links.as_slice()).unwrap_or_default();
            links.iter().filter_map(move |link| {
                let to = self.name_of(link.peer);
                let down = link.down.as_deref()?;
                let is_node_down = self.node_at(&link.address).is_some_and(|node| node.away.is_some());
                (self.away(&to).is_none() && !is_node_down).then_some((self.source(process), to, link, down))
            })
        })
    }

    /// Whether a position serves, and is joined to its parent and children.
    pub(super) fn position_serves(&self, info: &PositionInfo) -> bool {
        self.position(info.position).is_some_and(|(status, _)| {
            let joined = info.parent.is_none() || status.parent_epoch.is_some();
            status.serving && status.awaited.is_empty() && joined && info.epoch <= status.epoch
        })
    }

    pub(super) fn shard_serves(&self, place: &ShardPlace) -> bool {
        self.shard(place).is_some_and(|shard| shard.is_serving())
    }

    pub(super) fn replica_is_well(&self, replica: ReplicaId) -> bool {
        self.replica(replica).is_some_and(is_well)
    }

    /// The verdict of `--check`.
    pub(super) fn is_healthy(&self) -> bool {
        let shard = |place: &ShardPlace| {
            self.shard_serves(place) && place.view.members.iter().all(|replica| self.replica_is_well(*replica))
        };
        let tree = self.tree();
        let is_whole = |place: &ShardPlace| place.replicas.iter().all(|it| place.view.members.contains(&it.replica));
        // The table of nodes is from another moment than the tree.
        let has_caught_up =
            |list: &NodeList| !list.nodes.iter().any(|node| matches!(&*node.state, "behind" | "copying"));
        self.metadata_away().is_none()
            && self.alarms.is_empty()
            && self.slow_nodes().next().is_none()
            && super::waiting(&self.asked).is_none()
            && (!has_nodes(tree) || self.nodes.as_ref().is_some_and(has_caught_up) && tree.shards.iter().all(is_whole))
            && self.processes.iter().all(|process| process.answer.is_ok())
            && tree.positions.iter().all(|info| self.position_serves(info))
            && tree.shards.iter().all(shard)
            && tree.shards.iter().all(|place| self.has_tag_slots(place.shard))
    }
}
