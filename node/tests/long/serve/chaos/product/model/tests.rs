//! Planted faults, which the model must reject.

use super::*;
use crate::serve::chaos::product::catch;

fn append(model: &mut Model, item: Item) -> (Place, Item) {
    let (items, place) = ([item.clone()], Place::Number(model.end));
    model.send(&items, &Stored::default());
    model.acknowledge(&items, place);
    (place, item)
}

fn value(key: &str) -> Item {
    Item::new(key.to_owned(), MAX_BYTES / 4)
}

fn read(records: &[&(Place, Item)]) -> Observation {
    let (now, records) = (Instant::now(), records.iter().copied().cloned().collect());
    Observation {
        began: now,
        settled: now,
        from: SeqNum::MIN,
        tag: None,
        is_whole_table: true,
        is_committed: false,
        records,
    }
}

fn committed(records: &[&(Place, Item)]) -> Observation {
    Observation { is_committed: true, ..read(records) }
}

#[track_caller]
fn assert_rejects(model: &Model, verdict: &str, check: impl FnOnce(&mut Model)) {
    let failure = catch(|| check(&mut model.clone())).unwrap_err();
    assert!(failure.contains(verdict), "{failure}");
}

#[test]
fn wrong_reads_are_rejected() {
    let model = &mut Model::default();
    let [quiet, old] = ["quiet", "busy"].map(|key| append(model, value(key)));
    let overtaken = read(&[&quiet]);
    let new = append(model, value("busy"));
    assert_rejects(model, "is lost", |model| model.check_read(&read(&[&quiet, &new])));
    model.permissions.insert(Permission::Compact);
    assert_rejects(model, "the table lacks", |model| model.check_read(&overtaken));
    model.check_read(&read(&[&quiet, &new]));
    model.locate(&quiet.1, Place::Offset(0));
    for (verdict, wrong) in [
        ("is lost", read(&[&new])),
        ("has come back", read(&[&quiet, &old, &new])),
        ("does not belong", read(&[&new, &quiet])),
        ("has the number", read(&[&(old.0, new.1.clone())])),
        ("has become", read(&[&(new.0, Item { value: None, ..new.1.clone() })])),
        ("has changed", read(&[&(Place::Offset(1), quiet.1.clone())])),
        ("not sent", read(&[&(new.0, value("other"))])),
    ] {
        assert_rejects(model, verdict, |model| model.check_read(&wrong));
    }
    assert_rejects(model, "statistics", |model| model.check_stats(Instant::now(), false, 2, 3 * MAX_BYTES / 4));
    append(model, Item { value: None, ..value("busy") });
    let prompt = Observation { began: Instant::now() + MAX_AGE, ..read(&[&quiet, &new]) };
    assert_rejects(model, "a deleted key", |model| model.check_read(&prompt));
}

#[test]
fn only_live_bytes_justify_an_expiry() {
    let model = &mut Model { permissions: [Permission::Compact, Permission::ExpireBySize].into(), ..Model::default() };
    let quiet = append(model, value("quiet"));
    for _ in 0..8 {
        let busy = append(model, value("busy"));
        model.check_read(&read(&[&quiet, &busy]));
    }
    assert_rejects(model, "expired early", |model| model.check_trim(SeqNum::MIN));
    for key in ["a", "b", "c"] {
        append(model, value(key));
    }
    model.check_trim(SeqNum::MIN);
}

#[test]
fn one_part_of_an_unanswered_atomic_append_requires_the_other() {
    let (stored, items) = (Stored::default(), [value("key")]);
    let [mut one, mut other] = [Model::default(), Model::default()];
    one.send(&items, &stored);
    other.send(&items, &stored);
    other.check_read(&read(&[]));
    one.check_read(&read(&[&(Place::Number(SeqNum::MIN), items[0].clone())]));
    assert_rejects(&other, "is lost", |model| model.check_read(&read(&[])));
}

/// A compacted color with a committed value, an open one of the same key, and a later record.
fn open_transaction(decision: &Decision) -> (Model, [(Place, Item); 3]) {
    let mut model = Model { permissions: [Permission::Compact].into(), ..Model::default() };
    let old = append(&mut model, value("key"));
    let items = [value("key")];
    model.send_in_transaction(&items, decision);
    let open = append(&mut model, items[0].clone());
    let later = append(&mut model, value("other"));
    (model, [old, open, later])
}

#[test]
fn open_and_aborted_records_are_hidden_and_replace_nothing() {
    let decision = Decision::default();
    let (mut model, [old, open, later]) = open_transaction(&decision);
    model.check_read(&read(&[&old, &open, &later]));
    model.check_read(&committed(&[&old]));
    assert_rejects(&model, "is not committed", |model| model.check_read(&committed(&[&old, &open])));
    assert_rejects(&model, "is lost", |model| model.check_read(&committed(&[&old, &later])));
    assert_rejects(&model, "is lost", |model| model.check_read(&read(&[&open, &later])));
    let mut restored = model.copy_since(Instant::now());

    decision.set(Outcome::Abort).unwrap();
    assert_rejects(&restored, "is not committed", |model| model.check_read(&committed(&[&old, &open, &later])));
    restored.check_read(&committed(&[&old]));
    model.release_holds();
    assert_rejects(&model, "is lost", |model| model.check_read(&committed(&[&later])));
    assert_rejects(&model, "has come back", |model| model.check_read(&read(&[&old, &open, &later])));
    model.check_read(&committed(&[&old, &later]));
}

#[test]
fn a_commit_is_whole_and_frees_the_stable_point() {
    let decision = Decision::default();
    let (mut model, [old, new, later]) = open_transaction(&decision);
    let mut restored = model.copy_since(Instant::now());
    decision.set(Outcome::Commit).unwrap();
    model.check_read(&committed(&[&old]));
    model.release_holds();
    for (verdict, wrong) in [
        ("is lost", committed(&[&old])),
        ("is lost", committed(&[&old, &later])),
        ("does not belong", committed(&[&new, &new, &later])),
    ] {
        assert_rejects(&model, verdict, |model| model.check_read(&wrong));
    }
    model.check_read(&committed(&[&new, &later]));
    restored.check_read(&committed(&[&old, &later]));
}
