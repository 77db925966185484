//! Object checksums. The checksum of a whole object is computed by combining the checksums of its
//! parts, so parts can be transferred and verified in any order.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, checksum, checksum_combine};
use hyper::HeaderMap;

use crate::limits;

/// A checksum algorithm and its S3 header.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct ChecksumKind {
    header: &'static str,
    algorithm: CrcAlgorithm,
    size_bytes: usize,
}

/// The checksum algorithm that this client uses for uploads. The checksum is sent in the
/// [`CHECKSUM`](crate::client::s3::CHECKSUM) header.
pub(super) const CRC64NVME: ChecksumKind = ChecksumKind {
    header: "x-amz-checksum-crc64nvme",
    algorithm: CrcAlgorithm::Crc64Nvme,
    size_bytes: 8,
};

/// Additional checksum algorithms, supported for verifying objects that other S3 clients uploaded.
const OTHER_KINDS: [ChecksumKind; 2] = [
    ChecksumKind {
        header: "x-amz-checksum-crc32c",
        algorithm: CrcAlgorithm::Crc32Iscsi,
        size_bytes: 4,
    },
    ChecksumKind {
        header: "x-amz-checksum-crc32",
        algorithm: CrcAlgorithm::Crc32IsoHdlc,
        size_bytes: 4,
    },
];

/// Checksum and length of a byte sequence.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Checksum {
    kind: ChecksumKind,
    value: u64,
    bytes: u64,
}

impl Checksum {
    pub(super) fn new(kind: ChecksumKind, bytes: &[u8]) -> Self {
        Self {
            kind,
            value: checksum(kind.algorithm, bytes),
            bytes: bytes.len() as u64,
        }
    }

    pub(super) fn from_file(kind: ChecksumKind, path: &Path) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let mut total = Self::new(kind, &[]);
        let mut part = Vec::new();
        loop {
            part.clear();
            (&mut file)
                .take(limits::OBJECT_PART_BYTES)
                .read_to_end(&mut part)?;
            if part.is_empty() {
                return Ok(total);
            }
            total = total.combine(Self::new(kind, &part));
        }
    }

    /// Combines the checksums of two consecutive byte ranges, `self` and then `next`, into the
    /// checksum of their concatenation.
    pub(super) fn combine(self, next: Self) -> Self {
        Self {
            value: checksum_combine(self.kind.algorithm, self.value, next.value, next.bytes),
            bytes: self.bytes + next.bytes,
            ..self
        }
    }

    /// Returns the length of the checksummed data, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the Base64 encoding used in headers.
    pub(super) fn to_base64(self) -> String {
        let bytes = self.value.to_be_bytes();
        STANDARD.encode(&bytes[bytes.len() - self.kind.size_bytes..])
    }
}

/// Returns the algorithm and value of the full-object checksum in `headers`, or `None` if there is
/// no supported one.
pub(super) fn from_headers(headers: &HeaderMap) -> Option<(ChecksumKind, String)> {
    // A multipart object may have a composite checksum, which covers the part checksums instead of
    // the data.
    let is_composite = |kind: &&str| kind.eq_ignore_ascii_case("COMPOSITE");
    let header = |name: &str| headers.get(name)?.to_str().ok();
    if header("x-amz-checksum-type").as_ref().is_some_and(is_composite) {
        return None;
    }
    let mut kinds = std::iter::once(CRC64NVME).chain(OTHER_KINDS);
    kinds.find_map(|kind| Some((kind, header(kind.header)?.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_checksum_is_independent_of_part_boundaries() {
        let expected = [
            (CRC64NVME, "rosUhgp5mIg="),
            (OTHER_KINDS[0], "4waSgw=="),
            (OTHER_KINDS[1], "y/Q5Jg=="),
        ];
        for (kind, text) in expected {
            for middle in [0, 1, 5, 9] {
                let (first, second) = b"123456789".split_at(middle);
                let whole = Checksum::new(kind, first).combine(Checksum::new(kind, second));
                assert_eq!((whole.to_base64().as_str(), whole.bytes()), (text, 9), "{middle}");
            }
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), b"123456789").unwrap();
        assert_eq!(
            Checksum::from_file(CRC64NVME, file.path()).unwrap().to_base64(),
            "rosUhgp5mIg="
        );
    }

    #[test]
    fn full_object_checksum_is_optional() {
        let parse = |headers: &[(&'static str, &'static str)]| {
            let headers = headers
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            from_headers(&headers.collect())
        };
        assert_eq!(parse(&[]), None);
        let crc32 = ("x-amz-checksum-crc32", "y/Q5Jg==");
        assert_eq!(parse(&[crc32]), Some((OTHER_KINDS[1], crc32.1.to_owned())));
        assert_eq!(parse(&[crc32, ("x-amz-checksum-type", "COMPOSITE")]), None);
    }
}
