//! Conditional and range requests (RFC 9110, sections 13 and 14).
//!
//! This module parses the `If-*` and `Range` headers, because s3s accepts only one entity tag, one
//! date format and one range. `rewriting` strips these headers from the request passed to s3s if
//! s3s would reject them.

use atoll_core::model::ids::{Key, SubKey};
use atoll_core::model::request::Precondition;
use atoll_core::model::results::ObjectView;
use axum::http::{HeaderMap, header};
use s3s::dto::{Range, Timestamp};

use crate::s3::objects::listing;
use crate::s3::protocol::errors::S3Error;
use crate::s3::protocol::headers::{header_text, parse_date};
use crate::s3::request::call::{Call, OpenBucket, no_such_key, precondition_failed, time};

/// The preconditions of a request. `If-Match` overrides `If-Unmodified-Since`, and `If-None-Match`
/// overrides `If-Modified-Since`. Invalid HTTP dates are ignored.
pub(in crate::s3) struct RequestPreconditions {
    if_match: Precondition,
    if_none_match: Precondition,
    if_modified_since: Option<Timestamp>,
    if_unmodified_since: Option<Timestamp>,
}

/// The reason why a precondition does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::s3) enum Unmet {
    /// `If-Match` or `If-Unmodified-Since` is false.
    Failed,
    /// `If-None-Match` or `If-Modified-Since` is false.
    NotModified,
}

impl RequestPreconditions {
    /// Parses the conditions on the target of a request.
    pub(in crate::s3) fn for_target(call: &Call, headers: &HeaderMap) -> Self {
        Self::parse(call, headers, "")
    }

    /// Parses the conditions on the source of a copy.
    pub(in crate::s3) fn for_copy_source(call: &Call) -> Self {
        Self::parse(call, &call.head.headers, "x-amz-copy-source-")
    }

    fn parse(call: &Call, headers: &HeaderMap, prefix: &str) -> Self {
        let value = |name: &str| {
            let value = match prefix {
                "" => headers.get(name),
                _ => headers.get(format!("{prefix}{name}")),
            };
            let value = value.filter(|value| !value.is_empty())?;
            Some(String::from_utf8_lossy(value.as_bytes()))
        };
        let date = |name: &str| parse_date(&value(name)?, call.now());
        let if_match = value("if-match").map_or(Precondition::None, |list| if_match(&list));
        let if_none_match = value("if-none-match").map_or(Precondition::None, |list| if_none_match(&list));
        Self {
            if_modified_since: date("if-modified-since").filter(|_| if_none_match == Precondition::None),
            if_unmodified_since: date("if-unmodified-since").filter(|_| if_match == Precondition::None),
            if_match,
            if_none_match,
        }
    }

    pub(in crate::s3) fn is_empty(&self) -> bool {
        [&self.if_match, &self.if_none_match] == [&Precondition::None; 2]
            && self.if_modified_since.is_none()
            && self.if_unmodified_since.is_none()
    }

    /// Evaluates the conditions in the order of RFC 9110, section 13.2.2.
    ///
    /// # Errors
    /// Returns the kind of the first condition that is false.
    pub(in crate::s3) fn check(&self, view: &ObjectView) -> Result<(), Unmet> {
        let etag = Some(view.version.etag.as_str());
        let modified = time(view.written.hlc.wall());
        let is_too_new = matches!(&self.if_unmodified_since, Some(since) if modified > *since);
        if !self.if_match.holds(etag) || is_too_new {
            return Err(Unmet::Failed);
        }
        let is_too_old = matches!(&self.if_modified_since, Some(since) if modified <= *since);
        if !self.if_none_match.holds(etag) || is_too_old {
            return Err(Unmet::NotModified);
        }
        Ok(())
    }

    /// Reduces the request's conditions to one precondition that the store can check on write. The
    /// conditions apply to version `id`, or to the current version if `id` is `None`.
    ///
    /// The store compares only entity tags. For other conditions, this method reads the object and
    /// evaluates them itself. The write is then conditional on the entity tag that was read
    /// (decision 0052).
    ///
    /// # Errors
    /// 412 if a condition is false, or 404 if `If-Match` is set and the object does not exist.
    pub(in crate::s3) async fn for_write(
        mut self,
        call: &Call,
        (bucket, key): (&OpenBucket, &Key),
        id: Option<SubKey>,
    ) -> Result<Precondition, S3Error> {
        // `If-Modified-Since` applies only to GET and HEAD.
        self.if_modified_since = None;
        // Some clients quote the wildcard. Reading it as an entity tag would overwrite the object.
        if matches!(&self.if_none_match, Precondition::DiffersFrom(tags) if tags == &["*"]) {
            self.if_none_match = Precondition::Absent;
        }
        match (&self.if_match, &self.if_none_match) {
            (Precondition::Matches(tags), excluded) => {
                let tags = tags.iter().filter(|tag| excluded.holds(Some(tag.as_str())));
                return Ok(Precondition::Matches(tags.cloned().collect()));
            }
            (Precondition::None, only) | (only, Precondition::None) if self.if_unmodified_since.is_none() => {
                return Ok(only.clone());
            }
            _ => {}
        }
        call.authorize_comparison(&bucket.name, key, id.as_ref().map(SubKey::as_str))
            .await?;
        // The home region evaluates all conditions, even conditions that require a read.
        let home = OpenBucket {
            at_home: true,
            ..bucket.clone()
        };
        let found = call.version(&home, key, id).await?;
        match found.filter(|found| !found.version.is_delete_marker) {
            Some(found) => {
                self.check(&found).map_err(|_| precondition_failed())?;
                Ok(Precondition::Matches(vec![found.version.etag.clone()]))
            }
            None if self.if_match == Precondition::None => Ok(Precondition::Absent),
            None => Err(no_such_key()),
        }
    }
}

/// Parses a list of entity tags into `(is_weak, tag)` pairs. Like S3, accepts tags without quotes.
/// A malformed tag matches no object.
fn entity_tags(list: &str) -> impl Iterator<Item = (bool, String)> {
    let mut is_quoted = false;
    let members = list.split(move |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    });
    members.map(str::trim).map(|member| {
        let weak = member.strip_prefix("W/");
        (
            weak.is_some(),
            weak.unwrap_or(member).trim_matches('"').to_owned(),
        )
    })
}

/// Parses `If-Match`, which uses strong comparison.
fn if_match(list: &str) -> Precondition {
    if list == "*" {
        return Precondition::Exists;
    }
    let strong = entity_tags(list).filter(|(is_weak, _)| !is_weak);
    Precondition::Matches(strong.map(|(_, tag)| tag).collect())
}

/// Parses `If-None-Match`, which uses weak comparison.
fn if_none_match(list: &str) -> Precondition {
    match list {
        // The header may have been sent twice.
        _ if list.split(',').all(|member| member.trim() == "*") => Precondition::Absent,
        _ => Precondition::DiffersFrom(entity_tags(list).map(|(_, tag)| tag).collect()),
    }
}

/// Returns the requested byte range, or `None` to send the whole object. The `Range` header is
/// ignored if it is invalid or lists several ranges, or if `If-Range` does not match.
pub(in crate::s3) fn range(call: &Call, view: &ObjectView) -> Option<Range> {
    let headers = &call.head.headers;
    let range = parse_range(header_text(headers, header::RANGE)?)?;
    let Some(validator) = headers.get(header::IF_RANGE) else {
        return Some(range);
    };
    let validator = validator.to_str().ok()?;
    let is_current = validator.trim_matches('"') == view.version.etag
        || parse_date(validator, call.now()) == Some(time(view.written.hlc.wall()));
    is_current.then_some(range)
}

fn parse_range(text: &str) -> Option<Range> {
    let (_, range) = text
        .split_once('=')
        .filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes"))?;
    let position = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(u64::MAX))
    };
    let (first, last) = match range.trim().split_once('-')? {
        ("", length) => return position(length).map(|length| Range::Suffix { length }),
        (first, "") => (position(first)?, None),
        (first, last) => (position(first)?, Some(position(last)?)),
    };
    last.is_none_or(|last| first <= last)
        .then_some(Range::Int { first, last })
}

/// Preconditions for deleting an object.
pub(in crate::s3) struct DeleteConditions {
    pub(in crate::s3) condition: Precondition,
    pub(in crate::s3) size: Option<i64>,
    pub(in crate::s3) modified: Option<Timestamp>,
}

impl DeleteConditions {
    /// Returns whether the object has the expected size and modification time. The `condition`
    /// field is checked separately, by the store.
    pub(in crate::s3) fn hold_for(&self, found: &ObjectView) -> bool {
        let size_matches = |size: i64| u64::try_from(size) == Ok(found.version.size);
        let modified = time(found.written.hlc.wall());
        self.size.is_none_or(size_matches)
            && self
                .modified
                .as_ref()
                .is_none_or(|expected| *expected == modified || *expected == listing::modified(found.written))
    }
}
