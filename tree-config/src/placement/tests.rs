//! Runs the planner against a model of a cluster.

mod checks;
mod model;
mod random;
mod reports;
mod scenarios;
mod zones;
