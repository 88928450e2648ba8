use std::collections::BTreeMap;

use super::*;
use crate::probes::take_visits;

#[derive(Clone, Debug, Default)]
struct ByLength;

impl Rank for ByLength {
    fn rank(value: &[u8]) -> u64 {
        value.len() as u64
    }
}

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn scatter(at: u64) -> u64 {
    let mixed = at.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ mixed >> 31).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 20
}

fn entries<R: Rank>(scan: Scan<R>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    scan.map_while(|key, value| Some((key.to_vec(), value.to_vec())))
}

/// Adds up `of` over the nodes, without those that a clone shares if `is_own`.
fn sum(node: &Arc<Node>, is_own: bool, of: &impl Fn(&Node) -> usize) -> usize {
    match &**node {
        _ if is_own && Arc::strong_count(node) > 1 => 0,
        Node::Leaf(_) => of(node),
        Node::Inner(inner) => of(node) + inner.children.iter().map(|it| sum(&it.node, is_own, of)).sum::<usize>(),
    }
}

/// The memory of the nodes that no clone shares, with 100 bytes for each one's overhead.
fn own_memory<R>(table: &Table<R>) -> usize {
    sum(table.root.as_ref().unwrap(), true, &|node| match node {
        Node::Leaf(block) => 100 + block.as_bytes().len(),
        Node::Inner(inner) => 100 + inner.bounds.capacity() + size_of::<Child>() * inner.children.capacity(),
    })
}

fn reloaded(table: &Table<ByLength>) -> Table<ByLength> {
    let (mut copy, mut builder) = (Table::default(), Builder::default());
    for (nth, (key, value)) in (1..).zip(entries(table.iter_from(&[]))) {
        builder.push(&key, &value);
        if builder.is_full() || nth == table.len() {
            let block = Block::from_bytes(builder.take().as_bytes()).unwrap();
            assert!(copy.push(block.clone()) && !copy.push(block));
        }
    }
    copy
}

#[test]
fn a_table_and_its_clones_behave_like_maps() {
    let (mut table, mut model) = (Table::<ByLength>::default(), Model::new());
    let mut clones = Vec::new();
    for step in 0..60_000 {
        let name = scatter(step) % 7000;
        let key = name.to_string().trim_start_matches('0').repeat(if name % 50 == 1 { 70 } else { 1 }).into_bytes();
        let is_set = step.is_multiple_of(30) == (15_000..45_000).contains(&step);
        let len = if step.is_multiple_of(701) { 5000 } else { scatter(!step) % 150 };
        let value = is_set.then(|| vec![step as u8; len as usize]);
        let previous = if let Some(it) = &value { model.insert(key.clone(), it.clone()) } else { model.remove(&key) };
        assert_eq!(table.get(&key), previous.as_deref());
        let above = [&key[..], &[0]].concat();
        assert_eq!(table.ceiling(&above), model.range(above.clone()..).next().map(|(_, value)| &value[..]));
        assert_eq!(table.put(&key, value.as_deref(), <[u8]>::to_vec), previous);
        if step.is_multiple_of(5000) {
            clones.push((table.clone(), model.clone(), key));
            table = if step.is_multiple_of(10_000) { reloaded(&table) } else { table };
        }
    }
    for [(one, first, _), (other, second, _)] in clones.array_windows() {
        let mut differing = Vec::new();
        one.diff(other, |key| differing.push(key.to_vec()));
        let keys = BTreeSet::from_iter(first.keys().chain(second.keys()));
        assert!(differing.iter().eq(keys.into_iter().filter(|key| first.get(*key) != second.get(*key))));
    }
    for (table, model, from) in clones {
        assert!(entries(table.iter_from(&[])).eq(model.clone()) && table.len() == model.len());
        assert_eq!(table.bytes(), table.root.as_ref().map_or(0, |root| sum(root, false, &Node::leaf_bytes)));
        let low = model.into_iter().filter(|(key, value)| *key >= from && value.len() <= 3);
        assert!(entries(table.scan(&from, 3)).eq(low.collect::<Model>()));
        let prefix = &from[..from.len().min(2)];
        let within = entries(table.iter_from(&from)).filter(|(key, _)| key.starts_with(prefix));
        assert!(entries(table.iter_from(&from).within(prefix)).eq(within));
    }
}

#[test]
fn memory_follows_the_entries_and_searches_and_clones_do_not() {
    for count in [2000, 20_000] {
        let key = |at| format!("{:064}", scatter(at) % 100_000_000).into_bytes();
        let mut table = Table::<ByLength>::default();
        for at in 0..count {
            table.insert(&key(at), if at == 7 { b"" } else { b"1234" });
        }
        assert!(own_memory(&table) < 20 * table.len(), "{}", own_memory(&table));
        take_visits();
        assert_eq!(entries(table.scan(&[], 0)).count(), 1);
        assert!(take_visits() < 400);
        let mut clone = table.clone();
        clone.insert(&key(1), b"");
        assert!(own_memory(&clone) < 16_000);
        let mut differing = Vec::new();
        table.diff(&clone, |key| differing.push(key.to_vec()));
        assert!(differing == [key(1)] && take_visits() < 400);
        drop(clone);
        for at in count / 10..count {
            table.remove(&key(at));
        }
        // An inner node keeps its capacity.
        assert!(own_memory(&table) < 8000 + 30 * table.len(), "{}", own_memory(&table));
    }
}

#[test]
fn a_block_that_a_search_would_misread_is_refused() {
    assert!(Block::from_bytes(b"\0\x02\0ab\x01\x01\0c").is_some());
    let unsorted = [&b"\0\x02\0ab\x01\x01\0a"[..], b"\0\x02\0ab\x02\0\0", b"\0\x02\0ab\0\x02\0ac"];
    for bytes in unsorted.into_iter().chain([&b""[..], b"\x01\x01\0a", b"\0\x02\0a", b"\0\x01\0a\x02\x01\0b"]) {
        assert!(Block::from_bytes(bytes).is_none(), "{bytes:?}");
    }
}

#[test]
fn garbage_is_freed_in_steps_and_spares_a_clone() {
    let mut table = Table::<()>::default();
    for at in 0..10_000_u64 {
        table.insert(&at.to_be_bytes(), &[]);
    }
    let (mut garbage, mut steps) = (Garbage::default(), 0);
    garbage.add(table.clone());
    garbage.free(1);
    assert!(garbage.is_empty() && entries(table.iter_from(&[])).count() == 10_000);
    garbage.add(table);
    while !garbage.is_empty() {
        garbage.free(10);
        steps += 1;
    }
    assert!(steps > 20, "{steps}");
}
