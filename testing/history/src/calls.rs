//! Whether calls that read and write several keys can have happened one at a time, each between its call and its return.
//!
//! The versions give the order of each key's writes away. So such an order exists if and only if the graph of what must
//! come before what has no cycle (Adya, 1999): the writer of a version before its readers and before the next writer,
//! its readers before the next writer, and a call that returned before all that were called later. Real time takes one
//! node for each return, in a row, so that the graph is as large as the history.

use std::collections::BTreeMap;

/// A call that counted. A key's versions count 1, 2, 3, and so on; 0 is the beginning.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    /// What a violation calls it.
    pub name: String,
    /// When it was called.
    pub called: u64,
    /// When it returned; `None` if the user got no answer. It is before calls that were called at a higher time.
    pub returned: Option<u64>,
    /// The version of each key that it read.
    pub reads: Vec<(String, u64)>,
    /// The version of each key that it wrote.
    pub writes: Vec<(String, u64)>,
}

/// Why one node is before another.
#[derive(Clone, Copy)]
enum Because<'a> {
    Read(&'a str, u64),
    Overwritten(&'a str, u64),
    Missed(&'a str, u64),
    Time,
}

/// For each node, those before it. Calls come first, then the returns in the order of time.
type Graph<'a> = Vec<Vec<(usize, Because<'a>)>>;

/// For each key, the writers of its versions from 1 on.
type Writers<'a> = BTreeMap<&'a str, Vec<usize>>;

/// Looks for an order of the calls, in O(n log n).
///
/// # Errors
///
/// A version has no writer or two, or there is a cycle, which is named.
pub fn check(calls: &[Call]) -> Result<(), String> {
    let graph = graph(calls, &writers(calls)?)?;
    let Some(cycle) = on_a_cycle(&graph).map(|node| shortest_cycle(&graph, node)) else { return Ok(()) };
    let steps = cycle.iter().filter_map(|(node, because)| {
        let name = &calls.get(*node)?.name;
        Some(match because {
            Because::Read(key, version) => format!("{name} wrote version {version} of {key}, read by"),
            Because::Overwritten(key, version) => format!("{name} wrote version {version} of {key}, overwritten by"),
            Because::Missed(key, version) => format!("{name} read version {version} of {key}, overwritten by"),
            Because::Time => format!("{name} returned before the call of"),
        })
    });
    Err(format!("a cycle: {} the first", steps.collect::<Vec<_>>().join(" the next; ")))
}

fn writers(calls: &[Call]) -> Result<Writers<'_>, String> {
    let mut all = Vec::new();
    for (at, call) in calls.iter().enumerate() {
        all.extend(call.writes.iter().map(|(key, version)| (key.as_str(), *version, at)));
    }
    all.sort_unstable();
    let mut writers = Writers::new();
    for (key, version, at) in all {
        let (name, known) = (&calls[at].name, writers.entry(key).or_default());
        let next = known.len() as u64 + 1;
        if version > next {
            return Err(format!("{name} wrote version {version} of {key}, and nobody wrote version {next}"));
        }
        if version < next {
            let other = known.last().map_or("the beginning", |other| &calls[*other].name);
            return Err(format!("{other} and {name} both wrote version {version} of {key}"));
        }
        known.push(at);
    }
    Ok(writers)
}

fn graph<'a>(calls: &'a [Call], writers: &Writers<'_>) -> Result<Graph<'a>, String> {
    let mut returns: Vec<_> = calls.iter().enumerate().filter_map(|(at, call)| Some((call.returned?, at))).collect();
    returns.sort_unstable();
    let writer =
        |key: &str, version: u64| writers.get(key)?.get(usize::try_from(version).ok()?.checked_sub(1)?).copied();
    let mut graph: Graph<'a> = vec![Vec::new(); calls.len() + returns.len()];
    for (node, (_, at)) in (calls.len()..).zip(&returns) {
        graph[node].push((*at, Because::Time));
        graph[node].extend((node > calls.len()).then(|| (node - 1, Because::Time)));
    }
    for (at, call) in calls.iter().enumerate() {
        let before = returns.partition_point(|(time, _)| *time < call.called);
        graph[at].extend(before.checked_sub(1).map(|last| (calls.len() + last, Because::Time)));
        for (key, version) in &call.writes {
            graph[at].extend(writer(key, version - 1).map(|other| (other, Because::Overwritten(key, version - 1))));
        }
        for (key, version) in &call.reads {
            match writer(key, *version) {
                Some(other) => graph[at].push((other, Because::Read(key, *version))),
                None if *version == 0 => {}
                None => return Err(format!("{} read version {version} of {key}, which nobody wrote", call.name)),
            }
            if let Some(next) = writer(key, version + 1).filter(|next| *next != at) {
                graph[next].push((at, Because::Missed(key, *version)));
            }
        }
    }
    Ok(graph)
}

/// A node of a cycle, by a search in depth.
fn on_a_cycle(graph: &Graph<'_>) -> Option<usize> {
    let (mut followed, mut open) = (vec![0; graph.len()], vec![false; graph.len()]);
    for first in 0..graph.len() {
        let mut path = vec![first];
        while let Some(&node) = path.last() {
            let next = graph[node].get(followed[node]);
            open[node] = next.is_some();
            match next {
                Some((before, _)) if open[*before] => return Some(*before),
                Some((before, _)) => {
                    followed[node] += 1;
                    path.push(*before);
                }
                None => drop(path.pop()),
            }
        }
    }
    None
}

/// The nodes of a shortest cycle through `first`, each with why it is before the next.
fn shortest_cycle<'a>(graph: &Graph<'a>, first: usize) -> Vec<(usize, Because<'a>)> {
    let mut next = vec![None; graph.len()];
    let mut queue = std::collections::VecDeque::from([first]);
    while let Some(node) = queue.pop_front() {
        for (before, because) in &graph[node] {
            if next[*before].is_none() {
                next[*before] = Some((node, *because));
                queue.push_back(*before);
            }
        }
    }
    let (mut cycle, mut node) = (Vec::new(), first);
    while let Some((after, because)) = next[node].take() {
        cycle.push((node, because));
        node = after;
    }
    cycle
}

#[cfg(test)]
mod tests {
    use super::{Call, check};

    fn call(called: u64, returned: Option<u64>, reads: &[(&str, u64)], writes: &[(&str, u64)]) -> Call {
        let own = |keys: &[(&str, u64)]| keys.iter().map(|(key, version)| ((*key).to_owned(), *version)).collect();
        Call { name: format!("c{called}"), called, returned, reads: own(reads), writes: own(writes) }
    }

    #[test]
    fn a_stale_read_is_found_only_after_the_write_has_returned() {
        let with = |returned| check(&[call(1, returned, &[], &[("a", 1)]), call(3, Some(4), &[("a", 0)], &[])]);
        assert_eq!((with(None), with(Some(3))), (Ok(()), Ok(())));
        let cycle =
            "a cycle: c1 returned before the call of the next; c3 read version 0 of a, overwritten by the first";
        assert_eq!(with(Some(2)), Err(cycle.to_owned()));
    }

    #[test]
    fn anomalies_are_found() {
        let both = |one: (&[_], &[_]), other: (&[_], &[_])| {
            check(&[call(1, Some(9), one.0, one.1), call(2, Some(9), other.0, other.1)]).unwrap_err()
        };
        let (none, first, second) = (&[("a", 0)][..], &[("a", 1)][..], &[("a", 2)][..]);
        assert!(both((none, first), (none, second)).contains("cycle"), "a lost update");
        assert!(both((none, &[("b", 1)]), (&[("b", 0)], first)).contains("cycle"), "write skew");
        assert!(both((&[], &[("a", 1), ("b", 1)]), (&[("a", 1), ("b", 0)], &[])).contains("cycle"), "a torn read");
        assert!(both((none, first), (none, first)).contains("both wrote"));
        assert!(both((none, &[]), (&[], second)).contains("nobody wrote version 1"));
        assert!(both((none, first), (second, &[])).contains("which nobody wrote"));
    }

    #[test]
    fn a_long_history_needs_no_stack() {
        let step = |n: u64| call(2 * n, Some(2 * n + 1), &[("a", n)], &[("a", n + 1)]);
        let mut calls: Vec<_> = (0..500_000).rev().map(step).collect();
        assert_eq!(check(&calls), Ok(()));
        calls.push(call(2_000_000, None, &[("a", 499_999)], &[]));
        assert!(check(&calls).is_err());
    }
}
