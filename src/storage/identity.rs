//! The owner and format version of a data directory, checked before anything else is read from it.
//!
//! The identity is stored as JSON under one key in the `meta` family, so that operators and future
//! versions can read it. `format_version` is parsed first, so a newer format is rejected regardless
//! of the other fields. A directory with a different region, node, cluster or partition count is
//! never modified.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use atoll_core::format::keys::meta;
use atoll_core::inject_bug;
use atoll_core::model::cluster::{FeatureLevel, LevelState};
use atoll_core::model::ids::{ClusterName, Incarnation, NodeId, PartitionCount, RegionId};
use atoll_core::model::time::{WallTime, is_far_future};
use atoll_runtime::env::store::{CORRUPTION_ADVICE, Durability, Family, Store, StoreError, WriteSet};
use serde::{Deserialize, Serialize};

/// The newest data directory format that this version reads.
pub const FORMAT_VERSION: u32 = FeatureLevel::LATEST.directory_format();
/// The oldest readable format, which is also the format of a new directory.
const FORMAT_VERSION_MIN: u32 = FeatureLevel::OLDEST.directory_format();

/// Length of the excerpt of an unreadable identity in an error message.
const EXCERPT_BYTES_MAX: usize = 200;

/// Key of the identity in the `meta` family. All other keys start with a different byte.
pub const IDENTITY_KEY: &[u8] = b"\x01identity";

/// The identity stored in a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// The format of the required feature level. The directory may also contain older formats.
    pub format_version: u32,
    pub cluster: ClusterName,
    pub region: RegionId,
    pub node: NodeId,
    /// Number of partitions, fixed when the cluster is created.
    pub partitions: PartitionCount,
    /// The incarnation that the region uses for writes originating from this data directory.
    pub incarnation: Incarnation,
    /// The active feature level. Absent until the first finalization.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<FeatureLevel>,
}

impl Identity {
    #[must_use]
    pub fn level(&self) -> LevelState {
        LevelState {
            required: FeatureLevel::from_directory_format(self.format_version),
            active: self.feature_level.unwrap_or(FeatureLevel::OLDEST),
        }
    }

    #[must_use]
    pub fn with_level(self, level: LevelState) -> Self {
        Self {
            format_version: level.required.directory_format(),
            feature_level: Some(level.active),
            ..self
        }
    }

    /// Returns the write that stores this identity.
    #[must_use]
    pub fn to_write_set(self) -> WriteSet {
        let mut set = WriteSet::new();
        set.mark_admitted();
        set.put(Family::Meta, IDENTITY_KEY, &encode(&self));
        set
    }
}

/// The identity that the configuration requires of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectedIdentity {
    pub cluster: ClusterName,
    pub region: RegionId,
    pub node: NodeId,
    pub partitions: PartitionCount,
    /// The current time, from which the incarnation of a new directory is derived.
    pub now: WallTime,
}

/// The reason a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The directory belongs to a different cluster, region or node.
    #[error(
        "the data directory {dir} belongs to {kind} {found}, but this process was started as \
         {kind} {expected}; start it with the data directory of {kind} {expected} (or an empty \
         one), or as {kind} {found}"
    )]
    OwnerMismatch {
        dir: PathBuf,
        /// `cluster`, `region` or `node`.
        kind: &'static str,
        /// The stored value.
        found: String,
        /// The configured value.
        expected: String,
    },
    /// The directory was created with a different partition count.
    #[error(
        "the data directory {dir} has {found} partitions, but the configuration specifies \
         {expected}; the count is fixed when a cluster is created: set it back to {found}, or \
         start with an empty data directory in a new cluster"
    )]
    PartitionCountMismatch {
        dir: PathBuf,
        /// The stored partition count.
        found: u16,
        /// The configured partition count.
        expected: u16,
    },
    /// The directory was written by a newer version of Atoll.
    #[error(
        "the data directory {dir} has format {found}, but this version of atoll reads formats up \
         to {supported}; a finalized upgrade cannot be reverted: use the version of atoll that \
         wrote the directory, or a newer one"
    )]
    Newer {
        dir: PathBuf,
        /// The stored format version.
        found: u64,
        /// The format version that this binary reads.
        supported: u32,
    },
    /// The directory has an older format whose records this version would misinterpret.
    #[error(
        "the data directory {dir} has format {found}, but this version of atoll reads only \
         format {supported} and later; use the version of atoll that \
         wrote it, and export the data to a new cluster"
    )]
    Older {
        dir: PathBuf,
        /// The stored format version.
        found: u64,
        /// The format version that this binary reads.
        supported: u32,
    },
    /// The directory contains data but no identity.
    #[error(
        "the data directory {dir} contains data but no identity; it is corrupt or is not an \
         atoll data directory: check the path; if it is correct, {CORRUPTION_ADVICE}"
    )]
    Missing { dir: PathBuf },
    /// The identity cannot be parsed.
    #[error("the identity of the data directory {dir} cannot be read ({text:?}); {CORRUPTION_ADVICE}")]
    Unreadable {
        dir: PathBuf,
        /// The stored value, truncated to 200 bytes.
        text: String,
        #[source]
        source: serde_json::Error,
    },
    /// The store failed.
    #[error("the identity of the data directory {dir} could not be read or written")]
    Store {
        dir: PathBuf,
        #[source]
        source: StoreError,
    },
}

/// Checks that the directory matches the configuration. Initializes an empty directory with the
/// expected identity and a new incarnation.
///
/// # Errors
/// Returns [`IdentityError`] without changing the directory.
pub fn check_or_create(
    store: &dyn Store,
    dir: &Path,
    expected: &ExpectedIdentity,
) -> Result<Identity, IdentityError> {
    if let Some(found) = read(store, dir)? {
        compare(dir, &found, expected)?;
        return Ok(found);
    }
    if holds_data(store).map_err(|source| store_error(dir, source))? {
        return Err(IdentityError::Missing { dir: dir.to_owned() });
    }
    let mut identity = Identity {
        format_version: FORMAT_VERSION_MIN,
        feature_level: None,
        cluster: expected.cluster,
        region: expected.region,
        node: expected.node,
        partitions: expected.partitions,
        incarnation: Incarnation::starting_at(expected.now, None),
    };
    inject_bug!(ReuseNodeIncarnation, identity.incarnation = Incarnation::FIRST);
    write(store, dir, &identity)?;
    Ok(identity)
}

/// Returns the stored identity, or `None` if the directory has no identity.
///
/// # Errors
/// [`IdentityError::Newer`], [`IdentityError::Older`], [`IdentityError::Unreadable`],
/// [`IdentityError::Store`].
pub fn read(store: &dyn Store, dir: &Path) -> Result<Option<Identity>, IdentityError> {
    let bytes = store
        .get(Family::Meta, IDENTITY_KEY)
        .map_err(|source| store_error(dir, source))?;
    bytes.map(|bytes| decode(dir, &bytes)).transpose()
}

/// Starts and persists a new incarnation for a region that was restored from a backup or
/// readmitted. `known` is the incarnation that peers report for the region. The new incarnation is
/// later than both `known` and the stored incarnation.
///
/// # Errors
/// See [`read`]. Returns [`IdentityError::Missing`] if the directory has no identity.
pub fn bump_incarnation(
    store: &dyn Store,
    dir: &Path,
    now: WallTime,
    known: Option<Incarnation>,
) -> Result<Identity, IdentityError> {
    let mut identity = read(store, dir)?.ok_or_else(|| IdentityError::Missing { dir: dir.to_owned() })?;
    // At startup, `now` is the unchecked reading of the local clock.
    let stored = store
        .get(Family::Meta, &meta::steady_time())
        .map_err(|source| store_error(dir, source))?;
    let now = match stored.and_then(|bytes| meta::decode_steady_time(&bytes).ok()) {
        Some(steady) if is_far_future(steady.time, now) => steady.time,
        _ => now,
    };
    identity.incarnation = Incarnation::starting_at(now, known.max(Some(identity.incarnation)));
    write(store, dir, &identity)?;
    Ok(identity)
}

fn compare(dir: &Path, found: &Identity, expected: &ExpectedIdentity) -> Result<(), IdentityError> {
    let names = [
        ("cluster", found.cluster.to_string(), expected.cluster.to_string()),
        ("region", found.region.to_string(), expected.region.to_string()),
        ("node", found.node.to_string(), expected.node.to_string()),
    ];
    for (kind, found, expected) in names {
        if found != expected {
            return Err(IdentityError::OwnerMismatch {
                dir: dir.to_owned(),
                kind,
                found,
                expected,
            });
        }
    }
    if found.partitions != expected.partitions {
        return Err(IdentityError::PartitionCountMismatch {
            dir: dir.to_owned(),
            found: found.partitions.get(),
            expected: expected.partitions.get(),
        });
    }
    Ok(())
}

/// Serializes an identity as JSON.
pub fn encode(identity: &Identity) -> Vec<u8> {
    serde_json::to_vec(identity).expect("an identity always serializes to JSON")
}

/// Parses the output of [`encode`].
pub fn decode(dir: &Path, bytes: &[u8]) -> Result<Identity, IdentityError> {
    /// The only field that every format version is guaranteed to have.
    #[derive(Deserialize)]
    struct FormatHeader {
        format_version: u64,
    }
    let unreadable = |source| {
        let text = String::from_utf8_lossy(&bytes[..bytes.len().min(EXCERPT_BYTES_MAX)]).into_owned();
        IdentityError::Unreadable {
            dir: dir.to_owned(),
            text,
            source,
        }
    };
    let header: FormatHeader = serde_json::from_slice(bytes).map_err(unreadable)?;
    if header.format_version > u64::from(FORMAT_VERSION) {
        return Err(IdentityError::Newer {
            dir: dir.to_owned(),
            found: header.format_version,
            supported: FORMAT_VERSION,
        });
    }
    if header.format_version < u64::from(FORMAT_VERSION_MIN) {
        return Err(IdentityError::Older {
            dir: dir.to_owned(),
            found: header.format_version,
            supported: FORMAT_VERSION_MIN,
        });
    }
    serde_json::from_slice(bytes).map_err(unreadable)
}

fn write(store: &dyn Store, dir: &Path, identity: &Identity) -> Result<(), IdentityError> {
    store
        .write(&[identity.to_write_set()], Durability::Synced)
        .map_err(|source| store_error(dir, source))
}

fn holds_data(store: &dyn Store) -> Result<bool, StoreError> {
    let mut found = false;
    for family in Family::ALL {
        // This range covers all keys, because every key starts with a tag or a partition number.
        store.scan(family, b"", &[0xff; 64], &mut |_, _| {
            found = true;
            ControlFlow::Break(())
        })?;
    }
    Ok(found)
}

fn store_error(dir: &Path, source: StoreError) -> IdentityError {
    IdentityError::Store {
        dir: dir.to_owned(),
        source,
    }
}

#[cfg(test)]
#[path = "identity_test.rs"]
mod tests;
