//! Compresses chunks with zstd, one frame per chunk (decision 0091).

use std::cell::RefCell;

use bytes::Bytes;
use zstd::bulk::{Compressor, Decompressor};

/// Size of each sample, and of the smallest chunk that is compressed.
const SAMPLE_BYTES: usize = 4096;
/// One sample is taken per this many bytes, so sampling costs about 1% of compressing.
const SAMPLE_INTERVAL_BYTES: usize = 256 * 1024;

thread_local! {
    // Creating a context costs more than compressing a sample.
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Returns the compressed form of `bytes` if it saves at least an eighth.
fn try_compress(bytes: &[u8], level: i32) -> Option<Vec<u8>> {
    let compressed = COMPRESSOR.with_borrow_mut(|compressor| {
        compressor.set_compression_level(level).ok()?;
        compressor.compress(bytes).ok()
    });
    compressed.filter(|compressed| compressed.len() <= bytes.len() - bytes.len() / 8)
}

/// Returns whether a sample of `bytes` compresses. Takes a few tens of microseconds. Level 0
/// disables compression.
#[must_use]
pub(crate) fn is_compressible(bytes: &[u8], level: i32) -> bool {
    let mut samples = bytes.chunks(SAMPLE_INTERVAL_BYTES).filter_map(|part| {
        // The middle is more typical than the start, which may be a file header.
        let start = part.len().checked_sub(SAMPLE_BYTES)? / 2;
        Some(&part[start..start + SAMPLE_BYTES])
    });
    level > 0 && samples.any(|sample| try_compress(sample, 1).is_some())
}

/// Returns the stored form of a chunk, which is compressed if and only if it is shorter.
#[must_use]
pub fn compress(bytes: &Bytes, level: i32) -> Bytes {
    let compressed = is_compressible(bytes, level).then(|| try_compress(bytes, level));
    compressed.flatten().map_or_else(|| bytes.clone(), Bytes::from)
}

/// Reverses [`compress`] for a chunk of `len` bytes. Returns `None` if `stored` is corrupt.
#[must_use]
pub fn decompress(stored: Bytes, len: usize) -> Option<Bytes> {
    if stored.len() == len {
        return Some(stored);
    }
    let plain = DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress(&stored, len));
    plain.ok().filter(|plain| plain.len() == len).map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_compressible_data_is_compressed() {
        let mut random = vec![0; 1 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut random);
        let text = b"GET /index.html 200\n".repeat(20_000);
        let mixed = [&random[..600_000], &text[..]].concat();
        for (bytes, level, shrinks) in [
            (random, 1, false),
            (text.clone(), 1, true),
            (text, 0, false),
            (mixed, 3, true),
            (Vec::new(), 1, false),
        ] {
            let bytes = Bytes::from(bytes);
            let stored = compress(&bytes, level);
            assert_eq!(stored.len() < bytes.len(), shrinks);
            assert_eq!(decompress(stored.clone(), bytes.len()), Some(bytes.clone()));
            assert_eq!(decompress(stored, bytes.len() + 1), None);
        }
    }
}
