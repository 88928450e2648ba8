//! Schedules, consumers and mode `auto` under the seeded scheduler.

mod auto;
mod consumers;
mod fleet;
mod schedules;
mod source;
mod topics;
mod unconditional;
