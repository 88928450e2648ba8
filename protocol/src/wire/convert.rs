//! Conversion between this crate's types and the generated protobuf types, declared once for both directions.
//!
//! The `proto` files define the bytes. A `wire!` table maps values to messages, and the compiler checks it against both
//! types: a table that lacks a variant or field of either side does not compile.

use std::sync::Arc;

use super::WireError;

/// The most items in one list. Real messages stay far below it.
pub(super) const MAX_ITEMS: usize = 1 << 22;
pub(super) const TOO_MANY: &str = "a list in a message exceeds its limit";

/// A value that travels as a `P`.
pub(super) trait Wire<P>: Sized {
    /// Converts the value to its wire form. Payloads are shared, not copied.
    fn to_wire(&self) -> P;

    /// MUST invert [`Wire::to_wire`], and refuse a value that violates a bound.
    fn from_wire(wire: P) -> Result<Self, WireError>;
}

/// Refuses a message as malformed unless `holds`.
#[inline]
pub(super) fn ensure(holds: bool, otherwise: &'static str) -> Result<(), WireError> {
    if holds { Ok(()) } else { Err(WireError::Malformed(otherwise)) }
}

/// Implements [`Wire`] from a table.
///
/// ```text
/// wire! {
///     Body as proto::entry::Body, check: check_body;
///     Self::Trim { color, upto } <=> Proto::Trim(proto::Trim { color, upto });
/// }
/// ```
///
/// Each side of a row is a pattern in one direction and an expression in the other; `Proto` is the type behind `as`.
/// Every name on the left is converted by the [`Wire`] between its two types. A struct whose message has the same name
/// and fields needs them once: `wire! { View { number, members } }`.
///
/// | option, in this order | of the | meaning |
/// |---|---|---|
/// | `required: "why"` | table | refuses an absent field of this type |
/// | `check: f` | table | validates a decoded value |
/// | `write: pattern => message` | table | a variant that is written without a row |
/// | `read: pattern => value` | table | a message that is read without a row |
/// | `refuse: pattern => "why"` | table | a message that has no corresponding value |
/// | `with name = value` | row | a field that is written with this constant, and ignored when read |
/// | `split name into (a, b)` | row | a value that travels as two fields |
macro_rules! wire {
    ($name:ident { $($field:ident),+ $(,)? } $($options:tt)*) => {
        wire! { $name as proto::$name $($options)*; Self { $($field),+ } <=> Proto { $($field),+ }; }
    };
    (
        $type:ty as $proto:ty
        $(, required: $missing:expr)? $(, check: $check:expr)?
        $(, write: $written:pat => $as:expr)* $(, read: $read:pat => $into:expr)*
        $(, refuse: $refused:pat => $why:expr)?;
        $(
            $($left:ident)::* $({ $($left_named:tt)* })? $(( $($left_tuple:tt)* ))?
            <=> $($right:ident)::* $({ $($right_named:tt)* })? $(( $($right_tuple:tt)* ))?
            $(, with $constant:ident = $value:expr)* $(, split $whole:ident into $parts:tt)?;
        )+
    ) => {
        const _: () = {
            #[allow(dead_code, reason = "a tuple has no name")]
            type Proto = $proto;

            impl Wire<$proto> for $type {
                #[inline]
                fn to_wire(&self) -> $proto {
                    match self {
                        $($($left)::* $({ $($left_named)* })? $(( $($left_tuple)* ))? => {
                            convert_names!(to_wire: $($($left_named)*)? $($($left_tuple)*)?);
                            $(let $constant = $value;)*
                            $(let $parts = $whole;)?
                            $($right)::* $({ $($right_named)* })? $(( $($right_tuple)* ))?
                        })+
                        $($written => $as,)*
                    }
                }

                #[inline]
                fn from_wire(wire: $proto) -> Result<Self, WireError> {
                    let value = match wire {
                        $($($right)::* $({ $($right_named)* })? $(( $($right_tuple)* ))? => {
                            $(let _ = $constant;)*
                            $(let $whole = $parts;)?
                            convert_names!(from_wire: $($($left_named)*)? $($($left_tuple)*)?);
                            $($left)::* $({ $($left_named)* })? $(( $($left_tuple)* ))?
                        })+
                        $($read => $into,)*
                        $($refused => return Err(WireError::Malformed($why)),)?
                    };
                    $($check(&value)?;)?
                    Ok(value)
                }
            }
        };
        $(required!($type as $proto, $missing);)?
    };
}

/// Shadows each name that a pattern binds with its conversion. Such a name stands before a comma or a closing bracket.
macro_rules! convert_names {
    ($way:ident:) => {};
    (to_wire: $name:ident $(, $($rest:tt)*)?) => {
        let $name = Wire::to_wire($name);
        convert_names!(to_wire: $($($rest)*)?);
    };
    (from_wire: $name:ident $(, $($rest:tt)*)?) => {
        let $name = Wire::from_wire($name)?;
        convert_names!(from_wire: $($($rest)*)?);
    };
    ($way:ident: { $($inner:tt)* } $($rest:tt)*) => { convert_names!($way: $($inner)* $($rest)*); };
    ($way:ident: ( $($inner:tt)* ) $($rest:tt)*) => { convert_names!($way: $($inner)* $($rest)*); };
    ($way:ident: :: $variant:ident $($rest:tt)*) => { convert_names!($way: $($rest)*); };
    ($way:ident: $other:tt $($rest:tt)*) => { convert_names!($way: $($rest)*); };
}

/// Maps a type to an optional protobuf field that is always written, and required when read.
macro_rules! required {
    ($type:ty as $proto:ty, $missing:expr) => {
        impl Wire<Option<$proto>> for $type {
            #[inline]
            fn to_wire(&self) -> Option<$proto> {
                Some(Wire::to_wire(self))
            }

            #[inline]
            fn from_wire(wire: Option<$proto>) -> Result<Self, WireError> {
                Wire::from_wire(wire.ok_or(WireError::Malformed($missing))?)
            }
        }
    };
}

/// Maps a type to a field whose absence means the default. It is written if `$is_written` holds.
macro_rules! defaulted {
    ($type:ty as $proto:ty, $is_written:expr) => {
        impl Wire<Option<$proto>> for $type {
            fn to_wire(&self) -> Option<$proto> {
                $is_written(self).then(|| Wire::to_wire(self))
            }

            fn from_wire(wire: Option<$proto>) -> Result<Self, WireError> {
                Wire::from_wire(wire.unwrap_or_default())
            }
        }
    };
}

impl<T: Wire<P>, P> Wire<Option<P>> for Option<T> {
    #[inline]
    fn to_wire(&self) -> Option<P> {
        self.as_ref().map(T::to_wire)
    }

    #[inline]
    fn from_wire(wire: Option<P>) -> Result<Self, WireError> {
        wire.map(T::from_wire).transpose()
    }
}

impl<T: Wire<P>, P> Wire<Vec<P>> for Vec<T> {
    #[inline]
    fn to_wire(&self) -> Vec<P> {
        self.iter().map(T::to_wire).collect()
    }

    #[inline]
    fn from_wire(wire: Vec<P>) -> Result<Self, WireError> {
        ensure(wire.len() <= MAX_ITEMS, TOO_MANY)?;
        // `collect` keeps the list's memory where the items fit into it.
        wire.into_iter().map(T::from_wire).collect()
    }
}

impl<T: Wire<P>, P> Wire<P> for Arc<T> {
    #[inline]
    fn to_wire(&self) -> P {
        T::to_wire(self)
    }

    #[inline]
    fn from_wire(wire: P) -> Result<Self, WireError> {
        T::from_wire(wire).map(Self::new)
    }
}

impl<T: Wire<P>, P> Wire<P> for Box<T> {
    #[inline]
    fn to_wire(&self) -> P {
        T::to_wire(self)
    }

    #[inline]
    fn from_wire(wire: P) -> Result<Self, WireError> {
        T::from_wire(wire).map(Self::new)
    }
}
