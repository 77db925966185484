//! How a namespace's configuration is stored: as JSON in registers of the system namespace, so that it replicates,
//! converges and loses to the ledger like all data. Each [`Setting`] has a register of its own, so that two regions that
//! change different ones at the same time do not undo each other's change.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::bucket::Bucket;
use crate::model::change::ConflictPolicy;
use crate::model::ids::{Key, Namespace, PartitionId, RegionId, Seq};
use crate::model::rate_limit::RateLimit;
use crate::model::record::{RecordId, RecordType};
use crate::wire::codec::DecodeError;

/// What is changed on its own in a namespace's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setting {
    /// [`StoredHome`]: what only one region may change at a time.
    Home,
    /// The conflict policy.
    ConflictPolicy,
    /// The level of requests that name none.
    DefaultConsistency,
    /// The most records.
    QuotaRecords,
    /// The most bytes.
    QuotaBytes,
    /// The bucket that it is.
    Bucket,
    /// How often a tenant may ask.
    Limit,
}

impl Setting {
    /// All, in the order of their numbers.
    pub const ALL: [Self; 7] = [
        Self::Home,
        Self::ConflictPolicy,
        Self::DefaultConsistency,
        Self::QuotaRecords,
        Self::QuotaBytes,
        Self::Bucket,
        Self::Limit,
    ];

    /// What follows the namespace's name in the record's key. No name has a colon.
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
    /// [`Setting::ConflictPolicy`].
    ConflictPolicy {
        /// `lww`, `siblings` or `custom`.
        conflict_policy: String,
    },
    /// [`Setting::DefaultConsistency`].
    DefaultConsistency {
        /// `eventual`, `local_quorum`, `global_quorum` or `strong`.
        default_consistency: String,
    },
    /// [`Setting::QuotaRecords`].
    QuotaRecords {
        /// None for no limit: there also then, which tells this from other settings.
        #[serde(deserialize_with = "Option::deserialize")]
        quota_records: Option<u64>,
    },
    /// [`Setting::QuotaBytes`].
    QuotaBytes {
        /// As above.
        #[serde(deserialize_with = "Option::deserialize")]
        quota_bytes: Option<u64>,
    },
    /// [`Setting::Bucket`].
    Bucket {
        /// None where it was deleted. As above.
        #[serde(deserialize_with = "Option::deserialize")]
        bucket: Option<Arc<Bucket>>,
    },
    /// [`Setting::Limit`].
    Limit {
        /// As above.
        #[serde(deserialize_with = "Option::deserialize")]
        limit: Option<RateLimit>,
    },
    /// [`Setting::Home`].
    Home(StoredHome),
}

impl StoredSetting {
    /// Which one it is.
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

/// Returns the system record that serializes the creation of buckets with one global name.
#[must_use]
pub fn name_claim_of(bucket: &Namespace) -> RecordId {
    // The leading colon keeps the key from being read as a setting of a namespace.
    let key = Key::new(&format!(":bucket-name:{}", bucket.plain_name()));
    let key = key.expect("a bucket name is shorter than a key");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// The home of a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredHome {
    /// The home region. There also if it is none, which tells this from other settings.
    #[serde(deserialize_with = "Option::deserialize")]
    pub home_region: Option<RegionId>,
    /// [`HOME_WRITES`], or nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// The home takes over from another region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takeover: Option<StoredTakeover>,
}

/// The mode in which all writes of a namespace are made by its home region.
pub const HOME_WRITES: &str = "home_writes";

/// A home that takes over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredTakeover {
    /// The home before.
    pub from: RegionId,
    /// What it had applied when it had stopped; none before.
    pub needs: Option<Vec<(PartitionId, Vec<StoredDot>)>>,
}

/// An entry of a vector.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDot {
    /// The replica's region.
    pub region: RegionId,
    /// The replica's incarnation.
    pub incarnation: u32,
    /// The highest contiguous seq.
    pub seq: Seq,
}

/// The record of a setting.
#[must_use]
pub fn record_of(namespace: &Namespace, setting: Setting) -> RecordId {
    let key = format!("{namespace}{}", setting.suffix());
    let key = Key::new(&key).expect("namespace names are short and valid keys");
    RecordId::new(Namespace::system(), RecordType::Register, key)
}

/// The namespace that a record configures; none if it is another record.
#[must_use]
pub fn namespace_of(record: &RecordId) -> Option<Namespace> {
    let is_configuration =
        record.namespace == Namespace::system() && record.record_type == RecordType::Register;
    let name = record.key.as_str().split(':').next().filter(|_| is_configuration);
    // The store's own are not configured.
    let namespace = Namespace::from_stored(name?).ok();
    namespace.filter(|namespace| !namespace.is_system())
}

/// The name of a policy.
#[must_use]
pub fn policy_name(policy: ConflictPolicy) -> &'static str {
    match policy {
        ConflictPolicy::Lww => "lww",
        ConflictPolicy::Siblings => "siblings",
        ConflictPolicy::Custom => "custom",
    }
}

/// The policy of a name.
#[must_use]
pub fn policy_of(name: &str) -> Option<ConflictPolicy> {
    [
        ConflictPolicy::Lww,
        ConflictPolicy::Siblings,
        ConflictPolicy::Custom,
    ]
    .into_iter()
    .find(|policy| policy_name(*policy) == name)
}

/// The bytes of a setting.
#[must_use]
pub fn encode(stored: &StoredSetting) -> Vec<u8> {
    serde_json::to_vec(stored).expect("plain fields always encode")
}

/// Reads what [`encode`] wrote.
///
/// # Errors
/// [`DecodeError`].
pub fn decode(bytes: &[u8]) -> Result<StoredSetting, DecodeError> {
    serde_json::from_slice(bytes).map_err(|e| DecodeError::new("a namespace's configuration", e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::bucket::Versioning;
    use crate::model::hlc::WallTime;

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
    fn records_lead_to_their_namespace_and_back() {
        for setting in Setting::ALL {
            for name in ["shop", "my.shop", "acme/shop", "acme/"] {
                let namespace = Namespace::from_stored(name).unwrap();
                let record = record_of(&namespace, setting);
                assert_eq!(namespace_of(&record), Some(namespace));
            }
            assert_eq!(namespace_of(&record_of(&Namespace::iam(), setting)), None);
        }
    }
}
