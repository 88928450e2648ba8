//! A cluster that changes while clients use it: `cluster apply`, `color move`, `drain` and `cluster balance`, with real processes.

mod apply;
mod balance;
mod load;
mod losses;
mod moves;
mod rig;
