//! [`Exact`]: the checks that need both of serde's directions.

use std::any::type_name;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

use super::{encode, mix, text_hash};

/// A value that passes through JSON unchanged, or is refused. Its JSON is that of `T`.
///
/// Writing fails if the value would be read back as another, such as the wrong variant of an untagged enum. Reading
/// fails if `T` adds or ignores a member, unless that is `null`, `false`, zero or empty. So a generated default cannot
/// differ between replays.
///
/// ```
/// use flexlog_functions::{Exact, Fun};
///
/// #[derive(PartialEq, serde::Serialize, serde::Deserialize)]
/// #[serde(untagged)]
/// enum Verdict {
///     Limit(u32),
///     Reason(String),
/// }
/// const DECIDE: Fun<u32, Exact<Verdict>> = Fun::new("decide");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Exact<T>(pub T);

impl<T: Serialize + DeserializeOwned + PartialEq> Serialize for Exact<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let json = encode(&self.0).map_err(<S::Error as ser::Error>::custom)?;
        if serde_json::from_str::<T>(&json).is_ok_and(|read| read == self.0) {
            return self.0.serialize(serializer);
        }
        Err(ser::Error::custom(format_args!(
            "{json:.200} would be read back as another `{}`: give its enums a tag, and skip no field",
            type_name::<T>()
        )))
    }
}

impl<'de, T: Serialize + DeserializeOwned + PartialEq> Deserialize<'de> for Exact<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match read::<T>(&Value::deserialize(deserializer)?) {
            Ok(value) => Ok(Self(value)),
            Err(error) => Err(de::Error::custom(format_args!("cannot read `{}` exactly: {error}", type_name::<T>()))),
        }
    }
}

fn read<T: Serialize + DeserializeOwned + PartialEq>(given: &Value) -> serde_json::Result<T> {
    let value = T::deserialize(given)?;
    let written = serde_json::to_value(&value)?;
    // The second reading finds a generated field that is never written.
    if member_hash(given, 0) == member_hash(&written, 0) && T::deserialize(given)? == value {
        return Ok(value);
    }
    // The message has no generated value, since a replay must receive the same error.
    let json = given.to_string();
    Err(de::Error::custom(format_args!(
        "it adds or ignores a member of {json:.200}: send all its fields and no others, and give its enums a tag"
    )))
}

/// A hash of the paths that lead to non-empty values. It is a sum, because the order of a set is random.
fn member_hash(value: &Value, path: u64) -> u64 {
    match value {
        Value::Array(items) => items.iter().map(|item| member_hash(item, path)).fold(0, u64::wrapping_add),
        Value::Object(members) => {
            let hashes = members.iter().map(|(name, member)| member_hash(member, mix(path, text_hash(name))));
            hashes.fold(0, u64::wrapping_add)
        }
        Value::Null | Value::Bool(false) => 0,
        _ if value.as_f64() == Some(0.0) || value.as_str() == Some("") => 0,
        _ => mix(path, 1),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::core::json::decode;

    #[test]
    fn a_variant_is_unchanged_or_refused() {
        #[derive(PartialEq, Debug, Serialize, Deserialize)]
        #[serde(untagged)]
        enum Verdict {
            Approved { id: u32 },
            Declined { id: u32 },
        }
        let approved = Exact([Verdict::Approved { id: 1 }]);
        assert_eq!(encode(&approved).as_deref(), Ok(r#"[{"id":1}]"#));
        assert_eq!(decode::<Exact<[Verdict; 1]>>(r#"[{"id":1}]"#), Ok(approved));
        assert!(encode(&Exact([Verdict::Declined { id: 1 }])).unwrap_err().to_string().contains("read back"));
        assert!(decode::<Exact<Verdict>>(r#"{"id":1,"reason":"fraud"}"#).unwrap_err().to_string().contains("ignores"));
    }

    #[test]
    fn only_empty_defaults_are_accepted() {
        fn this_year() -> u32 {
            2027
        }
        #[derive(PartialEq, Debug, Serialize, Deserialize)]
        struct Order {
            #[serde(default = "this_year")]
            year: u32,
            #[serde(default)]
            note: String,
            items: HashSet<u32>,
        }
        assert!(decode::<Exact<Order>>(r#"{"year":2026,"items":[1,2,3,4,5]}"#).is_ok());
        assert!(decode::<Exact<Order>>(r#"{"items":[]}"#).unwrap_err().to_string().contains("adds"));
    }
}
