//! Percent-decoding and parsing of path parameters.
//!
//! Malformed input is rejected with an error that gives its position. Lenient decoding could lose
//! data if a key decoded differently on read than on write.

use std::borrow::Cow;

use atoll_core::model::ids::{Key, NameError, Namespace, NodeId, RegionId, SubKey};
use atoll_core::model::security::Grant;
use percent_encoding::percent_decode_str;

use crate::problem::Problem;

/// A percent-decoding error. Positions are zero-based byte offsets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PercentDecodeError {
    /// A `%` without two hexadecimal digits.
    #[error(
        "has malformed percent-encoding at byte {position}: {found:?} is not '%' and two hexadecimal digits (write a literal '%' as '%25')"
    )]
    Malformed {
        /// Offset of the `%` in the encoded text.
        position: usize,
        /// The `%` and up to two following characters.
        found: String,
    },
    /// The decoded bytes are not valid UTF-8.
    #[error("is not UTF-8 after percent-decoding: invalid sequence at decoded byte {position}")]
    NotUtf8 {
        /// Offset in the decoded bytes.
        position: usize,
    },
}

/// Percent-decodes a string.
///
/// # Errors
/// Returns [`PercentDecodeError`] for a malformed escape or invalid UTF-8.
pub fn decode(text: &str) -> Result<Cow<'_, str>, PercentDecodeError> {
    if !text.contains('%') {
        return Ok(Cow::Borrowed(text));
    }
    let bytes = text.as_bytes();
    for (position, _) in text.match_indices('%') {
        let digits = bytes.get(position + 1..position + 3);
        if !digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit)) {
            let found = text[position..].chars().take(3).collect();
            return Err(PercentDecodeError::Malformed { position, found });
        }
    }
    percent_decode_str(text)
        .decode_utf8()
        .map_err(|error| PercentDecodeError::NotUtf8 {
            position: error.valid_up_to(),
        })
}

/// Resolves a path segment to a namespace, relative to the grant's tenant.
///
/// # Errors
/// 400 if the segment is invalid.
pub fn namespace(grant: &Grant, segment: &str) -> Result<Namespace, Problem> {
    let text = decode_segment("namespace", segment)?;
    grant.namespace(&text).map_err(invalid_path)
}

/// Resolves a path segment to the target of a settings request: a namespace or a whole tenant.
///
/// # Errors
/// 400 if the segment is invalid.
pub(crate) fn configurable(grant: &Grant, segment: &str) -> Result<Namespace, Problem> {
    let text = decode_segment("namespace", segment)?;
    grant.configurable(&text).map_err(invalid_path)
}

/// Parses a path segment as a record key.
///
/// # Errors
/// 400 if the segment is invalid.
pub fn key(segment: &str) -> Result<Key, Problem> {
    Key::new(&decode_segment("key", segment)?).map_err(invalid_path)
}

/// Parses a path segment as a set member or map field. `label` names it in errors.
///
/// # Errors
/// 400 if the segment is invalid.
pub fn sub_key(label: &'static str, segment: &str) -> Result<SubKey, Problem> {
    SubKey::new(&decode_segment(label, segment)?).map_err(invalid_path)
}

/// Parses a path segment as a region ID.
///
/// # Errors
/// 400 if the segment is invalid.
pub fn region(segment: &str) -> Result<RegionId, Problem> {
    decode_segment("region", segment)?.parse().map_err(invalid_path)
}

/// Parses a path segment as a node ID.
///
/// # Errors
/// 400 if the segment is invalid.
pub(crate) fn node(segment: &str) -> Result<NodeId, Problem> {
    decode_segment("node", segment)?.parse().map_err(invalid_path)
}

/// Parses a path segment as the name of a backup, sink or consumer.
///
/// # Errors
/// 400 if the segment is invalid.
pub(crate) fn name<T: std::str::FromStr<Err = NameError>>(segment: &str) -> Result<T, Problem> {
    decode_segment("name", segment)?.parse().map_err(invalid_path)
}

/// Percent-decodes a path segment. `label` names it in errors.
///
/// # Errors
/// 400 if the encoding is invalid.
pub(crate) fn decode_segment<'a>(label: &str, segment: &'a str) -> Result<Cow<'a, str>, Problem> {
    decode(segment).map_err(|error| Problem::invalid(format!("the {label} in the path {error}")))
}

fn invalid_path(error: impl std::fmt::Display) -> Problem {
    Problem::invalid(format!("invalid path: {error}"))
}

#[cfg(test)]
mod tests {
    use atoll_core::model::security::Role;

    use super::*;

    #[test]
    fn decodes_well_formed_input() {
        for (encoded, text) in [
            ("plain", "plain"),
            ("a%2Fb", "a/b"),
            ("a%2fb", "a/b"),
            ("%00", "\0"),
            ("%25zz", "%zz"),
            ("a+b", "a+b"),
            ("%C3%A9", "é"),
            ("é", "é"),
            ("%F0%9F%8C%8A", "🌊"),
            ("", ""),
        ] {
            assert_eq!(decode(encoded).unwrap(), text, "{encoded}");
        }
    }

    #[test]
    fn malformed_escape_reports_position() {
        for (encoded, position, found) in [
            ("%", 0, "%"),
            ("a%", 1, "%"),
            ("ab%2", 2, "%2"),
            ("%zz", 0, "%zz"),
            ("%20%4é", 3, "%4é"),
            ("%+1", 0, "%+1"),
        ] {
            let expected = PercentDecodeError::Malformed {
                position,
                found: found.to_owned(),
            };
            assert_eq!(decode(encoded), Err(expected), "{encoded}");
        }
    }

    #[test]
    fn invalid_utf8_reports_position() {
        for (encoded, position) in [("%ff", 0), ("ab%C3", 2), ("%ED%A0%80", 0), ("%41%80", 1)] {
            assert_eq!(
                decode(encoded),
                Err(PercentDecodeError::NotUtf8 { position }),
                "{encoded}"
            );
        }
    }

    #[test]
    fn errors_name_invalid_parameter() {
        assert!(key("%zz").unwrap_err().detail().contains("the key in the path"));
        assert!(
            sub_key("member", "%ff")
                .unwrap_err()
                .detail()
                .contains("the member in the path")
        );
        assert!(key("").unwrap_err().detail().contains("key"));
        let grant = Grant::for_role(Role::Reader);
        assert!(namespace(&grant, "A").unwrap_err().detail().contains("namespace"));
        assert!(region("").unwrap_err().detail().contains("region"));
    }
}
