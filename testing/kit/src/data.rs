//! Reproducible input for the `flexlog` command, and parsers for its output.

use flexlog_storage_pm::device::SplitMix;

/// A random number generator that yields the same sequence for the same seed on every machine.
pub struct Seeded(SplitMix);

impl Seeded {
    /// A generator with this seed.
    pub fn new(seed: u64) -> Self {
        Self(SplitMix(seed))
    }

    /// The next number.
    pub fn draw(&mut self) -> u64 {
        self.0.draw()
    }

    /// The next number in `0..n`.
    pub fn below(&mut self, n: u64) -> u64 {
        self.draw() % n
    }
}

/// Parses each line as a sequence number, `epoch.counter`.
pub fn numbers(output: &str) -> Vec<(u32, u32)> {
    let parse = |line: &str| {
        let (epoch, counter) = line.split_once('.').unwrap_or_else(|| panic!("invalid sequence number '{line}'"));
        (epoch.parse().unwrap(), counter.parse().unwrap())
    };
    output.lines().map(parse).collect()
}

/// Asserts that the numbers belong to one epoch and count up from `first` without gaps.
pub fn assert_contiguous(numbers: &[(u32, u32)], first: u32) {
    for (index, number) in numbers.iter().enumerate() {
        assert_eq!(*number, (numbers[0].0, first + index as u32), "index {index}");
    }
}

/// Parses each line as JSON.
pub fn json_lines(output: &str) -> Vec<serde_json::Value> {
    output.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e} in {line}"))).collect()
}
