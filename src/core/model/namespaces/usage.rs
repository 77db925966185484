//! Namespace usage accounting and quotas (decision 0038). Usage is updated incrementally with each
//! change and never computed by scanning.
//!
//! Usage counts client data: keys, members, fields and values. Row metadata and tombstones are
//! excluded, so overwriting a value with another of the same length leaves usage unchanged. Objects
//! count at their full size, whether inline or in chunks.
//!
//! Everything else that a client can cause to be stored is limited in proportion to the byte quota:
//! see [`allowance`] and [`ChunkBudget`] (decision 0049).

use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use crate::model::ids::Namespace;
use crate::model::limits;
use crate::model::records::RowId;
use crate::model::records::rows::{Row, Summary};

/// Slack for unreferenced chunks, as a multiple of the live bytes.
const CHUNK_SLACK_FACTOR: u64 = 3;

/// Storage used by a namespace in a set of partitions or in a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Number of records that appear in listings, plus objects hidden by a delete marker.
    pub records: u64,
    /// Size of the client data in bytes. Objects from other regions can claim any size, so the
    /// total uses 128 bits and never saturates. Deleting such objects therefore restores the exact
    /// previous total.
    pub bytes: u128,
    /// [`Self::bytes`] plus tombstones, delete markers, metadata, tags and a fixed charge per row.
    pub footprint: u128,
}

/// Usage by namespace, with an additional entry for each tenant's total. Omits the system namespace
/// and namespaces with zero usage.
pub type NamespaceUsage = BTreeMap<Namespace, Usage>;

impl Usage {
    /// Returns the usage after adding the signed change `growth`. The result saturates at zero,
    /// because a row that was corrupted on disk can be larger when removed than it was when added.
    #[must_use]
    pub fn after(self, growth: Growth) -> Self {
        Self {
            records: self.records.saturating_add_signed(growth.records),
            bytes: self.bytes.saturating_add_signed(growth.bytes),
            footprint: self.footprint.saturating_add_signed(growth.footprint),
        }
    }

    #[must_use]
    pub fn growth_since(self, before: Self) -> Growth {
        Growth {
            records: self.records.wrapping_sub(before.records).cast_signed(),
            bytes: self.bytes.wrapping_sub(before.bytes).cast_signed(),
            footprint: self.footprint.wrapping_sub(before.footprint).cast_signed(),
        }
    }

    /// Returns whether there is data that a client can read, as opposed to tombstones only.
    #[must_use]
    pub fn has_data(self) -> bool {
        self.records > 0 || self.bytes > 0
    }

    /// Returns the bytes used by everything other than client data, such as tombstones and
    /// metadata.
    #[must_use]
    pub fn overhead_bytes(self) -> u128 {
        self.footprint.saturating_sub(self.bytes)
    }

    /// Returns the limit for [`Self::overhead_bytes`]. The limit is the quota's bookkeeping
    /// allowance plus any part of the quota that client data does not use.
    fn overhead_bytes_max(self, quota_bytes: u64) -> u128 {
        u128::from(allowance(quota_bytes)) + u128::from(quota_bytes).saturating_sub(self.bytes)
    }
}

impl AddAssign for Usage {
    /// Adds `other` with saturating arithmetic, because other nodes can report arbitrarily large
    /// usage.
    fn add_assign(&mut self, other: Self) {
        self.records = self.records.saturating_add(other.records);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.footprint = self.footprint.saturating_add(other.footprint);
    }
}

/// A signed change in usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Growth {
    pub records: i64,
    pub bytes: i128,
    pub footprint: i128,
}

impl Growth {
    /// Returns the change in usage when the row `before` is replaced with `after`.
    #[must_use]
    pub fn for_row(id: &RowId, before: Option<&Row>, after: Option<&Row>) -> Self {
        let size = |row: Option<&Row>| i128::from(row.map_or(0, |row| row.size_bytes(id)));
        let footprint = |row: Option<&Row>| i128::from(row.map_or(0, |row| row.footprint_bytes(id)));
        Self {
            records: 0,
            bytes: size(after) - size(before),
            footprint: footprint(after) - footprint(before),
        }
    }

    /// Returns the change in usage when a record is added to or removed from the listing index.
    #[must_use]
    pub fn for_record(before: Option<&Summary>, after: Option<&Summary>) -> Self {
        Self {
            records: i64::from(after.is_some()) - i64::from(before.is_some()),
            ..Self::default()
        }
    }
}

impl AddAssign for Growth {
    fn add_assign(&mut self, other: Self) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.footprint += other.footprint;
    }
}

/// Changes in each namespace's storage usage caused by one log entry.
#[derive(Debug, Default)]
pub struct UsageChanges(BTreeMap<Namespace, Growth>);

impl UsageChanges {
    pub fn record(&mut self, namespace: &Namespace, growth: Growth) {
        // Most writes replace a value with another of the same length.
        if growth == Growth::default() || namespace.is_system() {
            return;
        }
        *self.0.entry(namespace.clone()).or_default() += growth;
        if let Some(tenant) = namespace.whole_tenant() {
            *self.0.entry(tenant).or_default() += growth;
        }
    }

    /// Returns the new usage of each namespace whose usage changes, including any that drop to
    /// zero.
    #[must_use]
    pub fn applied_to(self, before: &NamespaceUsage) -> NamespaceUsage {
        let changed = self.0.into_iter().filter_map(|(namespace, growth)| {
            let before = before.get(&namespace).copied().unwrap_or_default();
            let after = before.after(growth);
            (after != before).then_some((namespace, after))
        });
        changed.collect()
    }
}

/// Per-region storage limits of a namespace or a whole tenant. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Quota {
    pub records: Option<u64>,
    pub bytes: Option<u64>,
}

impl Quota {
    /// Returns the fraction of the quota in use, where 1.0 means full. Records, bytes and overhead
    /// have separate limits, and the highest of the three fractions is returned.
    #[must_use]
    pub fn used_ratio(self, usage: Usage) -> f64 {
        let ratio = |used: u128, allowed: Option<u64>| Some(used as f64 / allowed?.max(1) as f64);
        let ratios = [
            ratio(usage.records.into(), self.records),
            ratio(usage.bytes, self.bytes),
            self.bytes
                .map(|bytes| usage.overhead_bytes() as f64 / usage.overhead_bytes_max(bytes) as f64),
        ];
        ratios.into_iter().flatten().fold(0.0, f64::max)
    }
}

/// Returns the number of bytes allowed for bookkeeping data under a quota of `quota_bytes`. The
/// allowance applies separately to row overhead, idempotency records and conflict log entries.
#[must_use]
pub fn allowance(quota_bytes: u64) -> u64 {
    quota_bytes.saturating_add(limits::ALLOWANCE_BYTES_MIN)
}

/// Limits on the total size of the chunks that one namespace or tenant stores on a node.
/// Unreferenced chunks count toward the total.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkBudget {
    /// Above this size, unreferenced chunks are collected without waiting for the grace period.
    pub collect_above: u64,
    /// An upload waits if it would raise the total size of its owner's chunks above this many
    /// bytes.
    pub wait_above: u64,
    /// Above this total size, the node rejects new chunks, even if another node has already
    /// admitted their upload.
    pub reject_above: u64,
}

impl ChunkBudget {
    /// Computes the chunk size limits for a byte quota. The limits leave room for all live data,
    /// plus one upload large enough to replace that data.
    #[must_use]
    pub fn new(usage: Usage, quota_bytes: u64) -> Self {
        // Usage can exceed the quota, for example after the quota was lowered.
        let live = u64::try_from(usage.bytes).unwrap_or(u64::MAX).max(quota_bytes);
        let spare = live.saturating_add(
            live.saturating_mul(CHUNK_SLACK_FACTOR)
                .min(limits::CHUNK_SLACK_BYTES_MAX),
        );
        let headroom = spare.saturating_add(limits::CHUNK_HEADROOM_BYTES);
        Self {
            collect_above: live.saturating_add(spare / 2),
            wait_above: live.saturating_add(headroom),
            reject_above: live.saturating_add(headroom.saturating_mul(2)),
        }
    }
}

/// Reason for rejecting writes that would increase a namespace's storage usage.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QuotaExceeded {
    /// The namespace or its tenant has reached its quota.
    #[error("{}", quota_message(*.is_tenant_quota, *.usage, *.quota))]
    Quota {
        is_tenant_quota: bool,
        usage: Usage,
        quota: Quota,
    },
    /// The namespace is empty and its tenant has reached the limit on non-empty namespaces.
    #[error(
        "the tenant has reached the limit of {} namespaces with data: nothing was changed; write \
         to one of those namespaces, or delete all data from one of them",
        limits::TENANT_NAMESPACES_MAX
    )]
    Namespaces,
}

fn quota_message(is_tenant_quota: bool, usage: Usage, quota: Quota) -> String {
    let format_usage =
        |used: u128, allowed: Option<u64>, unit: &str| Some(format!("{used} of {} {unit}", allowed?));
    let totals = [
        format_usage(usage.records.into(), quota.records, "records"),
        format_usage(usage.bytes, quota.bytes, "bytes"),
    ];
    let totals = totals.into_iter().flatten().collect::<Vec<_>>().join(", ");
    let (owner, admin) = if is_tenant_quota {
        ("the tenant", "a cluster admin")
    } else {
        ("the namespace", "an admin")
    };
    let overhead = usage.overhead_bytes();
    let overhead_max = quota.bytes.map(|bytes| usage.overhead_bytes_max(bytes));
    let overhead = overhead_max
        .filter(|max| overhead >= *max)
        .map_or_else(String::new, |max| {
            format!(", and {overhead} of {max} bytes for tombstones, delete markers, metadata and indexes")
        });
    // Clients cannot delete tombstones.
    let alternative = if usage.has_data() {
        ", or delete unneeded data"
    } else {
        ", or check with `atoll status` which region blocks purging"
    };
    format!(
        "{owner} has used up its quota in this region ({totals}{overhead}): nothing was changed; \
         have {admin} raise the quota with `atoll namespace set`{alternative}"
    )
}

impl QuotaExceeded {
    /// Checks the quota of a namespace or whole tenant. Returns `None` if no limit has been
    /// reached.
    #[must_use]
    pub fn new(namespace: &Namespace, usage: Usage, quota: Quota) -> Option<Self> {
        let exceeded = Self::Quota {
            is_tenant_quota: namespace.is_whole_tenant(),
            usage,
            quota,
        };
        let any = Growth {
            records: 1,
            bytes: 1,
            footprint: 1,
        };
        exceeded.forbids(any).then_some(exceeded)
    }

    /// Returns whether a write with this growth must be rejected. Writes that do not increase usage
    /// are always allowed.
    #[must_use]
    pub fn forbids(&self, growth: Growth) -> bool {
        let Self::Quota { usage, quota, .. } = self else {
            return growth.records > 0 || growth.footprint > 0;
        };
        // Usage exactly at the limit already forbids growth.
        let is_at_limit =
            |used: u128, allowed: Option<u64>| allowed.is_some_and(|allowed| used >= u128::from(allowed));
        (growth.records > 0 && is_at_limit(usage.records.into(), quota.records))
            || (growth.bytes > 0 && is_at_limit(usage.bytes, quota.bytes))
            || (growth.footprint > 0
                && quota
                    .bytes
                    .is_some_and(|bytes| usage.overhead_bytes() >= usage.overhead_bytes_max(bytes)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::causality::{Dot, VersionVector};
    use crate::model::ids::{Incarnation, Key, ReplicaId};
    use crate::model::objects::object::{ObjectValue, ObjectVersion, null_version};
    use crate::model::records::change::ChangeMeta;
    use crate::model::records::rows::FieldRow;
    use crate::model::records::{RecordId, RecordType};
    use crate::model::time::Hlc;

    const USAGE: Usage = Usage {
        records: 10,
        bytes: 500,
        footprint: 500,
    };

    fn check_quota(records: Option<u64>, bytes: Option<u64>) -> Option<QuotaExceeded> {
        QuotaExceeded::new(&"shop".parse().unwrap(), USAGE, Quota { records, bytes })
    }

    #[test]
    fn exhausted_quota_forbids_only_growth() {
        assert_eq!(check_quota(None, None), None);
        assert_eq!(check_quota(Some(11), Some(501)), None);
        let growth = |records, bytes| Growth {
            records,
            bytes,
            footprint: bytes,
        };
        let records_exceeded = check_quota(Some(10), Some(501)).unwrap();
        assert!(records_exceeded.forbids(growth(1, 0)) && !records_exceeded.forbids(growth(0, 9)));
        let bytes_exceeded = check_quota(None, Some(400)).unwrap();
        assert!(bytes_exceeded.forbids(growth(-1, 1)) && !bytes_exceeded.forbids(growth(1, 0)));
        let text = bytes_exceeded.to_string();
        assert!(text.contains("(500 of 400 bytes)"), "{text}");
        let text = records_exceeded.to_string();
        assert!(text.contains("(10 of 10 records, 500 of 501 bytes)"), "{text}");
    }

    #[test]
    fn error_does_not_advise_deleting_when_only_tombstones_remain() {
        let tombstones = Usage {
            footprint: 1 << 30,
            ..Usage::default()
        };
        let quota = Quota {
            records: None,
            bytes: Some(400),
        };
        assert!(quota_message(true, USAGE, quota).contains("delete unneeded"));
        assert!(!quota_message(true, tombstones, quota).contains("delete unneeded"));
    }

    #[test]
    fn used_ratio_is_highest_utilization() {
        for (records, bytes, expected) in [
            (Some(20), Some(625), 0.8),
            (Some(10), Some(625), 1.0),
            (None, Some(0), 500.0),
        ] {
            let found = Quota { records, bytes }.used_ratio(USAGE);
            assert!((found - expected).abs() < 1e-9, "{found}");
        }
    }

    #[test]
    fn only_changed_namespaces_are_returned() {
        let [shop, bank]: [Namespace; 2] = ["shop", "bank"].map(|name| name.parse().unwrap());
        let growth = |records, bytes| Growth {
            records,
            bytes,
            footprint: bytes,
        };
        let before = NamespaceUsage::from([(shop.clone(), USAGE)]);
        let mut changes = UsageChanges::default();
        changes.record(&shop, growth(0, 3));
        changes.record(&shop, growth(0, -3));
        changes.record(&bank, growth(1, 7));
        changes.record(&Namespace::system(), growth(1, 7));
        let usage = Usage {
            records: 1,
            bytes: 7,
            footprint: 7,
        };
        assert_eq!(changes.applied_to(&before), [(bank, usage)].into());
        let mut changes = UsageChanges::default();
        changes.record(&shop, growth(-10, -501));
        assert_eq!(changes.applied_to(&before), [(shop, Usage::default())].into());
    }

    #[test]
    fn deleting_rows_with_bogus_sizes_restores_usage() {
        let shop: Namespace = "shop".parse().unwrap();
        let object = ObjectValue::Version(Arc::new(ObjectVersion {
            size: u64::MAX,
            ..ObjectVersion::default()
        }));
        let mut row = FieldRow::default();
        let deps = VersionVector::new();
        for region in ["eu", "us"] {
            let replica = ReplicaId {
                region: region.parse().unwrap(),
                incarnation: Incarnation::FIRST,
            };
            let change = ChangeMeta {
                dot: Dot { replica, seq: 1 },
                hlc: Hlc(1),
                deps: &deps,
            };
            row.put(&object, &change);
        }
        let row = Row::Object(row);
        let key = Key::new("k").unwrap();
        let id = RecordId::new(shop.clone(), RecordType::Object, key).sub_row(null_version());
        let after = |before: &NamespaceUsage, growth: Growth| {
            let mut changes = UsageChanges::default();
            (0..3).for_each(|_| changes.record(&shop, growth));
            changes.applied_to(before)
        };
        let before = NamespaceUsage::from([(shop.clone(), USAGE)]);
        let grown = after(&before, Growth::for_row(&id, None, Some(&row)));
        assert_eq!(grown[&shop].bytes, 500 + 3 * u128::from(u64::MAX));
        assert_eq!(after(&grown, Growth::for_row(&id, Some(&row), None)), before);
        // Summing usage reported by other nodes must not overflow either.
        let mut sum = Usage {
            records: u64::MAX,
            bytes: u128::MAX,
            footprint: u128::MAX,
        };
        sum += USAGE;
        assert_eq!(sum.growth_since(USAGE).records, -11);
    }

    #[test]
    fn tenant_usage_sums_its_namespaces() {
        let names = ["acme/shop", "acme/bank", "acme2/shop", "shop"];
        let namespaces = names.map(|name| name.parse::<Namespace>().unwrap());
        let mut changes = UsageChanges::default();
        for namespace in &namespaces {
            changes.record(
                namespace,
                Growth {
                    records: 1,
                    bytes: 7,
                    footprint: 7,
                },
            );
        }
        let found = changes.applied_to(&NamespaceUsage::new());
        let tenant = |name: &str| found[&Namespace::for_tenant(name.parse().unwrap())];
        let twice = Usage {
            records: 2,
            bytes: 14,
            footprint: 14,
        };
        assert_eq!(
            (tenant("acme"), tenant("acme2")),
            (
                twice,
                Usage {
                    records: 1,
                    bytes: 7,
                    footprint: 7
                }
            )
        );
        assert_eq!(found.len(), 6);
    }
}
