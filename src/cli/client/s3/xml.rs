//! The S3 XML request and response bodies that the CLI uses.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Deserializer, Serialize};

/// A change to a bucket's versioning state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum VersioningChange {
    /// Keep previous versions when objects are overwritten or deleted
    Enable,
    /// Stop creating versions; existing versions are kept
    Suspend,
}

/// A page of a listing.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ObjectsPage {
    #[serde(default)]
    pub(crate) contents: Vec<ListedObjectXml>,
    #[serde(default)]
    pub(crate) common_prefixes: Vec<CommonPrefix>,
    #[serde(default)]
    pub(super) is_truncated: bool,
    next_continuation_token: Option<String>,
}

impl ObjectsPage {
    /// Returns the continuation token, or `None` on the last page.
    pub(crate) fn next(&self) -> Option<&str> {
        let next = self.next_continuation_token.as_deref();
        next.filter(|_| self.is_truncated)
    }
}

/// An object in a listing.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all(deserialize = "PascalCase"))]
pub(crate) struct ListedObjectXml {
    #[serde(deserialize_with = "decoded")]
    pub(crate) key: String,
    pub(crate) size: u64,
    pub(crate) last_modified: String,
    #[serde(rename(deserialize = "ETag"))]
    pub(crate) etag: String,
}

/// A prefix that groups keys in a delimited listing.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CommonPrefix {
    #[serde(deserialize_with = "decoded")]
    pub(crate) prefix: String,
}

/// Decodes a form-encoded name. Listings encode names because XML cannot represent every character.
fn decoded<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?.replace('+', " ");
    Ok(percent_decode_str(&text).decode_utf8_lossy().into_owned())
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct BucketsXml {
    #[serde(default)]
    pub(super) buckets: BucketList,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct BucketList {
    #[serde(default)]
    pub(super) bucket: Vec<BucketXml>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all(deserialize = "PascalCase"))]
pub(crate) struct BucketXml {
    pub(crate) name: String,
    pub(crate) creation_date: Option<String>,
    /// Filled in from the native API.
    #[serde(skip_deserializing)]
    pub(crate) placement: Option<String>,
}

/// The versioning state of a bucket: `Enabled`, `Suspended`, or `None` if never configured.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct VersioningXml {
    pub(super) status: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Uploads {
    #[serde(default)]
    pub(super) upload: Vec<Upload>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Upload {
    #[serde(deserialize_with = "decoded")]
    pub(super) key: String,
    pub(super) upload_id: String,
}

/// The response to `CreateMultipartUpload`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreatedUpload {
    pub(super) upload_id: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct PartsPage {
    #[serde(default)]
    pub(super) part: Vec<Part>,
    #[serde(default)]
    pub(super) is_truncated: bool,
}

/// An uploaded part of a multipart upload.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Part {
    #[serde(rename = "PartNumber")]
    pub(crate) number: u32,
    #[serde(rename = "ETag")]
    pub(crate) etag: String,
    /// CRC-64/NVME checksum, or `None` if the part was uploaded without one.
    #[serde(rename = "ChecksumCRC64NVME")]
    pub(crate) checksum: Option<String>,
}

/// An S3 error response.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ErrorDocument {
    pub(super) code: String,
    #[serde(default)]
    pub(super) message: String,
}

/// The response to a quiet `DeleteObjects` request that failed for at least one key.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct FailedDeletes {
    pub(super) error: Vec<FailedDelete>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct FailedDelete {
    pub(super) key: String,
    pub(super) code: String,
    #[serde(default)]
    pub(super) message: String,
}

/// Returns whether every XML parser preserves `key`.
pub(super) fn can_represent(key: &str) -> bool {
    let is_unsafe = |ch: char| ch.is_control() || matches!(ch, '\u{fffe}' | '\u{ffff}');
    key.trim() == key && !key.contains(is_unsafe)
}

/// Builds the body of a quiet `DeleteObjects` request.
pub(super) fn deletion(keys: &[&str]) -> String {
    let mut body = "<Delete><Quiet>true</Quiet>".to_owned();
    for key in keys {
        body.push_str("<Object><Key>");
        body.push_str(&quick_xml::escape::escape(*key));
        body.push_str("</Key></Object>");
    }
    body + "</Delete>"
}

/// Builds the body of a `CompleteMultipartUpload` request.
pub(super) fn completion(parts: &[Part]) -> String {
    let parts = parts.iter().map(|part| {
        let checksum = part.checksum.as_ref().map_or(Cow::Borrowed(""), |checksum| {
            format!("<ChecksumCRC64NVME>{checksum}</ChecksumCRC64NVME>").into()
        });
        let number = part.number;
        let etag = quick_xml::escape::escape(part.etag.as_str());
        format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag>{checksum}</Part>")
    });
    let parts: String = parts.collect();
    format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")
}

/// Builds a `CreateBucket` body that sets the home region.
pub(super) fn location(name: &str) -> String {
    format!(
        "<CreateBucketConfiguration><LocationConstraint>{name}</LocationConstraint></CreateBucketConfiguration>"
    )
}

/// Builds the body of a `PutBucketVersioning` request.
pub(super) fn versioning(change: VersioningChange) -> String {
    let status = match change {
        VersioningChange::Enable => "Enabled",
        VersioningChange::Suspend => "Suspended",
    };
    format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>")
}

#[cfg(test)]
mod tests {
    use quick_xml::de::from_str;

    use super::*;

    #[test]
    fn parses_listing_with_encoded_names() {
        let text = r#"<?xml version="1.0" encoding="UTF-8"?>
            <ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Name>photos</Name><Prefix/><KeyCount>3</KeyCount>
            <MaxKeys>1000</MaxKeys><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>
            <Contents><Key>+a%2Bb%0A%C3%A9</Key><LastModified>2026-11-21T10:19:04.000Z</LastModified><ETag>&quot;e1&quot;</ETag>
            <Size>7</Size><StorageClass>STANDARD</StorageClass></Contents>
            <Contents><Key>b</Key><LastModified>x</LastModified><ETag>"e2"</ETag><Size>0</Size></Contents>
            <CommonPrefixes><Prefix>2026%2F</Prefix></CommonPrefixes><NextContinuationToken>t/1=</NextContinuationToken>
            </ListBucketResult>"#;
        let page: ObjectsPage = from_str(text).unwrap();
        let first = &page.contents[0];
        assert_eq!(
            (first.key.as_str(), first.size, first.etag.as_str()),
            (" a+b\né", 7, "\"e1\"")
        );
        assert_eq!((page.contents.len(), page.next()), (2, Some("t/1=")));
        assert_eq!(page.common_prefixes[0].prefix, "2026/");
        let empty: ObjectsPage = from_str("<ListBucketResult/>").unwrap();
        assert!(empty.contents.is_empty() && empty.next().is_none());
    }

    #[test]
    fn parses_bucket_and_part_lists() {
        let buckets = |text| from_str::<BucketsXml>(text).unwrap().buckets.bucket;
        let one = "<R><Owner><ID>a</ID></Owner><Buckets><Bucket><Name>a</Name></Bucket></Buckets></R>";
        assert_eq!(buckets(one)[0].name, "a");
        assert!(buckets("<R><Buckets/></R>").is_empty() && buckets("<R/>").is_empty());
        let parts: PartsPage = from_str(
            "<R><Part><PartNumber>2</PartNumber><ETag>&quot;e&quot;</ETag><Size>5</Size></Part></R>",
        )
        .unwrap();
        let expected = "<CompleteMultipartUpload><Part><PartNumber>2</PartNumber><ETag>&quot;e&quot;</ETag></Part>\
            </CompleteMultipartUpload>";
        assert_eq!(completion(&parts.part), expected);
    }
}
