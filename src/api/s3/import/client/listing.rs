//! Parses the responses of `ListObjectVersions` and `ListObjectsV2`.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::UNIX_EPOCH;

use atoll_core::model::time::WallTime;
use percent_encoding::percent_decode_str;

use super::xml::{Element, invalid};
use crate::s3::import::source::{SourceError, SourceMarker, SourcePage, SourceVersion};

/// Distinguishes a continuation token from a version ID in a [`SourceMarker`].
pub(super) const TOKEN_PREFIX: &str = "token:";

struct Entry {
    version: SourceVersion,
    is_latest: bool,
    position: usize,
}

impl Entry {
    fn rank(&self) -> (&str, bool, Reverse<WallTime>, usize) {
        (
            &self.version.key,
            !self.is_latest,
            Reverse(self.version.modified),
            self.position,
        )
    }
}

/// Parses a page. Other documents are rejected, because they would appear to be an empty bucket.
pub(super) fn parse(document: &str) -> Result<SourcePage, SourceError> {
    let root = Element::root(document)?;
    let is_truncated = root.required("IsTruncated")? == "true";
    // Some stores ignore `encoding-type`.
    let is_encoded = root.text("EncodingType").is_some_and(|name| name == "url");
    let decode = |text: String| -> Result<String, SourceError> {
        if !is_encoded {
            return Ok(text);
        }
        let bytes: Vec<u8> = percent_decode_str(&text.replace('+', " ")).collect();
        String::from_utf8(bytes).map_err(|_| invalid("Key"))
    };
    let mut page = SourcePage::default();
    let mut entries = Vec::new();
    for (position, element) in root.children().enumerate() {
        match element.name {
            "CommonPrefixes" => page.common_prefixes.push(decode(element.required("Prefix")?)?),
            "Version" | "DeleteMarker" | "Contents" => entries.push(Entry {
                version: version(element, decode(element.required("Key")?)?)?,
                is_latest: element.text("IsLatest").is_some_and(|text| text == "true"),
                position,
            }),
            _ => {}
        }
    }
    page.versions = interleave(entries);
    if is_truncated {
        page.next = Some(match root.text("NextContinuationToken") {
            Some(token) => {
                let last_key = page.versions.last().map(|version| &version.key);
                SourceMarker {
                    key: last_key
                        .max(page.common_prefixes.last())
                        .cloned()
                        .unwrap_or_default(),
                    version: Some(format!("{TOKEN_PREFIX}{token}")),
                }
            }
            None => SourceMarker {
                key: decode(root.required("NextKeyMarker")?)?,
                version: root.text("NextVersionIdMarker").filter(|id| !id.is_empty()),
            },
        });
    }
    Ok(page)
}

fn version(element: Element<'_>, key: String) -> Result<SourceVersion, SourceError> {
    let modified =
        humantime::parse_rfc3339(&element.required("LastModified")?).map_err(|_| invalid("LastModified"))?;
    let id = element.text("VersionId").filter(|id| !id.is_empty());
    let mut version = SourceVersion {
        key,
        id: id.unwrap_or_else(|| "null".to_owned()),
        modified: WallTime::default().plus(modified.duration_since(UNIX_EPOCH).unwrap_or_default()),
        is_delete_marker: element.name == "DeleteMarker",
        size: 0,
        etag: String::new(),
    };
    if !version.is_delete_marker {
        version.size = element.required("Size")?.parse().map_err(|_| invalid("Size"))?;
        version.etag = element.required("ETag")?.replace('"', "");
    }
    Ok(version)
}

/// Restores the order of a store that lists versions and delete markers in two groups. Any other
/// order is kept, because modification times are too coarse to reproduce it.
fn interleave(entries: Vec<Entry>) -> Vec<SourceVersion> {
    let groups = entries
        .chunk_by(|one, next| one.version.is_delete_marker == next.version.is_delete_marker)
        .count();
    let (mut markers, mut others): (VecDeque<Entry>, VecDeque<Entry>) = entries
        .into_iter()
        .partition(|entry| groups == 2 && entry.version.is_delete_marker);
    let merged = std::iter::from_fn(|| match (markers.front(), others.front()) {
        (Some(marker), Some(other)) if marker.rank() < other.rank() => markers.pop_front(),
        _ => others.pop_front().or_else(|| markers.pop_front()),
    });
    let mut versions: Vec<SourceVersion> = merged.map(|entry| entry.version).collect();
    versions.sort_by(|one, other| one.key.cmp(&other.key));
    versions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(kind: &str, key: &str, second: u8) -> String {
        format!(
            "\n <{kind}><Key>{key}</Key><VersionId>{second}</VersionId><Size>1</Size><Owner/>\
             <ETag>&#34;e&quot;</ETag><LastModified>2026-01-01T00:00:0{second}.000Z</LastModified></{kind}>"
        )
    }

    fn page(content: &str) -> SourcePage {
        parse(&format!(
            "<?xml version=\"1.0\"?>\n<L xmlns=\"x\">{content}<IsTruncated>false</IsTruncated></L>"
        ))
        .unwrap()
    }

    #[test]
    fn keys_are_decoded_only_if_the_source_encoded_them() {
        let listed = entry("Version", " a+%2B&amp; ", 1);
        assert_eq!(page(&listed).versions[0].key, " a+%2B& ");
        let encoded = page(&format!("{listed}<EncodingType>url</EncodingType>"));
        assert_eq!(encoded.versions[0].key, " a +& ");
        assert_eq!(encoded.versions[0].etag, "e");
    }

    #[test]
    fn only_grouped_delete_markers_are_reordered() {
        for (kinds, expected) in [
            (["Version", "Version", "DeleteMarker"], "321"),
            (["Version", "DeleteMarker", "Version"], "312"),
        ] {
            let listed: String = kinds
                .iter()
                .zip([3, 1, 2])
                .map(|(kind, second)| entry(kind, "k", second))
                .collect();
            let ids: String = page(&listed)
                .versions
                .into_iter()
                .map(|version| version.id)
                .collect();
            assert_eq!(ids, expected);
        }
    }

    #[test]
    fn incomplete_documents_are_not_empty_buckets() {
        for document in [
            "",
            "<html></html>",
            "<L><IsTruncated>false</IsTruncated>",
            "<L><IsTruncated>true</IsTruncated></L>",
        ] {
            assert!(parse(document).is_err(), "{document}");
        }
    }
}
