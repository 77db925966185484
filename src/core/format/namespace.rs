//! Storage format of namespace configurations: JSON in registers of the system namespace. Settings
//! therefore replicate, converge and appear in the conflict log like any other data.
//!
//! Each [`Setting`] has its own register, so concurrent changes to different settings do not
//! overwrite each other. The register's key includes the namespace's generation, so a drop discards
//! all settings at once.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::format::codec::DecodeError;
use crate::model::ids::{Key, Namespace, PartitionId, RegionId, Seq};
use crate::model::namespaces::NamespaceConfiguration;
use crate::model::objects::bucket::Bucket;
use crate::model::records::change::ConflictPolicy;
use crate::model::records::{MergeHandler, RecordId, RecordType};
use crate::model::security::RateLimit;
use crate::model::time::Hlc;

/// An independently updated part of a namespace's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setting {
    /// The [`StoredHome`] settings, which only one region may change at a time.
    Home,
    ConflictPolicy,
    /// The consistency level for requests that do not specify one.
    DefaultConsistency,
    /// Maximum number of records.
    QuotaRecords,
    /// Maximum number of bytes.
    QuotaBytes,
    /// The namespace's S3 bucket metadata.
    Bucket,
    /// A tenant's request rate limit.
    Limit,
}

impl Setting {
    /// All settings, in discriminant order.
    pub const ALL: [Self; 7] = [
        Self::Home,
        Self::ConflictPolicy,
        Self::DefaultConsistency,
        Self::QuotaRecords,
        Self::QuotaBytes,
        Self::Bucket,
        Self::Limit,
    ];

    /// Returns the suffix that follows the namespace name in the record key. Namespace names cannot
    /// contain a colon.
    fn suffix(self) -> &'static str {
        match self {
            Self::Home => "",
            Self::ConflictPolicy => ":conflict_policy",
            Self::DefaultConsistency => ":default_consistency",
            Self::QuotaRecords => ":quota_records",
            Self::QuotaBytes => ":quota_bytes",
            Self::Bucket => ":bucket",
            Self::Limit => ":limit",
        }
    }
}

/// The stored form of a setting. Unknown fields are ignored: a newer version may have added some.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum StoredSetting {
    /// The value of [`Setting::ConflictPolicy`].
    ConflictPolicy {
        /// `lww`, `siblings` or `custom:HANDLER`.
        conflict_policy: String,
    },
    /// The value of [`Setting::DefaultConsistency`].
    DefaultConsistency {
        /// `eventual`, `local_quorum`, `global_quorum` or `strong`.
        default_consistency: String,
    },
    /// The value of [`Setting::QuotaRecords`].
    QuotaRecords {
        /// Maximum number of records, or `None` for unlimited. Always serialized, because the field
        /// name identifies the enum variant.
        #[serde(deserialize_with = "Option::deserialize")]
        quota_records: Option<u64>,
    },
    /// The value of [`Setting::QuotaBytes`].
    QuotaBytes {
        /// Maximum number of bytes, or `None` for unlimited. Always serialized, because the field
        /// name identifies the enum variant.
        #[serde(deserialize_with = "Option::deserialize")]
        quota_bytes: Option<u64>,
    },
    /// The value of [`Setting::Bucket`].
    Bucket {
        /// The bucket metadata, or `None` if the bucket was deleted. Always serialized, because the
        /// field name identifies the enum variant.
        #[serde(deserialize_with = "Option::deserialize")]
        bucket: Option<Arc<Bucket>>,
    },
    /// The value of [`Setting::Limit`].
    Limit {
        /// The request rate limit, or `None` for unlimited. Always serialized, because the field
        /// name identifies the enum variant.
        #[serde(deserialize_with = "Option::deserialize")]
        limit: Option<RateLimit>,
    },
    /// The value of [`Setting::Home`].
    Home(StoredHome),
}

impl StoredSetting {
    /// Returns the setting that this value belongs to.
    #[must_use]
    pub fn setting(&self) -> Setting {
        match self {
            Self::Home(_) => Setting::Home,
            Self::ConflictPolicy { .. } => Setting::ConflictPolicy,
            Self::DefaultConsistency { .. } => Setting::DefaultConsistency,
            Self::QuotaRecords { .. } => Setting::QuotaRecords,
            Self::QuotaBytes { .. } => Setting::QuotaBytes,
            Self::Bucket { .. } => Setting::Bucket,
            Self::Limit { .. } => Setting::Limit,
        }
    }
}

/// Returns the ID of the system record used to claim a global bucket name. Concurrent attempts to
/// create a bucket with that name are ordered through this record.
#[must_use]
pub fn name_claim_of(bucket: &Namespace) -> RecordId {
    // The leading colon keeps the key from being read as a setting of a namespace.
    let key = Key::new(&format!(":bucket-name:{}", bucket.unqualified_name()));
    let key = key.expect("a bucket name is shorter than a key");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// A namespace's home region settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredHome {
    /// The namespace's home region, if any. Always serialized, because the field name distinguishes
    /// this setting from the other settings.
    #[serde(deserialize_with = "Option::deserialize")]
    pub home_region: Option<RegionId>,
    /// The namespace's write mode: [`HOME_WRITES`], or `None` for the default mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// Set if the home region is taking over from another region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover: Option<StoredTakeover>,
}

/// The mode in which the home region executes all writes to a namespace.
pub const HOME_WRITES: &str = "home_writes";

/// A handover from one home region to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTakeover {
    /// The previous home region.
    pub from: RegionId,
    /// The version vector that the new home region must reach in each partition. These are the
    /// vectors that the previous home region had applied when it gave up the role. `None` until
    /// then.
    pub needs: Option<Vec<(PartitionId, Vec<StoredDot>)>>,
}

/// A version vector entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDot {
    /// The replica's region.
    pub region: RegionId,
    /// The replica's incarnation.
    pub incarnation: u32,
    /// The highest contiguous sequence number.
    pub seq: Seq,
}

/// Key suffix of the record that [`drop_record_of`] identifies.
const DROPPED_SUFFIX: &str = ":dropped";

/// Returns the ID of the register that is written whenever a namespace or tenant is dropped. The
/// timestamp of its visible version, which never decreases, is the current generation.
#[must_use]
pub fn drop_record_of(namespace: &Namespace) -> RecordId {
    let key = Key::new(&format!("{}{DROPPED_SUFFIX}", namespace.plain_name()));
    let key = key.expect("namespace names are short and valid keys");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// Key suffix of the record that [`start_record_of`] identifies.
const STARTED_SUFFIX: &str = ":started";

/// Returns the ID of a register whose only purpose is to prove that the generation in `stored` has
/// started. It is written only if the drop that started the generation is missing.
#[must_use]
pub fn start_record_of(stored: &Namespace) -> RecordId {
    let key = Key::new(&format!("{stored}{STARTED_SUFFIX}"));
    let key = key.expect("namespace names are short and valid keys");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// Returns whether a record of [`namespace_of`] holds a [`StoredSetting`].
#[must_use]
pub fn holds_setting(record: &RecordId) -> bool {
    let key = record.key.as_str();
    !key.ends_with(DROPPED_SUFFIX) && !key.ends_with(STARTED_SUFFIX)
}

/// Returns the generation that a record of [`namespace_of`] configures, or `None` if the record
/// is a drop.
#[must_use]
pub fn generation_of(record: &RecordId) -> Option<Hlc> {
    let stored = stored_name_of(record).filter(|_| !record.key.as_str().ends_with(DROPPED_SUFFIX));
    stored.map(|stored| stored.generation())
}

/// Returns the ID of the record that stores a setting. `namespace` includes the generation.
#[must_use]
pub fn record_of(namespace: &Namespace, setting: Setting) -> RecordId {
    let key = format!("{namespace}{}", setting.suffix());
    let key = Key::new(&key).expect("namespace names are short and valid keys");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// Returns the namespace that `record` configures, or `None` if it is not a configuration record.
#[must_use]
pub fn namespace_of(record: &RecordId) -> Option<Namespace> {
    stored_name_of(record).map(|stored| stored.without_generation())
}

fn stored_name_of(record: &RecordId) -> Option<Namespace> {
    let is_configuration =
        record.namespace == Namespace::system() && record.record_type == RecordType::Register;
    let name = record.key.as_str().split(':').next().filter(|_| is_configuration);
    // System namespaces have no configuration.
    let namespace = Namespace::from_stored(name?).ok();
    namespace.filter(|namespace| !namespace.is_system())
}

/// Returns the name of a conflict policy, without its handler.
#[must_use]
pub fn policy_name(policy: ConflictPolicy) -> &'static str {
    match policy {
        ConflictPolicy::Lww => "lww",
        ConflictPolicy::Siblings => "siblings",
        ConflictPolicy::Custom => "custom",
    }
}

/// Formats a namespace's conflict policy and its handler, for storage and for clients.
#[must_use]
pub fn format_policy(configuration: &NamespaceConfiguration) -> String {
    match &configuration.merge_handler {
        Some(handler) => format!("custom:{handler}"),
        None => policy_name(configuration.conflict_policy).to_owned(),
    }
}

/// Parses the output of [`format_policy`].
#[must_use]
pub fn parse_policy(text: &str) -> Option<(ConflictPolicy, Option<Arc<MergeHandler>>)> {
    Some(match text {
        "lww" => (ConflictPolicy::Lww, None),
        "siblings" => (ConflictPolicy::Siblings, None),
        _ => {
            let handler = text.strip_prefix("custom:")?.parse().ok()?;
            (ConflictPolicy::Custom, Some(Arc::new(handler)))
        }
    })
}

/// Serializes a setting as JSON.
#[must_use]
pub fn encode(stored: &StoredSetting) -> Vec<u8> {
    serde_json::to_vec(stored).expect("plain fields always encode")
}

/// Decodes the output of [`encode`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode(bytes: &[u8]) -> Result<StoredSetting, DecodeError> {
    serde_json::from_slice(bytes).map_err(|e| DecodeError::new("a namespace's configuration", e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::objects::bucket::Versioning;
    use crate::model::time::WallTime;

    #[test]
    fn golden_bytes_and_round_trip() {
        let home = |home_region: Option<&str>, mode: Option<&str>| {
            StoredSetting::Home(StoredHome {
                home_region: home_region.map(|region| region.parse().unwrap()),
                mode: mode.map(str::to_owned),
                takeover: None,
            })
        };
        let policy = StoredSetting::ConflictPolicy {
            conflict_policy: "lww".into(),
        };
        let level = StoredSetting::DefaultConsistency {
            default_consistency: "strong".into(),
        };
        let records = StoredSetting::QuotaRecords {
            quota_records: Some(1000),
        };
        let bytes = StoredSetting::QuotaBytes { quota_bytes: None };
        let bucket = StoredSetting::Bucket {
            bucket: Some(Arc::new(Bucket {
                id: 7,
                changes: 2,
                created: WallTime::from_millis(1),
                versioning: Versioning::Enabled,
                owner: "ada".into(),
                documents: [("cors".into(), "<x/>".into())].into(),
            })),
        };
        for (stored, text) in [
            (records, r#"{"quota_records":1000}"#),
            (bytes, r#"{"quota_bytes":null}"#),
            (
                home(Some("us-east"), Some(HOME_WRITES)),
                r#"{"home_region":"us-east","mode":"home_writes"}"#,
            ),
            (home(None, None), r#"{"home_region":null}"#),
            (policy, r#"{"conflict_policy":"lww"}"#),
            (level, r#"{"default_consistency":"strong"}"#),
            (
                bucket,
                r#"{"bucket":{"id":7,"changes":2,"created":1000,"versioning":"enabled","owner":"ada","documents":{"cors":"<x/>"}}}"#,
            ),
            (StoredSetting::Bucket { bucket: None }, r#"{"bucket":null}"#),
            (
                StoredSetting::Limit {
                    limit: RateLimit::new(5, 9),
                },
                r#"{"limit":{"rate":5,"burst":9}}"#,
            ),
            (StoredSetting::Limit { limit: None }, r#"{"limit":null}"#),
        ] {
            assert_eq!(encode(&stored), text.as_bytes());
            assert_eq!(decode(text.as_bytes()), Ok(stored));
        }
        assert!(decode(b"{}").is_err());
    }

    #[test]
    fn setting_record_maps_back_to_its_namespace() {
        for setting in Setting::ALL {
            for name in ["shop", "my.shop", "acme/shop", "acme/"] {
                let namespace = Namespace::from_stored(name).unwrap();
                let record = record_of(&namespace, setting);
                assert_eq!(generation_of(&record), Some(Hlc::ZERO));
                let later = record_of(&namespace.with_generation(Hlc(7)), setting);
                assert_eq!(generation_of(&later), Some(Hlc(7)));
                let dropped = drop_record_of(&namespace);
                assert_eq!(generation_of(&dropped), None);
                for record in [record, later, dropped] {
                    assert_eq!(namespace_of(&record).as_ref(), Some(&namespace));
                }
            }
            assert_eq!(namespace_of(&record_of(&Namespace::iam(), setting)), None);
        }
    }
}
