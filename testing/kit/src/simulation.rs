//! The parts that the layers' simulators share: seeded randomness, the scheduler, and the loop over seeds.

mod dice;
mod scheduler;
mod seeds;

pub use self::dice::Dice;
pub use self::scheduler::{Due, Scheduler};
pub use self::seeds::{SeedArgs, Totals};
