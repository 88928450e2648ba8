//! A serializer that writes nothing. It finds what JSON loses of a value.

use std::any::type_name;

use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::{Error, Result};

use super::text_hash;

#[derive(Default)]
struct Shape {
    /// A sum, because the order of a set is random.
    hash: u64,
    /// The next value is a struct's field, which attributes may read back exactly.
    is_field: bool,
}

/// A hash of the structs, fields, variants and `Some`s in a value. Fails for what would become `null` without being
/// empty.
pub(super) fn of<T: Serialize + ?Sized>(value: &T) -> Result<u64> {
    let mut shape = Shape::default();
    value.serialize(&mut shape)?;
    Ok(shape.hash)
}

impl Shape {
    fn add(&mut self, name: &str) {
        self.hash = self.hash.wrapping_add(text_hash(name));
    }

    fn visit<T: Serialize + ?Sized>(&mut self, value: &T, is_field: bool) -> Result<()> {
        self.is_field = is_field;
        value.serialize(self)
    }
}

macro_rules! accept {
    ($($method:ident($($argument:ty),*);)*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<()> {
            Ok(())
        }
    )*};
}

macro_rules! open {
    ($($method:ident($($parameter:tt: $argument:ty),*) -> $compound:ident $(by $name:ident)?;)*) => {$(
        type $compound = Self;

        fn $method(self, $($parameter: $argument),*) -> Result<Self> {
            $(self.add($name);)?
            Ok(self)
        }
    )*};
}

macro_rules! compound {
    ($($compound:ident: $($method:ident($($name:ident)?) $is_field:literal),*;)*) => {$(
        impl ser::$compound for &mut Shape {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<()> {
                $(self.add($name);)?
                self.visit(value, $is_field)
            })*

            $($(fn skip_field(&mut self, $name: &'static str) -> Result<()> {
                self.add($name);
                Ok(())
            })?)*

            fn end(self) -> Result<()> {
                Ok(())
            }
        }
    )*};
}

impl Serializer for &mut Shape {
    type Ok = ();
    type Error = Error;

    fn serialize_f32(self, value: f32) -> Result<()> {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Result<()> {
        if value.is_finite() {
            return Ok(());
        }
        Err(Error::custom(format_args!("{value} is not a JSON number: use an `Option` or a string")))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        // Only these types count: an untyped `Some(Value::Null)` means the same as `None`.
        let name = type_name::<T>();
        if name == "()" || name.starts_with("core::option::Option<") {
            if !self.is_field && serde_json::to_string(value)? == "null" {
                return Err(Error::custom("`Some(None)` and `Some(())` would be read back as `None`: use an enum"));
            }
            self.add("Some");
        }
        self.visit(value, false)
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<()> {
        self.add(name);
        Ok(())
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<()> {
        self.add(variant);
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &'static str, value: &T) -> Result<()> {
        self.add(name);
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<()> {
        self.add(variant);
        self.visit(value, false)
    }

    accept! {
        serialize_bool(bool); serialize_char(char); serialize_str(&str); serialize_bytes(&[u8]);
        serialize_i8(i8); serialize_i16(i16); serialize_i32(i32); serialize_i64(i64); serialize_i128(i128);
        serialize_u8(u8); serialize_u16(u16); serialize_u32(u32); serialize_u64(u64); serialize_u128(u128);
        serialize_none(); serialize_unit();
    }

    open! {
        serialize_seq(_: Option<usize>) -> SerializeSeq;
        serialize_tuple(_: usize) -> SerializeTuple;
        serialize_tuple_struct(name: &'static str, _: usize) -> SerializeTupleStruct by name;
        serialize_tuple_variant(_: &'static str, _: u32, name: &'static str, _: usize) -> SerializeTupleVariant by name;
        serialize_map(_: Option<usize>) -> SerializeMap;
        serialize_struct(name: &'static str, _: usize) -> SerializeStruct by name;
        serialize_struct_variant(_: &'static str, _: u32, it: &'static str, _: usize) -> SerializeStructVariant by it;
    }
}

compound! {
    SerializeSeq: serialize_element() false;
    SerializeTuple: serialize_element() false;
    SerializeTupleStruct: serialize_field() false;
    SerializeTupleVariant: serialize_field() false;
    // A struct with a flattened field is written as a map.
    SerializeMap: serialize_key() false, serialize_value() true;
    SerializeStruct: serialize_field(name) true;
    SerializeStructVariant: serialize_field(name) true;
}
