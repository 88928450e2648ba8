//! The encoding of metadata keys as etcd keys.
//!
//! | etcd key, after the prefix and a `/` | contents |
//! |---|---|
//! | `format` | the gate, see [`super`] |
//! | `place` | a dummy write, so that a transaction that may change nothing still gets a revision |
//! | `0/` | the cluster |
//! | `1/`, `2/`, `3/` and ten digits | a position, a shard, a replica |
//! | `4/` and twenty digits | a color |
//! | `5/` and a name | the color of that name |
//! | `6/` | the access policy |
//!
//! Ids are zero-padded decimals, so that etcd's byte order matches the order of the metadata keys.

use flexlog_protocol::{Color, Position, ReplicaId, ShardId};

use crate::ColorName;
use crate::key::{Key, Kind};
use crate::topology::MAX_PREFIX_BYTES;

#[derive(Clone, Debug)]
pub(super) struct Keys {
    /// Ends with a `/`.
    prefix: String,
}

fn digit(kind: Kind) -> u8 {
    match kind {
        Kind::Cluster => b'0',
        Kind::Position => b'1',
        Kind::Shard => b'2',
        Kind::Replica => b'3',
        Kind::Color => b'4',
        Kind::ColorName => b'5',
        Kind::Access => b'6',
    }
}

/// A number of exactly `width` digits.
fn number(text: &str, width: usize) -> Option<u64> {
    (text.len() == width && text.bytes().all(|b| b.is_ascii_digit())).then(|| text.parse().ok()).flatten()
}

impl Keys {
    /// Validates `prefix`, and creates the encoding for keys under it.
    pub(super) fn new(prefix: &str) -> Result<Self, String> {
        let prefix = prefix.trim_end_matches('/');
        if prefix.is_empty()
            || prefix.len() > MAX_PREFIX_BYTES
            || prefix.chars().any(|c| c.is_control() || c.is_whitespace())
        {
            return Err(format!(
                "its prefix must have 1 to {MAX_PREFIX_BYTES} bytes and no spaces: write for example flexlog/demo"
            ));
        }
        Ok(Self { prefix: format!("{prefix}/") })
    }

    pub(super) fn gate(&self) -> Vec<u8> {
        format!("{}format", self.prefix).into_bytes()
    }

    pub(super) fn place(&self) -> Vec<u8> {
        format!("{}place", self.prefix).into_bytes()
    }

    /// The half-open range of all keys under the prefix.
    pub(super) fn all(&self) -> (Vec<u8>, Vec<u8>) {
        (self.prefix.clone().into_bytes(), after_slash(self.prefix.clone().into_bytes()))
    }

    fn start(&self, kind: Kind) -> Vec<u8> {
        let mut name = self.prefix.clone().into_bytes();
        name.extend([digit(kind), b'/']);
        name
    }

    pub(super) fn of(&self, key: &Key) -> Vec<u8> {
        let mut name = self.start(key.kind());
        match key {
            Key::Cluster | Key::Access => {}
            Key::Position(Position(id)) | Key::Shard(ShardId(id)) | Key::Replica(ReplicaId(id)) => {
                name.extend(format!("{id:010}").bytes());
            }
            Key::Color(Color(id)) => name.extend(format!("{id:020}").bytes()),
            Key::ColorName(text) => name.extend(text.as_str().bytes()),
        }
        name
    }

    pub(super) fn parse(&self, name: &[u8]) -> Option<Key> {
        let name = std::str::from_utf8(name).ok()?.strip_prefix(&self.prefix)?;
        let (kind, id) = name.split_once('/')?;
        let short = || number(id, 10).and_then(|id| u32::try_from(id).ok());
        match kind {
            "0" => id.is_empty().then_some(Key::Cluster),
            "1" => short().map(|id| Key::Position(Position(id))),
            "2" => short().map(|id| Key::Shard(ShardId(id))),
            "3" => short().map(|id| Key::Replica(ReplicaId(id))),
            "4" => number(id, 20).map(|id| Key::Color(Color(id))),
            "5" => ColorName::new(id).ok().map(Key::ColorName),
            "6" => id.is_empty().then_some(Key::Access),
            _ => None,
        }
    }

    /// The half-open range of the keys of `kind` that sort after `after`.
    pub(super) fn range(&self, kind: Kind, after: Option<&Key>) -> (Vec<u8>, Vec<u8>) {
        let start = self.start(kind);
        let from = match after {
            Some(after) if after.kind() >= kind => {
                let mut from = self.of(after);
                from.push(0);
                from
            }
            _ => start.clone(),
        };
        (from, after_slash(start))
    }
}

/// The exclusive upper bound of all keys that start with `name`, which must end with a slash.
fn after_slash(mut name: Vec<u8>) -> Vec<u8> {
    if let Some(last) = name.last_mut() {
        *last = b'/' + 1;
    }
    name
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_key() -> impl Strategy<Value = Key> {
        prop_oneof![
            Just(Key::Cluster),
            Just(Key::Access),
            any::<u32>().prop_map(|id| Key::Position(Position(id))),
            any::<u32>().prop_map(|id| Key::Shard(ShardId(id))),
            any::<u32>().prop_map(|id| Key::Replica(ReplicaId(id))),
            any::<u64>().prop_map(|id| Key::Color(Color(id))),
            (0..300u64).prop_map(|id| Key::Color(Color(id))),
            "[a-c/\u{e9}\u{10ffff}]{1,4}".prop_map(|text| Key::ColorName(ColorName::new(text).unwrap())),
        ]
    }

    proptest! {
        #[test]
        fn encoded_keys_round_trip_and_keep_their_order(a in any_key(), b in any_key()) {
            let keys = Keys::new("flexlog/demo").unwrap();
            prop_assert_eq!(keys.parse(&keys.of(&a)), Some(a.clone()));
            prop_assert_eq!(keys.of(&a).cmp(&keys.of(&b)), a.cmp(&b));
            let (from, to) = keys.all();
            prop_assert!(from <= keys.of(&a) && keys.of(&a) < to);
        }

        #[test]
        fn a_range_covers_the_later_keys_of_its_kind(a in any_key(), after in proptest::option::of(any_key()), k in 0..6usize) {
            let kind = [Kind::Cluster, Kind::Position, Kind::Shard, Kind::Replica, Kind::Color, Kind::ColorName][k];
            let keys = Keys::new("p").unwrap();
            let (from, to) = keys.range(kind, after.as_ref());
            let inside = from <= keys.of(&a) && keys.of(&a) < to;
            // An `after` below the kind's lower bound excludes no key of that kind.
            let above = after.as_ref().is_none_or(|after| after.kind() < kind || a > *after);
            prop_assert_eq!(inside, a.kind() == kind && above);
        }
    }

    #[test]
    fn foreign_keys_are_not_parsed() {
        let keys = Keys::new("p/").unwrap();
        assert_eq!(keys.parse(b"p/1/0000000007"), Some(Key::Position(Position(7))));
        let foreign: [&[u8]; 9] = [
            b"p/1/7",
            b"p/1/00000000+7",
            b"p/1/9999999999",
            b"p/0/x",
            b"p/5/",
            b"p/6/a",
            b"q/0/",
            b"p/format",
            b"p/5/\xff",
        ];
        for name in foreign {
            assert_eq!(keys.parse(name), None, "{}", String::from_utf8_lossy(name));
        }
        for bad in ["", "/", "a b", "a\n"] {
            assert!(Keys::new(bad).unwrap_err().contains("prefix"), "{bad:?}");
        }
    }
}
