//! Condition keys and operators of policy statements.

use std::cmp::Ordering;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::model::limits;
use crate::model::objects::sse;
use crate::model::security::network::IpNetwork;
use crate::model::security::policy::pattern::{PatternSyntax, Patterns, lower_case};
use crate::model::security::policy::{Permission, PolicyInput};

/// Shortest IPv4 prefix that keeps a statement from being public.
const SPECIFIC_IPV4_BITS_MIN: u32 = 8;
/// Shortest IPv6 prefix that keeps a statement from being public.
const SPECIFIC_IPV6_BITS_MIN: u32 = 32;

/// A group of condition operators. Converts to the prefix that their names share.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
enum OperatorFamily {
    #[strum(serialize = "String")]
    Text,
    Numeric,
    Date,
    Bool,
    Arn,
    IpAddress,
    NotIpAddress,
}

/// A request attribute that conditions can test. Variant order is part of the wire format, so only
/// append new variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConditionKey {
    /// The client's address as seen by the node. Behind a load balancer, this can be the load
    /// balancer's address.
    SourceIp,
    /// `true` if the request arrived over TLS, otherwise `false`.
    SecureTransport,
    /// The current time. Like `EpochTime` and `Username`, it is computed during evaluation and is
    /// not stored in the request context.
    CurrentTime,
    EpochTime,
    Username,
    UserAgent,
    Referer,
    /// The `prefix` parameter of a listing, as sent by the client.
    Prefix,
    Delimiter,
    MaxKeys,
    /// The `x-amz-acl` header.
    Acl,
    /// The `x-amz-copy-source` header, in the form `BUCKET/KEY`.
    CopySource,
    MetadataDirective,
    ServerSideEncryption,
    VersionId,
    /// The names of all tags that the request sets on an object. This key is multivalued.
    RequestObjectTagKeys,
    /// A tag that the request sets on an object.
    RequestObjectTag(String),
    /// A tag on the existing object.
    ExistingObjectTag(String),
    /// The ACL of the existing object. For internal use, and not available to conditions.
    ObjectAcl,
    /// The ARN of the bucket whose access logs are delivered.
    SourceArn,
    /// The owner of the bucket whose access logs are delivered.
    SourceAccount,
    /// The name of the KMS key that the request specifies.
    KmsKeyId,
    /// The algorithm of an SSE-C request.
    CustomerAlgorithm,
    /// The retention mode that the request sets.
    LockMode,
    /// The end of the retention that the request sets, in Unix seconds.
    LockRetainUntilDate,
    /// The days until that retention ends, rounded up.
    LockRemainingDays,
    /// The legal hold status that the request sets.
    LockLegalHold,
    /// The storage class that the request sets.
    StorageClass,
    /// `AWS` for Signature Version 2, or `AWS4-HMAC-SHA256`. Requires feature level 3.
    SignatureVersion,
    /// `REST-HEADER`, `REST-QUERY-STRING` or `POST`. Requires feature level 3.
    AuthType,
}

impl ConditionKey {
    /// Returns whether this condition key refers to the tags, ACL, encryption or lock that the
    /// request sets on an object.
    #[must_use]
    pub fn describes_new_object(&self) -> bool {
        matches!(
            self,
            Self::Acl
                | Self::RequestObjectTagKeys
                | Self::RequestObjectTag(_)
                | Self::ServerSideEncryption
                | Self::KmsKeyId
                | Self::CustomerAlgorithm
                | Self::LockMode
                | Self::LockRetainUntilDate
                | Self::LockRemainingDays
                | Self::LockLegalHold
                | Self::StorageClass
        )
    }

    /// Parses a case-insensitive condition key. Also returns the operator families that are valid
    /// for the key. Other operators could never match.
    fn parse(name: &str) -> Option<(Self, &'static [OperatorFamily])> {
        use OperatorFamily::{Arn, Bool, Date, IpAddress, NotIpAddress, Numeric, Text};
        const TAG: &[OperatorFamily] = &[Text, Numeric, Date, Bool];
        let (service, rest) = name.split_once('/').unwrap_or((name, ""));
        Some(match (service.to_ascii_lowercase().as_str(), rest) {
            ("s3:requestobjecttag", tag) if !tag.is_empty() => (Self::RequestObjectTag(tag.to_owned()), TAG),
            ("s3:existingobjecttag", tag) if !tag.is_empty() => {
                (Self::ExistingObjectTag(tag.to_owned()), TAG)
            }
            (_, rest) if !rest.is_empty() => return None,
            ("aws:sourceip", _) => (Self::SourceIp, &[IpAddress, NotIpAddress]),
            ("aws:sourcearn", _) => (Self::SourceArn, &[Arn, Text]),
            ("aws:sourceaccount", _) => (Self::SourceAccount, &[Text]),
            ("aws:securetransport", _) => (Self::SecureTransport, &[Bool]),
            ("aws:currenttime", _) => (Self::CurrentTime, &[Date]),
            ("aws:epochtime", _) => (Self::EpochTime, &[Date, Numeric]),
            ("aws:username", _) => (Self::Username, &[Text]),
            ("aws:useragent", _) => (Self::UserAgent, &[Text]),
            ("aws:referer", _) => (Self::Referer, &[Text]),
            ("s3:prefix", _) => (Self::Prefix, &[Text]),
            ("s3:delimiter", _) => (Self::Delimiter, &[Text]),
            ("s3:max-keys", _) => (Self::MaxKeys, &[Numeric]),
            ("s3:x-amz-acl", _) => (Self::Acl, &[Text]),
            ("s3:x-amz-copy-source", _) => (Self::CopySource, &[Text]),
            ("s3:x-amz-metadata-directive", _) => (Self::MetadataDirective, &[Text]),
            ("s3:x-amz-server-side-encryption", _) => (Self::ServerSideEncryption, &[Text]),
            ("s3:x-amz-server-side-encryption-aws-kms-key-id", _) => (Self::KmsKeyId, &[Text]),
            ("s3:x-amz-server-side-encryption-customer-algorithm", _) => (Self::CustomerAlgorithm, &[Text]),
            ("s3:x-amz-storage-class", _) => (Self::StorageClass, &[Text]),
            ("s3:object-lock-mode", _) => (Self::LockMode, &[Text]),
            ("s3:object-lock-retain-until-date", _) => (Self::LockRetainUntilDate, &[Date]),
            ("s3:object-lock-remaining-retention-days", _) => (Self::LockRemainingDays, &[Numeric]),
            ("s3:object-lock-legal-hold", _) => (Self::LockLegalHold, &[Text]),
            ("s3:signatureversion", _) => (Self::SignatureVersion, &[Text]),
            ("s3:authtype", _) => (Self::AuthType, &[Text]),
            ("s3:versionid", _) => (Self::VersionId, &[Text]),
            ("s3:requestobjecttagkeys", _) => (Self::RequestObjectTagKeys, &[Text]),
            _ => return None,
        })
    }
}

/// The request context, in AWS terms: the attributes available to conditions in addition to the
/// principal, resource and time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestContext {
    /// The action of the client's original S3 request, which may involve several internal requests.
    /// For example, deleting an object starts with an internal read.
    pub permission: Option<Permission>,
    /// Values by condition key. A multivalued key has one entry per value.
    pub values: Vec<(ConditionKey, String)>,
}

/// A policy condition: an operator, a condition key and the values to compare against.
#[derive(Debug)]
pub(super) struct PolicyCondition {
    key: ConditionKey,
    quantifier: Quantifier,
    is_negated: bool,
    /// Whether the condition holds when the key is absent (the `IfExists` suffix).
    if_exists: bool,
    test: Comparison,
}

/// Determines how many of a key's values must match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quantifier {
    /// The key has at most one value.
    One,
    Any,
    All,
}

/// The test that a condition applies to one value from the request. It succeeds if that value
/// matches any of the values listed in the policy.
#[derive(Debug)]
enum Comparison {
    /// The `Null` operator. `true` requires the key to be absent, and `false` requires it to be
    /// present.
    Missing(bool),
    Text {
        patterns: Patterns,
        ignores_case: bool,
    },
    Numeric {
        numbers: Box<[f64]>,
        is_time: bool,
        is_met: fn(Ordering) -> bool,
    },
    /// Matches addresses in any of these networks.
    Network(Box<[IpNetwork]>),
}

impl PolicyCondition {
    /// Parses one condition.
    ///
    /// # Errors
    /// Fails on an unknown or invalid operator, key or value, because ignoring a condition could
    /// grant too much access.
    pub(super) fn parse(operator: &str, key: &str, values: &[String]) -> Result<Self, String> {
        let (quantifier, name) = match operator.split_once(':') {
            Some(("ForAnyValue", name)) => (Quantifier::Any, name),
            Some(("ForAllValues", name)) => (Quantifier::All, name),
            _ => (Quantifier::One, operator),
        };
        let base = name.strip_suffix("IfExists").unwrap_or(name);
        let if_exists = base.len() < name.len();
        let (condition_key, families) =
            ConditionKey::parse(key).ok_or_else(|| format!("unknown condition key {key:?}"))?;
        let prefixes = families.iter().map(|family| <&str>::from(*family));
        let is_null = base == "Null";
        let is_plain = quantifier == Quantifier::One && !if_exists;
        if !is_null && !prefixes.clone().any(|prefix| base.starts_with(prefix)) {
            let operators = prefixes.collect::<Vec<_>>().join(" or ");
            return Err(format!(
                "{operator} cannot be used with {key}: use an operator that starts with {operators}"
            ));
        }
        if is_null && !is_plain {
            return Err(format!("unknown operator {operator:?}: use Null"));
        }
        if !is_null && quantifier == Quantifier::One && condition_key == ConditionKey::RequestObjectTagKeys {
            return Err(format!(
                "{key} is multivalued: use ForAnyValue:{operator} or ForAllValues:{operator}"
            ));
        }
        if condition_key == ConditionKey::CopySource && values.iter().any(|value| value.starts_with('/')) {
            return Err(format!("{key} must not start with a slash: use BUCKET/KEY"));
        }
        // Requests are compared by key name, so that another spelling cannot bypass a condition.
        let normalize = |value: &String| match condition_key {
            ConditionKey::KmsKeyId => sse::key_name(value).to_owned(),
            _ => value.clone(),
        };
        let values: Vec<String> = values.iter().map(normalize).collect();
        let test =
            Comparison::parse(base, &values)?.ok_or_else(|| format!("unknown operator {operator:?}"))?;
        Ok(Self {
            key: condition_key,
            quantifier,
            is_negated: base.contains("Not"),
            if_exists,
            test,
        })
    }

    /// Returns whether the condition tests a tag of the existing object.
    pub(super) fn checks_existing_tags(&self) -> bool {
        matches!(self.key, ConditionKey::ExistingObjectTag(_))
    }

    pub(super) fn checks_new_object(&self) -> bool {
        self.key.describes_new_object()
    }

    pub(super) fn checks_signature(&self) -> bool {
        matches!(self.key, ConditionKey::SignatureVersion | ConditionKey::AuthType)
    }

    /// Returns whether the condition limits access to specific clients, using an attribute that
    /// other clients cannot forge.
    pub(super) fn restricts_clients(&self) -> bool {
        let is_specific = match &self.test {
            // As in S3, broader networks count as public.
            Comparison::Network(networks) => networks.iter().all(|network| match network.address {
                IpAddr::V4(_) => network.prefix_bits >= SPECIFIC_IPV4_BITS_MIN,
                IpAddr::V6(_) => network.prefix_bits >= SPECIFIC_IPV6_BITS_MIN,
            }),
            // A pattern with wildcards or variables could match every user.
            Comparison::Text { patterns, .. } => {
                self.key == ConditionKey::Username && patterns.iter().all(|pattern| pattern.is_literal())
            }
            Comparison::Missing(_) | Comparison::Numeric { .. } => false,
        };
        is_specific && !self.is_negated && !self.if_exists && self.quantifier != Quantifier::All
    }

    /// Evaluates the condition. Returns `None` if a request value cannot be compared, such as a
    /// malformed number.
    pub(super) fn evaluate(&self, input: &PolicyInput<'_>) -> Option<bool> {
        let values = input.values(&self.key);
        if values.is_empty() {
            return Some(match (&self.test, self.quantifier) {
                (Comparison::Missing(must_be_absent), _) => *must_be_absent,
                (_, Quantifier::One) => self.is_negated || self.if_exists,
                (_, Quantifier::Any) => self.if_exists,
                (_, Quantifier::All) => true,
            });
        }
        let mut match_count = 0;
        for value in &values {
            // `>`: the limit is inclusive.
            if value.len() > limits::POLICY_VALUE_BYTES_MAX {
                return None;
            }
            let is_match = self.test.matches(value, input)?;
            match_count += usize::from(is_match != self.is_negated);
        }
        Some(match self.quantifier {
            Quantifier::Any => match_count > 0,
            Quantifier::One | Quantifier::All => match_count == values.len(),
        })
    }
}

impl Comparison {
    /// Builds the comparison for an operator. Returns `None` if the operator is unknown.
    fn parse(operator: &str, values: &[String]) -> Result<Option<Self>, String> {
        let case_sensitive = |syntax: PatternSyntax| -> Result<Option<Self>, String> {
            Ok(Some(Self::Text {
                patterns: Patterns::new(values.iter().cloned(), syntax)?,
                ignores_case: false,
            }))
        };
        let case_insensitive = || -> Result<Option<Self>, String> {
            let lowercase = values
                .iter()
                .map(|value| lower_case(value.chars()).collect::<String>());
            Ok(Some(Self::Text {
                patterns: Patterns::new(lowercase, PatternSyntax::Literal)?,
                ignores_case: true,
            }))
        };
        let is_boolean = |value: &String| matches!(value.as_str(), "true" | "false");
        match operator {
            "StringEquals" | "StringNotEquals" => case_sensitive(PatternSyntax::Literal),
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => case_insensitive(),
            "StringLike" | "StringNotLike" => case_sensitive(PatternSyntax::Wildcards),
            "ArnEquals" | "ArnNotEquals" | "ArnLike" | "ArnNotLike" => {
                case_sensitive(PatternSyntax::Wildcards)
            }
            "Bool" | "Null" if !values.iter().all(is_boolean) => Err(format!(
                "{operator} expects \"true\" or \"false\", but got {values:?}"
            )),
            "Bool" => case_insensitive(),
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
            _ => Self::parse_numeric(operator, values),
        }
    }

    fn parse_numeric(operator: &str, values: &[String]) -> Result<Option<Self>, String> {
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
        let numbers = values.iter().map(|value| {
            let expected = if is_time {
                "time: use a value such as 2026-01-31T00:00:00Z"
            } else {
                "number"
            };
            parse_number(value, is_time).ok_or_else(|| format!("{value:?} is not a valid {expected}"))
        });
        Ok(Some(Self::Numeric {
            numbers: numbers.collect::<Result<_, _>>()?,
            is_time,
            is_met,
        }))
    }

    /// Returns whether `value` matches, or `None` if it cannot be parsed as the expected type.
    fn matches(&self, value: &str, input: &PolicyInput<'_>) -> Option<bool> {
        let username = input.username.as_deref();
        let steps = input.steps;
        Some(match self {
            Self::Missing(must_be_absent) => !must_be_absent,
            Self::Text {
                patterns,
                ignores_case: true,
            } => patterns
                .iter()
                .any(|pattern| pattern.matches(lower_case(value.chars()), username, steps)),
            Self::Text { patterns, .. } => patterns
                .iter()
                .any(|pattern| pattern.matches(value.chars(), username, steps)),
            Self::Numeric {
                numbers,
                is_time,
                is_met,
            } => {
                let found = parse_number(value, *is_time)?;
                numbers
                    .iter()
                    .any(|expected| found.partial_cmp(expected).is_some_and(is_met))
            }
            Self::Network(networks) => {
                let address = value.parse::<IpAddr>().ok()?.to_canonical();
                networks.iter().any(|network| network.contains(address))
            }
        })
    }
}

/// Parses a number, or a time as seconds since the Unix epoch.
fn parse_number(text: &str, is_time: bool) -> Option<f64> {
    let number = text.parse().ok().filter(|number: &f64| number.is_finite());
    number.or_else(|| is_time.then(|| parse_epoch_seconds(text)).flatten())
}

/// Parses a time such as `2026-01-31T00:00:00Z`, or a date such as `2026-01-31`, into seconds since
/// the Unix epoch.
fn parse_epoch_seconds(text: &str) -> Option<f64> {
    let (date, time) = text.split_once('T').unwrap_or((text, "00:00:00Z"));
    let [year, month, day] = split_three_numbers(date, '-')?;
    let [hour, minute, second] = split_three_numbers(time.strip_suffix('Z')?, ':')?;
    let is_date = (1970..=9999).contains(&year) && (1..=12).contains(&month) && (1..=31).contains(&day);
    if !is_date || hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    // Start the year in March, so that the leap day comes last and the preceding months average
    // 30.6 days.
    let (year, month) = if month > 2 {
        (year, month - 3)
    } else {
        (year - 1, month + 9)
    };
    let leap_days = year / 4 - year / 100 + year / 400;
    let days = 365 * year + leap_days + (306 * month + 5) / 10 + day - 1;
    // Subtract the number of days before the Unix epoch.
    let days = days - 719_468;
    Some(f64::from(days) * 86_400.0 + f64::from(hour * 3600 + minute * 60 + second))
}

fn split_three_numbers(text: &str, separator: char) -> Option<[u32; 3]> {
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
            let found = parse_number(text, true);
            let is_equal = found
                .zip(expected)
                .map(|(found, expected)| found.total_cmp(&expected).is_eq());
            assert_eq!(is_equal, expected.map(|_| true), "{text}: {found:?}");
            assert_eq!(found.is_some(), expected.is_some(), "{text}");
        }
        assert_eq!(parse_number("2026-01-31", false), None);
    }

    #[test]
    fn networks_match_by_prefix() {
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
