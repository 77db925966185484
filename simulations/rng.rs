//! Seeded random number generation. Each purpose has an independent stream, so changing how one
//! stream is used does not affect the others.

use std::time::Duration;

use atoll_runtime::env::{Entropy as _, SeededEntropy};

/// A deterministic random number generator.
#[derive(Debug)]
pub struct Rng(SeededEntropy);

impl Rng {
    /// Creates the stream for `seed` and `purpose`.
    pub fn new(seed: u64, purpose: &str) -> Self {
        let hash = blake3::hash(purpose.as_bytes());
        let prefix = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
        let numbers = SeededEntropy::new(seed ^ u64::from_le_bytes(*prefix));
        numbers.next_u64();
        Self(numbers)
    }

    /// Converts the stream into an entropy source for a node.
    pub fn into_entropy(self) -> SeededEntropy {
        self.0
    }

    /// Returns a number in `0..end`. Panics if `end` is zero.
    pub fn below(&self, end: u64) -> u64 {
        // The modulo bias is negligible here.
        self.0.next_u64() % end
    }

    /// Returns a number in `low..=high`.
    pub fn between(&self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns `true` with probability `percent / 100`.
    pub fn percent(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns `true` with probability `permille / 1000`.
    pub fn permille(&self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// Returns a number in `1..=high` with probability `percent / 100`, and zero otherwise.
    pub fn sometimes(&self, percent: u64, high: u64) -> u64 {
        if self.percent(percent) {
            self.between(1, high)
        } else {
            0
        }
    }

    /// Returns a number in `-highest..=highest`.
    pub fn error(&self, highest: u64) -> i64 {
        self.between(0, 2 * highest).cast_signed() - highest.cast_signed()
    }

    /// Returns a duration of at most `longest`.
    pub fn up_to(&self, longest: Duration) -> Duration {
        let micros = u64::try_from(longest.as_micros()).unwrap_or(u64::MAX - 1);
        Duration::from_micros(self.between(0, micros))
    }

    /// Returns a duration from a roughly exponential distribution with the given mean.
    pub fn around(&self, mean: Duration) -> Duration {
        let mut total = self.up_to(mean);
        while self.percent(50) && total < mean * 8 {
            total += self.up_to(mean);
        }
        total
    }

    /// Returns a random element of `choices`.
    pub fn pick<'a, T>(&self, choices: &'a [T]) -> &'a T {
        &choices[self.index(choices.len())]
    }

    /// Returns an index in `0..count`.
    pub fn index(&self, count: usize) -> usize {
        usize::try_from(self.below(count as u64)).expect("the index is less than a usize")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_determined_by_seed_and_purpose() {
        let numbers = |seed, purpose| {
            let rng = Rng::new(seed, purpose);
            [rng.below(1 << 60), rng.below(10), rng.between(5, 6)]
        };
        assert_eq!(numbers(7, "disk"), numbers(7, "disk"));
        assert_ne!(numbers(7, "disk"), numbers(7, "network"));
        assert_ne!(numbers(7, "disk"), numbers(8, "disk"));
    }
}
