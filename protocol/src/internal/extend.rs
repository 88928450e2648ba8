//! Conversions between a released enum and the internal one that extends it. They move fields, and copy nothing.

/// An internal type that can represent every value of the released type `R`.
pub trait Extends<R>: Sized {
    /// Converts a released value, and decodes the message that it carries in a legacy encoding, if any.
    fn from_released(released: R) -> Self;

    /// The value as released peers and programs know it. `None` if they do not.
    fn into_released(self) -> Option<R>;
}

impl<T> Extends<T> for T {
    #[inline]
    fn from_released(released: T) -> Self {
        released
    }

    #[inline]
    fn into_released(self) -> Option<T> {
        Some(self)
    }
}

/// Runs `step`, and appends those of its outputs that have a released form to `out`.
pub fn with_released<R, T: Extends<R>, V>(out: &mut Vec<R>, step: impl FnOnce(&mut Vec<T>) -> V) -> V {
    let mut outputs = Vec::new();
    let value = step(&mut outputs);
    out.extend(outputs.into_iter().filter_map(T::into_released));
    value
}

/// Defines an enum that [`Extends`] a released one. It does not compile if a variant of either is left out.
///
/// | section | content |
/// |---|---|
/// | the enum's body | the variants of both enums; tuple fields have names too. Each field is converted by [`Extends`] |
/// | `added` | variants that are new or have other fields, in ordinary syntax |
/// | `into_released` | match arms that give the released form of each added variant, or `None` |
/// | `decode` | a function that finds an added variant in a reference to a released value; it is tried first |
/// | `from_released` | match arms for the released variants that the body lacks |
///
/// All but the first are optional. In them, `Released` names the released enum.
#[doc(hidden)]
#[macro_export]
macro_rules! extend_enum {
    (
        $(#[$attribute:meta])*
        pub enum $name:ident extends $released:ty {
            $($variant:ident $({ $($field:ident: $type:ty),+ })? $(( $($item:ident: $item_type:ty),+ ))?,)+
        }
        $(added { $($added:tt)+ } into_released { $($into:tt)+ })?
        $(decode { $decode:expr })?
        $(from_released { $($from:tt)+ })?
    ) => {
        $(#[$attribute])*
        pub enum $name {
            $($variant $({ $($field: $type),+ })? $(( $($item_type),+ ))?,)+
            $($($added)+)?
        }

        const _: () = {
            use $crate::internal::Extends;
            type Released = $released;

            impl Extends<Released> for $name {
                #[inline]
                fn from_released(released: Released) -> Self {
                    $(
                        let decode: fn(&Released) -> Option<Self> = $decode;
                        if let Some(decoded) = decode(&released) {
                            return decoded;
                        }
                    )?
                    match released {
                        $(Released::$variant $({ $($field),+ })? $(( $($item),+ ))? => Self::$variant
                            $({ $($field: Extends::from_released($field)),+ })?
                            $(( $(Extends::from_released($item)),+ ))?,)+
                        $($($from)+)?
                    }
                }

                #[inline]
                fn into_released(self) -> Option<Released> {
                    match self {
                        $(Self::$variant $({ $($field),+ })? $(( $($item),+ ))? => Some(Released::$variant
                            $({ $($field: Extends::into_released($field)?),+ })?
                            $(( $(Extends::into_released($item)?),+ ))?),)+
                        $($($into)+)?
                    }
                }
            }

            impl From<Released> for $name {
                #[inline]
                fn from(released: Released) -> Self {
                    Self::from_released(released)
                }
            }
        };
    };
}
