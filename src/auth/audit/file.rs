//! Audit log files, named `audit-N.jsonl` where N is the sequence number of the first line.
//!
//! Lines are appended to the newest file. Older files are immutable and are deleted whole.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_core::model::ids::NodeId;
use atoll_core::model::limits;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::format_wall_time;
use rustix::fs::{FallocateFlags, fallocate};

use crate::AuthKey;
use crate::audit::internal;
use crate::audit::line::{AuditCall, AuditLine, hash};

/// Lists the log files in a directory with their first sequence numbers, oldest first.
pub(super) fn files(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let first = name
            .to_str()
            .and_then(|name| name.strip_prefix("audit-"))
            .and_then(|name| name.strip_suffix(".jsonl")?.parse::<u64>().ok());
        files.extend(first.map(|first| (first, entry.path())));
    }
    files.sort();
    Ok(files)
}

/// Lists the audit log files that contain only lines older than `time`. Each path is paired with
/// the sequence number of the file's last line.
pub(super) fn expired_files(dir: &Path, time: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let files = files(dir)?;
    let mut expired = Vec::new();
    for pair in files.windows(2) {
        let (_, path) = &pair[0];
        let (next, next_path) = &pair[1];
        // The first line of the next file is newer than every line in this file.
        let mut line = String::new();
        BufReader::new(File::open(next_path)?).read_line(&mut line)?;
        let is_older = serde_json::from_str::<AuditLine>(&line).is_ok_and(|line| line.time.as_str() < time);
        if !is_older {
            break;
        }
        expired.push((next - 1, path.clone()));
    }
    Ok(expired)
}

/// The active file of an audit log.
pub(super) struct LogFile {
    dir: PathBuf,
    node: NodeId,
    file: File,
    bytes: u64,
    /// Offset up to which disk space is preallocated.
    reserved_bytes: u64,
    /// Sequence number of the next line.
    next: u64,
    /// The last line, or `None` if the log is empty.
    last: Option<Vec<u8>>,
    /// Buffered lines that have not been written yet.
    unwritten: Vec<u8>,
    /// Size of the incomplete last line that was removed when the log was opened. A crash can leave
    /// such a line.
    pub(super) torn_bytes: u64,
    /// Key used to authenticate lines.
    pub(super) auth_key: Option<Arc<AuthKey>>,
}

impl LogFile {
    /// Opens the log for appending, creating it if necessary.
    pub(super) fn open(dir: &Path, node: NodeId) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut files = files(dir)?;
        let mut torn_bytes = 0;
        loop {
            let (first, path) = files.pop().unwrap_or_else(|| (1, file_path(dir, 1)));
            let file = open_for_append(&path)?;
            let text = fs::read(&path)?;
            let end = text.iter().rposition(|byte| *byte == b'\n');
            let (lines, torn) = text.split_at(end.map_or(0, |end| end + 1));
            torn_bytes += torn.len() as u64;
            if lines.is_empty() && !files.is_empty() {
                // The file was just created by a rotation. Continue with the previous file.
                fs::remove_file(&path)?;
                continue;
            }
            if !torn.is_empty() {
                file.set_len(lines.len() as u64)?;
            }
            // Sync the directory and its parent so that both the file and the directory survive a
            // crash.
            for dir in [Some(dir), dir.parent()].into_iter().flatten() {
                File::open(dir)?.sync_all()?;
            }
            let mut log = Self {
                dir: dir.to_owned(),
                node,
                file,
                bytes: lines.len() as u64,
                reserved_bytes: 0,
                next: first + lines.iter().filter(|byte| **byte == b'\n').count() as u64,
                last: lines
                    .split(|byte| *byte == b'\n')
                    .rev()
                    .nth(1)
                    .map(<[u8]>::to_vec),
                unwritten: Vec::new(),
                torn_bytes,
                auth_key: None,
            };
            log.reserve();
            return Ok(log);
        }
    }

    /// Returns the last line.
    pub(super) fn last(&self) -> Option<String> {
        let last = self.last.as_deref()?;
        Some(String::from_utf8_lossy(last).into_owned())
    }

    /// Buffers a line for the next [`Self::write`].
    pub(super) fn add(&mut self, time: WallTime, call: AuditCall, outcome: String) {
        let line = AuditLine {
            sequence: self.next,
            time: format_wall_time(time),
            node: self.node,
            call,
            outcome,
            previous: self.last.as_deref().map(hash).unwrap_or_default(),
        };
        let text = line.seal(self.auth_key.as_deref()).into_bytes();
        self.unwritten.extend_from_slice(&text);
        self.unwritten.push(b'\n');
        self.last = Some(text);
        self.next += 1;
    }

    /// Buffers an event about the log itself.
    pub(super) fn add_internal_event(&mut self, time: WallTime, action: &str, count: u64) {
        self.add(
            time,
            AuditCall::internal_event(action, count),
            internal::OUTCOME.to_owned(),
        );
    }

    /// Writes the buffered lines. If `sync` is set, also makes all lines durable.
    ///
    /// After an error, the file's contents are unknown and the log must be reopened.
    pub(super) fn write(&mut self, sync: bool) -> io::Result<()> {
        self.file.write_all(&self.unwritten)?;
        self.bytes += self.unwritten.len() as u64;
        self.unwritten.clear();
        if sync {
            self.file.sync_data()?;
        }
        self.reserve();
        Ok(())
    }

    /// Starts a new file if the current one has reached `bytes_max`. On error, the current file
    /// stays active.
    pub(super) fn rotate(&mut self, bytes_max: u64) -> io::Result<()> {
        if self.bytes < bytes_max {
            return Ok(());
        }
        // Sync first, or a crash could leave a gap before the next file's lines.
        self.file.sync_data()?;
        let path = file_path(&self.dir, self.next);
        let file = open_for_append(&path)?;
        File::open(&self.dir)?.sync_all()?;
        // Release the preallocated space. A failure wastes only a megabyte.
        let _ = self.file.set_len(self.bytes);
        self.file = file;
        self.bytes = 0;
        self.reserved_bytes = 0;
        self.reserve();
        Ok(())
    }

    /// Preallocates disk space for future lines on a best-effort basis. If the file system is full
    /// or does not support preallocation, the error is ignored and any space preallocated earlier
    /// remains available.
    fn reserve(&mut self) {
        // Half of the reservation is more than enough for one batch of admin events.
        if self.reserved_bytes >= self.bytes + limits::AUDIT_RESERVE_BYTES / 2 {
            return;
        }
        let bytes = self.bytes;
        let reservation = limits::AUDIT_RESERVE_BYTES;
        let _ = fallocate(&self.file, FallocateFlags::KEEP_SIZE, bytes, reservation);
        self.reserved_bytes = bytes + reservation;
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

fn file_path(dir: &Path, first: u64) -> PathBuf {
    dir.join(format!("audit-{first}.jsonl"))
}
