//! Marker files, which tie a disk to one data directory and detect an unmounted volume.
//!
//! Each disk has a file `atoll-disk`. The data directory has a registry, `disks.json`, that lists
//! the disks that have been initialized.
//!
//! A disk also names its node in `atoll-owner`, and has a copy of the node's wrapped data key. A
//! node that has lost its data directory can thus adopt and read its disks (decision 0096).

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use atoll_core::config::DiskConfig;
use atoll_crypto::random;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::has_object_data;

const MARKER_FILE: &str = "atoll-disk";
const REGISTRY_FILE: &str = "disks.json";
const OWNER_FILE: &str = "atoll-owner";
/// The file in the data directory that holds the wrapped data key.
pub const DATA_KEY_FILE: &str = "data-key";
/// The copy of [`DATA_KEY_FILE`] on each disk.
pub const DATA_KEY_COPY: &str = "atoll-data-key";

/// The node that uses a set of disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskOwner {
    /// The names of the cluster, the region and the node.
    pub node: String,
    /// The fingerprint of the data key, if the node encrypts its data.
    pub data_key: Option<String>,
    /// Whether the cluster has other nodes, from which an empty data directory gets its rows back.
    pub has_peers: bool,
}

/// The lines of a disk's owner file, in their stored order.
#[derive(Clone, Copy)]
enum OwnerLine {
    Node,
    DataKey,
    DataDirectory,
}

impl OwnerLine {
    fn find_in(self, text: &str) -> Option<String> {
        let line = text.lines().nth(self as usize)?;
        (!line.is_empty()).then(|| line.to_owned())
    }
}

fn owner_line(disk: &Path, line: OwnerLine) -> Option<String> {
    line.find_in(&fs::read_to_string(disk.join(OWNER_FILE)).ok()?)
}

/// Returns the advice for a disk that is not adopted automatically.
fn adoption_advice(disk: &Path) -> String {
    format!(
        "check the path and --data. If that data directory is lost, run `atoll storage adopt --force {}` \
         on this machine. Do not empty the disk, because it may have the only copy of objects",
        disk.display()
    )
}

/// Locks a disk against other processes. Returns `None` if the directory is unreadable, or if its
/// file system has no locks.
pub(super) fn lock(disk: &Path) -> Result<Option<File>, String> {
    let Ok(directory) = File::open(disk) else {
        return Ok(None);
    };
    match directory.try_lock() {
        Ok(()) => Ok(Some(directory)),
        Err(TryLockError::Error(_)) => Ok(None),
        Err(TryLockError::WouldBlock) => {
            Err("a running node is using it: check the path, or stop that node first".to_owned())
        }
    }
}

/// The disks that [`permit_adoption`] accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdoptionMode {
    /// Only a disk without object data.
    IfEmpty,
    /// Any disk that no node is using.
    Forced,
}

/// Lets the next node that lists `disk` adopt the disk with its data.
///
/// # Errors
/// Fails if a node is using the disk, or if the disk has object data and adoption is not forced.
pub fn permit_adoption(disk: &Path, mode: AdoptionMode) -> Result<(), DiskError> {
    let unusable = |reason: String| DiskError::Unusable {
        path: disk.to_owned(),
        reason,
    };
    let _lock = lock(disk).map_err(unusable)?;
    if mode == AdoptionMode::IfEmpty && has_object_data(disk).map_err(|error| unusable(error.to_string()))? {
        let node = owner_line(disk, OwnerLine::Node).unwrap_or_else(|| "an unknown node".to_owned());
        return Err(unusable(format!(
            "it has object data of {node}: pass --force if that node's data directory is lost"
        )));
    }
    write_atomically(disk, MARKER_FILE, &[])
        .map_err(|error| unusable(format!("cannot write its marker file: {error}")))
}

/// Returns `false` only if the disk is known to have no object data.
fn may_have_object_data(disk: &Path) -> bool {
    has_object_data(disk).unwrap_or(true)
}

/// Error for a list of disks that a node cannot use.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("cannot use the disk {path}: {reason}")]
    Unusable { path: PathBuf, reason: String },
    #[error(
        "the disks {0} and {1} are the same directory, or one contains the other: list each directory once"
    )]
    Overlap(PathBuf, PathBuf),
    #[error(
        "the disk {0} is no longer in regions.toml, but still has object data: list it with `drain = \
         true` until it is drained. If it cannot be drained, unmount it once `atoll node check \
         destroy NODE:{0}` succeeds"
    )]
    NotDrained(PathBuf),
    #[error("cannot read or write {0}")]
    Registry(PathBuf, #[source] io::Error),
}

/// The expected marker of a disk.
#[derive(Debug, Clone)]
pub(super) struct Marker {
    /// The random ID of the data directory.
    owner: String,
    /// The mount point of the disk's volume, if no other data of the node is on that volume.
    volume: Option<PathBuf>,
    /// `None` if the node is not running.
    node: Option<DiskOwner>,
    /// The data directory.
    data: PathBuf,
}

impl Marker {
    pub(super) fn is_of_running_node(&self) -> bool {
        self.node.is_some()
    }

    /// Returns the reason why `disk` does not have this marker, with advice.
    pub(super) fn verify(&self, disk: &Path) -> Result<(), String> {
        let file = disk.join(MARKER_FILE);
        match fs::read_to_string(&file) {
            Ok(owner) if owner.trim() == self.owner => Ok(()),
            Ok(owner) if !owner.trim().is_empty() => {
                let node = owner_line(disk, OwnerLine::Node)
                    .unwrap_or_else(|| "another node, or of this node".to_owned());
                Err(format!(
                    "it belongs to a different data directory of {node}: {}",
                    adoption_advice(disk)
                ))
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(format!("cannot read {}: {error}", file.display()))
            }
            _ => Err(format!(
                "its marker file is missing: mount the volume, or run `atoll storage adopt {}` \
                 on this machine to use the directory as a replacement",
                disk.display()
            )),
        }
    }

    /// Like [`Self::verify`], but initializes a replacement disk. A disk is a replacement if its
    /// marker is [empty](permit_adoption), or if a volume without data is mounted in its place.
    pub(super) fn verify_or_adopt(&self, disk: &Path) -> Result<(), String> {
        let Err(reason) = self.verify(disk) else {
            return Ok(());
        };
        let is_replacement = match fs::metadata(disk.join(MARKER_FILE)) {
            Ok(marker) => marker.len() == 0,
            Err(_) => {
                self.volume.is_some() && mount_point(disk) == self.volume && !may_have_object_data(disk)
            }
        };
        if !is_replacement {
            return Err(reason);
        }
        tracing::warn!(disk = %disk.display(), "initializing a replacement disk");
        self.write(disk)
    }

    /// Adopts a disk that another data directory of this node has used.
    fn adopt_former(&self, disk: &Path) -> Result<(), String> {
        let Err(reason) = self.verify(disk) else {
            return Ok(());
        };
        let is_former = |owner: &DiskOwner| owner_line(disk, OwnerLine::Node).as_ref() == Some(&owner.node);
        if !self.node.as_ref().is_some_and(is_former) {
            return Err(reason);
        }
        self.write(disk)?;
        tracing::warn!(disk = %disk.display(), "adopted a disk that another data directory of this node has used");
        Ok(())
    }

    /// Updates the files that identify the disk's node and its data key.
    pub(super) fn label(&self, disk: &Path) -> io::Result<()> {
        let Some(owner) = &self.node else { return Ok(()) };
        let update = |name, bytes: &[u8]| match fs::read(disk.join(name)) {
            Ok(stored) if stored == bytes => Ok(()),
            _ => write_atomically(disk, name, bytes),
        };
        if owner.data_key.is_some() {
            let wrapped = fs::read(self.data.join(DATA_KEY_FILE))?;
            // A truncated file must not replace an intact copy.
            serde_json::from_slice::<serde_json::Value>(&wrapped)?;
            update(DATA_KEY_COPY, &wrapped)?;
        }
        let data_key = owner.data_key.as_deref().unwrap_or_default();
        let data = self.data.canonicalize()?;
        let text = format!("{}\n{data_key}\n{}\n", owner.node, data.display());
        update(OWNER_FILE, text.as_bytes())
    }

    /// Returns the data directory that last used `disk`, if that directory still lists the disk and
    /// this node runs on a copy of that directory.
    fn original_directory(&self, disk: &Path) -> Option<PathBuf> {
        self.verify(disk).ok()?;
        let previous = PathBuf::from(owner_line(disk, OwnerLine::DataDirectory)?);
        let registry = DiskRegistry::load(&previous).ok()?;
        let is_copy = registry.id == self.owner && !is_same_directory(&previous, &self.data);
        let markers = registry.markers();
        let lists_disk = markers.iter().any(|(path, _)| is_same_directory(path, disk));
        (is_copy && lists_disk).then_some(previous)
    }

    /// Rejects a disk whose data this node cannot decrypt.
    pub(super) fn check_key(&self, disk: &Path) -> Result<(), String> {
        let may_have_key = || disk.join(DATA_KEY_COPY).try_exists().unwrap_or(true);
        let text = match fs::read(disk.join(OWNER_FILE)) {
            // Without this check, `label` could replace the last copy of the disk's data key.
            Err(error) if error.kind() != ErrorKind::NotFound && may_have_key() => {
                return Err(format!(
                    "cannot read its file {OWNER_FILE}, which identifies its data key: {error}; check the permissions and the kernel log"
                ));
            }
            read => String::from_utf8(read.unwrap_or_default()).unwrap_or_default(),
        };
        let stored = OwnerLine::DataKey.find_in(&text);
        let differs = |owner: &DiskOwner| stored.is_some() && stored != owner.data_key;
        if self.node.as_ref().is_some_and(differs) && may_have_object_data(disk) {
            return Err(
                "its data is encrypted with another data key: to adopt the disk, list it when a \
                        node with the same [encryption] settings first starts"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn write(&self, disk: &Path) -> Result<(), String> {
        self.check_key(disk)?;
        let written = write_atomically(disk, MARKER_FILE, format!("{}\n", self.owner).as_bytes());
        written.map_err(|error| format!("cannot write its marker file: {error}"))
    }

    /// Checks that a disk accepts writes.
    pub(super) fn test_write(disk: &Path) -> io::Result<()> {
        let mut file = tempfile::tempfile_in(disk)?;
        file.write_all(&[0; 4096])?;
        file.sync_data()
    }
}

fn is_same_directory(first: &Path, second: &Path) -> bool {
    match (fs::metadata(first), fs::metadata(second)) {
        (Ok(first), Ok(second)) => first.dev() == second.dev() && first.ino() == second.ino(),
        _ => false,
    }
}

fn write_atomically(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(directory.join(name))?;
    File::open(directory)?.sync_all()
}

/// Returns the topmost directory above `path` that is on the same device.
fn mount_point(path: &Path) -> Option<PathBuf> {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let expected = device(path)?;
    let path = path.canonicalize().ok()?;
    let ancestors = path
        .ancestors()
        .take_while(|ancestor| device(ancestor) == Some(expected));
    ancestors.last().map(Path::to_owned)
}

/// The contents of `disks.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRegistry {
    id: String,
    /// The configured disks, each with its [`Marker::volume`].
    disks: BTreeMap<PathBuf, Option<PathBuf>>,
    /// The data directory, against which relative paths are resolved.
    #[serde(skip)]
    data: PathBuf,
    #[serde(skip)]
    node: Option<DiskOwner>,
}

impl DiskRegistry {
    pub(super) fn load(data: &Path) -> Result<Self, DiskError> {
        let path = data.join(REGISTRY_FILE);
        let registry = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        Ok(Self {
            data: data.to_owned(),
            ..registry.map_err(|error| DiskError::Registry(path, error))?
        })
    }

    fn store(&self) -> Result<(), DiskError> {
        let bytes = serde_json::to_vec_pretty(self).map_err(io::Error::from);
        let written = bytes.and_then(|bytes| write_atomically(&self.data, REGISTRY_FILE, &bytes));
        written.map_err(|error| DiskError::Registry(self.data.join(REGISTRY_FILE), error))
    }

    fn marker(&self, disk: &Path) -> (PathBuf, Marker) {
        let owner = self.id.clone();
        let volume = self.disks.get(disk).cloned().flatten();
        let marker = Marker {
            owner,
            volume,
            node: self.node.clone(),
            data: self.data.clone(),
        };
        (self.data.join(disk), marker)
    }

    pub(super) fn markers(&self) -> Vec<(PathBuf, Marker)> {
        self.disks.keys().map(|disk| self.marker(disk)).collect()
    }

    /// Initializes the new disks in `configured`, and returns the markers of all of them in order.
    pub(super) fn update(
        mut self,
        configured: &[DiskConfig],
        node: Option<DiskOwner>,
    ) -> Result<Vec<(PathBuf, Marker)>, DiskError> {
        self.node = node;
        let is_new = |path: &&PathBuf| !self.disks.contains_key(*path);
        let new: Vec<_> = configured.iter().map(|disk| &disk.path).filter(is_new).collect();
        for path in new.iter().filter(|path| path.is_relative()) {
            // A failure is reported below, as a missing directory.
            let _ = fs::create_dir_all(self.data.join(path));
        }
        self.check_overlaps(configured)?;
        self.check_originals(configured)?;
        if self.id.is_empty() && !new.is_empty() {
            // Stored first, so that a crash cannot leave markers with an unknown owner.
            self.id = HEXLOWER.encode(&random::<16>());
            self.store()?;
        }
        let stored = self.clone();
        for path in new {
            let volume = self.initialize(path).map_err(|reason| DiskError::Unusable {
                path: self.data.join(path),
                reason,
            })?;
            self.disks.insert(path.clone(), volume);
        }
        self.check_removals(configured)?;
        self.disks
            .retain(|path, _| configured.iter().any(|disk| disk.path == *path));
        for (path, marker) in self.markers() {
            // The node may have run with another data directory in the meantime. The disk's check
            // reports a failure.
            let _ = marker.adopt_former(&path);
        }
        if self != stored {
            self.store()?;
        }
        Ok(configured.iter().map(|disk| self.marker(&disk.path)).collect())
    }

    /// Rejects a disk that a copied data directory would share with its stopped original.
    fn check_originals(&self, configured: &[DiskConfig]) -> Result<(), DiskError> {
        for disk in configured {
            let (path, marker) = self.marker(&disk.path);
            if let Some(original) = marker.original_directory(&path) {
                let reason = format!(
                    "it belongs to {}, and this data directory is a copy: list a copy of the disk, or \
                     rename that directory if the copy replaces it",
                    original.display()
                );
                return Err(DiskError::Unusable { path, reason });
            }
        }
        Ok(())
    }

    /// Rejects a configuration that omits a mounted disk with object data.
    fn check_removals(&self, configured: &[DiskConfig]) -> Result<(), DiskError> {
        let kept: Vec<PathBuf> = configured
            .iter()
            .flat_map(|disk| self.data.join(&disk.path).canonicalize())
            .collect();
        for (path, marker) in self.markers() {
            let is_removed = path.canonicalize().is_ok_and(|path| !kept.contains(&path));
            let is_own = marker.verify(&path).is_ok() && marker.original_directory(&path).is_none();
            if is_removed && is_own && may_have_object_data(&path) {
                return Err(DiskError::NotDrained(path));
            }
        }
        Ok(())
    }

    /// Rejects directories that overlap after symbolic links and bind mounts are resolved.
    fn check_overlaps(&self, configured: &[DiskConfig]) -> Result<(), DiskError> {
        let identify = |path: PathBuf| {
            let metadata = fs::metadata(&path).ok()?;
            Some((path.canonicalize().ok()?, (metadata.dev(), metadata.ino()), path))
        };
        let mut seen = Vec::from_iter(identify(self.data.clone()));
        let data_count = seen.len();
        for (real, inode, path) in configured
            .iter()
            .filter_map(|disk| identify(self.data.join(&disk.path)))
        {
            for (index, (other_real, other_inode, other)) in seen.iter().enumerate() {
                // A disk may be inside the data directory, or contain it.
                let is_nested =
                    index >= data_count && (real.starts_with(other_real) || other_real.starts_with(&real));
                if inode == *other_inode && index < data_count {
                    let reason = "it is the data directory: list a subdirectory instead".to_owned();
                    return Err(DiskError::Unusable { path, reason });
                } else if inode == *other_inode || is_nested {
                    return Err(DiskError::Overlap(other.clone(), path));
                }
            }
            seen.push((real, inode, path));
        }
        Ok(())
    }

    /// Writes the marker of a new disk, and returns its [`Marker::volume`].
    fn initialize(&self, disk: &Path) -> Result<Option<PathBuf>, String> {
        let (path, marker) = self.marker(disk);
        if !path.is_dir() {
            return Err("the directory does not exist: mount the volume, or create the directory".to_owned());
        }
        // Without peers, an empty data directory is probably a mistake, such as an unmounted volume.
        let has_peers = self.node.as_ref().is_some_and(|node| node.has_peers);
        match fs::metadata(path.join(MARKER_FILE)).map(|file| file.len()) {
            Ok(1..) if has_peers => marker.adopt_former(&path)?,
            Ok(1..) => marker.verify(&path)?,
            Err(_) if has_object_data(&path).map_err(|error| error.to_string())? => {
                return Err(format!(
                    "it has object data of an unknown data directory: {}",
                    adoption_advice(&path)
                ));
            }
            _ => marker.write(&path)?,
        }
        let is_dedicated =
            |volume: &PathBuf| volume.parent().is_some() && Some(volume) != mount_point(&self.data).as_ref();
        Ok(mount_point(&path).filter(is_dedicated))
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::Tier;

    use super::*;

    fn start(data: &Path, disk: &Path) -> Result<(), DiskError> {
        let owner = DiskOwner {
            node: "cluster/us/us-1".to_owned(),
            data_key: None,
            has_peers: false,
        };
        let config = DiskConfig {
            path: disk.to_owned(),
            class: Tier::Hot,
            is_draining: false,
        };
        for (path, marker) in DiskRegistry::load(data)?.update(&[config], Some(owner))? {
            marker.label(&path).unwrap();
        }
        Ok(())
    }

    #[test]
    fn copy_cannot_use_a_disk_while_the_original_exists() {
        let root = tempfile::tempdir().unwrap();
        let [original, copy, disk] = ["original", "copy", "disk"].map(|name| root.path().join(name));
        for directory in [&original, &copy, &disk] {
            fs::create_dir(directory).unwrap();
        }
        start(&original, &disk).unwrap();
        fs::copy(original.join(REGISTRY_FILE), copy.join(REGISTRY_FILE)).unwrap();
        let error = start(&copy, &disk).unwrap_err().to_string();
        assert!(error.contains("this data directory is a copy"), "{error}");
        start(&original, &disk).unwrap();
        fs::rename(&original, root.path().join("replaced")).unwrap();
        start(&copy, &disk).unwrap();
    }
}
