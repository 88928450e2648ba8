//! The runtime under the seeded scheduler: random runs, and scripted executions that break naive protocols.

pub(super) mod checker;
mod combinators;
mod deployments;
mod diagnosis;
mod executions;
mod leftovers;
mod limits;
mod messages;
mod operations;
mod operators;
mod parking;
mod random;
mod refusals;
mod repairs;
mod rig;
mod seeds;
mod signals;
mod triggers;
