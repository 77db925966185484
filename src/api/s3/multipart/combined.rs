//! Computes the entity tag and checksum of a multipart object from its parts' metadata, without
//! rereading the data.

use std::sync::Arc;

use atoll_core::model::objects::object::ObjectVersion;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, checksum_combine};
use data_encoding::HEXLOWER;
use s3s::crypto::{Checksum as _, Md5};

use crate::s3::protocol::checksums::{Algorithm, COMPOSITE, stored};
use crate::s3::protocol::hashing::Hasher;

/// Returns a multipart entity tag: the MD5 of the part MD5s, followed by the part count. Returns
/// `None` if a part's entity tag is not an MD5.
pub(in crate::s3) fn etag<'a>(parts: impl IntoIterator<Item = &'a str>) -> Option<String> {
    let mut md5 = Md5::default();
    let mut count = 0;
    for part in parts {
        let is_md5 = part.len() == 32 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        let sum = u128::from_str_radix(part, 16).ok().filter(|_| is_md5)?;
        md5.update(&sum.to_be_bytes());
        count += 1;
    }
    Some(format!("{}-{count}", HEXLOWER.encode_display(&md5.finalize())))
}

/// Returns the full-object or composite checksum of `parts`. Returns `None` if a part has no
/// checksum for `algorithm`, or if the algorithm does not support the checksum type.
pub(in crate::s3) fn checksum(
    algorithm: Algorithm,
    checksum_type: &str,
    parts: &[Arc<ObjectVersion>],
) -> Option<String> {
    let sums: Vec<(Vec<u8>, u64)> = parts
        .iter()
        .map(|part| {
            let (_, sum, _) = stored(&part.checksums).filter(|(found, ..)| *found == algorithm)?;
            Some((STANDARD.decode(sum).ok()?, part.size))
        })
        .collect::<Option<_>>()?;
    if checksum_type == COMPOSITE {
        let all: Vec<u8> = sums.iter().flat_map(|(sum, _)| sum).copied().collect();
        return Some(format!("{}-{}", checksum_base64(algorithm, &all), sums.len()));
    }
    let (kind, bytes) = match algorithm {
        Algorithm::Crc32 => (CrcAlgorithm::Crc32IsoHdlc, 4),
        Algorithm::Crc32c => (CrcAlgorithm::Crc32Iscsi, 4),
        Algorithm::Crc64Nvme => (CrcAlgorithm::Crc64Nvme, 8),
        _ => return None,
    };
    let number = |sum: &[u8]| {
        sum.iter()
            .fold(0, |number, byte| (number << 8) | u64::from(*byte))
    };
    let mut sums = sums.iter().map(|(sum, size)| (number(sum), *size));
    let (first, _) = sums.next()?;
    let whole = sums.fold(first, |whole, (sum, size)| {
        checksum_combine(kind, whole, sum, size)
    });
    Some(STANDARD.encode(&whole.to_be_bytes()[8 - bytes..]))
}

/// Returns the checksum of `bytes` in base64.
pub(in crate::s3) fn checksum_base64(algorithm: Algorithm, bytes: &[u8]) -> String {
    let mut hasher = Hasher::new(algorithm);
    hasher.update(bytes);
    hasher.into_base64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::protocol::checksums::{FULL_OBJECT, to_stored};

    fn part(algorithm: Algorithm, bytes: &str) -> Arc<ObjectVersion> {
        Arc::new(ObjectVersion {
            size: bytes.len() as u64,
            checksums: to_stored(
                algorithm,
                checksum_base64(algorithm, bytes.as_bytes()),
                FULL_OBJECT,
            ),
            ..ObjectVersion::default()
        })
    }

    #[test]
    fn full_object_checksum_matches_concatenated_parts() {
        for algorithm in [Algorithm::Crc32, Algorithm::Crc32c, Algorithm::Crc64Nvme] {
            let parts = ["hello ", "", "wor", "ld"].map(|bytes| part(algorithm, bytes));
            let whole = checksum_base64(algorithm, b"hello world");
            assert_eq!(checksum(algorithm, FULL_OBJECT, &parts), Some(whole));
        }
        let parts = [part(Algorithm::Sha1, "a")];
        assert_eq!(checksum(Algorithm::Sha1, FULL_OBJECT, &parts), None);
        assert_eq!(checksum(Algorithm::Crc32, FULL_OBJECT, &parts), None);
    }

    #[test]
    fn composite_values_include_part_count() {
        let parts = [
            "5d41402abc4b2a76b9719d911017c592",
            "d41d8cd98f00b204e9800998ecf8427e",
        ];
        assert_eq!(etag(parts).as_deref(), Some("a169f9255cc30bf56198c64ae2a09832-2"));
        assert_eq!(etag(["x"]), None);
        let parts = ["a", "b"].map(|bytes| part(Algorithm::Crc32, bytes));
        let sum = checksum(Algorithm::Crc32, COMPOSITE, &parts);
        assert_eq!(sum.as_deref(), Some("7pJxdw==-2"));
    }
}
