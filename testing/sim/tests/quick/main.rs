//! The simulator on a sample of seeds, or on many more under `FLEXLOG_EXHAUSTIVE=1`.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod cluster;
mod nodes;
mod planted;
mod scenarios;
mod tenants;
