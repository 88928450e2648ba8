//! The models within small bounds, with and without planted faults.

mod exhaustive;
mod planted;
