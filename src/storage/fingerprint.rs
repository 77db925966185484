//! Properties of a data directory that a copy of the directory does not share (decision 0098).

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

/// Distinguishes a data directory from its copies, as far as the operating system allows.
#[derive(Debug, Clone, Copy, Default)]
pub struct DirectoryFingerprint {
    /// Survives reboots and the move of a volume to another machine. A block-level copy has the
    /// same value only if its disk reports no serial number, or the same one.
    pub directory: u64,
    /// Identifies the running kernel and the device. The lock of the database ensures that no two
    /// processes run with the same `directory` and `mount`.
    pub mount: u64,
    /// Whether the files are known to have been copied from another directory at some time.
    pub is_copy: bool,
}

impl DirectoryFingerprint {
    /// Reads the fingerprint of a data directory.
    pub fn read(path: &Path) -> std::io::Result<Self> {
        let metadata = fs::metadata(path)?;
        let created = metadata
            .created()
            .ok()
            .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
        let boot = fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Ok(Self {
            directory: Self::hash(&[
                &metadata.ino().to_be_bytes(),
                &created.unwrap_or_default().as_nanos().to_be_bytes(),
                disk_serial(metadata.dev()).trim_ascii(),
            ]),
            mount: Self::hash(&[&metadata.dev().to_be_bytes(), &boot]),
            // RocksDB writes this file once.
            is_copy: Self::is_copied_file(&path.join("db/IDENTITY")),
        })
    }

    /// Returns whether a file was created after its last modification, as by `cp -a` or `tar`.
    pub fn is_copied_file(path: &Path) -> bool {
        let times = fs::metadata(path).and_then(|file| Ok((file.created()?, file.modified()?)));
        times.is_ok_and(|(created, modified)| created > modified + Duration::from_millis(100))
    }

    /// Combines values into a hash that is the same in all releases.
    pub fn hash(parts: &[&[u8]]) -> u64 {
        let hash = blake3::hash(&parts.concat());
        u64::from_be_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
    }
}

/// Returns the serial number of a block device, which is the volume ID in many clouds.
#[cfg(target_os = "linux")]
fn disk_serial(device: u64) -> Vec<u8> {
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    // The parent of a partition is its disk.
    ["serial", "device/serial", "../serial", "../device/serial"]
        .iter()
        .find_map(|name| fs::read(format!("/sys/dev/block/{major}:{minor}/{name}")).ok())
        .unwrap_or_default()
}

#[cfg(not(target_os = "linux"))]
fn disk_serial(_: u64) -> Vec<u8> {
    Vec::new()
}
