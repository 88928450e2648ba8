//! Tells the caller of a read when it reaches the archive, so that local reads need not queue behind it.
//!
//! Only the read finds out which files it needs. It is a closure without arguments, so the callback belongs to its
//! thread.

use std::cell::RefCell;

use super::Unavailable;

type Gate = Box<dyn FnMut() -> bool>;

thread_local! {
    static GATE: RefCell<Option<Gate>> = const { RefCell::new(None) };
}

/// Drops the callback after a panic too.
struct ClearOnDrop;

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        GATE.set(None);
    }
}

/// Runs `read`, and calls `gate` before each use of an archived block. If it returns `false`, the block is unavailable.
pub fn with_archive_gate<T>(gate: impl FnMut() -> bool + 'static, read: impl FnOnce() -> T) -> T {
    GATE.set(Some(Box::new(gate)));
    let _clear = ClearOnDrop;
    read()
}

pub(super) fn enter() -> Result<(), Unavailable> {
    if GATE.with_borrow_mut(|gate| gate.as_mut().is_none_or(|gate| gate())) {
        return Ok(());
    }
    Err(Unavailable("too many reads are waiting for the archive. Try again, or run fewer readers".to_owned()))
}
