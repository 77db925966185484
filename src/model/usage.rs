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
use crate::model::record::RowId;
use crate::model::rows::Row;

/// Storage used by a namespace in a set of partitions or in a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Number of listed records, plus objects hidden by a delete marker.
    pub records: u64,
    /// Size of the client data. Objects from other regions can claim any size, so this is wide
    /// enough never to saturate, and deleting them restores the exact previous total.
    pub bytes: u128,
    /// [`Self::bytes`] plus tombstones, delete markers, metadata, tags and a fixed charge per row.
    pub footprint: u128,
}

/// Usage by namespace, with an additional entry for each tenant's total. Omits the system namespace
/// and namespaces with zero usage.
pub type NamespaceUsage = BTreeMap<Namespace, Usage>;

impl Usage {
    /// Applies `growth`, saturating at zero. A row that was corrupted on disk can be larger when
    /// removed than it was when added.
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

    /// Returns the part of the footprint that is not client data.
    #[must_use]
    pub fn overhead_bytes(self) -> u128 {
        self.footprint.saturating_sub(self.bytes)
    }

    /// Returns the limit for [`Self::overhead_bytes`]: the allowance plus the unused part of the
    /// quota.
    fn overhead_bytes_max(self, quota_bytes: u64) -> u128 {
        u128::from(allowance(quota_bytes)) + u128::from(quota_bytes).saturating_sub(self.bytes)
    }
}

impl AddAssign for Usage {
    /// Saturates, because other nodes can report arbitrary values.
    fn add_assign(&mut self, more: Self) {
        self.records = self.records.saturating_add(more.records);
        self.bytes = self.bytes.saturating_add(more.bytes);
        self.footprint = self.footprint.saturating_add(more.footprint);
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
    /// Returns the growth from replacing the row `before` with `after`.
    #[must_use]
    pub fn of_row(id: &RowId, before: Option<&Row>, after: Option<&Row>) -> Self {
        let size = |row: Option<&Row>| i128::from(row.map_or(0, |row| row.size_bytes(id)));
        let footprint = |row: Option<&Row>| i128::from(row.map_or(0, |row| row.footprint_bytes(id)));
        Self {
            records: 0,
            bytes: size(after) - size(before),
            footprint: footprint(after) - footprint(before),
        }
    }

    /// Returns the growth from a record entering or leaving the listing index.
    #[must_use]
    pub fn of_record(was_listed: bool, is_listed: bool) -> Self {
        Self {
            records: i64::from(is_listed) - i64::from(was_listed),
            ..Self::default()
        }
    }
}

impl AddAssign for Growth {
    fn add_assign(&mut self, more: Self) {
        self.records += more.records;
        self.bytes += more.bytes;
        self.footprint += more.footprint;
    }
}

/// Per-namespace growth caused by one entry.
#[derive(Debug, Default)]
pub struct UsageChanges(BTreeMap<Namespace, Growth>);

impl UsageChanges {
    pub fn note(&mut self, namespace: &Namespace, growth: Growth) {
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
    /// Returns the highest utilization among records, bytes and overhead, where 1.0 is the limit.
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

/// Returns the room that a byte quota grants to each kind of bookkeeping: row overhead, idempotency
/// records and conflict log entries.
#[must_use]
pub fn allowance(quota_bytes: u64) -> u64 {
    quota_bytes.saturating_add(limits::ALLOWANCE_BYTES_MIN)
}

/// Thresholds for the total size of one owner's chunks on a node, referenced or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkBudget {
    /// Above this size, unreferenced chunks are collected without waiting for the grace period.
    pub collect_above: u64,
    /// An upload waits if it would take the total above this size.
    pub wait_above: u64,
    /// Above this size, the node rejects chunks even of uploads that another node has admitted.
    pub reject_above: u64,
}

impl ChunkBudget {
    /// Returns a budget with room for all live data and for one upload that replaces all of it.
    #[must_use]
    pub fn new(usage: Usage, quota_bytes: u64) -> Self {
        // Usage can exceed the quota, for example after the quota was lowered.
        let live = u64::try_from(usage.bytes).unwrap_or(u64::MAX).max(quota_bytes);
        let spare = live.saturating_add(live.saturating_mul(3).min(limits::CHUNK_SLACK_BYTES_MAX));
        let room = spare.saturating_add(limits::CHUNK_HEADROOM_BYTES);
        Self {
            collect_above: live.saturating_add(spare / 2),
            wait_above: live.saturating_add(room),
            reject_above: live.saturating_add(room.saturating_mul(2)),
        }
    }
}

/// Reason that a namespace may not grow.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UsedUp {
    /// The namespace or its tenant has reached its quota.
    #[error("{}", described(*.is_of_tenant, *.usage, *.quota))]
    Quota {
        is_of_tenant: bool,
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

fn described(is_of_tenant: bool, usage: Usage, quota: Quota) -> String {
    let of = |used: u128, allowed: Option<u64>, what: &str| Some(format!("{used} of {} {what}", allowed?));
    let both = [
        of(usage.records.into(), quota.records, "records"),
        of(usage.bytes, quota.bytes, "bytes"),
    ];
    let both = both.into_iter().flatten().collect::<Vec<_>>().join(", ");
    let (who, admin) = match is_of_tenant {
        true => ("the tenant", "a cluster admin"),
        false => ("the namespace", "an admin"),
    };
    let overhead = usage.overhead_bytes();
    let overhead_max = quota.bytes.map(|bytes| usage.overhead_bytes_max(bytes));
    let overhead = overhead_max
        .filter(|max| overhead >= *max)
        .map_or_else(String::new, |max| {
            format!(", and {overhead} of {max} bytes for tombstones, delete markers and metadata")
        });
    // Clients cannot delete tombstones.
    let alternative = if usage.has_data() {
        ", or delete unneeded data"
    } else {
        ""
    };
    format!(
        "{who} has used up its quota in this region ({both}{overhead}): nothing was changed; \
         have {admin} raise the quota with `atoll namespace set`{alternative}"
    )
}

impl UsedUp {
    /// Checks the quota of a namespace or whole tenant. Returns `None` if no limit has been
    /// reached.
    #[must_use]
    pub fn new(namespace: &Namespace, usage: Usage, quota: Quota) -> Option<Self> {
        let used_up = Self::Quota {
            is_of_tenant: namespace.is_whole_tenant(),
            usage,
            quota,
        };
        let any = Growth {
            records: 1,
            bytes: 1,
            footprint: 1,
        };
        used_up.forbids(any).then_some(used_up)
    }

    /// Returns whether a write with this growth must be rejected. Writes that do not increase usage
    /// are always allowed.
    #[must_use]
    pub fn forbids(&self, growth: Growth) -> bool {
        let Self::Quota { usage, quota, .. } = self else {
            return growth.records > 0 || growth.footprint > 0;
        };
        // Usage exactly at the limit already forbids growth.
        let is_used_up =
            |used: u128, allowed: Option<u64>| allowed.is_some_and(|allowed| used >= u128::from(allowed));
        (growth.records > 0 && is_used_up(usage.records.into(), quota.records))
            || (growth.bytes > 0 && is_used_up(usage.bytes, quota.bytes))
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
    use crate::model::change::Stamped;
    use crate::model::hlc::Hlc;
    use crate::model::ids::{Incarnation, Key, ReplicaId};
    use crate::model::object::{ObjectValue, ObjectVersion, null_version};
    use crate::model::record::{RecordId, RecordType};
    use crate::model::rows::FieldRow;
    use crate::model::vector::{Dot, VersionVector};

    const USAGE: Usage = Usage {
        records: 10,
        bytes: 500,
        footprint: 500,
    };

    fn used_up(records: Option<u64>, bytes: Option<u64>) -> Option<UsedUp> {
        UsedUp::new(&"shop".parse().unwrap(), USAGE, Quota { records, bytes })
    }

    #[test]
    fn a_quota_that_is_used_up_forbids_only_what_adds_to_it() {
        assert_eq!(used_up(None, None), None);
        assert_eq!(used_up(Some(11), Some(501)), None);
        let growth = |records, bytes| Growth {
            records,
            bytes,
            footprint: bytes,
        };
        let of_records = used_up(Some(10), Some(501)).unwrap();
        assert!(of_records.forbids(growth(1, 0)) && !of_records.forbids(growth(0, 9)));
        let of_bytes = used_up(None, Some(400)).unwrap();
        assert!(of_bytes.forbids(growth(-1, 1)) && !of_bytes.forbids(growth(1, 0)));
        let text = of_bytes.to_string();
        assert!(text.contains("(500 of 400 bytes)"), "{text}");
        let text = of_records.to_string();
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
        assert!(described(true, USAGE, quota).contains("delete unneeded"));
        assert!(!described(true, tombstones, quota).contains("delete unneeded"));
    }

    #[test]
    fn the_ratio_is_that_of_what_is_nearer_to_its_end() {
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
    fn changes_name_those_namespaces_that_take_another_amount() {
        let [shop, bank]: [Namespace; 2] = ["shop", "bank"].map(|name| name.parse().unwrap());
        let growth = |records, bytes| Growth {
            records,
            bytes,
            footprint: bytes,
        };
        let before = NamespaceUsage::from([(shop.clone(), USAGE)]);
        let mut changes = UsageChanges::default();
        changes.note(&shop, growth(0, 3));
        changes.note(&shop, growth(0, -3));
        changes.note(&bank, growth(1, 7));
        changes.note(&Namespace::system(), growth(1, 7));
        let usage = Usage {
            records: 1,
            bytes: 7,
            footprint: 7,
        };
        assert_eq!(changes.applied_to(&before), [(bank, usage)].into());
        let mut changes = UsageChanges::default();
        changes.note(&shop, growth(-10, -501));
        assert_eq!(changes.applied_to(&before), [(shop, Usage::default())].into());
    }

    #[test]
    fn sizes_that_another_region_has_made_up_go_with_their_rows() {
        let shop: Namespace = "shop".parse().unwrap();
        let object = ObjectValue::Version(Arc::new(ObjectVersion {
            size: u64::MAX,
            ..ObjectVersion::default()
        }));
        let (mut row, deps) = (FieldRow::default(), VersionVector::new());
        for region in ["eu", "us"] {
            let replica = ReplicaId {
                region: region.parse().unwrap(),
                incarnation: Incarnation::FIRST,
            };
            let stamped = Stamped {
                dot: Dot { replica, seq: 1 },
                hlc: Hlc(1),
                deps: &deps,
            };
            row.put(&object, &stamped);
        }
        let (row, key) = (Row::Object(row), Key::new("k").unwrap());
        let id = RecordId::new(shop.clone(), RecordType::Object, key).sub_row(null_version());
        let after = |before: &NamespaceUsage, growth: Growth| {
            let mut changes = UsageChanges::default();
            (0..3).for_each(|_| changes.note(&shop, growth));
            changes.applied_to(before)
        };
        let before = NamespaceUsage::from([(shop.clone(), USAGE)]);
        let grown = after(&before, Growth::of_row(&id, None, Some(&row)));
        assert_eq!(grown[&shop].bytes, 500 + 3 * u128::from(u64::MAX));
        assert_eq!(after(&grown, Growth::of_row(&id, Some(&row), None)), before);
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
    fn a_tenant_takes_what_its_namespaces_take() {
        let names = ["acme/shop", "acme/bank", "acme2/shop", "shop"];
        let namespaces = names.map(|name| name.parse::<Namespace>().unwrap());
        let mut changes = UsageChanges::default();
        for namespace in &namespaces {
            changes.note(
                namespace,
                Growth {
                    records: 1,
                    bytes: 7,
                    footprint: 7,
                },
            );
        }
        let found = changes.applied_to(&NamespaceUsage::new());
        let tenant = |name: &str| found[&Namespace::all_of(name.parse().unwrap())];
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
