//! Restores the order of stream data that arrives after a lost packet.
//!
//! quinn can do this itself, but closes the connection once a stream has 1,024 gaps. One overflow
//! of a router's buffer can leave more gaps than that on a fast, long path.

use std::collections::BTreeMap;

use atoll_core::model::limits;
use bytes::Bytes;

/// Maximum distance from the first gap to any later data. A sender retains everything after the
/// first gap, and its send buffer is smaller than this.
const DISTANCE_BYTES_MAX: u64 = limits::CONNECTION_WINDOW_BYTES as u64;

/// Maximum number of separate runs. Allows one per packet of a full send buffer.
const RUNS_MAX: usize = 128 * 1024;

#[derive(Debug, thiserror::Error)]
#[error("too much stream data arrived out of order")]
pub(super) struct Overflow;

/// Reorders chunks of a stream that do not overlap.
#[derive(Default)]
pub(super) struct Reorder {
    /// Offset of the first byte that has not been returned.
    next_offset: u64,
    /// Contiguous runs of early data, by offset. Copied, so that they pin no receive buffers.
    runs: BTreeMap<u64, Vec<u8>>,
}

impl Reorder {
    /// Returns `bytes` if they are next in the stream. Otherwise, stores them and returns no bytes.
    pub(super) fn push(&mut self, offset: u64, bytes: Bytes) -> Result<Bytes, Overflow> {
        if offset == self.next_offset {
            self.next_offset += bytes.len() as u64;
            return Ok(bytes);
        }
        if offset > self.next_offset + DISTANCE_BYTES_MAX || self.runs.len() >= RUNS_MAX {
            return Err(Overflow);
        }
        match self.runs.range_mut(..offset).next_back() {
            Some((start, run)) if *start + run.len() as u64 == offset => run.extend_from_slice(&bytes),
            _ => {
                self.runs.insert(offset, bytes.to_vec());
            }
        }
        Ok(Bytes::new())
    }

    /// Returns the stored data that is next in the stream, if any.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let run = self.runs.remove(&self.next_offset)?;
        self.next_offset += run.len() as u64;
        Some(run.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restores_order_across_thousands_of_gaps() {
        let data: Bytes = (0..=250_u8).cycle().take(9_000).collect();
        let (lost, early): (Vec<usize>, Vec<usize>) = (0..data.len()).partition(|offset| offset % 3 == 1);
        let mut reorder = Reorder::default();
        let mut output = Vec::new();
        for offset in early.into_iter().chain(lost.into_iter().rev()) {
            output.extend_from_slice(&reorder.push(offset as u64, data.slice(offset..=offset)).unwrap());
            while let Some(run) = reorder.pop() {
                output.extend_from_slice(&run);
            }
        }
        assert_eq!(data, output);
    }

    #[test]
    fn rejects_data_far_beyond_a_gap() {
        let pushed = Reorder::default().push(DISTANCE_BYTES_MAX + 1, Bytes::from_static(b"x"));
        assert!(pushed.is_err());
    }
}
