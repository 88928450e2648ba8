//! What users name: functions, tables, and the targets of calls.

use std::borrow::Cow;
use std::marker::PhantomData;

/// A function by name, with what it takes and gives.
///
/// ```
/// use flexlog_functions::Fun;
/// const GREET: Fun<String, String> = Fun::new("greet");
/// ```
#[derive(Debug)]
pub struct Fun<I, O> {
    name: &'static str,
    types: PhantomData<fn(I) -> O>,
}

/// A function that runs for one key at a time: of those whose names are alike up to the last dot, one runs for each key.
///
/// ```
/// use flexlog_functions::Keyed;
/// const ADD: Keyed<i64, i64> = Keyed::new("account.add"); // one at a time for each account
/// ```
#[derive(Debug)]
pub struct Keyed<I, O> {
    name: &'static str,
    types: PhantomData<fn(I) -> O>,
}

/// Shared state: a value for each key.
#[derive(Debug)]
pub struct Table<T> {
    pub(crate) name: &'static str,
    types: PhantomData<fn() -> T>,
}

/// A function that is to be called, for a key if it has one.
#[derive(Debug)]
pub struct Target<I, O> {
    pub(crate) function: Cow<'static, str>,
    pub(crate) key: Option<String>,
    types: PhantomData<fn(I) -> O>,
}

macro_rules! is_a_name {
    ($($name:ident<$($of:ident),*>),*) => {$(
        impl<$($of),*> Clone for $name<$($of),*> {
            fn clone(&self) -> Self {
                *self
            }
        }
        impl<$($of),*> Copy for $name<$($of),*> {}
        impl<$($of),*> $name<$($of),*> {
            /// By its name.
            #[must_use]
            pub const fn new(name: &'static str) -> Self {
                Self { name, types: PhantomData }
            }
        }
    )*};
}
is_a_name!(Fun<I, O>, Keyed<I, O>, Table<T>);

impl<I, O> Keyed<I, O> {
    /// The function for this key.
    #[must_use]
    pub fn key(&self, key: impl Into<String>) -> Target<I, O> {
        Target { function: Cow::Borrowed(self.name), key: Some(key.into()), types: PhantomData }
    }
}

impl<I, O> Target<I, O> {
    /// A function of another program, by name; with a key where it is one that has them.
    #[must_use]
    pub fn named(function: impl Into<String>, key: Option<String>) -> Self {
        Self { function: Cow::Owned(function.into()), key, types: PhantomData }
    }
}

impl<I, O> From<Fun<I, O>> for Target<I, O> {
    fn from(function: Fun<I, O>) -> Self {
        Self { function: Cow::Borrowed(function.name), key: None, types: PhantomData }
    }
}

/// What a worker can serve: [`Fun`] and [`Keyed`].
pub trait Named<I, O>: sealed::Sealed {
    /// Its name.
    fn name(&self) -> &'static str;
    /// Whether it runs for one key at a time.
    fn is_keyed(&self) -> bool;
}

impl<I, O> Named<I, O> for Fun<I, O> {
    fn name(&self) -> &'static str {
        self.name
    }
    fn is_keyed(&self) -> bool {
        false
    }
}

impl<I, O> Named<I, O> for Keyed<I, O> {
    fn name(&self) -> &'static str {
        self.name
    }
    fn is_keyed(&self) -> bool {
        true
    }
}

mod sealed {
    pub trait Sealed {}
    impl<I, O> Sealed for super::Fun<I, O> {}
    impl<I, O> Sealed for super::Keyed<I, O> {}
}
