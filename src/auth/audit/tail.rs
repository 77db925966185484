//! Reads the audit log backward, one page at a time.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use derive_more::Display;

use crate::audit::file::files;
use crate::audit::line::AuditLine;

/// Size of one read. Exceeds the longest line, even if all of its text is escaped.
const BLOCK_BYTES: u64 = 256 * 1024;
/// Maximum number of reads for one page. Covers about 20,000 lines in a tenth of a second.
const BLOCKS_PER_PAGE_MAX: usize = 32;

/// The position of a line in a node's audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
#[display("{file}-{offset}")]
pub struct AuditCursor {
    /// Sequence number of the file's first line.
    file: u64,
    offset: u64,
}

impl AuditCursor {
    /// The position after all lines.
    pub const END: Self = Self {
        file: u64::MAX,
        offset: 0,
    };

    /// Parses the output of `Display`.
    pub fn parse(text: &str) -> Option<Self> {
        let (file, offset) = text.split_once('-')?;
        Some(Self {
            file: file.parse().ok()?,
            offset: offset.parse().ok()?,
        })
    }
}

/// Lines of the audit log, newest first, and the cursor for older lines.
pub type AuditPage = (Vec<AuditLine>, Option<AuditCursor>);

pub(super) fn read(
    dir: &Path,
    before: AuditCursor,
    limit: usize,
    matches: impl Fn(&AuditLine) -> bool,
) -> io::Result<AuditPage> {
    let mut lines = Vec::new();
    let mut blocks = 0;
    for (first, path) in files(dir)?
        .into_iter()
        .rev()
        .filter(|(first, _)| *first <= before.file)
    {
        let file = File::open(path)?;
        let mut cursor = AuditCursor {
            file: first,
            offset: file.metadata()?.len(),
        };
        if first == before.file {
            cursor.offset = cursor.offset.min(before.offset);
        }
        while cursor.offset > 0 {
            if blocks == BLOCKS_PER_PAGE_MAX {
                return Ok((lines, Some(cursor)));
            }
            blocks += 1;
            let start = cursor.offset.saturating_sub(BLOCK_BYTES);
            let mut block = vec![0; (cursor.offset - start) as usize];
            file.read_exact_at(&mut block, start)?;
            for text in block.split_inclusive(|byte| *byte == b'\n').rev() {
                let offset = cursor.offset - text.len() as u64;
                // The block's first line may be incomplete, so the next block ends with that line.
                if offset == start && start > 0 && text.len() < block.len() {
                    break;
                }
                // Skips corrupt lines, and a last line that is still being written.
                if let Some(line) = serde_json::from_slice::<AuditLine>(text).ok().filter(&matches) {
                    if lines.len() == limit {
                        return Ok((lines, Some(cursor)));
                    }
                    lines.push(line);
                }
                cursor.offset = offset;
            }
        }
    }
    Ok((lines, None))
}

#[cfg(test)]
mod tests {
    use atoll_core::model::time::WallTime;

    use super::*;
    use crate::audit::file::LogFile;

    #[test]
    fn pages_return_every_line_once_across_blocks_and_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = LogFile::open(dir.path(), "us-1".parse().unwrap()).unwrap();
        for _ in 0..1000 {
            log.add_internal_event(WallTime::from_millis(1), &"x".repeat(10_000), 0);
            log.write(false).unwrap();
            log.rotate(12 * BLOCK_BYTES).unwrap();
        }
        std::fs::write(dir.path().join("audit-1001.jsonl"), "{\"sequence\":10").unwrap();
        // The second case ends its first page at the scan limit.
        for (step, pages) in [(1, 10), (100, 2)] {
            let mut next = Some(AuditCursor::END);
            let mut found = Vec::new();
            for _ in 0..pages {
                let page = read(dir.path(), next.unwrap(), 100, |line| line.sequence % step == 0).unwrap();
                found.extend(page.0.iter().map(|line| line.sequence));
                next = page.1;
            }
            assert_eq!(next, None);
            assert!(
                found
                    .into_iter()
                    .eq((1..=1000 / step).rev().map(|index| index * step))
            );
        }
    }
}
