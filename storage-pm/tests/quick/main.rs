//! The store through its public interface, on simulated and real devices.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stderr, reason = "tests")]

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/each.rs"]
mod each;
#[path = "../common/small.rs"]
mod small;
#[path = "../ssd_common/mod.rs"]
mod ssd_common;

mod devices;
mod final_trims;
mod identity;
mod inspect;
mod model;
mod repair;
mod returning;
mod room;
mod ssd;
mod ssd_archive;
mod ssd_folder;
mod ssd_format;
mod store;
mod tagged;
