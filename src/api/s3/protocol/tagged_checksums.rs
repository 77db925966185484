//! Passes checksums through s3s for the algorithms that its types have no field for.
//!
//! Such a checksum uses the SHA-1 field, with the algorithm as a tag: `sha512:BASE64`. Requests are
//! converted before s3s parses them, and responses after s3s serializes them. Tags are never stored.

use axum::http::HeaderMap;

use crate::s3::protocol::checksums::{self, Algorithm};
use crate::s3::protocol::headers::header_text;

const HEADER: &str = "x-amz-checksum-sha1";
const START: &str = "<ChecksumSHA1>";
const END: &str = "</ChecksumSHA1>";

const TAGGED: [Algorithm; 5] = [
    Algorithm::Md5,
    Algorithm::Sha512,
    Algorithm::XxHash64,
    Algorithm::XxHash3,
    Algorithm::XxHash128,
];

/// Returns the value of the SHA-1 field for a checksum.
pub(super) fn tag(algorithm: Algorithm, sum: &str) -> String {
    format!("{}:{sum}", algorithm.name())
}

/// Returns the algorithm and the checksum in the SHA-1 field.
pub(super) fn untag(value: &str) -> (Algorithm, &str) {
    let tagged = TAGGED.into_iter().find_map(|algorithm| {
        let sum = value.strip_prefix(algorithm.name())?.strip_prefix(':')?;
        Some((algorithm, sum))
    });
    tagged.unwrap_or((Algorithm::Sha1, value))
}

/// Returns the XML start tag and end tag for an algorithm.
fn element(algorithm: Algorithm) -> (String, String) {
    let name = algorithm.name().to_uppercase();
    (format!("<Checksum{name}>"), format!("</Checksum{name}>"))
}

/// Converts a request document, or returns `None` if no change is needed.
pub(super) fn tag_document(document: &str) -> Option<String> {
    let mut converted: Option<String> = None;
    for algorithm in TAGGED {
        let (start, end) = element(algorithm);
        let text = converted.as_deref().unwrap_or(document);
        if text.contains(&start) {
            let tagged_start = format!("{START}{}", tag(algorithm, ""));
            // Some clients send empty elements for the algorithms that they do not use.
            let text = text.replace(&format!("{start}{end}"), "");
            converted = Some(text.replace(&start, &tagged_start).replace(&end, END));
        }
    }
    converted
}

/// Converts a response document, or returns `None` if it has no SHA-1 field.
pub(super) fn untag_document(document: &[u8]) -> Option<String> {
    let document = std::str::from_utf8(document)
        .ok()
        .filter(|text| text.contains(START))?;
    let mut pieces = document.split(START);
    let mut converted = pieces.next()?.to_owned();
    for piece in pieces {
        let (value, rest) = piece.split_once(END)?;
        let (algorithm, sum) = untag(value);
        let (start, end) = element(algorithm);
        converted.extend([start.as_str(), sum, end.as_str(), rest]);
    }
    Some(converted)
}

/// Converts the headers of a response.
pub(super) fn untag_headers(headers: &mut HeaderMap) {
    if let Some((algorithm, sum)) = header_text(headers, HEADER).map(untag) {
        let checksum = (algorithm.name().to_owned(), sum.to_owned());
        headers.remove(HEADER);
        checksums::add_headers(&[checksum], headers);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_round_trip() {
        let document = "<a><ChecksumXXHASH3>AA==</ChecksumXXHASH3><ChecksumSHA1>md5A</ChecksumSHA1></a>";
        let tagged = tag_document(document).unwrap();
        assert!(tagged.starts_with("<a><ChecksumSHA1>xxhash3:AA==</ChecksumSHA1>"));
        assert_eq!(untag_document(tagged.as_bytes()).unwrap(), document);
        assert_eq!(tag_document(&tagged), None);
    }

    #[test]
    fn tagged_header_is_renamed() {
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, tag(Algorithm::Sha512, "AA==").parse().unwrap());
        untag_headers(&mut headers);
        assert_eq!(headers.len(), 1);
        assert_eq!(headers["x-amz-checksum-sha512"], "AA==");
    }
}
