//! Object versions that were imported from another S3 store (decision 0144).
//!
//! An imported version keeps the modification time of the source, but ranks below every write of a
//! client, so no clock decides between them. Its sub-key is `iPOSITION.ID`, which sorts after the
//! hexadecimal IDs of other versions and before `null`. Clients see only the source's `ID`.
//!
//! While a bucket has an import, each delete also writes an *exclusion*, which outlives the tombstone
//! and prevents a later copy. An exclusion is stored as a part of an ended upload, so it can be
//! listed in key order, is invisible to clients, and is removed by the lifecycle scan.

use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use crate::model::ids::{RegionId, SubKey};
use crate::model::objects::bucket::{Bucket, IMPORT, IMPORTED};
use crate::model::objects::lock::Lock;
use crate::model::objects::object::{NULL_VERSION, ObjectVersion, upload_part};
use crate::model::records::Version;
use crate::model::time::{Hlc, WallTime};

/// Name of the internal header that marks an imported version. It holds one letter per [`ImportFlag`].
pub(crate) const MARK: &str = "atoll-import";
/// Leaves room for the prefixes and suffixes of sub-keys. Known stores use fewer than 100 bytes.
const SOURCE_ID_BYTES_MAX: usize = 512;
/// Prefix of the upload IDs of exclusions.
const EXCLUSION_PREFIX: &str = "import.";

/// The region in the [`Version`] of imported versions, regardless of the region that copied them.
static SOURCE_REGION: LazyLock<RegionId> = LazyLock::new(|| {
    "imported--from--a-source"
        .parse()
        .expect("the name is a valid label")
});

impl Version {
    /// Returns the timestamp of an imported version.
    #[must_use]
    pub fn imported(hlc: Hlc) -> Self {
        Self {
            hlc,
            region: *SOURCE_REGION,
        }
    }

    #[must_use]
    pub fn is_imported(self) -> bool {
        self.region == *SOURCE_REGION
    }
}

/// A property of an imported version. The discriminants are persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ImportFlag {
    /// The version was current in the source when it was copied.
    WasCurrent = b'c',
    /// A client has changed the lock, so the source's lock no longer applies.
    LockChanged = b'l',
    /// The data is still in the source. Such a version is never stored.
    AtSource = b's',
}

impl ObjectVersion {
    #[must_use]
    pub fn is_imported(&self) -> bool {
        self.headers.iter().any(|(name, _)| name == MARK)
    }

    pub fn mark_imported(&mut self) {
        self.headers.push((MARK.to_owned(), String::new()));
    }

    #[must_use]
    pub fn has_import_flag(&self, flag: ImportFlag) -> bool {
        let letter = char::from(flag as u8);
        self.headers
            .iter()
            .any(|(name, flags)| name == MARK && flags.contains(letter))
    }

    /// Sets a flag. Has no effect unless the version is imported.
    pub fn set_import_flag(&mut self, flag: ImportFlag) {
        let letter = char::from(flag as u8);
        for (name, flags) in &mut self.headers {
            if name == MARK && !flags.contains(letter) {
                flags.push(letter);
            }
        }
    }
}

/// Returns a version that ranks like a client's write. A restore can rewrite an imported version.
pub(crate) fn without_mark(version: &Arc<ObjectVersion>) -> Arc<ObjectVersion> {
    let mut version = Arc::clone(version);
    if version.is_imported() {
        Arc::make_mut(&mut version)
            .headers
            .retain(|(name, _)| name != MARK);
    }
    version
}

/// Returns the sub-key of an imported version, or `None` if `source_id` is not a usable version ID.
/// A higher `position` is newer.
#[must_use]
pub fn imported_id(position: Hlc, source_id: &str) -> Option<SubKey> {
    let is_usable = (1..=SOURCE_ID_BYTES_MAX).contains(&source_id.len())
        && source_id.bytes().all(|byte| byte.is_ascii_graphic());
    // A slash separates a version from its attributes in sub-keys.
    let id = format!("i{:016x}.{}", !position.0, source_id.replace('/', " "));
    SubKey::new(&id).ok().filter(|_| is_usable)
}

/// Splits the result of [`imported_id`]. Returns `None` for the ID of any other version.
#[must_use]
pub fn parse_imported_id(id: &SubKey) -> Option<(Hlc, String)> {
    let (digits, rest) = id.as_str().strip_prefix('i')?.split_at_checked(16)?;
    let inverted = u64::from_str_radix(digits, 16).ok()?;
    Some((Hlc(!inverted), rest.strip_prefix('.')?.replace(' ', "/")))
}

/// Returns the version ID that S3 clients use for the version with the sub-key `id`.
#[must_use]
pub fn client_version_id(id: &SubKey) -> String {
    parse_imported_id(id).map_or_else(|| id.to_string(), |(_, source_id)| source_id)
}

/// Returns whether an import can write the version with the sub-key `id`.
#[must_use]
pub fn is_importable(id: &SubKey) -> bool {
    id.as_str() == NULL_VERSION || parse_imported_id(id).is_some()
}

/// Returns the sub-key of the upload row that excludes version `id` from an import.
pub(crate) fn exclusion_sub_key(import: u64, id: &SubKey) -> Option<SubKey> {
    upload_part(
        &format!("{EXCLUSION_PREFIX}{import:x}.{}", client_version_id(id)),
        1,
    )
}

/// Returns the import and the source's version ID, if an upload ID belongs to an exclusion.
#[must_use]
pub fn parse_exclusion(upload: &str) -> Option<(u64, &str)> {
    let (import, source_id) = upload.strip_prefix(EXCLUSION_PREFIX)?.split_once('.')?;
    Some((u64::from_str_radix(import, 16).ok()?, source_id))
}

/// A change that an import needs for one version. The variant order is persisted, so only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportChange {
    /// Writes the version, unless it is excluded or its row has changed since it was read.
    Put {
        hlc: Hlc,
        version: Arc<ObjectVersion>,
        /// Timestamp of the imported `null` version that the row is expected to hold.
        replaces: Option<Hlc>,
    },
    /// Updates the imported version with the timestamp `hlc`. Changes by clients take precedence.
    Refresh {
        hlc: Hlc,
        tags: Vec<(String, String)>,
        lock: Lock,
    },
    /// Removes the imported version with the timestamp `hlc`, unless it is locked.
    Prune { hlc: Hlc },
    /// Prevents later copies of the version. Precedes a client's delete in the same transaction.
    Exclude,
}

/// The source of a bucket and its latest run. Stored as JSON in the [`IMPORT`] document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketImport {
    /// Identifies the exclusions, which all runs share.
    pub id: u64,
    /// Start of the first run.
    pub created_at: WallTime,
    pub endpoint: String,
    pub source_bucket: String,
    /// The address and the credentials of the source, encrypted with `auth.key`.
    pub sealed_source: String,
    /// Number of the run, starting at 1.
    pub run: u64,
    /// Random number that identifies the run.
    pub run_id: u64,
    pub started_at: WallTime,
    /// Whether the run deletes the imported versions that the source no longer has.
    pub prunes: bool,
    /// Maximum number of versions that the run may prune, if the operator has chosen a limit.
    pub max_delete: Option<u64>,
}

impl Bucket {
    /// Returns the bucket's import, from its start until an operator finishes it.
    #[must_use]
    pub fn import(&self) -> Option<BucketImport> {
        serde_json::from_str(self.documents.get(IMPORT)?).ok()
    }

    /// Returns the bucket's import if some objects may exist only in the source.
    #[must_use]
    pub fn incomplete_import(&self) -> Option<BucketImport> {
        self.import()
            .filter(|import| self.documents.get(IMPORTED) != Some(&import.run_id.to_string()))
    }

    /// Returns whether versions can have the IDs of another store.
    #[must_use]
    pub fn has_imported_versions(&self) -> bool {
        self.documents.contains_key(IMPORTED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::objects::object::{
        null_version, owning_version, parse_upload_part, tags_sub_key, version_id,
    };

    #[test]
    fn imported_versions_are_older_than_any_client_write() {
        let oldest_write = Version {
            hlc: Hlc(0),
            region: "z".parse().unwrap(),
        };
        let ids = [
            version_id(oldest_write),
            imported_id(Hlc(u64::MAX), "z").unwrap(),
            imported_id(Hlc(0), "a").unwrap(),
            null_version(),
        ];
        assert!(ids.is_sorted());
    }

    #[test]
    fn source_ids_survive_encoding() {
        for source_id in ["4ee0e306-2de8-4fdb", "3/L4kq+.x/storage", "0000000000000007-eu"] {
            let id = imported_id(Hlc(7), source_id).unwrap();
            assert_eq!(parse_imported_id(&id), Some((Hlc(7), source_id.to_owned())));
            assert_eq!(owning_version(&tags_sub_key(&id).unwrap()), id);
            let exclusion = exclusion_sub_key(42, &id).unwrap();
            let (upload, _) = parse_upload_part(&exclusion).unwrap();
            assert_eq!(parse_exclusion(upload), Some((42, source_id)));
        }
        assert_eq!(imported_id(Hlc(7), "a b"), None);
    }
}
