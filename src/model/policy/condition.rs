//! Conditions of statements: what they can look at, and how they compare it.

use std::cmp::Ordering;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::model::limits;
use crate::model::network::IpNetwork;
use crate::model::policy::pattern::{Pattern, lower_case};
use crate::model::policy::{Permission, Question};

/// Something that conditions can look at. The order is sent between nodes: append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConditionKey {
    /// The address from which a node gets the request: behind a balancer that of the balancer.
    SourceIp,
    /// `true` where the node gets it with TLS, else `false`.
    SecureTransport,
    /// Known without being said, as the next two.
    CurrentTime,
    EpochTime,
    Username,
    UserAgent,
    Referer,
    /// `prefix` of a listing, as the client gives it; the next two in the same way.
    Prefix,
    Delimiter,
    MaxKeys,
    /// `x-amz-acl`, and the headers that the next three are called by.
    Acl,
    /// As `BUCKET/KEY`.
    CopySource,
    MetadataDirective,
    ServerSideEncryption,
    VersionId,
    /// The names of all tags that the request gives an object, each a value.
    RequestObjectTagKeys,
    /// A tag that the request gives an object.
    RequestObjectTag(String),
    /// A tag that the object has.
    ExistingObjectTag(String),
    /// The access control list that the object has, which no condition can name.
    ObjectAcl,
}

impl ConditionKey {
    /// Returns whether the key describes the tags or the ACL that a write gives an object.
    #[must_use]
    pub fn describes_new_object(&self) -> bool {
        matches!(
            self,
            Self::Acl | Self::RequestObjectTagKeys | Self::RequestObjectTag(_)
        )
    }

    /// The key of a name, in which letters may be large or small, and how operators begin that can compare it: with others nothing would ever
    /// fit.
    fn parse(name: &str) -> Option<(Self, &'static str)> {
        const TAG: &str = "String Numeric Date Bool";
        let (service, rest) = name.split_once('/').unwrap_or((name, ""));
        Some(match (service.to_ascii_lowercase().as_str(), rest) {
            ("s3:requestobjecttag", tag) if !tag.is_empty() => (Self::RequestObjectTag(tag.to_owned()), TAG),
            ("s3:existingobjecttag", tag) if !tag.is_empty() => {
                (Self::ExistingObjectTag(tag.to_owned()), TAG)
            }
            (_, rest) if !rest.is_empty() => return None,
            ("aws:sourceip", _) => (Self::SourceIp, "IpAddress NotIpAddress"),
            ("aws:securetransport", _) => (Self::SecureTransport, "Bool"),
            ("aws:currenttime", _) => (Self::CurrentTime, "Date"),
            ("aws:epochtime", _) => (Self::EpochTime, "Date Numeric"),
            ("aws:username", _) => (Self::Username, "String"),
            ("aws:useragent", _) => (Self::UserAgent, "String"),
            ("aws:referer", _) => (Self::Referer, "String"),
            ("s3:prefix", _) => (Self::Prefix, "String"),
            ("s3:delimiter", _) => (Self::Delimiter, "String"),
            ("s3:max-keys", _) => (Self::MaxKeys, "Numeric"),
            ("s3:x-amz-acl", _) => (Self::Acl, "String"),
            ("s3:x-amz-copy-source", _) => (Self::CopySource, "String"),
            ("s3:x-amz-metadata-directive", _) => (Self::MetadataDirective, "String"),
            ("s3:x-amz-server-side-encryption", _) => (Self::ServerSideEncryption, "String"),
            ("s3:versionid", _) => (Self::VersionId, "String"),
            ("s3:requestobjecttagkeys", _) => (Self::RequestObjectTagKeys, "String"),
            _ => return None,
        })
    }
}

/// What conditions can look at in a request, besides who asks for what and when. AWS calls it the request context.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestContext {
    /// What S3 was asked for, of which a request may be only a part: deleting an object begins with a look at it.
    pub permission: Option<Permission>,
    /// Where a key has several values, one after the other.
    pub values: Vec<(ConditionKey, String)>,
}

/// An operator, what it looks at, and what it compares that with.
#[derive(Debug)]
pub(super) struct Condition {
    key: ConditionKey,
    quantifier: Quantifier,
    is_negated: bool,
    /// It holds where there is nothing to look at.
    if_exists: bool,
    test: Test,
}

/// How many of several values must be as the test says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quantifier {
    /// There is one at most.
    One,
    Any,
    All,
}

/// What one value is compared with. Any of what is listed will do.
#[derive(Debug)]
enum Test {
    /// Whether there is to be none.
    Missing(bool),
    Text {
        patterns: Vec<Pattern>,
        ignores_case: bool,
    },
    Amount {
        amounts: Vec<f64>,
        is_time: bool,
        is_met: fn(Ordering) -> bool,
    },
    /// Addresses, and how many of their first bits count.
    Network(Vec<IpNetwork>),
}

impl Condition {
    /// # Errors
    /// For what is not known: a condition that nobody looks at would allow too much.
    pub(super) fn parse(operator: &str, key: &str, values: &[String]) -> Result<Self, String> {
        let (quantifier, name) = match operator.split_once(':') {
            Some(("ForAnyValue", name)) => (Quantifier::Any, name),
            Some(("ForAllValues", name)) => (Quantifier::All, name),
            _ => (Quantifier::One, operator),
        };
        let base = name.strip_suffix("IfExists").unwrap_or(name);
        let if_exists = base.len() < name.len();
        let (known, operators) =
            ConditionKey::parse(key).ok_or_else(|| format!("unknown condition key {key:?}"))?;
        let (is_null, is_plain) = (base == "Null", quantifier == Quantifier::One && !if_exists);
        if !is_null && !operators.split(' ').any(|begin| base.starts_with(begin)) {
            let operators = operators.replace(' ', " or ");
            return Err(format!(
                "{operator} cannot be used with {key}: use an operator that starts with {operators}"
            ));
        }
        if is_null && !is_plain {
            return Err(format!("unknown operator {operator:?}: use Null"));
        }
        if !is_null && quantifier == Quantifier::One && known == ConditionKey::RequestObjectTagKeys {
            return Err(format!(
                "{key} is multivalued: use ForAnyValue:{operator} or ForAllValues:{operator}"
            ));
        }
        if known == ConditionKey::CopySource && values.iter().any(|value| value.starts_with('/')) {
            return Err(format!("{key} must not start with a slash: use BUCKET/KEY"));
        }
        let test = Test::parse(base, values)?.ok_or_else(|| format!("unknown operator {operator:?}"))?;
        Ok(Self {
            key: known,
            quantifier,
            is_negated: base.contains("Not"),
            if_exists,
            test,
        })
    }

    /// See [`Policy::looks_at_tags`](crate::model::policy::Policy::looks_at_tags).
    pub(super) fn looks_at_tags(&self) -> bool {
        matches!(self.key, ConditionKey::ExistingObjectTag(_))
    }

    pub(super) fn checks_new_object(&self) -> bool {
        self.key.describes_new_object()
    }

    /// Whether it holds for some alone, whatever everybody else may say of himself.
    pub(super) fn tells_who(&self) -> bool {
        let is_of_some = match &self.test {
            // As S3 has it: in larger networks is everybody.
            Test::Network(networks) => networks.iter().all(|network| match network.address {
                IpAddr::V4(_) => network.prefix_bits >= 8,
                IpAddr::V6(_) => network.prefix_bits >= 32,
            }),
            // What stands for several may stand for all.
            Test::Text { patterns, .. } => {
                self.key == ConditionKey::Username && patterns.iter().all(Pattern::is_fixed)
            }
            Test::Missing(_) | Test::Amount { .. } => false,
        };
        is_of_some && !self.is_negated && !self.if_exists && self.quantifier != Quantifier::All
    }

    /// Whether it holds; none where nobody can tell, such as of a number that is none.
    pub(super) fn holds(&self, question: &Question<'_>) -> Option<bool> {
        let values = question.values(&self.key);
        if values.is_empty() {
            return Some(match (&self.test, self.quantifier) {
                (Test::Missing(is_wanted), _) => *is_wanted,
                (_, Quantifier::One) => self.is_negated || self.if_exists,
                (_, Quantifier::Any) => self.if_exists,
                (_, Quantifier::All) => true,
            });
        }
        let mut fitting = 0;
        for value in &values {
            // `>`: exactly the limit is read.
            if value.len() > limits::POLICY_VALUE_BYTES_MAX {
                return None;
            }
            let fits = self.test.fits(value, question)?;
            fitting += usize::from(fits != self.is_negated);
        }
        Some(match self.quantifier {
            Quantifier::Any => fitting > 0,
            Quantifier::One | Quantifier::All => fitting == values.len(),
        })
    }
}

impl Test {
    /// The test of an operator; none if there is no such operator.
    fn parse(operator: &str, values: &[String]) -> Result<Option<Self>, String> {
        let texts = |has_wildcards: bool, ignores_case: bool| -> Result<Option<Self>, String> {
            let patterns = values.iter().map(|value| match ignores_case {
                true => Pattern::new(lower_case(value.chars()).collect(), has_wildcards),
                false => Pattern::new(value.clone(), has_wildcards),
            });
            let patterns = patterns.collect::<Result<_, _>>()?;
            Ok(Some(Self::Text {
                patterns,
                ignores_case,
            }))
        };
        let is_truth = |value: &String| matches!(value.as_str(), "true" | "false");
        match operator {
            "StringEquals" | "StringNotEquals" => texts(false, false),
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => texts(false, true),
            "StringLike" | "StringNotLike" => texts(true, false),
            "Bool" | "Null" if !values.iter().all(is_truth) => Err(format!(
                "{operator} expects \"true\" or \"false\", but got {values:?}"
            )),
            "Bool" => texts(false, true),
            "Null" => Ok(Some(Self::Missing(values.iter().any(|value| value == "true")))),
            "IpAddress" | "NotIpAddress" => {
                let networks = values.iter().map(|value| {
                    IpNetwork::parse(value).ok_or_else(|| {
                        format!(
                            "{value:?} is not an IP address or network: use a value such as \
                             10.0.0.7 or 10.0.0.0/8"
                        )
                    })
                });
                Ok(Some(Self::Network(networks.collect::<Result<_, _>>()?)))
            }
            _ => Self::amount(operator, values),
        }
    }

    fn amount(operator: &str, values: &[String]) -> Result<Option<Self>, String> {
        let (is_time, comparison) = match (operator.strip_prefix("Date"), operator.strip_prefix("Numeric")) {
            (Some(comparison), _) => (true, comparison),
            (_, Some(comparison)) => (false, comparison),
            _ => return Ok(None),
        };
        let is_met: fn(Ordering) -> bool = match comparison {
            "Equals" | "NotEquals" => Ordering::is_eq,
            "LessThan" => Ordering::is_lt,
            "LessThanEquals" => Ordering::is_le,
            "GreaterThan" => Ordering::is_gt,
            "GreaterThanEquals" => Ordering::is_ge,
            _ => return Ok(None),
        };
        let amounts = values.iter().map(|value| {
            let wanted = if is_time {
                "time: use a value such as 2026-01-31T00:00:00Z"
            } else {
                "number"
            };
            read_amount(value, is_time).ok_or_else(|| format!("{value:?} is not a valid {wanted}"))
        });
        Ok(Some(Self::Amount {
            amounts: amounts.collect::<Result<_, _>>()?,
            is_time,
            is_met,
        }))
    }

    /// Whether a value is as it says; none if it is of another kind.
    fn fits(&self, value: &str, question: &Question<'_>) -> Option<bool> {
        let (username, steps) = (question.username.as_deref(), question.steps);
        Some(match self {
            Self::Missing(is_wanted) => !is_wanted,
            Self::Text {
                patterns,
                ignores_case: true,
            } => patterns
                .iter()
                .any(|pattern| pattern.matches(lower_case(value.chars()), username, steps)),
            Self::Text { patterns, .. } => patterns
                .iter()
                .any(|pattern| pattern.matches(value.chars(), username, steps)),
            Self::Amount {
                amounts,
                is_time,
                is_met,
            } => {
                let found = read_amount(value, *is_time)?;
                amounts
                    .iter()
                    .any(|wanted| found.partial_cmp(wanted).is_some_and(is_met))
            }
            Self::Network(networks) => {
                let address = value.parse::<IpAddr>().ok()?.to_canonical();
                networks.iter().any(|network| network.contains(address))
            }
        })
    }
}

/// A number, or a time as the seconds since 1970.
fn read_amount(text: &str, is_time: bool) -> Option<f64> {
    let number = text.parse().ok().filter(|number: &f64| number.is_finite());
    number.or_else(|| is_time.then(|| seconds(text)).flatten())
}

/// The seconds from 1970 to `2026-01-31T00:00:00Z`, or to the beginning of `2026-01-31`.
fn seconds(text: &str) -> Option<f64> {
    let (date, time) = text.split_once('T').unwrap_or((text, "00:00:00Z"));
    let [year, month, day] = three(date, '-')?;
    let [hour, minute, second] = three(time.strip_suffix('Z')?, ':')?;
    let is_date = (1970..=9999).contains(&year) && (1..=12).contains(&month) && (1..=31).contains(&day);
    if !is_date || hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    // Years that begin in March have their leap day at the end, and months of 30.6 days before it.
    let (year, month) = if month > 2 {
        (year, month - 3)
    } else {
        (year - 1, month + 9)
    };
    let leap_days = year / 4 - year / 100 + year / 400;
    let days = 365 * year + leap_days + (306 * month + 5) / 10 + day - 1;
    // As many had passed when 1970 began.
    let days = days - 719_468;
    Some(f64::from(days) * 86_400.0 + f64::from(hour * 3600 + minute * 60 + second))
}

fn three(text: &str, separator: char) -> Option<[u32; 3]> {
    let numbers: Option<Vec<u32>> = text.split(separator).map(|part| part.parse().ok()).collect();
    numbers?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_seconds_since_1970() {
        for (text, expected) in [
            ("1970-01-01T00:00:00Z", Some(0.0)),
            ("1970-03-01", Some(59.0 * 86_400.0)),
            ("2000-02-29T23:59:59Z", Some(951_868_799.0)),
            ("2026-01-31T10:00:00Z", Some(1_769_853_600.0)),
            ("1769853600", Some(1_769_853_600.0)),
            ("2026-13-01", None),
            ("2026-01-31T10:00:00", None),
            ("2026-01", None),
            ("tomorrow", None),
            ("inf", None),
        ] {
            let found = read_amount(text, true);
            let is_equal = found
                .zip(expected)
                .map(|(found, expected)| found.total_cmp(&expected).is_eq());
            assert_eq!(is_equal, expected.map(|_| true), "{text}: {found:?}");
            assert_eq!(found.is_some(), expected.is_some(), "{text}");
        }
        assert_eq!(read_amount("2026-01-31", false), None);
    }

    #[test]
    fn networks_are_compared_by_their_first_bits() {
        for (text, address, expected) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("10.0.0.7", "10.0.0.7", true),
            ("10.0.0.7", "10.0.0.6", false),
            ("10.0.0.7/32", "10.0.0.6", false),
            ("0.0.0.0/0", "203.0.113.5", true),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("2001:db8::/32", "2001:db8:1::1", true),
            ("2001:db8::/32", "2001:db9::1", false),
            ("::/0", "2001:db8::1", true),
        ] {
            let found = IpNetwork::parse(text).unwrap().contains(address.parse().unwrap());
            assert_eq!(found, expected, "{text} {address}");
        }
        for bad in ["10.0.0.0/33", "10.0.0/8", "::/129", "10.0.0.0/-1", "", "*"] {
            assert_eq!(IpNetwork::parse(bad), None, "{bad}");
        }
    }
}
