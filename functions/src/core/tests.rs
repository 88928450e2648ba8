//! The runtime under the seeded scheduler: random runs, and scripted executions that break naive protocols.

pub(super) mod checker;
mod combinators;
mod deployments;
mod diagnosis;
mod executions;
mod limits;
mod messages;
mod operations;
mod operators;
mod parking;
mod random;
mod repairs;
mod rig;
mod signals;
mod triggers;
