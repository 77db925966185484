//! Key distributions for benchmarks: uniform, Zipfian and sequential.

use atoll_runtime::env::{Entropy as _, SeededEntropy};
use clap::ValueEnum;

/// The distribution of key accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Distribution {
    /// All keys are equally likely
    Uniform,
    /// A few hot keys receive most requests (Zipf's law with exponent 0.99)
    Zipfian,
    /// Keys in order, starting from the first
    Sequence,
}

/// Exponent of the Zipfian distribution. Matches YCSB so that results are comparable.
const THETA: f64 = 0.99;

/// Returns a random number in `0..bound`. `bound` must not be zero.
pub(super) fn below(random: &SeededEntropy, bound: u64) -> u64 {
    // Lemire's multiply-shift reduction. Its bias is negligible.
    let product = u128::from(random.next_u64()) * u128::from(bound);
    u64::try_from(product >> 64).expect("the upper half of 128 bits")
}

/// A generator of key indices.
#[derive(Debug, Clone)]
pub(super) struct KeyGenerator {
    count: u64,
    next: u64,
    zipf: Option<Zipf>,
    is_sequence: bool,
}

impl KeyGenerator {
    /// Creates a generator over `0..count`. `count` must not be zero.
    pub(super) fn new(count: u64, distribution: Distribution) -> Self {
        Self {
            count,
            next: 0,
            zipf: (distribution == Distribution::Zipfian && count > 2).then(|| Zipf::new(count)),
            is_sequence: distribution == Distribution::Sequence,
        }
    }

    pub(super) fn next(&mut self, random: &SeededEntropy) -> u64 {
        if self.is_sequence {
            let next = self.next;
            self.next = (next + 1) % self.count;
            return next;
        }
        match &self.zipf {
            // Uniform in `0.0..1.0`.
            Some(zipf) => zipf.draw((random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64),
            None => below(random, self.count),
        }
    }
}

/// The Zipfian generator used by YCSB, from Gray et al., "Quickly generating billion-record
/// synthetic databases" (1994).
#[derive(Debug, Clone)]
struct Zipf {
    count: f64,
    zeta: f64,
    eta: f64,
}

impl Zipf {
    fn new(count: u64) -> Self {
        let zeta: f64 = (1..=count).map(|rank| (rank as f64).powf(-THETA)).sum();
        let zeta_of_two = 1.0 + 0.5_f64.powf(THETA);
        let count = count as f64;
        let eta = (1.0 - (2.0 / count).powf(1.0 - THETA)) / (1.0 - zeta_of_two / zeta);
        Self { count, zeta, eta }
    }

    fn draw(&self, fraction: f64) -> u64 {
        let scaled = fraction * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5_f64.powf(THETA) {
            return 1;
        }
        let rank = self.count * (self.eta * fraction - self.eta + 1.0).powf(1.0 / (1.0 - THETA));
        // The cast truncates. Clamp the result in case rounding pushes it past the last rank.
        (rank as u64).min(self.count as u64 - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drawn(distribution: Distribution, count: u64, times: usize) -> Vec<u64> {
        let mut keys = KeyGenerator::new(count, distribution);
        let random = SeededEntropy::new(1);
        (0..times).map(|_| keys.next(&random)).collect()
    }

    #[test]
    fn every_key_is_within_bounds() {
        for distribution in [Distribution::Uniform, Distribution::Zipfian] {
            for count in [1, 2, 3, 1000] {
                assert!(drawn(distribution, count, 10_000).iter().all(|key| *key < count));
            }
        }
        assert_eq!(drawn(Distribution::Sequence, 3, 5), [0, 1, 2, 0, 1]);
    }

    #[test]
    fn key_frequencies_follow_zipf() {
        let drawn = drawn(Distribution::Zipfian, 1000, 100_000);
        let share = |rank| drawn.iter().filter(|key| **key == rank).count() as f64 / 100_000.0;
        let zeta = Zipf::new(1000).zeta;
        assert!((share(0) - 1.0 / zeta).abs() < 0.01, "{}", share(0));
        assert!(
            (share(1) - 0.5_f64.powf(THETA) / zeta).abs() < 0.01,
            "{}",
            share(1)
        );
        assert!(share(500) < 0.002);
    }
}
