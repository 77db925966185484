//! Parses and verifies the checksums that clients send in headers or trailers. s3s does not verify
//! them.
//!
//! An object stores one base64 checksum under the algorithm's name, and the checksum type under
//! `type`. As in S3, objects uploaded without a checksum get a CRC64NVME, which is cheap to
//! compute.

use std::collections::BTreeMap;

use atoll_objects::BodyDigest;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use s3s::S3ErrorCode;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{Checksum, ChecksumAlgorithm, CompletedPart};

use crate::s3::protocol::errors::{S3Error, custom_error, error, invalid_request, payload_hash_mismatch};
use crate::s3::protocol::hashing::Hasher;
use crate::s3::protocol::headers::header_text;

/// Key under which an object's checksum metadata stores the checksum type.
pub(in crate::s3) const TYPE: &str = "type";
/// Type of a checksum computed over all bytes of the object.
pub(in crate::s3) const FULL_OBJECT: &str = "FULL_OBJECT";
/// Type of a checksum computed over the part checksums.
pub(in crate::s3) const COMPOSITE: &str = "COMPOSITE";

/// Key under which an object's checksum metadata stores the concatenated, fixed-length part
/// checksums.
pub(in crate::s3) const PARTS: &str = "parts";

const HEADER: &str = "x-amz-checksum-";

/// Header with the SHA-256 hash of the request body. Its only effect is that the body is verified
/// against the hash.
pub(in crate::s3) const HASH_HEADER: &str = "x-amz-content-sha256";

/// A checksum algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::s3) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
    Md5,
    Sha512,
    XxHash64,
    XxHash3,
    XxHash128,
}

impl Algorithm {
    pub(in crate::s3) const ALL: [Self; 10] = [
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1,
        Self::Sha256,
        Self::Md5,
        Self::Sha512,
        Self::XxHash64,
        Self::XxHash3,
        Self::XxHash128,
    ];

    /// Returns the name used in headers and object metadata.
    pub(in crate::s3) fn name(self) -> &'static str {
        match self {
            Self::Crc32 => "crc32",
            Self::Crc32c => "crc32c",
            Self::Crc64Nvme => "crc64nvme",
            Self::Sha1 => "sha1",
            Self::Sha256 => "sha256",
            Self::Md5 => "md5",
            Self::Sha512 => "sha512",
            Self::XxHash64 => "xxhash64",
            Self::XxHash3 => "xxhash3",
            Self::XxHash128 => "xxhash128",
        }
    }

    /// Returns whether the algorithm belongs to feature level 3. Version 1.0 has only the others.
    pub(in crate::s3) fn requires_level_3(self) -> bool {
        matches!(
            self,
            Self::Md5 | Self::Sha512 | Self::XxHash64 | Self::XxHash3 | Self::XxHash128
        )
    }

    /// Parses an algorithm name, ignoring case.
    pub(in crate::s3) fn parse(name: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    /// Parses the algorithm requested by the client, if any.
    ///
    /// # Errors
    /// 400 if the algorithm is unknown.
    pub(in crate::s3) fn from_request(name: Option<&ChecksumAlgorithm>) -> Result<Option<Self>, S3Error> {
        let unknown = || invalid_request("unknown checksum algorithm");
        let chosen = name.map(|name| Self::parse(name.as_str()).ok_or_else(unknown));
        chosen.transpose()
    }

    /// Returns the checksum that a `CompleteMultipartUpload` request supplies for `part`.
    pub(in crate::s3) fn supplied_for_part(self, part: &CompletedPart) -> Option<&str> {
        let supplied = match self {
            Self::Crc32 => &part.checksum_crc32,
            Self::Crc32c => &part.checksum_crc32c,
            Self::Crc64Nvme => &part.checksum_crc64nvme,
            Self::Sha1 => &part.checksum_sha1,
            Self::Sha256 => &part.checksum_sha256,
            Self::Md5 => &part.checksum_md5,
            Self::Sha512 => &part.checksum_sha512,
            Self::XxHash64 => &part.checksum_xxhash64,
            Self::XxHash3 => &part.checksum_xxhash3,
            Self::XxHash128 => &part.checksum_xxhash128,
        };
        supplied.as_deref().filter(|supplied| !supplied.is_empty())
    }

    /// Returns the checksum length in bytes.
    fn digest_len(self) -> usize {
        match self {
            Self::Crc32 | Self::Crc32c => 4,
            Self::Crc64Nvme | Self::XxHash64 | Self::XxHash3 => 8,
            Self::Md5 | Self::XxHash128 => 16,
            Self::Sha1 => 20,
            Self::Sha256 => 32,
            Self::Sha512 => 64,
        }
    }

    /// Sets this algorithm's field in an s3s `Checksum`.
    fn set_field(self, sums: &mut Checksum, sum: &str) {
        let value = Some(sum.to_owned());
        match self {
            Self::Crc32 => sums.checksum_crc32 = value,
            Self::Crc32c => sums.checksum_crc32c = value,
            Self::Crc64Nvme => sums.checksum_crc64nvme = value,
            Self::Sha1 => sums.checksum_sha1 = value,
            Self::Sha256 => sums.checksum_sha256 = value,
            Self::Md5 => sums.checksum_md5 = value,
            Self::Sha512 => sums.checksum_sha512 = value,
            Self::XxHash64 => sums.checksum_xxhash64 = value,
            Self::XxHash3 => sums.checksum_xxhash3 = value,
            Self::XxHash128 => sums.checksum_xxhash128 = value,
        }
    }
}

/// The digests that a client declares for a request body.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::s3) struct ExpectedDigests {
    md5: Option<[u8; 16]>,
    /// Value of `x-amz-content-sha256`, in hexadecimal.
    payload_hash: Option<String>,
    /// The client's algorithm and checksum. The checksum is `None` if it is sent as a trailer.
    checksum: Option<(Algorithm, Option<String>)>,
}

impl ExpectedDigests {
    /// Parses only `Content-MD5`. Used when the `x-amz-checksum-*` headers describe the whole
    /// object rather than the request body.
    ///
    /// # Errors
    /// 400 if the digest is invalid or a checksum algorithm is not supported.
    pub(in crate::s3) fn without_checksum(headers: &HeaderMap) -> Result<Self, S3Error> {
        for name in headers
            .keys()
            .filter_map(|name| name.as_str().strip_prefix(HEADER))
        {
            if !["algorithm", "mode", TYPE].contains(&name) {
                supported(name)?;
            }
        }
        let md5 = headers.get("content-md5").map(|value| {
            let bytes = STANDARD.decode(value.as_bytes()).ok();
            let bytes = bytes.and_then(|bytes| bytes.try_into().ok());
            bytes.ok_or_else(|| {
                error(
                    S3ErrorCode::InvalidDigest,
                    "the Content-MD5 you specified was invalid",
                )
            })
        });
        Ok(Self {
            md5: md5.transpose()?,
            ..Self::default()
        })
    }

    /// Parses `Content-MD5` and the client's checksum. The checksum is either sent in a header or
    /// declared in `x-amz-trailer`.
    ///
    /// # Errors
    /// 400 if a checksum is invalid or unsupported, or if the request has more than one checksum.
    pub(in crate::s3) fn from_headers(headers: &HeaderMap) -> Result<Self, S3Error> {
        let mut supplied = Vec::new();
        for (name, value) in headers {
            if let Some(algorithm) = name.as_str().strip_prefix(HEADER).and_then(Algorithm::parse) {
                supplied.push((algorithm, Some(validate(algorithm, value)?)));
            }
        }
        let declared = header_text(headers, "x-amz-trailer")
            .into_iter()
            .flat_map(|names| names.split(','));
        for name in declared.filter(|name| !name.trim().is_empty()) {
            let name = name.trim().to_ascii_lowercase();
            supplied.push((supported(name.strip_prefix(HEADER).unwrap_or(&name))?, None));
        }
        if supplied.len() > 1 {
            let detail = "expecting a single x-amz-checksum- header: multiple checksum types are not allowed";
            return Err(invalid_request(detail));
        }
        Ok(Self {
            checksum: supplied.pop(),
            ..Self::without_checksum(headers)?
        })
    }

    /// Adds `x-amz-content-sha256` to the digests to verify, if that header holds a hash.
    pub(in crate::s3) fn with_payload_hash(self, headers: &HeaderMap) -> Self {
        let hash = header_text(headers, HASH_HEADER).unwrap_or_default();
        // s3s also accepts base64.
        let payload_hash = match STANDARD.decode(hash) {
            Ok(bytes) if bytes.len() == Algorithm::Sha256.digest_len() => Some(HEXLOWER.encode(&bytes)),
            _ => (hash.len() == 64).then(|| hash.to_ascii_lowercase()),
        };
        Self { payload_hash, ..self }
    }

    /// Returns the algorithms that [`Self::check`] needs, in addition to MD5.
    pub(in crate::s3) fn algorithms(&self) -> impl Iterator<Item = Algorithm> {
        let for_payload = self.payload_hash.as_ref().map(|_| Algorithm::Sha256);
        self.algorithm().into_iter().chain(for_payload)
    }

    pub(in crate::s3) fn algorithm(&self) -> Option<Algorithm> {
        self.checksum.as_ref().map(|(algorithm, _)| *algorithm)
    }

    /// Compares the declared digests, including trailers, with the computed digests.
    ///
    /// # Errors
    /// 400 on a mismatch, or if a checksum trailer is missing or undeclared.
    pub(in crate::s3) fn check(
        &self,
        sums: &BodyDigests,
        trailers: Option<&HeaderMap>,
    ) -> Result<(), S3Error> {
        if let Some(expected) = &self.payload_hash {
            let computed = sums
                .checksums
                .get(&Algorithm::Sha256)
                .and_then(|sum| STANDARD.decode(sum).ok());
            if computed.is_none_or(|computed| HEXLOWER.encode(&computed) != *expected) {
                return Err(payload_hash_mismatch());
            }
        }
        let received = trailers
            .into_iter()
            .flatten()
            .filter(|(name, _)| name.as_str().starts_with(HEADER));
        if received.count() > usize::from(matches!(self.checksum, Some((_, None)))) {
            let detail = "the body has a checksum trailer that x-amz-trailer does not announce";
            return Err(custom_error(
                "MalformedTrailerError",
                StatusCode::BAD_REQUEST,
                detail,
            ));
        }
        if self.md5.is_some_and(|md5| md5 != sums.md5) {
            let detail = "the Content-MD5 you specified did not match what we received";
            return Err(error(S3ErrorCode::BadDigest, detail));
        }
        let Some((algorithm, supplied)) = &self.checksum else {
            return Ok(());
        };
        let name = algorithm.name();
        let supplied = match supplied {
            Some(supplied) => supplied.clone(),
            None => {
                let value = trailers.and_then(|trailers| trailers.get(format!("{HEADER}{name}")));
                let missing = || {
                    let detail = format!(
                        "the request declares the trailer {HEADER}{name}, but the body does \
                             not contain it"
                    );
                    invalid_request(detail)
                };
                validate(*algorithm, value.ok_or_else(missing)?)?
            }
        };
        if sums.checksums.get(algorithm) == Some(&supplied) {
            return Ok(());
        }
        let name = name.to_uppercase();
        let detail = format!("the {name} you specified did not match the calculated checksum");
        Err(error(S3ErrorCode::BadDigest, detail))
    }
}

/// Parses a checksum algorithm name. Rejects unsupported algorithms, because their checksums would
/// otherwise go unverified.
fn supported(name: &str) -> Result<Algorithm, S3Error> {
    Algorithm::parse(name).ok_or_else(|| {
        let known = Algorithm::ALL.map(Algorithm::name).join(", ").to_uppercase();
        let detail = format!("the checksum algorithm {name} is not supported: use one of {known}");
        invalid_request(detail)
    })
}

/// Checks that the number of bytes received matches `x-amz-decoded-content-length`. If that header
/// is absent, compares with `length` instead.
pub(in crate::s3) fn check_length(
    headers: &HeaderMap,
    length: Option<i64>,
    received: u64,
) -> Result<(), S3Error> {
    if declared_length(headers, length).is_some_and(|length| u64::try_from(length) != Ok(received)) {
        let detail = "you did not provide the number of bytes specified by the Content-Length HTTP header";
        return Err(error(S3ErrorCode::IncompleteBody, detail));
    }
    Ok(())
}

/// Returns the length of the payload without any `aws-chunked` framing, if the client declared it.
pub(in crate::s3) fn declared_length(headers: &HeaderMap, length: Option<i64>) -> Option<i64> {
    let decoded = header_text(headers, "x-amz-decoded-content-length");
    decoded.and_then(|length| length.parse().ok()).or(length)
}

/// Validates that a checksum is base64 of the correct length, and returns it as text.
fn validate(algorithm: Algorithm, value: &HeaderValue) -> Result<String, S3Error> {
    let bytes = STANDARD.decode(value.as_bytes()).ok();
    let is_valid = bytes.is_some_and(|bytes| bytes.len() == algorithm.digest_len());
    let text = value.to_str().ok().filter(|_| is_valid);
    text.map(str::to_owned).ok_or_else(|| {
        // A malformed checksum cannot match any content.
        let detail = format!("value for {HEADER}{} header is invalid", algorithm.name());
        error(S3ErrorCode::BadDigest, detail)
    })
}

/// Computes MD5 and the selected checksums incrementally.
#[derive(Default)]
pub(in crate::s3) struct BodyHasher {
    md5: Md5,
    others: Vec<(Algorithm, Hasher)>,
}

/// The computed MD5 and checksums of a body.
pub(in crate::s3) struct BodyDigests {
    pub(in crate::s3) md5: [u8; 16],
    checksums: BTreeMap<Algorithm, String>,
}

impl BodyDigest for BodyHasher {
    fn absorb(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }
}

impl BodyHasher {
    pub(in crate::s3) fn new(algorithms: impl IntoIterator<Item = Algorithm>) -> Self {
        let mut sums = Self::default();
        for algorithm in algorithms {
            if sums.others.iter().all(|(selected, _)| *selected != algorithm) {
                sums.others.push((algorithm, Hasher::new(algorithm)));
            }
        }
        sums
    }

    pub(in crate::s3) fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        for (_, hasher) in &mut self.others {
            hasher.update(bytes);
        }
    }

    pub(in crate::s3) fn finish(self) -> BodyDigests {
        BodyDigests {
            md5: self.md5.finalize(),
            checksums: self
                .others
                .into_iter()
                .map(|(algorithm, hasher)| (algorithm, hasher.into_base64()))
                .collect(),
        }
    }
}

impl BodyDigests {
    /// Returns the MD5 in hexadecimal, as used in entity tags.
    pub(in crate::s3) fn etag(&self) -> String {
        HEXLOWER.encode(&self.md5)
    }

    /// Removes the checksum for `algorithm` and returns it as name-value pairs for object metadata.
    pub(in crate::s3) fn take_stored(&mut self, algorithm: Algorithm) -> Vec<(String, String)> {
        let sum = self.checksums.remove(&algorithm);
        sum.map_or_else(Vec::new, |sum| to_stored(algorithm, sum, FULL_OBJECT))
    }
}

/// Converts a checksum and its type to the name-value pairs stored in object metadata.
pub(in crate::s3) fn to_stored(
    algorithm: Algorithm,
    sum: String,
    checksum_type: &str,
) -> Vec<(String, String)> {
    vec![
        (algorithm.name().to_owned(), sum),
        (TYPE.to_owned(), checksum_type.to_owned()),
    ]
}

/// Returns an object's stored algorithm, checksum and checksum type.
pub(in crate::s3) fn stored(checksums: &[(String, String)]) -> Option<(Algorithm, &str, &str)> {
    let mut pairs = checksums.iter();
    let (algorithm, sum) = pairs.find_map(|(name, sum)| Some((Algorithm::parse(name)?, sum)))?;
    let checksum_type = checksums.iter().find(|(name, _)| name == TYPE);
    Some((
        algorithm,
        sum,
        checksum_type.map_or(FULL_OBJECT, |(_, checksum_type)| checksum_type),
    ))
}

/// Returns the checksum of part `number` as metadata name-value pairs. The result is empty if the
/// object has no checksum for that part.
pub(in crate::s3) fn for_part(checksums: &[(String, String)], number: i32) -> Vec<(String, String)> {
    let found = stored(checksums).and_then(|(algorithm, _, checksum_type)| {
        let (_, sums) = checksums.iter().find(|(name, _)| name == PARTS)?;
        let index = usize::try_from(number).ok()?.checked_sub(1)?;
        // Length of one base64-encoded checksum.
        let length = algorithm.digest_len().div_ceil(3) * 4;
        let sum = sums.get(index * length..(index + 1) * length)?;
        Some(to_stored(algorithm, sum.to_owned(), checksum_type))
    });
    found.unwrap_or_default()
}

/// Converts stored checksums to their response representation.
pub(in crate::s3) fn to_dto(checksums: &[(String, String)]) -> Checksum {
    let mut output = Checksum::default();
    if let Some((algorithm, sum, checksum_type)) = stored(checksums) {
        algorithm.set_field(&mut output, sum);
        output.checksum_type = Some(checksum_type.to_owned().into());
    }
    output
}

/// Completes a struct literal with the checksum fields of `sums`, a result of [`to_dto`].
macro_rules! with_checksums {
    ($sums:ident, $output:ident { $($fields:tt)* }) => {
        $output {
            checksum_crc32: $sums.checksum_crc32,
            checksum_crc32c: $sums.checksum_crc32c,
            checksum_crc64nvme: $sums.checksum_crc64nvme,
            checksum_sha1: $sums.checksum_sha1,
            checksum_sha256: $sums.checksum_sha256,
            checksum_md5: $sums.checksum_md5,
            checksum_sha512: $sums.checksum_sha512,
            checksum_xxhash64: $sums.checksum_xxhash64,
            checksum_xxhash3: $sums.checksum_xxhash3,
            checksum_xxhash128: $sums.checksum_xxhash128,
            $($fields)*
        }
    };
}
pub(in crate::s3) use with_checksums;

/// Adds the stored checksums and their type to the headers of a response.
pub(in crate::s3) fn add_headers(checksums: &[(String, String)], headers: &mut HeaderMap) {
    for (name, value) in checksums.iter().filter(|(name, _)| name != PARTS) {
        let name = format!("{HEADER}{name}").parse::<axum::http::HeaderName>();
        if let (Ok(name), Ok(value)) = (name, HeaderValue::from_str(value)) {
            headers.insert(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expected(headers: &[(&'static str, &str)]) -> Result<ExpectedDigests, S3Error> {
        let headers = headers.iter().map(|&(name, value)| {
            let name = axum::http::HeaderName::from_static(name);
            (name, HeaderValue::from_str(value).unwrap())
        });
        ExpectedDigests::from_headers(&headers.collect())
    }

    /// Verifies the body `hello`. Returns the error code, or an empty string on success.
    fn validate(headers: &[(&'static str, &str)], trailer: Option<&str>) -> String {
        let mut trailers = HeaderMap::new();
        if let Some(trailer) = trailer {
            trailers.insert("x-amz-checksum-crc32", trailer.parse().unwrap());
        }
        let checked = expected(headers).and_then(|expected| {
            let mut sums = BodyHasher::new(expected.algorithms());
            sums.update(b"hel");
            sums.update(b"lo");
            expected.check(&sums.finish(), Some(&trailers))
        });
        checked.map_or_else(|error| error.code().as_str().to_owned(), |()| String::new())
    }

    #[test]
    fn declared_digests_are_verified() {
        let declared = ("x-amz-trailer", "x-amz-checksum-crc32");
        for (headers, trailer, code) in [
            (vec![], None, ""),
            (vec![("content-md5", "XUFAKrxLKna5cZ2REBfFkg==")], None, ""),
            (
                vec![("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg==")],
                None,
                "BadDigest",
            ),
            (vec![("content-md5", "AAAA")], None, "InvalidDigest"),
            (vec![("x-amz-checksum-crc32", "NhCmhg==")], None, ""),
            (vec![("x-amz-checksum-crc32", "NhCmhQ==")], None, "BadDigest"),
            (vec![("x-amz-checksum-crc32", "AAA=")], None, "BadDigest"),
            (
                vec![("x-amz-checksum-sha1", "qvTGHdzF6KLavt4PO0gs2a6pQ00=")],
                None,
                "",
            ),
            (vec![("x-amz-checksum-xxhash64", "JseCfYifbaM=")], None, ""),
            (vec![("x-amz-checksum-xxhash3", "lVXoVVxi3P0=")], None, ""),
            (
                vec![("x-amz-checksum-xxhash128", "tenBrQcbPn/Hec+qXlI4GA==")],
                None,
                "",
            ),
            (vec![declared], Some("NhCmhg=="), ""),
            (vec![declared], Some("AAAAAA=="), "BadDigest"),
            (vec![declared], None, "InvalidRequest"),
            (
                vec![declared, ("x-amz-checksum-sha1", "qvTGHdzF6KLavt4PO0gs2a6pQ00=")],
                None,
                "InvalidRequest",
            ),
        ] {
            assert_eq!(validate(&headers, trailer), code, "{headers:?} {trailer:?}");
        }
    }

    #[test]
    fn object_stores_one_checksum_and_its_type() {
        let mut sums = BodyHasher::new([Algorithm::Crc32, Algorithm::Sha1]);
        sums.update(b"hello");
        let mut digests = sums.finish();
        assert_eq!(digests.etag(), "5d41402abc4b2a76b9719d911017c592");
        let entries = digests.take_stored(Algorithm::Crc32);
        assert_eq!(
            stored(&entries),
            Some((Algorithm::Crc32, "NhCmhg==", FULL_OBJECT))
        );
        let mut headers = HeaderMap::new();
        add_headers(&entries, &mut headers);
        assert_eq!(headers["x-amz-checksum-crc32"], "NhCmhg==");
        assert_eq!(headers["x-amz-checksum-type"], FULL_OBJECT);
        assert_eq!(to_dto(&entries).checksum_crc32.as_deref(), Some("NhCmhg=="));
        assert_eq!(stored(&[]), None);
    }

    #[test]
    fn each_part_has_its_checksum() {
        let mut sums = to_stored(Algorithm::Crc32, "AAAAAA==-2".to_owned(), COMPOSITE);
        assert!(for_part(&sums, 1).is_empty());
        sums.push((PARTS.to_owned(), "NhCmhg==NhCmhQ==".to_owned()));
        for (number, expected) in [(0, None), (1, Some("NhCmhg==")), (2, Some("NhCmhQ==")), (3, None)] {
            let found = for_part(&sums, number);
            let found = stored(&found).map(|(_, sum, checksum_type)| (sum, checksum_type));
            assert_eq!(found, expected.map(|sum| (sum, COMPOSITE)), "{number}");
        }
    }
}
