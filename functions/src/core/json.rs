//! Users' values as JSON: exact encoding, and comparison by value.

mod audit;
mod exact;
mod shape;

use std::fmt;
use std::mem::discriminant;

use serde::de::{DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

pub(crate) use self::audit::audit;
pub use self::exact::Exact;
use crate::Error;

/// Encodes a value. Refuses NaN, infinity and `Some(None)`, which serde_json would write as `null`.
pub(crate) fn encode<T: Serialize + ?Sized>(value: &T) -> Result<String, Error> {
    let refuse = |error| Error::Failed(format!("this value cannot be written as JSON: {error}"));
    let json = serde_json::to_string(value).map_err(refuse)?;
    if json.contains("null") {
        shape::of(value).map_err(refuse)?;
    }
    Ok(json)
}

/// As [`encode`], and refuses a value that is read back as another, such as the wrong variant of an untagged enum.
pub(crate) fn encode_exactly<T: Serialize + DeserializeOwned>(value: &T) -> Result<String, Error> {
    let json = encode(value)?;
    // JSON that cannot be read at all is kept, and the operation reports that error.
    let Ok(read) = serde_json::from_str::<T>(&json) else { return Ok(json) };
    let name = std::any::type_name::<T>();
    // `Cow` changes its variant, and `Some(Value::Null)` too, without a change of meaning.
    let is_same_variant = discriminant(value) == discriminant(&read)
        || json == "null" && name.starts_with("core::option::Option<")
        || name.starts_with("alloc::borrow::Cow<");
    if is_same_variant && shape::of(value).ok() == shape::of(&read).ok() {
        return Ok(json);
    }
    Err(Error::Failed(format!(
        "{json:.200} would be read back as another value: give its enums a tag, and do not nest `Option`s"
    )))
}

pub(crate) fn decode<T: DeserializeOwned>(json: &str) -> Result<T, Error> {
    serde_json::from_str(json)
        .map_err(|error| Error::Failed(format!("{json:.200} does not have the expected type: {error}")))
}

/// Refuses valid JSON that the parsers of common languages cannot read, so that its call could only get stuck.
pub(crate) fn check_readable(json: &str) -> Result<(), String> {
    const MAX_DEPTH: usize = 1000;
    const MAX_DIGITS: usize = 4300;
    if json.len() <= MAX_DEPTH {
        return Ok(());
    }
    let (mut depth, mut digits) = (0_usize, 0);
    let mut bytes = json.bytes();
    while let Some(byte) = bytes.next() {
        digits = if byte.is_ascii_digit() { digits + 1 } else { 0 };
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            b'"' => skip_string(&mut bytes),
            _ => {}
        }
        if depth > MAX_DEPTH {
            return Err(format!("it is nested more than {MAX_DEPTH} levels deep: flatten it"));
        }
        if digits > MAX_DIGITS {
            return Err(format!("it has a number of more than {MAX_DIGITS} digits: send that as a string"));
        }
    }
    Ok(())
}

/// Consumes the rest of a string, with its closing quote.
fn skip_string(bytes: &mut std::str::Bytes<'_>) {
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => return,
            b'\\' => _ = bytes.next(),
            _ => {}
        }
    }
}

/// A hash that ignores whitespace, escapes, the order of an object's members and the spelling of numbers. JSON that
/// serde_json cannot read, such as very deep nesting, is hashed as text. Journals store these hashes.
pub(crate) fn value_hash(json: &str) -> u64 {
    serde_json::from_str(json).map_or_else(|_| text_hash(json), |ValueHash(hash)| hash)
}

fn text_hash(text: &str) -> u64 {
    let words = text.as_bytes().chunks(8).map(|chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        u64::from_le_bytes(word)
    });
    words.fold(mix(b's'.into(), text.len() as u64), mix)
}

/// Combines two hashes, with the finalizer of SplitMix64. It detects accidents, not forgeries.
fn mix(state: u64, word: u64) -> u64 {
    let mut mixed = (state.rotate_left(23) ^ word).wrapping_add(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

struct ValueHash(u64);

impl ValueHash {
    fn of(kind: u8, word: u64) -> Self {
        Self(mix(mix(0, kind.into()), word))
    }
}

impl<'de> Deserialize<'de> for ValueHash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Hasher)
    }
}

struct Hasher;

impl<'de> Visitor<'de> for Hasher {
    type Value = ValueHash;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<ValueHash, E> {
        Ok(ValueHash::of(b'n', 0))
    }

    fn visit_bool<E>(self, value: bool) -> Result<ValueHash, E> {
        Ok(ValueHash::of(b'b', value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<ValueHash, E> {
        Ok(ValueHash::of(b'+', value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<ValueHash, E> {
        Ok(ValueHash::of(if value < 0 { b'-' } else { b'+' }, value.unsigned_abs()))
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<ValueHash, E> {
        let is_exact_integer = value.fract() == 0.0 && value.abs() < 2_f64.powi(53);
        if is_exact_integer { self.visit_i64(value as i64) } else { Ok(ValueHash::of(b'f', value.to_bits())) }
    }

    fn visit_str<E>(self, value: &str) -> Result<ValueHash, E> {
        Ok(ValueHash(text_hash(value)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<ValueHash, A::Error> {
        let mut hash = 0;
        while let Some(ValueHash(item)) = items.next_element()? {
            hash = mix(hash, item);
        }
        Ok(ValueHash::of(b'[', hash))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<ValueHash, A::Error> {
        let mut sum = 0_u64;
        while let Some((ValueHash(name), ValueHash(value))) = members.next_entry()? {
            sum = sum.wrapping_add(mix(name, value));
        }
        Ok(ValueHash::of(b'{', sum))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use super::*;

    #[test]
    fn only_deep_nesting_and_long_numbers_are_unreadable() {
        let deep = |depth| "[".repeat(depth) + &"]".repeat(depth);
        let long = "9".repeat(4301);
        let quoted = format!(r#"["\\", "\"{}{long}", {}]"#, deep(1001), &long[1..]);
        for readable in [deep(1000), format!("[{}0]", "[],".repeat(2000)), quoted] {
            assert_eq!(check_readable(&readable), Ok(()));
        }
        assert!(check_readable(&deep(1001)).unwrap_err().contains("1000 levels"));
        assert!(check_readable(&format!(r#"{{"\\":-{long}}}"#)).unwrap_err().contains("4300 digits"));
    }

    #[test]
    fn equal_values_have_one_hash() {
        let spellings =
            [r#"{"a":[1,{"x":"é","y":null}],"b":-2}"#, r#"{ "b": -2.0, "a": [1e0, {"y": null, "x": "\u00e9"}] }"#];
        assert_eq!(value_hash(spellings[0]), value_hash(spellings[1]));
    }

    #[test]
    fn different_values_have_different_hashes() {
        let deep = |depth| "[".repeat(depth) + &"]".repeat(depth);
        let (deep, deeper) = (deep(500), deep(501));
        let values = [
            "null",
            "false",
            "0",
            "1",
            "-1",
            "1.5",
            "\"\"",
            "\"1\"",
            "\"\\u0000\"",
            "[]",
            "{}",
            "[[]]",
            "[1,2]",
            "[2,1]",
            r#"{"a":1,"b":2}"#,
            r#"{"a":2,"b":1}"#,
            r#"{"a":"b"}"#,
            r#"{"b":"a"}"#,
            "9007199254740992",
            "9007199254740993",
            &deep,
            &deeper,
        ];
        assert_eq!(values.iter().map(|json| value_hash(json) as u32).collect::<HashSet<_>>().len(), values.len());
    }

    #[test]
    fn a_value_that_is_read_back_as_another_is_refused() {
        #[derive(Serialize, Deserialize)]
        struct Approved {
            limit: Option<Option<u32>>,
        }
        #[derive(Serialize, Deserialize)]
        struct Declined {}
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Verdict {
            Approved(Approved),
            Declined(Declined),
        }
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Inline {
            Approved { id: u32 },
            Declined { id: u32, code: u32 },
        }
        assert!(encode_exactly(&[Inline::Approved { id: 1 }]).is_ok());
        assert!(encode_exactly(&[Verdict::Approved(Approved { limit: Some(Some(1)) })]).is_ok());
        assert!(encode_exactly(&(0..100).collect::<HashSet<u32>>()).is_ok());
        assert!(encode_exactly(&Some(serde_json::Value::Null)).is_ok());
        assert!(encode_exactly(&std::borrow::Cow::Borrowed("text")).is_ok());
        for refused in [
            encode_exactly(&[Verdict::Declined(Declined {})]),
            encode_exactly(&Approved { limit: Some(None) }),
            encode(&[Some(None::<u32>)]),
            encode(&Some(())),
            encode_exactly(&[Inline::Declined { id: 1, code: 2 }]),
        ] {
            assert!(refused.unwrap_err().to_string().contains("would be read back as"));
        }
    }

    #[test]
    fn variants_that_are_both_null_are_told_apart() {
        #[derive(Serialize, Deserialize)]
        struct Approved;
        #[derive(Serialize, Deserialize)]
        struct Declined;
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Verdict {
            Approved(Approved),
            Declined(Declined),
        }
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Bare {
            Approved,
            Declined,
        }
        assert!(encode_exactly(&Bare::Approved).is_ok());
        assert!(encode_exactly(&Bare::Declined).is_err());
        assert!(encode_exactly(&[Verdict::Approved(Approved)]).is_ok());
        assert!(encode_exactly(&[Verdict::Declined(Declined)]).is_err());
    }

    #[test]
    fn numbers_that_json_lacks_are_refused_at_any_depth() {
        #[derive(Serialize)]
        enum Shape {
            Circle { radius: Option<f32> },
        }
        let nested = |radius| BTreeMap::from([("shapes", vec![(1, Shape::Circle { radius })])]);
        assert_eq!(encode(&nested(None)).as_deref(), Ok(r#"{"shapes":[[1,{"Circle":{"radius":null}}]]}"#));
        for refused in [encode(&nested(Some(f32::NAN))), encode(&f64::INFINITY), encode(&[f64::NEG_INFINITY])] {
            assert!(refused.unwrap_err().to_string().contains("is not a JSON number"));
        }
    }
}
