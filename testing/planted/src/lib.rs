//! Switches for planted bugs. A checker is trusted only if it finds the bugs that are planted for it.
//!
//! Plant a bug from outside wherever possible: in a message, a device or the simulator's driver. For a rule that
//! cannot be reached from there, write [`planted_bug!`] on a line of its own beside the rule, and add the bug to the
//! crate's `planted::Bug`. The macro expands to nothing unless the calling crate is built with debug assertions, and
//! either as a unit test or with its feature `planted-bugs`.

use std::any::Any;
use std::cell::RefCell;

/// Breaks a rule while a variant of `crate::planted::Bug` is [planted](plant).
///
/// ```text
/// planted_bug!(NoCascade => let is_dependent = false);    // replaces a local variable
/// planted_bug!(NoRepin => return false);                  // runs an expression
/// ```
#[macro_export]
#[expect(clippy::crate_in_macro_def, reason = "each crate lists its own bugs")]
macro_rules! planted_bug {
    ($bug:ident => let $name:ident = $wrong:expr) => {
        #[allow(unexpected_cfgs, reason = "only crates with a separate simulator have the feature")]
        let $name = {
            #[cfg(all(debug_assertions, any(test, feature = "planted-bugs")))]
            let $name = if $crate::is_planted(crate::planted::Bug::$bug) { $wrong } else { $name };
            $name
        };
    };
    ($bug:ident => $effect:expr) => {
        #[allow(unexpected_cfgs, reason = "only crates with a separate simulator have the feature")]
        {
            #[cfg(all(debug_assertions, any(test, feature = "planted-bugs")))]
            if $crate::is_planted(crate::planted::Bug::$bug) {
                $effect;
            }
        }
    };
}

thread_local! {
    static PLANTED: RefCell<Option<Box<dyn Any>>> = const { RefCell::new(None) };
}

/// Checks that this build has switches.
///
/// # Errors
/// It was built without debug assertions.
pub const fn check_build() -> Result<(), &'static str> {
    if cfg!(debug_assertions) {
        Ok(())
    } else {
        Err("this bug can only be planted in a build with debug assertions: build without --release")
    }
}

/// Turns on the switches of one bug on this thread, or turns all off.
///
/// # Panics
/// If a bug is given and [`check_build`] fails.
pub fn plant<B: Any>(bug: Option<B>) {
    if let (Some(_), Err(why)) = (&bug, check_build()) {
        panic!("{why}");
    }
    PLANTED.set(bug.map(|bug| Box::new(bug) as Box<dyn Any>));
}

/// Whether `bug` is planted on this thread. Product code calls this only through [`planted_bug!`].
pub fn is_planted<B: Any + PartialEq>(bug: B) -> bool {
    // A program with a switch contains this text even when it is stripped, so release programs can be searched for it.
    std::hint::black_box("flexlog planted bug switch");
    PLANTED.with_borrow(|planted| planted.as_ref().and_then(|planted| planted.downcast_ref()) == Some(&bug))
}
