//! The numbers that clients can increment: numeric map fields and the scores of sorted sets.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Magnitude up to which every integer has an exact 64-bit floating-point representation.
const EXACT_FLOAT_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// A finite JSON number. Sums of integers are exact, and all other sums are rounded as in IEEE 754.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Number {
    Integer(i128),
    /// The bits of a 64-bit floating-point number.
    Float(u64),
}

impl Number {
    pub const ZERO: Self = Self::Integer(0);

    /// Parses JSON text. Returns `None` for other JSON values, for integers beyond 128 bits, and
    /// for other numbers beyond the floating-point range.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        let text = str::from_utf8(json).ok()?.trim_ascii();
        let digits = text.strip_prefix('-').unwrap_or(text);
        if digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return text.parse().ok().map(Self::Integer);
        }
        let float: f64 = text.parse().ok()?;
        float.is_finite().then(|| Self::float(float))
    }

    /// Returns the score of a sorted set member for `value`, or `None` unless `value` is finite.
    #[must_use]
    pub fn score(value: f64) -> Option<Self> {
        value.is_finite().then(|| Self::float(value).to_score())
    }

    /// Rounds to floating-point precision. An integral result is displayed without a fraction.
    #[must_use]
    pub fn to_score(self) -> Self {
        let value = self.to_f64();
        if value.fract() == 0.0 && value.abs() <= EXACT_FLOAT_MAX {
            Self::Integer(value as i128)
        } else {
            Self::float(value)
        }
    }

    fn float(value: f64) -> Self {
        Self::Float(finite(value).to_bits())
    }

    /// Returns the nearest floating-point number, which is finite and never negative zero.
    #[must_use]
    pub fn to_f64(self) -> f64 {
        match self {
            Self::Integer(integer) => integer as f64,
            // A faulty peer can send any bits.
            Self::Float(bits) => finite(f64::from_bits(bits)),
        }
    }

    /// Returns the sum, or `None` if it is out of range.
    #[must_use]
    pub fn checked_add(self, other: Self) -> Option<Self> {
        if let (Self::Integer(left), Self::Integer(right)) = (self, other) {
            return left.checked_add(right).map(Self::Integer);
        }
        let sum = self.to_f64() + other.to_f64();
        sum.is_finite().then(|| Self::float(sum))
    }

    /// Returns the sum, or an approximation if it is out of range. Merges cannot fail.
    #[must_use]
    pub(super) fn saturating_add(self, other: Self) -> Self {
        let approximation = || Self::float(self.to_f64() + other.to_f64());
        self.checked_add(other).unwrap_or_else(approximation)
    }

    #[must_use]
    pub(super) fn saturating_sub(self, other: Self) -> Self {
        let negated = match other {
            Self::Integer(integer) => Self::Integer(integer.saturating_neg()),
            Self::Float(_) => Self::float(-other.to_f64()),
        };
        self.saturating_add(negated)
    }
}

/// Maps infinities to the nearest finite number, and NaN and negative zero to zero.
fn finite(value: f64) -> f64 {
    if value.is_nan() || value == 0.0 {
        0.0
    } else {
        value.clamp(f64::MIN, f64::MAX)
    }
}

/// Formats the number as JSON text that [`Number::parse`] converts back exactly.
impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(integer) => write!(f, "{integer}"),
            Self::Float(_) => write!(f, "{:?}", self.to_f64()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(left: &str, right: &str) -> Option<String> {
        let left = Number::parse(left.as_bytes())?;
        let right = Number::parse(right.as_bytes())?;
        left.checked_add(right).map(|sum| sum.to_string())
    }

    #[test]
    fn sums_are_exact_for_integers_and_fail_out_of_range() {
        for (left, right, expected) in [
            ("9007199254740993", "2", Some("9007199254740995")),
            ("-1", "1", Some("0")),
            ("0.5", "1", Some("1.5")),
            ("1e21", "0", Some("1e21")),
            ("-0.0", "-0.0", Some("0.0")),
            ("1e308", "1e308", None),
            ("170141183460469231731687303715884105727", "1", None),
            ("1701411834604692317316873037158841057270", "0", None),
            ("\"1\"", "1", None),
            ("null", "1", None),
            ("NaN", "1", None),
            ("-", "1", None),
        ] {
            assert_eq!(sum(left, right).as_deref(), expected, "{left} + {right}");
        }
    }
}
