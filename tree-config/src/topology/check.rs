//! Validates a topology as a whole: no duplicates, one root, no cycles, and a shard below every sequencer.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_text::spelling::nearest;

use super::Sequencer;
use super::parse::{ParsedSequencer, ParsedShard};
use super::reader::Section;
use crate::record::MAX_VIEW_MEMBERS;

pub(super) fn check(all: &Section<'_>, sequencers: &[ParsedSequencer<'_>], shards: &[ParsedShard<'_>]) {
    duplicates(sequencers, shards);
    let Some((last, _)) = sequencers.last() else {
        all.report_table(
            "there is no sequencer: write [[sequencer]] with name = \"root\" and address = \"127.0.0.1:7400\"",
        );
        return shards.iter().for_each(replica_count);
    };
    // The index of each sequencer's parent, if it resolves.
    let parents: Vec<Option<usize>> = sequencers
        .iter()
        .map(|(section, sequencer)| look_up(sequencers, section, "parent", sequencer.parent.as_deref()?))
        .collect();
    let has_cycle = cycles(sequencers, &parents);
    roots(sequencers, has_cycle);

    let mut leaves = Vec::new();
    for parsed in shards {
        leaves.extend(look_up(sequencers, &parsed.section, "leaf", &parsed.shard.leaf));
        replica_count(parsed);
    }
    if shards.is_empty() {
        last.report_table("there is no shard: write [[shard]] with id = 1, leaf = \"NAME\" and a [[shard.replica]]");
    } else {
        without_shards(sequencers, &parents, &leaves);
    }
}

/// The index of the first sequencer with this name.
fn named(sequencers: &[ParsedSequencer<'_>], name: &str) -> Option<usize> {
    sequencers.iter().position(|(_, sequencer)| sequencer.name == name)
}

/// Resolves the sequencer that `key` names. An unknown name is reported and resolved to the closest match, so that one
/// typo causes no further errors. Returns `None` if nothing matches.
fn look_up(sequencers: &[ParsedSequencer<'_>], section: &Section<'_>, key: &str, name: &str) -> Option<usize> {
    if name.is_empty() && (!section.has(key) || section.is_reported(key)) {
        return None;
    }
    if let Some(found) = named(sequencers, name) {
        return Some(found);
    }
    let known: Vec<&str> = sequencers.iter().map(|(_, it)| it.name.as_str()).filter(|name| !name.is_empty()).collect();
    let guess = nearest(name, known.iter().copied());
    let advice = match guess {
        Some(guess) => format!("did you mean {guess}?"),
        None if known.len() <= 8 => format!("write one of {}, or add a [[sequencer]] of this name", known.join(", ")),
        None => "write the name of one, or add a [[sequencer]] of this name".to_owned(),
    };
    section.report(key, format!("{key} = '{name}': there is no such sequencer: {advice}"));
    named(sequencers, guess?)
}

/// Reports `value` if it is a duplicate, and remembers it otherwise.
fn unique<K: Ord>(seen: &mut BTreeMap<K, (String, usize)>, value: K, what: String, section: &Section<'_>, key: &str) {
    if let Some((other, first)) = seen.get(&value) {
        return section.report(key, format!("{what} is also used by {other} in line {first}: choose another one"));
    }
    let owner = what.split_once(" of ").map_or(what.as_str(), |(_, owner)| owner);
    seen.insert(value, (owner.to_owned(), section.line_of(key)));
}

fn duplicates(sequencers: &[ParsedSequencer<'_>], shards: &[ParsedShard<'_>]) {
    let (mut names, mut addresses) = (BTreeMap::new(), BTreeMap::new());
    // Host names are case-insensitive.
    let mut address = |section: &Section<'_>, key: &str, text: &str, of: String| {
        if !text.is_empty() {
            unique(&mut addresses, text.to_lowercase(), format!("address '{text}' of {of}"), section, key);
        }
    };
    for (section, sequencer) in sequencers {
        let name = &sequencer.name;
        if !name.is_empty() {
            unique(&mut names, name, format!("the name '{name}' of a sequencer"), section, "name");
        }
        address(section, "address", &sequencer.address, format!("sequencer '{name}'"));
        for (number, standby) in (1..).zip(&sequencer.standbys) {
            address(section, "standbys", standby, format!("standby {number} of '{name}'"));
        }
    }
    let mut ids = BTreeMap::new();
    let mut id = |section: &Section<'_>, kind: &'static str, id: u32| {
        if id != 0 {
            unique(&mut ids, (kind, id), format!("the id {id} of a {kind}"), section, "id");
        }
    };
    for ParsedShard { section, shard, replicas } in shards {
        id(section, "shard", shard.id.0);
        for (section, replica) in replicas.iter().zip(&shard.replicas) {
            id(section, "replica", replica.id.0);
            address(section, "address", &replica.address, format!("replica {}", replica.id));
        }
    }
}

/// Reports each cycle once, and returns whether there was any.
fn cycles(sequencers: &[ParsedSequencer<'_>], parents: &[Option<usize>]) -> bool {
    let mut done = vec![false; sequencers.len()];
    let mut found = false;
    for start in 0..sequencers.len() {
        let mut path = Vec::new();
        let mut at = Some(start);
        while let Some(i) = at.filter(|i| !done[*i]) {
            done[i] = true;
            path.push(i);
            at = parents[i];
        }
        // If the walk returned to its own path, the part from there on is a cycle.
        let Some(from) = at.and_then(|i| path.iter().position(|seen| *seen == i)) else { continue };
        found = true;
        let cycle = &path[from..];
        let Some(first) = cycle.iter().min() else { continue };
        let mut names: Vec<&str> = cycle.iter().map(|i| sequencers[*i].1.name.as_str()).collect();
        names.extend(names.first().copied());
        let names = names.join("' is below '");
        let (section, _) = &sequencers[*first];
        section
            .report("parent", format!("'{names}', a cycle: give one of them a parent that is connected to the root"));
    }
    found
}

fn roots(sequencers: &[ParsedSequencer<'_>], has_cycle: bool) {
    let mut roots = sequencers.iter().filter(|(_, sequencer)| sequencer.parent.is_none());
    let Some((first, Sequencer { name: root, .. })) = roots.next() else {
        // A reported cycle already explains the missing root.
        if let Some((section, _)) = sequencers.first().filter(|_| !has_cycle) {
            section.report("parent", "no sequencer is the root: leave parent out in one");
        }
        return;
    };
    for (section, other) in roots {
        section.report_table(format!(
            "sequencer '{}' has no parent, and the root is '{root}' in line {}: write parent = \"{root}\"",
            other.name, first.line
        ));
    }
}

fn replica_count(ParsedShard { section, shard, .. }: &ParsedShard<'_>) {
    let (replicas, min_view) = (shard.replicas.len(), shard.min_view);
    if replicas == 0 {
        // A malformed `replica` key has already been reported.
        if section.line_of("replica") == section.line {
            let message = "the shard has no replica: write [[shard.replica]] below it, with id = 1 and address = \"127.0.0.1:7411\"";
            section.report_table(message);
        }
        return;
    }
    if replicas > MAX_VIEW_MEMBERS {
        let message = format!(
            "the shard has {replicas} replicas, but the limit is {MAX_VIEW_MEMBERS}: move some to another shard"
        );
        section.report_table(message);
    }
    if min_view as usize > replicas {
        let message = format!(
            "min_view is {min_view}, and the shard has {replicas} replicas: write min_view = {}",
            replicas.min(2)
        );
        section.report("min_view", message);
    }
}

/// Reports the top sequencer of each subtree that has no shard.
fn without_shards(sequencers: &[ParsedSequencer<'_>], parents: &[Option<usize>], leaves: &[usize]) {
    let mut has_shards = BTreeSet::new();
    for leaf in leaves {
        let mut at = Some(*leaf);
        while let Some(i) = at.filter(|i| has_shards.insert(*i)) {
            at = parents[i];
        }
    }
    for (i, (section, sequencer)) in sequencers.iter().enumerate() {
        // Shards resolve a duplicate name to its first sequencer, and the duplicate has already been reported.
        let is_meant = named(sequencers, &sequencer.name) == Some(i);
        let is_highest = parents[i].is_none_or(|parent| has_shards.contains(&parent));
        if !has_shards.contains(&i) && is_highest && is_meant && !sequencer.name.is_empty() {
            let name = &sequencer.name;
            section.report_table(format!(
                "no shard is below sequencer '{name}', so it would be unused: add a [[shard]] with leaf = \"{name}\", \
                 or leave the sequencer out"
            ));
        }
    }
}
