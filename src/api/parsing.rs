//! Estimates the parsed size of client input, and charges it before parsing (decision 0120).
//!
//! The estimates are upper bounds, which `parsing_memory_test` compares with the allocator's counts
//! for every endpoint. A vector or string needs three times its length while it grows.

use std::fmt::{self, Write as _};
use std::sync::Arc;

use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::{Admission, Scratch};
use axum::http::header;
use axum::http::request::Parts;

use crate::endpoints::{BodyContentType, Endpoint, Handler};
use crate::problem::Problem;
use crate::server::HttpConnection;

/// Peak memory of a growing vector or string, as a multiple of its length.
const GROWTH_FACTOR: usize = 3;
/// Maximum length of one byte after escaping.
const ESCAPE_FACTOR: usize = 6;
/// Parsed nesting levels of a write: its fields, and their members.
const WRITE_JSON_LEVELS: usize = 2;
/// Parsed nesting levels of a batch, which wraps its writes in an object and an array.
const BATCH_JSON_LEVELS: usize = WRITE_JSON_LEVELS + 2;

/// Bodies up to this size are not scanned. The `requests` pool bounds their parsed size.
const FREE_BODY_BYTES: usize = 512;
/// Request heads up to this size are not scanned.
const FREE_HEAD_BYTES: usize = 4096;
/// Memory for one list item or field: a slot in a growing vector, and one in a set of duplicates.
const ITEM_BYTES: usize = 256;
/// Memory that one item occupies in the parsed request.
const RETAINED_ITEM_BYTES: usize = 64;
/// Memory for the first B-tree node of a JSON object.
const OBJECT_BYTES: usize = 640;
/// Memory for one `Part` element of a multipart upload, which has a field for each checksum.
const S3_PART_BYTES: usize = size_of::<s3s::dto::CompletedPart>();
/// Copies of a header, query or form for decoding, signature verification and the audit log.
const TEXT_COPIES: usize = 16;
/// Copies of one string while a parser unescapes it and quotes it in an error.
const STRING_COPIES: usize = 5;
/// Memory per byte of a policy, whose patterns are compiled.
const POLICY_FACTOR: usize = 64;
/// Memory per byte of a WebAssembly module during validation and compilation.
const MODULE_FACTOR: usize = 32;
/// Maximum length of an error message. Messages quote input, and error responses are in no pool.
const MESSAGE_BYTES_MAX: usize = 8192;

/// The memory that parsing needs in addition to the input, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ParsedSize {
    /// Held until the request ends.
    retained: usize,
    /// Held only during parsing.
    scratch: usize,
}

impl ParsedSize {
    /// Estimates a JSON document that is parsed completely.
    pub(crate) fn of_json(text: &[u8]) -> Self {
        Self::of_json_levels(text, usize::MAX)
    }

    /// Estimates a JSON document whose parser keeps anything deeper than `levels` as raw text.
    fn of_json_levels(text: &[u8], levels: usize) -> Self {
        let mut size = Self::default();
        if text.len() <= FREE_BODY_BYTES {
            return size;
        }
        let mut depth = 0_usize;
        let mut longest = 0_usize;
        let mut rest = text;
        while let [byte, after @ ..] = rest {
            rest = after;
            match byte {
                b'"' => {
                    let (string, after) = split_string(rest);
                    rest = after;
                    longest = longest.max(quoted_bytes(string));
                    size.retained += if depth <= levels { string.len() } else { 0 };
                }
                b'[' | b'{' | b',' => {
                    depth += usize::from(*byte != b',');
                    if depth <= levels {
                        size.retained += RETAINED_ITEM_BYTES;
                        size.scratch += ITEM_BYTES - RETAINED_ITEM_BYTES;
                        size.scratch += if *byte == b'{' { OBJECT_BYTES } else { 0 };
                    }
                }
                b']' | b'}' => depth = depth.saturating_sub(1),
                _ => {}
            }
        }
        // Strings are copied during validation, and skipping raw text needs a stack of brackets.
        size.scratch += (STRING_COPIES * longest).max(GROWTH_FACTOR * text.len());
        size
    }

    /// Estimates an S3 request document, which is XML with `tags` tags, or a bucket policy.
    pub(crate) fn of_s3_document(text: &[u8], tags: usize) -> Self {
        // Empty elements have one tag.
        let mut elements = tags;
        let mut normalized = 0;
        for pair in text.windows(2) {
            match pair {
                b"</" => elements -= 1,
                // CDATA sections grow when they are escaped. Character references only shrink.
                b"<!" => normalized = (ESCAPE_FACTOR * text.len()).min(limits::S3_DOCUMENT_BYTES_MAX),
                _ => {}
            }
        }
        let is_part = |bytes: &&[u8]| matches!(bytes, [b'<' | b':', b'P', b'a', b'r', b't', next] if !next.is_ascii_alphabetic());
        let parts = text.windows("<Part>".len()).filter(is_part).count().min(elements);
        let structure = (elements - parts) * limits::S3_ELEMENT_BYTES + parts * S3_PART_BYTES;
        let is_policy = text.trim_ascii_start().starts_with(b"{");
        let policy = if is_policy { policy_bytes(text) } else { 0 };
        Self {
            retained: text.len() + structure,
            scratch: STRING_COPIES * text.len().max(normalized) + GROWTH_FACTOR * structure + policy,
        }
    }

    /// Estimates the body of a request to the native API.
    pub(crate) fn of_body(endpoint: &Endpoint, body: &[u8]) -> Self {
        let content = endpoint
            .payload
            .map_or(BodyContentType::Empty, |payload| payload.content);
        match (content, endpoint.handler) {
            // The values of map fields are stored verbatim.
            (BodyContentType::Other("application/json"), Handler::Write(..)) => Self {
                retained: 0,
                scratch: if body.len() > FREE_BODY_BYTES {
                    GROWTH_FACTOR * body.len()
                } else {
                    0
                },
            },
            (BodyContentType::Json(_), Handler::Write(..)) => Self::of_json_levels(body, WRITE_JSON_LEVELS),
            (BodyContentType::Json(_), Handler::Batch | Handler::ReadMany) => {
                Self::of_json_levels(body, BATCH_JSON_LEVELS)
            }
            (BodyContentType::Empty, _) | (BodyContentType::Other(_), Handler::Write(..)) => Self::default(),
            (BodyContentType::Other("application/wasm"), _) => Self {
                retained: 0,
                scratch: MODULE_FACTOR * body.len(),
            },
            _ => {
                let mut size = Self::of_json(body);
                size.scratch += policy_bytes(body);
                size
            }
        }
    }

    pub(crate) fn total(self) -> usize {
        self.retained + self.scratch
    }

    /// Charges the request's client. Drop the result once the input has been parsed.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if the client's or the node's memory limit would be exceeded.
    pub(crate) fn charge(self, admission: &Admission) -> Result<Scratch, RequestError> {
        if self.retained > 0 {
            admission.count_body(self.retained)?;
        }
        Scratch::for_request(admission, self.scratch)
    }
}

/// Charges the parsed size of a body to the request's client.
///
/// # Errors
/// 413 if the size exceeds that of any valid request, or 503 if a memory limit has been reached.
pub(crate) fn charge_body(
    endpoint: &Endpoint,
    body: &[u8],
    admission: &Admission,
) -> Result<Scratch, Problem> {
    let size = ParsedSize::of_body(endpoint, body);
    if size.total() > limits::PARSED_BYTES_MAX {
        let subject = "the body has too many items or too long a string: its size in memory";
        return Err(Problem::too_large(subject, limits::PARSED_BYTES_MAX));
    }
    Ok(size.charge(admission)?)
}

fn policy_bytes(text: &[u8]) -> usize {
    POLICY_FACTOR * text.len().min(limits::POLICY_BYTES_MAX)
}

/// Splits the text after an opening quote into the string and the text after the closing quote.
fn split_string(text: &[u8]) -> (&[u8], &[u8]) {
    let mut end = 0;
    while end < text.len() {
        match text[end] {
            b'"' => return (&text[..end], &text[end + 1..]),
            b'\\' => end += 2,
            _ => end += 1,
        }
    }
    (text, &[])
}

/// Returns the maximum length of a JSON string in a serde error, which escapes unprintable text.
fn quoted_bytes(string: &[u8]) -> usize {
    // The worst case is negligible for a short string, and saves a scan.
    if string.len() <= FREE_HEAD_BYTES {
        return ESCAPE_FACTOR * string.len();
    }
    let widths = string.windows(2).map(|pair| match pair {
        [0x7f, _] => ESCAPE_FACTOR,
        [0x80..=0xff, _] | [b'\\', b'b' | b'f'] => 4,
        _ => 1,
    });
    widths.sum()
}

/// Estimates the parsed size of a header, query or form, any of which may be a list.
pub(crate) fn text_bytes(text: &[u8]) -> usize {
    // A separator may be percent-encoded, but then each item also has more bytes of input.
    let separators = text
        .iter()
        .filter(|byte| matches!(byte, b'&' | b',' | b';' | b'/' | b' ' | b'+'));
    TEXT_COPIES * text.len() + separators.count() * ITEM_BYTES / 2
}

/// Estimates the parsed size of a request's path, query and headers. Returns 0 for ordinary heads.
pub(crate) fn head_bytes(head: &Parts) -> usize {
    let target = head.uri.path_and_query().map_or("", |target| target.as_str());
    let lengths = head
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    if target.len() + lengths.sum::<usize>() <= FREE_HEAD_BYTES {
        return 0;
    }
    let headers = head.headers.iter();
    let sizes = headers.map(|(name, value)| TEXT_COPIES * name.as_str().len() + text_bytes(value.as_bytes()));
    text_bytes(target.as_bytes()) + sizes.sum::<usize>()
}

/// Counts a body that is read before authentication as a buffer of its connection, like a large
/// head. A pool would let slow anonymous clients block other clients from signing in.
pub(crate) fn hold_unidentified_body(head: &Parts) {
    let length = head
        .headers
        .get(header::CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
    let is_large = head.headers.contains_key(header::TRANSFER_ENCODING)
        || length.is_some_and(|length| length > limits::CONNECTION_FREE_BYTES);
    if is_large && let Some(connection) = head.extensions.get::<Arc<HttpConnection>>() {
        connection.hold_large_head();
    }
}

/// Formats the start of a message that may quote a large amount of input.
pub(crate) fn excerpt(message: &dyn fmt::Display) -> String {
    struct Excerpt(String);

    impl fmt::Write for Excerpt {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            for character in text.chars() {
                if self.0.len() >= MESSAGE_BYTES_MAX {
                    return Err(fmt::Error);
                }
                self.0.push(character);
            }
            Ok(())
        }
    }

    let mut excerpt = Excerpt(String::new());
    if write!(excerpt, "{message}").is_err() {
        excerpt.0.push('…');
    }
    excerpt.0
}

/// Truncates an error message that is too long.
pub(crate) fn shorten(message: String) -> String {
    if message.len() > MESSAGE_BYTES_MAX {
        excerpt(&message)
    } else {
        message
    }
}
