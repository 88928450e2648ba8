//! The limit on open files. Every connection uses one descriptor.
//!
//! The servers and ports of a process share one budget:
//!
//! | part of the limit | for |
//! |---|---|
//! | 1/8 | links, the metadata, the node's own clients, and the least share of each port |
//! | 1/16 | [guests](guest_limit): connections that have found no free slot |
//! | what is [reserved](Reserved) | stores and threads |
//! | the rest, but at least 1/4 | [slots](Slot) for clients' connections |

use std::error::Error;
use std::io;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// A higher limit counts as this one. Some container runtimes allow a billion files.
const MAX_FILES: u64 = 1 << 20;

static RESERVED_FILES: AtomicUsize = AtomicUsize::new(0);
static TAKEN_SLOTS: AtomicUsize = AtomicUsize::new(0);

/// The process's current limit on open files.
#[must_use]
pub fn limit() -> usize {
    getrlimit(Resource::Nofile).current.unwrap_or(MAX_FILES).min(MAX_FILES) as usize
}

/// The most connections that stay open without a slot.
#[must_use]
pub fn guest_limit() -> usize {
    limit().div_ceil(16)
}

/// The number of slots, free or taken.
#[must_use]
pub fn slots() -> usize {
    let files = limit();
    (files - files / 8 - files / 16).saturating_sub(RESERVED_FILES.load(Relaxed)).max(files / 4)
}

/// The number of slots that no connection has.
#[must_use]
pub fn free_slots() -> usize {
    slots().saturating_sub(TAKEN_SLOTS.load(Relaxed))
}

/// Whether a principal or a port that has `held` connections may have another. Each gets half of what the others leave,
/// and a few in any case, as for health probes.
#[must_use]
pub fn is_within_share(held: usize) -> bool {
    held < limit().div_ceil(64) || held < free_slots()
}

/// One client connection's part of the budget, until it is dropped.
#[derive(Debug)]
pub struct Slot(());

impl Slot {
    /// Takes a free slot.
    #[must_use]
    pub fn take() -> Option<Self> {
        let slots = slots();
        TAKEN_SLOTS.try_update(Relaxed, Relaxed, |taken| (taken < slots).then_some(taken + 1)).ok()?;
        Some(Self(()))
    }

    /// Takes a slot for a port that has `held` connections, if that [is within its share](is_within_share).
    #[must_use]
    pub fn take_for_port(held: usize) -> Option<Self> {
        if !is_within_share(held) {
            return None;
        }
        TAKEN_SLOTS.fetch_add(1, Relaxed);
        Some(Self(()))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        TAKEN_SLOTS.fetch_sub(1, Relaxed);
    }
}

/// Files that are withheld from clients, until this is dropped.
#[derive(Debug)]
pub struct Reserved(usize);

impl Reserved {
    /// Reserves `files`. Open connections keep their slots.
    #[must_use]
    pub fn new(files: usize) -> Self {
        RESERVED_FILES.fetch_add(files, Relaxed);
        Self(files)
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        RESERVED_FILES.fetch_sub(self.0, Relaxed);
    }
}

/// Advice for an error that was caused by too many open files.
pub fn advice(error: &(dyn Error + 'static)) -> Option<String> {
    let mut causes = std::iter::successors(Some(error), |error: &&(dyn Error + 'static)| (*error).source());
    let code = causes.find_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error())?;
    if code == Errno::MFILE.raw_os_error() {
        let limit = getrlimit(Resource::Nofile).current.map_or_else(|| "?".to_owned(), |limit| limit.to_string());
        Some(format!("this process may have {limit} files open, the limit of `ulimit -n`: raise it, and start again"))
    } else if code == Errno::NFILE.raw_os_error() {
        Some("all processes together have as many files open as the system allows: raise fs.file-max".to_owned())
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_the_limit_only_if_it_is_the_cause() {
        let error = io::Error::from_raw_os_error(Errno::MFILE.raw_os_error());
        let advice = advice(&error).unwrap();
        assert!(
            advice.contains("ulimit -n") && advice.contains(&getrlimit(Resource::Nofile).current.unwrap().to_string())
        );
        assert_eq!(super::advice(&io::Error::from_raw_os_error(Errno::NOENT.raw_os_error())), None);
    }
}
