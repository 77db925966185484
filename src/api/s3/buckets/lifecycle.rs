//! Parses S3 bucket lifecycle rules. Validation and enforcement share this parser, so every
//! accepted rule is also enforced.

use atoll_core::model::objects::{
    Day, Expiration, ExpirationRule, NoncurrentExpiration, StorageClass, bucket, earliest_expiration,
};
use atoll_core::model::time::WallTime;
use percent_encoding::utf8_percent_encode;
use s3s::dto::{
    BucketLifecycleConfiguration, ExpirationStatus, LifecycleExpiration, LifecycleRule,
    NoncurrentVersionExpiration, NoncurrentVersionTransition, Timestamp, TimestampFormat, Transition,
    TransitionStorageClass,
};

use crate::s3::objects::tags;
use crate::s3::protocol::errors::{S3Error, invalid_argument, invalid_request, malformed_xml};
use crate::s3::protocol::headers::{NAME_ENCODE_SET, format_time, http_date};
use crate::s3::protocol::xml::from_xml;
use crate::s3::request::call::{OpenBucket, time};

/// Maximum length of a rule ID, as in S3.
const ID_CHARACTERS_MAX: usize = 255;
/// Maximum size of a lifecycle document for which `x-amz-expiration` is computed, because the
/// document is parsed on every object read and write. The limit allows about 20 rules, which take
/// about 20 microseconds to parse.
const EXPIRATION_HEADER_RULES_BYTES_MAX: usize = 4096;
const DAY_SECONDS: u64 = 24 * 60 * 60;

/// Parses the enabled rules of a lifecycle document, or returns `None` if it is invalid.
pub fn rules(document: &str) -> Option<Vec<ExpirationRule>> {
    let stored: BucketLifecycleConfiguration = from_xml(document).ok()?;
    let rules = stored.rules.into_iter();
    let enabled = rules.filter(|rule| rule.status.as_str() == ExpirationStatus::ENABLED);
    enabled.map(|rule| parse_rule(rule).ok()).collect()
}

/// Returns the `x-amz-expiration` value for the current version of an object, given its key, size
/// and tags. Returns `None` if no rule expires the object or the lifecycle document is too large.
pub(in crate::s3) fn expiration_header(
    bucket: &OpenBucket,
    object: (&str, u64, &[(String, String)]),
    written: WallTime,
) -> Option<String> {
    let document = bucket.settings.documents.get(bucket::LIFECYCLE)?;
    // The limit is inclusive.
    let document = Some(document).filter(|document| document.len() <= EXPIRATION_HEADER_RULES_BYTES_MAX)?;
    let rules = rules(document)?;
    let (key, size, tags) = object;
    let (end, rule) = earliest_expiration(&rules, key, size, tags, written)?;
    let date = http_date(&time(end))?;
    let id = utf8_percent_encode(&rule.id, NAME_ENCODE_SET);
    Some(format!("expiry-date=\"{date}\", rule-id=\"{id}\""))
}

/// Rejects incomplete or ambiguous rules. As in MinIO, a rule without a filter applies to all
/// objects.
fn check(rule: &LifecycleRule) -> Result<(), S3Error> {
    let is_known = [ExpirationStatus::ENABLED, ExpirationStatus::DISABLED].contains(&rule.status.as_str());
    if !is_known {
        return Err(malformed_xml("the status of a rule must be Enabled or Disabled"));
    }
    if let Some(filter) = &rule.filter
        && filter.and.is_some()
        && (filter.object_size_greater_than.is_some() || filter.object_size_less_than.is_some())
    {
        // If a size bound were set both inside and outside `And`, only one would apply. The rule
        // could then expire more objects than intended.
        return Err(malformed_xml(
            "a Filter with And must specify object sizes inside And",
        ));
    }
    let when = rule.expiration.as_ref().map(|expiration| {
        let marker = expiration.expired_object_delete_marker;
        [
            expiration.date.is_some(),
            expiration.days.is_some(),
            marker.is_some(),
        ]
    });
    if when.is_some_and(|when| when.iter().filter(|is_set| **is_set).count() != 1) {
        let detail = "an Expiration must have exactly one of Days, Date and ExpiredObjectDeleteMarker";
        return Err(malformed_xml(detail));
    }
    let actions = [
        rule.expiration.is_some(),
        rule.noncurrent_version_expiration.is_some(),
        rule.abort_incomplete_multipart_upload.is_some(),
        rule.transitions.is_some(),
        rule.noncurrent_version_transitions.is_some(),
    ];
    if !actions.contains(&true) {
        let detail = "at least one action needs to be specified in a rule";
        return Err(invalid_request(detail));
    }
    Ok(())
}

/// Validates and converts an S3 lifecycle rule.
///
/// # Errors
/// 400 for a rule that S3 would reject.
pub fn parse_rule(rule: LifecycleRule) -> Result<ExpirationRule, S3Error> {
    check(&rule)?;
    let id = rule.id.unwrap_or_default();
    if id.chars().count() > ID_CHARACTERS_MAX {
        return Err(invalid_argument(
            "the ID of a rule must not have more than 255 characters",
        ));
    }
    let transitions = rule
        .transitions
        .iter()
        .flatten()
        .map(transition)
        .collect::<Result<_, _>>()?;
    let noncurrent_transitions = rule
        .noncurrent_version_transitions
        .iter()
        .flatten()
        .map(noncurrent_transition)
        .collect::<Result<_, _>>()?;
    let filter = rule.filter.unwrap_or_default();
    let and = filter.and.unwrap_or_default();
    let tags = filter.tag.into_iter().chain(and.tags.unwrap_or_default());
    let size = |bytes: Option<i64>| {
        let bytes = bytes.map(u64::try_from).transpose();
        bytes.map_err(|_| invalid_argument("object sizes in a filter must not be negative"))
    };
    let expiration = rule.expiration.unwrap_or_default();
    let old_versions = rule.noncurrent_version_expiration.as_ref().map(old_versions);
    let uploads = rule.abort_incomplete_multipart_upload;
    let upload_days = uploads.map(|uploads| {
        let label = "'DaysAfterInitiation' for AbortIncompleteMultipartUpload";
        days(uploads.days_after_initiation, label)
    });
    // Legacy rules put the prefix outside the filter, and some clients also send an empty prefix
    // there.
    let mut prefixes = [rule.prefix, filter.prefix, and.prefix]
        .into_iter()
        .flatten()
        .filter(|prefix| !prefix.is_empty());
    let prefix = prefixes.next().unwrap_or_default();
    if prefixes.next().is_some() {
        return Err(malformed_xml("a rule can have at most one prefix"));
    }
    let rule = ExpirationRule {
        id,
        prefix,
        tags: tags::validate(tags.collect(), tags::OBJECT_TAGS_MAX)?,
        larger_than: size(filter.object_size_greater_than.or(and.object_size_greater_than))?,
        smaller_than: size(filter.object_size_less_than.or(and.object_size_less_than))?,
        expires_delete_markers: expiration.expired_object_delete_marker == Some(true),
        expiration: parse_expiration(&expiration)?,
        noncurrent_expiration: old_versions.transpose()?,
        upload_days: upload_days.transpose()?,
        transitions,
        noncurrent_transitions,
        day: Day::default(),
    };
    check_actions(&rule).map(|()| rule)
}

/// Rejects actions that contradict each other or the filter.
fn check_actions(rule: &ExpirationRule) -> Result<(), S3Error> {
    let has_tag_or_size_filter =
        !rule.tags.is_empty() || rule.larger_than.is_some() || rule.smaller_than.is_some();
    if rule.upload_days.is_some() && has_tag_or_size_filter {
        // An incomplete upload has no tags or size to match.
        let detail = "AbortIncompleteMultipartUpload cannot be specified with tags or object sizes";
        return Err(invalid_request(detail));
    }
    check_order(rule.transitions.clone(), rule.expiration)?;
    let days = |action: NoncurrentExpiration| Expiration::Days(action.days);
    let noncurrent = rule
        .noncurrent_transitions
        .iter()
        .map(|(action, class)| (days(*action), *class));
    check_order(
        noncurrent.collect(),
        rule.noncurrent_expiration
            .filter(|action| action.days > 0)
            .map(days),
    )
}

/// Checks that a rule moves to cheaper classes later, and expires a version last.
fn check_order(
    mut transitions: Vec<(Expiration, StorageClass)>,
    expiration: Option<Expiration>,
) -> Result<(), S3Error> {
    transitions.sort_by_key(|(_, class)| *class);
    if transitions.windows(2).any(|pair| pair[0].1 == pair[1].1) {
        return Err(invalid_request(
            "'StorageClass' must be different for 'Transition' actions in the same rule",
        ));
    }
    let actions: Vec<_> = transitions
        .iter()
        .map(|(when, class)| (*when, format!("the transition to {class}")))
        .chain(expiration.map(|when| (when, "the expiration".to_owned())))
        .collect();
    for ((earlier, first), (later, second)) in actions.iter().zip(actions.iter().skip(1)) {
        let is_ordered = match (earlier, later) {
            (Expiration::Days(earlier), Expiration::Days(later)) => earlier < later,
            (Expiration::Date(earlier), Expiration::Date(later)) => earlier < later,
            _ => {
                return Err(invalid_request(
                    "found mixed 'Date' and 'Days' based Expiration and Transition actions in a rule",
                ));
            }
        };
        if !is_ordered {
            return Err(invalid_argument(format!("{second} must be later than {first}")));
        }
    }
    Ok(())
}

fn target_class(class: Option<&TransitionStorageClass>) -> Result<StorageClass, S3Error> {
    let class = class.and_then(|class| class.as_str().parse().ok());
    class
        .filter(|class| *class != StorageClass::Standard)
        .ok_or_else(|| {
            malformed_xml(
                "the StorageClass of a transition must be STANDARD_IA, ONEZONE_IA, INTELLIGENT_TIERING, \
             GLACIER_IR, GLACIER or DEEP_ARCHIVE",
            )
        })
}

fn nonnegative<T: TryFrom<i32>>(value: i32, label: &str) -> Result<T, S3Error> {
    T::try_from(value).map_err(|_| invalid_argument(format!("{label} must not be negative")))
}

pub(crate) fn transition(action: &Transition) -> Result<(Expiration, StorageClass), S3Error> {
    let when = match (&action.date, action.days) {
        (Some(date), None) => Expiration::Date(midnight(date)?),
        (None, Some(days)) => Expiration::Days(nonnegative(days, "'Days' in a Transition action")?),
        _ => {
            return Err(malformed_xml(
                "a Transition must have exactly one of Days and Date",
            ));
        }
    };
    Ok((when, target_class(action.storage_class.as_ref())?))
}

fn noncurrent_transition(
    action: &NoncurrentVersionTransition,
) -> Result<(NoncurrentExpiration, StorageClass), S3Error> {
    let missing = || malformed_xml("a NoncurrentVersionTransition must have NoncurrentDays");
    let when = NoncurrentExpiration {
        days: nonnegative(action.noncurrent_days.ok_or_else(missing)?, "'NoncurrentDays'")?,
        retained: nonnegative(
            action.newer_noncurrent_versions.unwrap_or(0),
            "'NewerNoncurrentVersions'",
        )?,
    };
    Ok((when, target_class(action.storage_class.as_ref())?))
}

/// Validates that a number of days is positive.
pub(crate) fn days(days: Option<i32>, label: &str) -> Result<u32, S3Error> {
    let days = days.and_then(|days| u32::try_from(days).ok());
    let days = days.filter(|days| *days > 0);
    days.ok_or_else(|| invalid_argument(format!("{label} action must be a positive integer")))
}

fn parse_expiration(expiration: &LifecycleExpiration) -> Result<Option<Expiration>, S3Error> {
    Ok(match (&expiration.date, expiration.days) {
        (Some(date), _) => Some(Expiration::Date(midnight(date)?)),
        (None, None) => None,
        (None, value) => Some(Expiration::Days(days(value, "'Days' for Expiration")?)),
    })
}

fn old_versions(rule: &NoncurrentVersionExpiration) -> Result<NoncurrentExpiration, S3Error> {
    let retained: usize = nonnegative(
        rule.newer_noncurrent_versions.unwrap_or(0),
        "'NewerNoncurrentVersions'",
    )?;
    let days = match rule.noncurrent_days {
        // Expire by version count alone.
        None if retained > 0 => 0,
        value => days(value, "'NoncurrentDays' for NoncurrentVersionExpiration")?,
    };
    Ok(NoncurrentExpiration { days, retained })
}

/// Converts a lifecycle date, which S3 requires to be at midnight UTC.
pub(crate) fn midnight(date: &Timestamp) -> Result<WallTime, S3Error> {
    let text = format_time(date, TimestampFormat::EpochSeconds);
    let seconds = text.and_then(|text| text.parse().ok());
    let seconds = seconds
        .filter(|seconds: &u64| seconds.is_multiple_of(DAY_SECONDS))
        .ok_or_else(|| invalid_argument("'Date' must be at midnight GMT"))?;
    Ok(WallTime::from_millis(seconds.saturating_mul(1000)))
}
