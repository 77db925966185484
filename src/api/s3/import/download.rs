//! Reads the data of a version from the source, and verifies it against its entity tag and checksum.

use std::ops::Range;
use std::sync::Arc;

use atoll_core::model::limits;
use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::objects::sse;
use atoll_objects::BodyDigest;
use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream};

use crate::s3::import::importer::ImportError;
use crate::s3::import::source::{Source, SourceAttributes, SourceBody, SourceError, SourceVersion};
use crate::s3::multipart::combined;
use crate::s3::objects::storage_class;
use crate::s3::protocol::checksums::{self, Algorithm, BodyHasher, COMPOSITE, FULL_OBJECT};
use crate::s3::protocol::headers::{header_text, join_repeated, stored_headers};

/// Number of part sizes that are requested concurrently.
const CONCURRENT_PART_REQUESTS: usize = 8;
const MD5_DIGITS: usize = 32;

/// Converts a version of the source, without its data and part sizes.
pub(super) fn describe(version: &SourceVersion, attributes: &SourceAttributes) -> ObjectVersion {
    let mut headers = attributes.headers.clone();
    join_repeated(&mut headers);
    let metadata = headers.iter().filter_map(|(name, value)| {
        let name = name.as_str().strip_prefix("x-amz-meta-")?;
        let latin1 = |_| value.as_bytes().iter().copied().map(char::from).collect();
        Some((
            name.to_owned(),
            String::from_utf8(value.as_bytes().to_vec()).unwrap_or_else(latin1),
        ))
    });
    let mut described = ObjectVersion {
        is_delete_marker: version.is_delete_marker,
        size: version.size,
        etag: version.etag.clone(),
        headers: stored_headers(&headers),
        metadata: metadata.collect(),
        checksums: reported_checksum(&headers).unwrap_or_default(),
        tags: attributes.tags.clone(),
        ..ObjectVersion::default()
    };
    described.metadata.sort();
    described.headers.extend(attributes.lock.to_header());
    // Other stores have classes of their own, such as the names of MinIO's tiers.
    described.set_storage(storage_class::requested(&headers).unwrap_or_default());
    described.mark_imported();
    described
}

fn reported_checksum(headers: &HeaderMap) -> Option<Vec<(String, String)>> {
    Algorithm::ALL.into_iter().find_map(|algorithm| {
        let sum = header_text(headers, format!("x-amz-checksum-{}", algorithm.name()))?;
        let is_composite =
            sum.contains('-') || header_text(headers, "x-amz-checksum-type") == Some(COMPOSITE);
        let checksum_type = if is_composite { COMPOSITE } else { FULL_OBJECT };
        Some(checksums::to_stored(algorithm, sum.to_owned(), checksum_type))
    })
}

/// Returns the part sizes of a multipart object. Empty if the source does not report them.
pub(super) async fn part_sizes(
    source: &dyn Source,
    version: &SourceVersion,
) -> Result<Vec<u64>, SourceError> {
    let count = version
        .etag
        .split_once('-')
        .and_then(|(_, count)| count.parse::<usize>().ok());
    let count = count
        .filter(|count| *count <= limits::UPLOAD_PARTS_MAX)
        .unwrap_or(0);
    let mut sizes = Vec::with_capacity(count);
    while sizes.len() < count {
        let numbers = sizes.len() + 1..=count.min(sizes.len() + CONCURRENT_PART_REQUESTS);
        let requests: Vec<_> = numbers.map(|number| source.part_size(version, number)).collect();
        for size in try_join_all(requests).await? {
            let Some(size) = size else { return Ok(Vec::new()) };
            sizes.push(size);
        }
    }
    if sizes.iter().copied().fold(0, u64::saturating_add) != version.size {
        sizes.clear();
    }
    Ok(sizes)
}

/// Computes the entity tag and the checksum of a version from its data.
pub(super) struct Verifier {
    expected: ObjectVersion,
    /// Whether a different entity tag proves corruption.
    has_md5_etag: bool,
    algorithm: Algorithm,
    hasher: BodyHasher,
    /// Number of hashed bytes of the current part.
    hashed: u64,
    /// The digests of the completed parts.
    parts: Vec<Arc<ObjectVersion>>,
}

/// The result of a verification that found no corruption.
pub(super) struct Verified {
    pub(super) checksums: Vec<(String, String)>,
    /// Whether the source had a digest to compare with.
    pub(super) has_matching_digest: bool,
}

impl BodyDigest for Verifier {
    fn absorb(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }
}

impl Verifier {
    pub(super) fn new(expected: ObjectVersion, headers: &HeaderMap) -> Self {
        let digest = match expected.etag.split_once('-') {
            Some((digest, _)) if !expected.part_sizes.is_empty() => digest,
            _ => expected.etag.as_str(),
        };
        let is_md5 = digest.len() == MD5_DIGITS && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
        // Only Amazon guarantees an MD5 for an encrypted object, and only with SSE-S3.
        let is_opaque = header_text(headers, sse::HEADER)
            .is_some_and(|mode| mode != "AES256" || header_text(headers, "server") != Some("AmazonS3"));
        let algorithm =
            checksums::stored(&expected.checksums).map_or(Algorithm::Crc64Nvme, |(algorithm, ..)| algorithm);
        Self {
            expected,
            has_md5_etag: is_md5 && !is_opaque,
            algorithm,
            hasher: BodyHasher::new([algorithm]),
            hashed: 0,
            parts: Vec::new(),
        }
    }

    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let size = self
                .expected
                .part_sizes
                .get(self.parts.len())
                .copied()
                .unwrap_or(u64::MAX);
            let room = usize::try_from(size - self.hashed).unwrap_or(usize::MAX);
            let (head, rest) = bytes.split_at(room.min(bytes.len()));
            self.hasher.update(head);
            self.hashed += head.len() as u64;
            bytes = rest;
            if self.hashed == size {
                self.finish_part();
            }
        }
    }

    fn finish_part(&mut self) {
        let mut digests = std::mem::replace(&mut self.hasher, BodyHasher::new([self.algorithm])).finish();
        self.parts.push(Arc::new(ObjectVersion {
            size: std::mem::take(&mut self.hashed),
            etag: digests.etag(),
            checksums: digests.take_stored(self.algorithm),
            ..ObjectVersion::default()
        }));
    }

    /// Compares the digests after the last byte.
    pub(super) fn finish(mut self) -> Result<Verified, ImportError> {
        while self.parts.len() < self.expected.part_sizes.len().max(1) {
            self.finish_part();
        }
        let reported = checksums::stored(&self.expected.checksums);
        let checksum_type = reported.map_or(FULL_OBJECT, |(.., checksum_type)| checksum_type);
        let (etag, computed) = if self.expected.part_sizes.is_empty() {
            let whole = &self.parts[0];
            let sum = checksums::stored(&whole.checksums).filter(|_| checksum_type == FULL_OBJECT);
            (whole.etag.clone(), sum.map(|(_, sum, _)| sum.to_owned()))
        } else {
            let etag = combined::etag(self.parts.iter().map(|part| part.etag.as_str()));
            (
                etag.unwrap_or_default(),
                combined::checksum(self.algorithm, checksum_type, &self.parts),
            )
        };
        let sums = reported.zip(computed.as_deref());
        let is_same_checksum = sums.map(|((_, reported, _), computed)| computed.starts_with(reported));
        let has_matching_digest =
            etag.eq_ignore_ascii_case(&self.expected.etag) || is_same_checksum == Some(true);
        if !has_matching_digest && (self.has_md5_etag || is_same_checksum.is_some()) {
            return Err(ImportError::Unusable(format!(
                "the data in the source is corrupt, because it matches neither its ETag {} nor a \
                 checksum: replace or delete the version, and repeat the import",
                self.expected.etag
            )));
        }
        let checksums = match computed {
            Some(sum) => checksums::to_stored(self.algorithm, sum, checksum_type),
            None => self.expected.checksums.clone(),
        };
        Ok(Verified {
            checksums,
            has_matching_digest,
        })
    }
}

/// A response body of the source that has exactly the expected length, and resumes if it breaks.
pub(super) struct Download {
    source: Arc<dyn Source>,
    version: SourceVersion,
    body: SourceBody,
    remaining: Range<u64>,
    /// Offset of the current response. A response that fails without progress is not resumed.
    requested_at: u64,
    /// Checks the data before its last piece is returned.
    pub(super) verifier: Option<Box<Verifier>>,
}

impl Download {
    pub(super) fn new(
        source: &Arc<dyn Source>,
        version: SourceVersion,
        body: SourceBody,
        range: Range<u64>,
    ) -> Self {
        Self {
            source: Arc::clone(source),
            version,
            body,
            requested_at: range.start,
            remaining: range,
            verifier: None,
        }
    }

    pub(super) fn into_stream(self) -> BoxStream<'static, Result<Bytes, ImportError>> {
        let pieces = stream::try_unfold(self, |mut download| async move {
            let piece = download.next_piece().await?;
            Ok::<_, ImportError>(piece.map(|piece| (piece, download)))
        });
        pieces.boxed()
    }

    async fn next_piece(&mut self) -> Result<Option<Bytes>, ImportError> {
        let piece = loop {
            match self.body.next().await {
                Some(Ok(piece)) if piece.len() as u64 <= self.remaining.end - self.remaining.start => {
                    break piece;
                }
                None | Some(Err(_)) if self.remaining.is_empty() => return Ok(None),
                Some(Err(SourceError::Unavailable(_))) if self.remaining.start > self.requested_at => {
                    self.requested_at = self.remaining.start;
                    self.body = self
                        .source
                        .get_range(&self.version, self.remaining.clone())
                        .await?;
                }
                Some(Err(error)) => return Err(error.into()),
                None | Some(Ok(_)) => {
                    let size = self.version.size;
                    return Err(ImportError::Unusable(format!(
                        "the data in the source does not have the listed size of {size} bytes"
                    )));
                }
            }
        };
        self.remaining.start += piece.len() as u64;
        if let Some(verifier) = &mut self.verifier {
            verifier.update(&piece);
        }
        if let Some(verifier) = self.verifier.take_if(|_| self.remaining.is_empty()) {
            verifier.finish()?;
        }
        Ok(Some(piece))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify(etag: &str, part_sizes: &[u64], data: &[u8]) -> Option<bool> {
        let expected = ObjectVersion {
            etag: etag.to_owned(),
            part_sizes: part_sizes.to_vec(),
            ..ObjectVersion::default()
        };
        let mut verifier = Verifier::new(expected, &HeaderMap::new());
        data.chunks(2).for_each(|piece| verifier.update(piece));
        verifier
            .finish()
            .ok()
            .map(|verified| verified.has_matching_digest)
    }

    #[test]
    fn data_is_compared_with_plain_and_multipart_entity_tags() {
        let abc = "900150983cd24fb0d6963f7d28e17f72";
        let empty = "d41d8cd98f00b204e9800998ecf8427e";
        let multipart = combined::etag([abc, abc, empty]).unwrap();
        assert_eq!(verify(empty, &[], b""), Some(true));
        assert_eq!(verify(abc, &[], b"abc"), Some(true));
        assert_eq!(verify(abc, &[], b"abd"), None);
        assert_eq!(verify(&multipart, &[3, 3, 0], b"abcabc"), Some(true));
        assert_eq!(verify(&multipart, &[3, 3, 0], b"abcabd"), None);
        assert_eq!(verify(&multipart, &[], b"abcabc"), Some(false));
    }
}
