//! Sites that fail, clients that break the protocol, and sites on `flexlog` processes.

#![cfg(feature = "program")]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "helpers of tests are tests")]

mod chaos;
mod command;
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/editing.rs"]
mod editing;
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/issuer.rs"]
mod issuer;
mod on_serve;
mod operator;
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/process.rs"]
mod process;
mod protocol_violations;
#[allow(dead_code, reason = "each tier uses a part")]
#[path = "../common/rig.rs"]
mod rig;
mod rotation;
mod sites;
