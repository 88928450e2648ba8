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
    Observation { began: now, settled: now, from: SeqNum::MIN, tag: None, is_whole_table: true, records }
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
