//! Seeded random numbers. Each purpose has a generator of its own, so that a change in how one is used does not shift what
//! the others give.

use std::time::Duration;

use atoll::ports::entropy::{Entropy as _, SeededEntropy};

/// A seeded generator.
#[derive(Debug)]
pub struct Dice(SeededEntropy);

impl Dice {
    /// The generator of a seed for one purpose.
    pub fn new(seed: u64, purpose: &str) -> Self {
        let hash = blake3::hash(purpose.as_bytes());
        let front = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
        let numbers = SeededEntropy::new(seed ^ u64::from_le_bytes(*front));
        numbers.next_u64();
        Self(numbers)
    }

    /// The same numbers, for a node.
    pub fn into_entropy(self) -> SeededEntropy {
        self.0
    }

    /// A number below `end`, which is not 0.
    pub fn below(&self, end: u64) -> u64 {
        // The bias of a remainder is far below what any run could notice.
        self.0.next_u64() % end
    }

    /// A number from `low` to `high`, both included.
    pub fn between(&self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// True `percent` times in a hundred.
    pub fn percent(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// True `permille` times in a thousand.
    pub fn permille(&self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// A number from 1 to `high` so many times in a hundred, and 0 otherwise.
    pub fn sometimes(&self, percent: u64, high: u64) -> u64 {
        if self.percent(percent) {
            self.between(1, high)
        } else {
            0
        }
    }

    /// A number from -`highest` to `highest`.
    pub fn error(&self, highest: u64) -> i64 {
        self.between(0, 2 * highest).cast_signed() - highest.cast_signed()
    }

    /// A time up to `longest`.
    pub fn up_to(&self, longest: Duration) -> Duration {
        let micros = u64::try_from(longest.as_micros()).unwrap_or(u64::MAX - 1);
        Duration::from_micros(self.between(0, micros))
    }

    /// A time around `mean`, exponentially distributed in steps: mostly short, sometimes long.
    pub fn around(&self, mean: Duration) -> Duration {
        let mut total = self.up_to(mean);
        while self.percent(50) && total < mean * 8 {
            total += self.up_to(mean);
        }
        total
    }

    /// One of them.
    pub fn pick<'a, T>(&self, choices: &'a [T]) -> &'a T {
        &choices[self.index(choices.len())]
    }

    /// The position of one of so many.
    pub fn index(&self, count: usize) -> usize {
        usize::try_from(self.below(count as u64)).expect("the index is less than a usize")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_numbers_and_purposes_differ() {
        let numbers = |seed, purpose| {
            let dice = Dice::new(seed, purpose);
            [dice.below(1 << 60), dice.below(10), dice.between(5, 6)]
        };
        assert_eq!(numbers(7, "disk"), numbers(7, "disk"));
        assert_ne!(numbers(7, "disk"), numbers(7, "network"));
        assert_ne!(numbers(7, "disk"), numbers(8, "disk"));
    }
}
