//! Finds the parts of a type that may be read as another value: untagged enums and defaults.
//!
//! A type that only deserializes cannot be compared, so harmless ones are reported too. [`Exact`](super::Exact) checks
//! its own content, and is passed over. Defaults are not found inside what serde buffers, such as a flattened struct.

use std::any::type_name;
use std::iter::empty;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Value, json};

/// The most parts of one array or object that are probed, since each probe reads the whole value.
const MAX_ITEMS: usize = 4;
const MAX_MEMBERS: usize = 64;

/// Fails with the reason if reading this JSON as a `T` is unchecked. JSON that is no `T` passes: its reader reports it.
/// At most `probes` parts are searched for untagged enums.
pub(crate) fn audit<T: DeserializeOwned>(json: &str, mut probes: usize) -> Result<(), String> {
    let Ok(mut value) = serde_json::from_str::<Value>(json) else { return Ok(()) };
    if T::deserialize(&value).is_err() {
        return Ok(());
    }
    if let Some(name) = find_untagged::<T>(&mut value, "", &mut probes) {
        return Err(format!(
            "the untagged enum `{name}` may be read as another variant: give it a tag, or wrap it in `Exact`"
        ));
    }
    if let Err(Finding::Defaulted(field)) = T::deserialize(Probe::Given(&value)) {
        return Err(format!(
            "the field `{field}` in `{}` gets a default, which may differ in a replay: send the field, make it an \
             `Option`, or wrap its struct in `Exact`",
            type_name::<T>()
        ));
    }
    Ok(())
}

/// Replaces each part by a value that fits no ordinary type. Only serde's error shows that an enum is untagged.
fn find_untagged<T: DeserializeOwned>(root: &mut Value, pointer: &str, probes: &mut usize) -> Option<String> {
    *probes = probes.checked_sub(1)?;
    let original = std::mem::replace(root.pointer_mut(pointer)?, json!([[-0.5, {}], true, ""]));
    let error = T::deserialize(&*root).err().map(|error| error.to_string()).unwrap_or_default();
    let parts: Vec<String> = match &original {
        Value::Array(items) => (0..items.len().min(MAX_ITEMS)).map(|index| index.to_string()).collect(),
        Value::Object(members) => {
            members.keys().take(MAX_MEMBERS).map(|name| name.replace('~', "~0").replace('/', "~1")).collect()
        }
        _ => Vec::new(),
    };
    *root.pointer_mut(pointer)? = original;
    if let Some(name) = error.strip_prefix("data did not match any variant of untagged enum ") {
        return Some(name.to_owned());
    }
    parts.iter().find_map(|part| find_untagged::<T>(root, &format!("{pointer}/{part}"), probes))
}

#[derive(Debug, thiserror::Error)]
enum Finding {
    #[error("the field `{0}` gets a default")]
    Defaulted(&'static str),
    #[error("the type cannot be probed")]
    Unsupported,
}

impl de::Error for Finding {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Unsupported
    }
}

/// A deserializer that also offers a struct the fields that its JSON lacks, to learn their types. Options, flags and
/// collections are taken to be empty by default.
#[derive(Clone, Copy)]
enum Probe<'de> {
    Given(&'de Value),
    Missing(&'static str),
}

fn entries(members: &serde_json::Map<String, Value>) -> impl Iterator<Item = (&str, Probe<'_>)> {
    members.iter().map(|(name, member)| (name.as_str(), Probe::Given(member)))
}

impl<'de> IntoDeserializer<'de, Finding> for Probe<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Probe<'de> {
    type Error = Finding;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Finding> {
        match self {
            Self::Given(Value::Array(items)) => {
                visitor.visit_seq(SeqDeserializer::<_, Finding>::new(items.iter().map(Probe::Given)))
            }
            Self::Given(Value::Object(members)) => {
                visitor.visit_map(MapDeserializer::<_, Finding>::new(entries(members)))
            }
            Self::Given(value) => value.deserialize_any(visitor).map_err(|_| Finding::Unsupported),
            Self::Missing(field) => Err(Finding::Defaulted(field)),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Finding> {
        let Self::Given(Value::Object(members)) = self else { return self.deserialize_any(visitor) };
        let mut offered: Vec<_> = entries(members).collect();
        // The defaults of this crate's types are constant.
        if !type_name::<V::Value>().starts_with("flexlog_functions::") {
            let missing = fields.iter().copied().filter(|field| !members.contains_key(*field));
            for field in missing {
                offered.push((field, Self::Missing(field)));
            }
        }
        visitor.visit_map(MapDeserializer::<_, Finding>::new(offered.into_iter()))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Finding> {
        match self {
            Self::Given(Value::Object(members)) => {
                visitor.visit_enum(MapAccessDeserializer::new(MapDeserializer::<_, Finding>::new(entries(members))))
            }
            Self::Given(value) => value.deserialize_enum(name, variants, visitor).map_err(|_| Finding::Unsupported),
            Self::Missing(field) => Err(Finding::Defaulted(field)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Finding> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Finding> {
        match self {
            Self::Given(Value::Null) | Self::Missing(_) => visitor.visit_none(),
            Self::Given(_) => visitor.visit_some(self),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Finding> {
        match self {
            Self::Given(_) => self.deserialize_any(visitor),
            Self::Missing(_) => visitor.visit_bool(false),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Finding> {
        match self {
            Self::Given(_) => self.deserialize_any(visitor),
            Self::Missing(_) => visitor.visit_seq(SeqDeserializer::<_, Finding>::new(empty::<Self>())),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Finding> {
        match self {
            Self::Given(_) => self.deserialize_any(visitor),
            Self::Missing(_) => visitor.visit_map(MapDeserializer::<_, Finding>::new(empty::<(Self, Self)>())),
        }
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct tuple
        tuple_struct identifier ignored_any
    }
}
