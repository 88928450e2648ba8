//! The former names of [`planted`](crate::planted).

pub use crate::planted::Bug as Mistake;

/// Turns on the switches of a bug on this thread, or turns all off. It has no effect in a release build, or for a bug
/// that [has no switch](Mistake::has_switch).
#[cfg(feature = "mistakes")]
pub fn plant(mistake: Option<Mistake>) {
    flexlog_planted::plant(mistake.filter(|_| flexlog_planted::check_build().is_ok()));
}
