//! Positional reads, through which the in-memory stores share the decoders of the file formats.

use std::fs::File;
use std::io;

use rustix::buffer::spare_capacity;
use rustix::io::{pread, retry_on_intr};

/// The contents of a segment file or a shard file.
pub(crate) trait ReadAt {
    fn size(&self) -> io::Result<u64>;

    /// Reads exactly `len` bytes. Returns `None` if the file ends first.
    fn bytes_at(&self, start: u64, len: usize) -> io::Result<Option<Vec<u8>>>;
}

impl ReadAt for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn bytes_at(&self, start: u64, len: usize) -> io::Result<Option<Vec<u8>>> {
        // Avoid zeroing the buffer, which accounted for a tenth of the cost of a download.
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let at = start + bytes.len() as u64;
            if retry_on_intr(|| pread(self, spare_capacity(&mut bytes), at))? == 0 {
                return Ok(None);
            }
        }
        // The `Vec` may have more capacity than requested.
        bytes.truncate(len);
        Ok(Some(bytes))
    }
}

#[cfg(any(test, feature = "testing"))]
impl ReadAt for bytes::Bytes {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn bytes_at(&self, start: u64, len: usize) -> io::Result<Option<Vec<u8>>> {
        let start = start as usize;
        Ok(self.get(start..start + len).map(<[u8]>::to_vec))
    }
}
