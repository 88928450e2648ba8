//! The store through its public interface, on simulated and real devices.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stderr, reason = "tests")]

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/each_device.rs"]
mod each_device;
#[path = "../common/small.rs"]
mod small;
#[path = "../ssd_common/mod.rs"]
mod ssd_common;

mod bad_blocks;
mod catch_up;
mod crowding;
mod devices;
mod extended_records;
mod final_trims;
mod identity;
mod inspect;
mod model;
mod refill;
mod repair;
mod space;
mod ssd;
mod ssd_archive;
mod ssd_folder;
mod ssd_format;
mod store;
mod summary;
mod tagged;
