//! The checker of instances' appends. Payloads need not be unique, so it matches records by number, and counts the rest.

use std::collections::BTreeMap;

use flexlog_client::SeqNum;
use serde::{Deserialize, Serialize};

/// The payloads of a color, by raw number.
pub(super) type Stored = BTreeMap<u64, String>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Outcome {
    Acknowledged(u64),
    Unknown(String),
    Refused(String),
}

/// An append, as one instance saw it.
#[derive(Clone, Debug)]
pub(super) struct Append {
    /// Identifies the submission. Clones share it if the append was in flight during their snapshot.
    pub call: usize,
    pub instance: usize,
    pub payload: String,
    pub outcome: Outcome,
}

/// Checks that each acknowledged call has a record of its own with its payload, that an instance's numbers follow the
/// order of its calls, and that an unknown outcome accounts for each other record.
pub(super) fn check(history: &[Append], stored: &Stored) -> Result<(), String> {
    let mut owners = BTreeMap::new();
    let mut latest = BTreeMap::new();
    let mut unknown = BTreeMap::<&str, usize>::new();
    for append in history {
        match append.outcome {
            Outcome::Acknowledged(raw) => {
                let number = SeqNum::from_raw(raw);
                if stored.get(&raw) != Some(&append.payload) {
                    return Err(format!("lost: {number} holds {:?}, not {append:?}", stored.get(&raw)));
                }
                if let Some(other) = owners.insert(raw, append).filter(|other| other.call != append.call) {
                    return Err(format!("shared: {number} was given to {other:?} and to {append:?}"));
                }
                if let Some(earlier) = latest.insert(append.instance, number).filter(|earlier| *earlier > number) {
                    return Err(format!("reordered: {append:?} got {number} after {earlier}"));
                }
            }
            Outcome::Unknown(_) => *unknown.entry(&append.payload).or_default() += 1,
            Outcome::Refused(_) => {}
        }
    }
    for (raw, payload) in stored.iter().filter(|(raw, _)| !owners.contains_key(*raw)) {
        match unknown.get_mut(payload.as_str()) {
            Some(count) if *count > 0 => *count -= 1,
            _ => {
                let appends = Vec::from_iter(history.iter().filter(|append| append.payload == *payload));
                return Err(format!("surplus: {} holds '{payload}', after {appends:?}", SeqNum::from_raw(*raw)));
            }
        }
    }
    Ok(())
}

#[test]
fn the_checker_finds_each_planted_fault() {
    use Outcome::{Acknowledged, Refused, Unknown};
    let first = Append { call: 0, instance: 0, payload: "a".into(), outcome: Acknowledged(1) };
    // The second append, the numbers at which "a" is stored, and the verdict.
    for ((call, instance, payload, outcome), numbers, expected) in [
        ((1, 1, "a", Acknowledged(2)), 1..3, "ok"),
        ((0, 1, "a", Acknowledged(1)), 1..2, "ok"),
        ((0, 1, "a", Acknowledged(2)), 1..3, "ok"),
        ((1, 1, "a", Unknown(String::new())), 1..3, "ok"),
        ((1, 1, "b", Acknowledged(1)), 1..2, "lost"),
        ((1, 1, "a", Acknowledged(2)), 1..2, "lost"),
        ((1, 1, "a", Acknowledged(1)), 1..2, "shared"),
        ((1, 0, "a", Acknowledged(0)), 0..2, "reordered"),
        ((1, 1, "a", Refused(String::new())), 1..3, "surplus"),
        ((1, 1, "a", Unknown(String::new())), 1..4, "surplus"),
    ] {
        let history = [first.clone(), Append { call, instance, payload: payload.into(), outcome }];
        let stored = numbers.map(|number| (number, "a".to_owned())).collect();
        let verdict = check(&history, &stored).err().unwrap_or_else(|| "ok".to_owned());
        assert!(verdict.starts_with(expected), "{verdict}, not {expected}: {history:?}");
    }
}
