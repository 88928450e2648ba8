//! The macros of [`tracing`], with the log targets that the manual names.
//!
//! Operators filter by target, and the server's targets are `flexlog_node::<module>`. The default target would begin
//! with this crate's name, so the server logs through these macros only.

const CRATE: &str = env!("CARGO_CRATE_NAME");
const PREFIX: &str = "flexlog_node";

/// The length in bytes of the target of the module `path`.
pub(crate) const fn target_len(path: &str) -> usize {
    path.len() - CRATE.len() + PREFIX.len()
}

/// The module `path` with [`PREFIX`] in place of the crate's name. `N` is its [`target_len`].
pub(crate) const fn target_bytes<const N: usize>(path: &str) -> [u8; N] {
    let mut target = [0; N];
    let (prefix, modules) = target.split_at_mut(PREFIX.len());
    prefix.copy_from_slice(PREFIX.as_bytes());
    modules.copy_from_slice(path.as_bytes().split_at(CRATE.len()).1);
    target
}

/// The target of the calling module, computed at compile time.
macro_rules! target {
    () => {
        const {
            use $crate::logging::{target_bytes, target_len};
            const BYTES: &[u8] = &target_bytes::<{ target_len(module_path!()) }>(module_path!());
            match str::from_utf8(BYTES) {
                Ok(target) => target,
                Err(_) => panic!("a module path is UTF-8"),
            }
        }
    };
}

macro_rules! error {
    ($($event:tt)+) => { tracing::error!(target: $crate::logging::target!(), $($event)+) };
}

// A macro that is defined as `warn` cannot be exported: the name is ambiguous with the attribute.
macro_rules! warning {
    ($($event:tt)+) => { tracing::warn!(target: $crate::logging::target!(), $($event)+) };
}

macro_rules! info {
    ($($event:tt)+) => { tracing::info!(target: $crate::logging::target!(), $($event)+) };
}

macro_rules! debug {
    ($($event:tt)+) => { tracing::debug!(target: $crate::logging::target!(), $($event)+) };
}

pub(crate) use {debug, error, info, target, warning as warn};

#[cfg(test)]
mod tests {
    #[test]
    fn targets_have_the_documented_prefix() {
        assert_eq!(super::target!(), "flexlog_node::logging::tests");
    }
}
