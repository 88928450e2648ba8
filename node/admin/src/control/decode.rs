//! Parses a JSON request, and tells a malformed one from that of a newer release.

use std::collections::BTreeMap;

use flexlog_protocol::api::Failure;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny, Visitor, value};
use serde::{Deserializer, forward_to_deserialize_any};

/// The most characters of the parser's message, which may quote the request.
const MAX_REASON_CHARS: usize = 200;

/// Parses a variant of the enum `T`. `kind` names such requests in messages.
///
/// # Errors
/// [`Failure::Unsupported`], whose text says whether the request is malformed or has a name that this release lacks.
pub fn decode<T: DeserializeOwned>(kind: &str, json: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(json).map_err(|error| {
        let subject = match name_of(json) {
            Some(name) if variant_names::<T>().contains(&name.as_str()) => format!("{kind} '{name}'"),
            Some(_) => return Failure::Unsupported(format!("this {kind}: update the node")),
            None => kind.to_owned(),
        };
        let reason: String =
            error.to_string().chars().filter(|char| !char.is_control()).take(MAX_REASON_CHARS).collect();
        Failure::Unsupported(format!(
            "invalid request: the {subject} is malformed ({reason}): correct the program that sent it"
        ))
    })
}

/// The name in `"name"` or `{"name": arguments}`.
pub(super) fn name_of(json: &[u8]) -> Option<String> {
    match serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(json) {
        Ok(object) if object.len() == 1 => object.into_keys().next(),
        _ => serde_json::from_slice(json).ok(),
    }
}

/// The encoded names of an enum's variants, which serde reveals only to a deserializer.
pub(super) fn variant_names<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut names: &[&str] = &[];
    let _ = T::deserialize(NameCollector(&mut names));
    names
}

struct NameCollector<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for NameCollector<'_> {
    type Error = value::Error;

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = variants;
        self.deserialize_any(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(value::Error::custom("there is no input"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct
        seq tuple tuple_struct map struct identifier ignored_any
    }
}
