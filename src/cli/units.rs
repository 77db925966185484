//! Parsers for flags that take durations and sizes (decision 0146).

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::time::Duration;

use atoll_core::config::units::{UnitError, parse_duration, parse_size};

const DAY: Duration = Duration::from_hours(24);

/// Flags whose names had the suffix `-ms` in Atoll 1.0.
const MILLISECOND_FLAGS: [&str; 4] = ["--timeout", "--takeover-after", "--garbage-grace", "--pause"];

/// Parses a duration. A number without a unit means seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, UnitError> {
    with_default_unit(text, "s")
}

/// Returns a parser that converts a [`duration`] to a number of seconds in `range`.
pub(crate) fn as_seconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text: &str| count(duration(text), Duration::from_secs(1), "s", &range)
}

/// Returns a parser that converts a [`duration`] to a number of milliseconds in `range`.
pub(crate) fn as_milliseconds(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text: &str| count(duration(text), Duration::from_millis(1), "ms", &range)
}

/// Parses a number of days, or a duration of whole days such as `2w`.
pub(crate) fn days<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let days = match text.parse::<u64>() {
        Ok(days) => days,
        Err(_) => count(with_default_unit(text, "d"), DAY, "d", &(0..=u64::MAX))?,
    };
    T::try_from(days).map_err(|_| "the duration is too long".to_owned())
}

/// Parses a number of bytes with an optional unit.
pub(crate) fn size<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let bytes = parse_size(text).map_err(|error| error.to_string())?;
    T::try_from(bytes).map_err(|_| "the size is too large".to_owned())
}

fn with_default_unit(text: &str, unit: &str) -> Result<Duration, UnitError> {
    if text.contains(char::is_alphabetic) {
        parse_duration(text)
    } else {
        parse_duration(&format!("{text}{unit}"))
    }
}

/// Converts a duration to a number of `unit`s. Rounding could shorten a TTL or a retention period,
/// so a remainder is an error.
fn count(
    parsed: Result<Duration, UnitError>,
    unit: Duration,
    symbol: &str,
    range: &RangeInclusive<u64>,
) -> Result<u64, String> {
    let nanoseconds = parsed.map_err(|error| error.to_string())?.as_nanos();
    if !nanoseconds.is_multiple_of(unit.as_nanos()) {
        return Err(format!("use a multiple of 1{symbol}"));
    }
    match u64::try_from(nanoseconds / unit.as_nanos()) {
        Ok(count) if range.contains(&count) => Ok(count),
        Ok(count) if count < *range.start() => Err(format!("the minimum is {}{symbol}", range.start())),
        _ => Err(format!("the maximum is {}{symbol}", range.end())),
    }
}

/// Rewrites `--timeout-ms 500` as `--timeout 500ms`. An ordinary alias would read the number as
/// seconds.
pub(crate) fn translate_millisecond_flags(mut arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut translated = Vec::new();
    while let Some(argument) = arguments.next() {
        if argument == "--" {
            translated.push(argument);
            break;
        }
        let text = argument.to_str().unwrap_or_default();
        let (name, inline_value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(OsString::from(value))),
            None => (text, None),
        };
        let flag = name.strip_suffix("-ms").unwrap_or_default();
        if !MILLISECOND_FLAGS.contains(&flag) {
            translated.push(argument);
            continue;
        }
        translated.push(flag.into());
        if let Some(mut value) = inline_value.or_else(|| arguments.next()) {
            if !value.to_string_lossy().contains(char::is_alphabetic) {
                value.push("ms");
            }
            translated.push(value);
        }
    }
    translated.extend(arguments);
    translated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_never_rounded() {
        assert_eq!(as_seconds(1..=60)("1m"), Ok(60));
        assert_eq!(as_milliseconds(1..=5000)("1.5"), Ok(1500));
        assert_eq!(days::<u16>("2w"), Ok(14));
        assert!(days::<u16>("36h").is_err());
        for text in ["0", "61", "1500ms", "1m30", ""] {
            assert!(as_seconds(1..=60)(text).is_err(), "{text}");
        }
    }

    #[test]
    fn old_flags_keep_their_unit() {
        for (old, new) in [
            ("get --timeout-ms 500 a", "get --timeout 500ms a"),
            ("--pause-ms=0 --timeout-ms=2s", "--pause 0ms --timeout 2s"),
            ("put -- a --timeout-ms 5", "put -- a --timeout-ms 5"),
            ("--timeout-ms", "--timeout"),
        ] {
            let translated = translate_millisecond_flags(old.split(' ').map(OsString::from));
            assert_eq!(translated, new.split(' ').map(OsString::from).collect::<Vec<_>>());
        }
    }
}
