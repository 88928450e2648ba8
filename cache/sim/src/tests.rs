//! All tests, in one binary: seeds of the simulator, the planted bugs, and the bounds of the cores that no seed
//! reaches.

mod cache_limits;
mod damage;
mod deletion_limits;
mod executions;
mod extensions;
mod full_disk;
mod harness;
mod large_edits;
mod seeds;
mod site_limits;
mod tabs;
mod takeover;
