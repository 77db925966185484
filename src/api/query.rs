//! Query parameter parsing. Unknown parameters are rejected, because silently ignoring a misspelled
//! `limit` would produce a misleading response.

use std::borrow::Cow;

use atoll_core::model::limits;
use atoll_core::model::records::rows::Number;
use atoll_core::model::request::{NameRange, Order, PageRequest, ScoreCursor, ScoreRange};

use crate::endpoints::Parameter;
use crate::path;
use crate::problem::Problem;

/// The decoded query parameters of a request.
#[derive(Debug, Default)]
pub struct QueryParams {
    parameters: Vec<(&'static str, String)>,
}

impl QueryParams {
    /// Parses a raw query string.
    ///
    /// # Errors
    /// 400 if a parameter is not in `known`, is repeated or cannot be decoded.
    pub fn parse(raw: Option<&str>, known: &[Parameter]) -> Result<Self, Problem> {
        let mut query = Self::default();
        for pair in pairs(raw) {
            let (name, value) = pair?;
            let Some(name) = known.iter().map(Parameter::name).find(|known| *known == name) else {
                return Err(Problem::invalid(unknown(&name, known)));
            };
            if query.text(name).is_some() {
                return Err(Problem::invalid(format!(
                    "the query parameter {name:?} appears twice: specify it only once"
                )));
            }
            query.parameters.push((name, value));
        }
        Ok(query)
    }

    /// Returns all parameters, sorted by name.
    pub(crate) fn sorted(&self) -> Vec<(&'static str, &str)> {
        let parameters = self.parameters.iter();
        let mut sorted: Vec<_> = parameters.map(|(name, value)| (*name, value.as_str())).collect();
        sorted.sort_unstable();
        sorted
    }

    /// Returns the decoded value of a parameter.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find_map(|(key, value)| (*key == name).then_some(value.as_str()))
    }

    /// Parses a boolean parameter, which defaults to `false`.
    ///
    /// # Errors
    /// 400 unless the value is `true` or `false`.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.text(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(text) => Err(Problem::invalid(format!(
                "the query parameter {name:?} is {text:?}: use true or false"
            ))),
        }
    }

    /// Parses an optional positive integer parameter.
    ///
    /// # Errors
    /// 400 if the value is not a positive integer.
    pub fn number(&self, name: &str) -> Result<Option<u64>, Problem> {
        let Some(text) = self.text(name) else {
            return Ok(None);
        };
        // `parse` alone would accept a leading `+`.
        let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        match text.parse::<u64>() {
            Ok(number) if digits && number > 0 => Ok(Some(number)),
            _ => Err(Problem::invalid(format!(
                "the query parameter {name:?} is {text:?}: use an integer of at least 1"
            ))),
        }
    }

    /// Returns the `limit` parameter, silently capped at `max`. The `next` cursor in the response
    /// shows clients whether more entries remain.
    ///
    /// # Errors
    /// Same as [`QueryParams::number`].
    pub(crate) fn limit(&self, default: usize, max: usize) -> Result<usize, Problem> {
        let limit = self.number("limit")?;
        Ok(limit.map_or(default, |limit| {
            usize::try_from(limit).map_or(max, |limit| limit.min(max))
        }))
    }

    /// Parses `after` and `limit` for a listing of keys, members or fields.
    ///
    /// # Errors
    /// 400 if either parameter is invalid.
    pub fn page(&self) -> Result<PageRequest, Problem> {
        let limit = self.limit(limits::LISTING_DEFAULT, limits::LISTING_MAX)?;
        let after = self.key_text("after")?.map(str::to_owned);
        Ok(PageRequest { after, limit })
    }

    fn order(&self) -> Result<Order, Problem> {
        Ok(if self.flag("reverse")? {
            Order::Descending
        } else {
            Order::Ascending
        })
    }

    /// Parses the page, the bounds and the direction of a listing of keys, members or fields.
    ///
    /// # Errors
    /// 400 if a parameter is invalid, or if `end` precedes `start`.
    pub(crate) fn name_range(&self) -> Result<NameRange, Problem> {
        let start = self.key_text("start")?;
        let end = self.key_text("end")?;
        if let (Some(start), Some(end)) = (start, end)
            && end < start
        {
            return Err(Problem::invalid(format!(
                "end ({end:?}) precedes start ({start:?}): swap them; start is the lower bound even \
                 with reverse=true"
            )));
        }
        Ok(NameRange {
            start: start.map(str::to_owned),
            end: end.map(str::to_owned),
            order: self.order()?,
            page: self.page()?,
        })
    }

    /// Parses the page, the bounds and the direction of a read of a sorted set.
    ///
    /// # Errors
    /// 400 if a parameter is invalid, or if `max` is less than `min`.
    pub(crate) fn score_range(&self) -> Result<ScoreRange, Problem> {
        let min = self.score_bound("min")?;
        let max = self.score_bound("max")?;
        if let (Some(min), Some(max)) = (min, max)
            && max.to_f64() < min.to_f64()
        {
            return Err(Problem::invalid(format!(
                "max ({max}) is less than min ({min}): swap them; min is the lower bound even with \
                 reverse=true"
            )));
        }
        let invalid_cursor = || {
            Problem::invalid("the query parameter \"after\" is invalid: pass `next` from the previous page")
        };
        let after = self.text("after").filter(|text| !text.is_empty());
        Ok(ScoreRange {
            min,
            max,
            order: self.order()?,
            after: after
                .map(|text| ScoreCursor::parse(text).ok_or_else(invalid_cursor))
                .transpose()?,
            limit: self.limit(limits::LISTING_DEFAULT, limits::LISTING_MAX)?,
        })
    }

    /// Parses a bound on scores. An infinity becomes the most extreme score.
    fn score_bound(&self, name: &str) -> Result<Option<Number>, Problem> {
        let Some(text) = self.text(name) else {
            return Ok(None);
        };
        // An unescaped plus sign arrives as a space.
        let bound = text.trim_start().parse::<f64>().ok();
        let score = bound.and_then(|bound| Number::score(bound.clamp(f64::MIN, f64::MAX)));
        score.map(Some).ok_or_else(|| {
            Problem::invalid(format!(
                "the query parameter {name:?} is {text:?}: use a number, or omit it"
            ))
        })
    }

    /// Returns a query parameter that holds a key or key prefix, such as `after`. An empty value is
    /// treated as absent.
    ///
    /// # Errors
    /// 400 if the value exceeds the maximum key length.
    pub fn key_text(&self, name: &str) -> Result<Option<&str>, Problem> {
        let text = self.text(name).filter(|text| !text.is_empty());
        if text.is_some_and(|text| text.len() > limits::KEY_BYTES_MAX) {
            return Err(Problem::invalid(format!(
                "the query parameter {name:?} exceeds the limit of {} bytes for keys, members and fields",
                limits::KEY_BYTES_MAX
            )));
        }
        Ok(text)
    }
}

/// Iterates over the decoded name-value pairs of a query string, in order.
fn pairs(raw: Option<&str>) -> impl Iterator<Item = Result<(String, String), Problem>> {
    let pairs = raw.unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = decode_component("a name", name)?;
        let value = decode_component(&format!("the value of {name:?}"), value)?;
        Ok((name, value))
    })
}

/// Decodes form encoding, in which `+` is a space.
fn decode_component(label: &str, text: &str) -> Result<String, Problem> {
    let spaced = if text.contains('+') {
        Cow::Owned(text.replace('+', " "))
    } else {
        Cow::Borrowed(text)
    };
    match path::decode(&spaced) {
        Ok(text) => Ok(text.into_owned()),
        Err(error) => Err(Problem::invalid(format!("{label} in the query {error}"))),
    }
}

fn unknown(name: &str, known: &[Parameter]) -> String {
    if known.is_empty() {
        return format!("the query parameter {name:?} is unknown: this endpoint takes no parameters");
    }
    let known: Vec<_> = known.iter().map(Parameter::name).collect();
    format!(
        "the query parameter {name:?} is unknown: use {}",
        known.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::KEYS as KNOWN;

    #[test]
    fn parameters_use_form_decoding() {
        let query = QueryParams::parse(Some("prefix=a+b%2B%2Fc&&limit=7&after="), KNOWN).unwrap();
        assert_eq!(query.text("prefix"), Some("a b+/c"));
        assert_eq!(query.limit(1, 10).unwrap(), 7);
        assert_eq!(query.key_text("after").unwrap(), None);
        assert_eq!(query.text("missing"), None);
    }

    #[test]
    fn limit_has_default_and_cap() {
        let limit = |raw| QueryParams::parse(raw, KNOWN).unwrap().limit(5, 10);
        assert_eq!(limit(None).unwrap(), 5);
        assert_eq!(limit(Some("limit=10")).unwrap(), 10);
        assert_eq!(limit(Some("limit=11")).unwrap(), 10);
        assert_eq!(limit(Some("limit=18446744073709551615")).unwrap(), 10);
        for bad in [
            "limit=0",
            "limit=",
            "limit",
            "limit=-1",
            "limit=%2B5",
            "limit=1.0",
            "limit=abc",
        ] {
            let problem = limit(Some(bad)).unwrap_err();
            assert!(problem.detail().contains("\"limit\""), "{bad}");
        }
    }

    #[test]
    fn rejects_unknown_duplicate_and_malformed_parameters() {
        for (raw, expected) in [
            ("limits=1", "\"limits\" is unknown: use prefix, after, limit"),
            ("limit=1&limit=2", "\"limit\" appears twice"),
            ("prefix=%zz", "the value of \"prefix\" in the query has malformed"),
            ("prefix=%ff", "is not UTF-8"),
            ("%zz=1", "a name in the query has malformed"),
        ] {
            let problem = QueryParams::parse(Some(raw), KNOWN).unwrap_err();
            assert!(problem.detail().contains(expected), "{raw}: {}", problem.detail());
        }
        let problem = QueryParams::parse(Some("x"), &[]).unwrap_err();
        assert!(problem.detail().contains("takes no parameters"));
    }

    #[test]
    fn cursor_is_limited_to_key_length() {
        let raw = format!("after={}", "k".repeat(limits::KEY_BYTES_MAX));
        assert!(QueryParams::parse(Some(&raw), KNOWN).unwrap().page().is_ok());
        let raw = format!("{raw}k");
        assert!(QueryParams::parse(Some(&raw), KNOWN).unwrap().page().is_err());
    }
}
