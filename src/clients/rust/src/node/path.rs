//! Percent-encoded request paths and queries.
//!
//! Invariant: every byte of a segment is encoded unless it is unreserved (RFC 3986: letters,
//! digits, `-._~`). A record key is therefore always a single segment, with `/` encoded as `%2F`.

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Characters to encode: everything except the unreserved set.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Characters to encode in S3 object keys, where slashes must be preserved.
const RESERVED_IN_KEYS: &AsciiSet = &RESERVED.remove(b'/');

/// Error for a `.` or `..` path segment.
///
/// URL parsers resolve these segments before a request is sent, even if they are encoded. Deleting
/// a set member with such a name would therefore target a parent resource instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} cannot be part of a URL path: `.` and `..` are treated as directories; choose another name")]
pub struct DotSegment(String);

/// The encoded path and query of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestPath {
    text: String,
}

impl fmt::Display for RequestPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl RequestPath {
    /// Creates a path from a fixed prefix, which must already be encoded and start with `/`.
    pub fn new(fixed: &'static str) -> Self {
        debug_assert!(fixed.starts_with('/') && !fixed.ends_with('/'));
        Self {
            text: fixed.to_owned(),
        }
    }

    /// Creates the S3 path of an object. If `key` is empty, the path refers to the bucket. If
    /// `bucket` is also empty, the path is the service root, `/`.
    pub fn for_object(bucket: &str, key: &str) -> Self {
        let mut text = format!("/{}", utf8_percent_encode(bucket, RESERVED));
        if !key.is_empty() {
            text.push('/');
            text.extend(utf8_percent_encode(key, RESERVED_IN_KEYS));
        }
        Self { text }
    }

    /// Returns the encoded namespace of a path under `/v1/data`.
    pub(crate) fn namespace(&self) -> Option<&str> {
        self.text.strip_prefix("/v1/data/")?.split(['/', '?']).next()
    }

    /// Prepends a fixed prefix, which must already be encoded.
    pub fn under(mut self, prefix: &'static str) -> Self {
        self.text.insert_str(0, prefix);
        self
    }

    pub fn segment(mut self, segment: &str) -> Result<Self, DotSegment> {
        if matches!(segment, "." | "..") {
            return Err(DotSegment(segment.to_owned()));
        }
        debug_assert!(!self.text.contains('?'));
        self.text.push('/');
        self.text.extend(utf8_percent_encode(segment, RESERVED));
        Ok(self)
    }

    /// Appends a query parameter. Spaces become `%20`, which is valid under both RFC 3986 and form
    /// encoding.
    pub fn query(mut self, name: &'static str, value: &str) -> Self {
        self.text.push(if self.text.contains('?') { '&' } else { '?' });
        self.text.push_str(name);
        self.text.push('=');
        self.text.extend(utf8_percent_encode(value, RESERVED));
        self
    }

    pub fn query_optional(self, name: &'static str, value: Option<&str>) -> Self {
        match value {
            Some(value) => self.query(name, value),
            None => self,
        }
    }

    /// Appends `name=true` if `value` is true.
    pub fn query_flag(self, name: &'static str, value: bool) -> Self {
        self.query_optional(name, value.then_some("true"))
    }
}

#[cfg(test)]
mod tests {
    use percent_encoding::percent_decode_str;

    use super::*;

    fn encoded(segment: &str) -> String {
        RequestPath::new("/v1").segment(segment).unwrap().to_string()["/v1/".len()..].to_owned()
    }

    #[test]
    fn keys_round_trip_through_path_encoding() {
        let every_ascii: String = (0..=127u8).map(char::from).collect();
        for key in [
            "vim",
            "a/b/c",
            "é漢😀",
            "%2F",
            "a b+c?d#e&f=g",
            "...",
            " ",
            &every_ascii,
        ] {
            let segment = encoded(key);
            assert!(
                segment
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"-._~%".contains(&b)),
                "{segment}"
            );
            assert_eq!(percent_decode_str(&segment).decode_utf8().unwrap(), key);
        }
        assert_eq!(encoded("a/b"), "a%2Fb");
    }

    #[test]
    fn url_parser_preserves_encoded_segments() {
        for key in ["a/../b", "...", "..a", "\t\n", "a\\b", "%2e%2e"] {
            let path = RequestPath::new("/v1").segment(key).unwrap().to_string();
            let url = url::Url::parse(&format!("http://127.0.0.1:1{path}")).unwrap();
            assert_eq!(url.path(), path);
        }
    }

    #[test]
    fn dot_segments_are_rejected() {
        let resolved = url::Url::parse("http://127.0.0.1:1/v1/sets/key/%2e%2E").unwrap();
        assert_eq!(
            resolved.path(),
            "/v1/sets/",
            "URL parsers resolve encoded dot segments"
        );
        for segment in [".", ".."] {
            assert!(RequestPath::new("/v1").segment(segment).is_err());
        }
    }

    #[test]
    fn object_keys_preserve_slashes() {
        for (bucket, key, path) in [
            ("", "", "/"),
            ("photos", "", "/photos"),
            ("photos", "a//b c+%/../é", "/photos/a//b%20c%2B%25/../%C3%A9"),
        ] {
            assert_eq!(RequestPath::for_object(bucket, key).to_string(), path);
        }
    }

    #[test]
    fn queries_are_encoded_and_joined() {
        let path = RequestPath::new("/v1")
            .query("prefix", "a&b c")
            .query_optional("after", None)
            .query("limit", "5");
        assert_eq!(path.to_string(), "/v1?prefix=a%26b%20c&limit=5");
    }
}
