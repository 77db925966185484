//! Sizes and durations with units, for the configuration, command-line flags and search queries.

use std::time::Duration;

const SECOND: u64 = 1_000_000_000;
const DAY: u64 = 86_400 * SECOND;

/// An invalid size or duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The text is not a size.
    #[error("expected a size such as 512KiB, 1.5GiB or 10GB")]
    Size,
    /// The text is not a duration.
    #[error("expected a duration such as 500ms, 30s, 1h30m or 7d")]
    Duration,
}

/// Parses a number of bytes with an optional decimal (`GB`) or binary (`GiB`, `Gi`) unit, in any
/// letter case. Fractions of a byte are rounded down.
///
/// # Errors
///
/// Fails if the size exceeds `u64` or the unit is unknown. A single letter such as `G` is rejected,
/// because other tools disagree on its meaning.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    let (number, unit, "") = split_term(text.trim()) else {
        return Err(UnitError::Size);
    };
    let bytes: u64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" if !number.contains('.') => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "pb" => 1_000_000_000_000_000,
        "kib" | "ki" => 1 << 10,
        "mib" | "mi" => 1 << 20,
        "gib" | "gi" => 1 << 30,
        "tib" | "ti" => 1 << 40,
        "pib" | "pi" => 1 << 50,
        _ => return Err(UnitError::Size),
    };
    multiply(number, bytes).ok_or(UnitError::Size)
}

/// Parses a duration such as `1.5s` or `1h 30m`. A year has 365 days.
///
/// # Errors
///
/// Fails if a number other than `0` has no known unit, or if the duration exceeds 584 years.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let mut remaining = text.trim();
    if remaining == "0" {
        return Ok(Duration::ZERO);
    }
    let mut total: u64 = 0;
    loop {
        let (number, unit, rest) = split_term(remaining);
        let nanoseconds = match unit {
            "us" => 1_000,
            "ms" => 1_000_000,
            "s" | "sec" | "second" | "seconds" => SECOND,
            "m" | "min" | "minute" | "minutes" => 60 * SECOND,
            "h" | "hour" | "hours" => 3600 * SECOND,
            "d" | "day" | "days" => DAY,
            "w" | "week" | "weeks" => 7 * DAY,
            "y" | "year" | "years" => 365 * DAY,
            _ => return Err(UnitError::Duration),
        };
        let term = multiply(number, nanoseconds).ok_or(UnitError::Duration)?;
        total = total.checked_add(term).ok_or(UnitError::Duration)?;
        if rest.is_empty() {
            return Ok(Duration::from_nanos(total));
        }
        remaining = rest;
    }
}

/// Splits text into a leading number, its unit and the remainder.
fn split_term(text: &str) -> (&str, &str, &str) {
    let number_end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, rest) = text.split_at(number_end.unwrap_or(text.len()));
    let rest = rest.trim_start();
    let unit_end = rest.find(|c: char| !c.is_ascii_alphabetic());
    let (unit, rest) = rest.split_at(unit_end.unwrap_or(rest.len()));
    (number, unit, rest.trim_start())
}

/// Multiplies a decimal number by `unit` in integer arithmetic, so that large values stay exact.
fn multiply(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    u64::try_from(digits.checked_mul(u128::from(unit))? / divisor).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_or_binary_units() {
        for (text, bytes) in [
            ("7", 7),
            ("1.5KiB", 1536),
            ("10 MB", 10_000_000),
            ("2gi", 2 << 30),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        assert_eq!(parse_size(&u64::MAX.to_string()), Ok(u64::MAX));
        for text in [
            "",
            "GiB",
            "1.5",
            "-1",
            "1G",
            "1,5GB",
            "1.2.3MB",
            "1 000",
            "99999999TiB",
        ] {
            assert_eq!(parse_size(text), Err(UnitError::Size), "{text}");
        }
    }

    #[test]
    fn durations_require_units() {
        for (text, ms) in [
            ("0", 0),
            ("1.5s", 1500),
            ("1h30m", 5_400_000),
            ("1 day 1ms", 86_400_001),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "5", "s", "-1s", "1h30", "1M", "999y"] {
            assert_eq!(parse_duration(text), Err(UnitError::Duration), "{text}");
        }
    }
}
