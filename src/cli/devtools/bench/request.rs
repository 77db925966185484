//! In-flight benchmark requests. The request line and headers are built for each request. The value
//! is sent without copying from a shared pool of random bytes.

use atoll_core::model::limits::CHUNK_BYTES_MAX;
use atoll_runtime::env::SeededEntropy;

use super::keys::below;

/// Number of distinct offsets in the random byte pool at which a value or chunk can start. The
/// number is large so that nearly all chunks differ, because nodes deduplicate identical chunks
/// instead of writing them.
const START_OFFSETS: usize = 1024 * 1024;

/// Pregenerated random bytes from which all values are sliced.
#[derive(Debug)]
pub(super) struct Pool {
    bytes: Vec<u8>,
    value_bytes: usize,
}

/// A benchmark value, represented as an offset into the random byte pool and a length.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BenchValue {
    start: usize,
    pub(super) bytes: usize,
}

impl Pool {
    pub(super) fn new(value_bytes: usize, byte: impl FnMut() -> u8) -> Self {
        let count = START_OFFSETS + value_bytes.min(CHUNK_BYTES_MAX);
        Self {
            bytes: std::iter::repeat_with(byte).take(count).collect(),
            value_bytes,
        }
    }

    pub(super) fn draw(&self, random: &SeededEntropy) -> BenchValue {
        BenchValue {
            start: usize::try_from(below(random, START_OFFSETS as u64)).expect("the pool is in memory"),
            bytes: self.value_bytes,
        }
    }

    /// Returns the bytes of `value` from offset `sent` to the next storage chunk boundary.
    pub(super) fn piece(&self, value: BenchValue, sent: usize) -> &[u8] {
        let chunk = sent / CHUNK_BYTES_MAX;
        let within = sent % CHUNK_BYTES_MAX;
        // Each chunk starts one byte after the previous one in the pool, so the chunks differ.
        let start = (value.start + chunk) % START_OFFSETS + within;
        let length = (value.bytes - sent).min(CHUNK_BYTES_MAX - within);
        &self.bytes[start..start + length]
    }
}

/// A request being sent on a connection.
#[derive(Debug, Default)]
pub(super) struct BenchRequest {
    /// The request line and headers, followed by the body unless the body is sent from the random
    /// byte pool.
    pub(super) text: Vec<u8>,
    /// The slice of the random byte pool to send as the body after `text`.
    pub(super) value: BenchValue,
    pub(super) sent: usize,
}

impl BenchRequest {
    /// Resets the request for reuse.
    pub(super) fn clear(&mut self) {
        self.text.clear();
        self.value = BenchValue::default();
        self.sent = 0;
    }

    /// Returns the next two slices to write: the unsent part of `text` and the next piece of
    /// `value`. Both are empty once the request is sent.
    pub(super) fn unsent<'a>(&'a self, pool: &'a Pool) -> [&'a [u8]; 2] {
        let text_sent = self.sent.min(self.text.len());
        [
            &self.text[text_sent..],
            pool.piece(self.value, self.sent - text_sent),
        ]
    }

    pub(super) fn is_sent(&self) -> bool {
        self.sent == self.text.len() + self.value.bytes
    }
}

#[cfg(test)]
mod tests {
    use atoll_runtime::env::Entropy as _;

    use super::*;

    /// Returns the value bytes transmitted through a socket that accepts `write_size` bytes per
    /// write.
    fn transmit(pool: &Pool, value: BenchValue, write_size: usize) -> Vec<u8> {
        let mut request = BenchRequest {
            text: b"head".to_vec(),
            value,
            sent: 0,
        };
        let mut arrived = Vec::new();
        while !request.is_sent() {
            let mut rest = request.unsent(pool).concat();
            rest.truncate(write_size);
            request.sent += rest.len();
            arrived.extend_from_slice(&rest);
        }
        assert_eq!(request.unsent(pool), [b"", b""]);
        arrived.split_off(4)
    }

    #[test]
    fn value_is_independent_of_write_size_and_chunks_differ() {
        let random = SeededEntropy::new(1);
        let pool = Pool::new(2 * CHUNK_BYTES_MAX + 5, || random.next_u64().to_le_bytes()[0]);
        // The last offset must also stay within the pool.
        for start in [0, 77, START_OFFSETS - 1] {
            let value = BenchValue {
                start,
                bytes: pool.value_bytes,
            };
            let whole = transmit(&pool, value, usize::MAX);
            assert_eq!(whole.len(), pool.value_bytes);
            assert!(whole == transmit(&pool, value, 300_001));
            assert!(whole[..CHUNK_BYTES_MAX] != whole[CHUNK_BYTES_MAX..2 * CHUNK_BYTES_MAX]);
        }
    }
}
