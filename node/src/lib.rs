//! The `flexlog` command. This crate has no library API: to embed a cluster, use `flexlog-server`.

pub mod cli;
pub mod huge_pages;
