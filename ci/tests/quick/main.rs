//! The rules of the project, and its generated code.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod dependencies;
mod generated;
mod links;
mod profiles;
