//! Change events, and the positions and cursors of log consumers (decision 0073).

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::cluster::placement::PlacementId;
use crate::model::ids::{Namespace, PartitionId, SubKey};
use crate::model::objects::object::{ObjectValue, is_version};
use crate::model::records::change::{ChangeMeta, Content, Delta};
use crate::model::records::rows::{LosingVersion, Row, TtlDelta};
use crate::model::records::{BoundedDelta, RecordId, RecordType, RowId, Version};
use crate::model::results::ObjectView;
use crate::model::time::{Hlc, WallTime};

/// Number of entries that a `BTreeMap` allocates per node.
const BTREE_NODE_CAPACITY: usize = 11;
/// Number of entries in a half-full `BTreeMap` node.
const BTREE_NODE_FILL: usize = 6;

/// The changes that a consumer has read, as one version vector per partition. A position is valid
/// on every node of every region.
pub type Position = Vec<VersionVector>;

/// Estimates the memory of a position. Vectors are B-trees, whose nodes have room for 11 entries
/// and are about half full.
#[must_use]
pub fn position_bytes(position: &[VersionVector]) -> usize {
    let nodes: usize = position
        .iter()
        .map(|vector| 1 + vector.len() / BTREE_NODE_FILL)
        .sum();
    size_of_val(position) + nodes * BTREE_NODE_CAPACITY * size_of::<Dot>()
}

/// The state from which a consumer resumes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Cursor {
    pub position: Position,
    /// Generation of the namespace that the consumer follows.
    pub generation: Hlc,
    /// Time at which the consumer started. A later repair of rows invalidates the cursor.
    pub started_at: WallTime,
    /// The first partition that the initial snapshot has not completed, if any.
    pub snapshot_from: Option<PartitionId>,
    /// Changes that the consumer received in another region, and that `position` does not cover
    /// yet. If these changes are lost, the consumer holds data that the cluster does not.
    pub unconfirmed: Vec<(PartitionId, Dot)>,
}

/// An effect of a change that its delta does not reveal. Recorded when the change is applied, so it
/// can differ between regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Resolution {
    /// The change overruled a concurrent change.
    Won,
    /// A concurrent change overruled the change.
    Lost,
    /// The change and a concurrent change both remain in effect.
    Merged,
    /// A purge removed a value that had expired, or was dropped or erased, or a drop or the
    /// recreation of a collection removed a TTL.
    Purged,
}

impl Resolution {
    /// Classifies a change other than a purge, given the resulting row and the versions that lost.
    /// Returns `None` if the change met no concurrent change.
    #[must_use]
    pub(crate) fn of_conflict(
        change: &ChangeMeta<'_>,
        after: Option<&Row>,
        lost: &[LosingVersion],
    ) -> Option<Self> {
        let dots = after.map(Row::dots).unwrap_or_default();
        if lost.is_empty() && dots.iter().all(|dot| *dot == change.dot) {
            None
        } else if !dots.contains(&change.dot) || lost.iter().any(|lost| lost.version == change.version()) {
            Some(Self::Lost)
        } else if lost.is_empty() {
            Some(Self::Merged)
        } else {
            Some(Self::Won)
        }
    }
}

/// The contents of a row as clients observe them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Value {
    /// One version, or several siblings with the newest first.
    Register(Vec<(Version, Content)>),
    Counter {
        value: i128,
        expires_at: Option<WallTime>,
    },
    Member {
        expires_at: Option<WallTime>,
    },
    /// A map field, or a sorted set member with its score.
    Field {
        json: Bytes,
        expires_at: Option<WallTime>,
    },
    Flag {
        enabled: bool,
        expires_at: Option<WallTime>,
    },
    Object(ObjectView),
    Bounded {
        value: i128,
        floor: i64,
    },
    /// The TTL of a whole set, map or sorted set.
    CollectionTtl {
        expires_at: WallTime,
    },
}

/// The effect of a change without conflicts on its row's [`Value`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Clients observe no difference.
    Invisible,
    /// The row has this value afterward, or no value.
    Replaces(Option<Value>),
    /// The new value also depends on earlier changes.
    Updates,
}

impl Effect {
    /// Returns the effect of a delta that was written with `version`.
    #[must_use]
    pub fn of(delta: &Delta, version: Version) -> Self {
        let expires_at = delta.expires_at();
        let object = |part: &SubKey, value: &ObjectValue, written| {
            let version = Arc::clone(value.version()?);
            let id = part.clone();
            let tags = version.tags.clone();
            let acl = None;
            Some(Value::Object(ObjectView {
                id,
                written,
                version,
                tags,
                acl,
            }))
        };
        Self::Replaces(match delta {
            Delta::Register { content, .. } => content
                .clone()
                .map(|content| Value::Register(vec![(version, content)])),
            Delta::MemberAdd { .. } | Delta::MemberAddUntil { .. } => Some(Value::Member { expires_at }),
            Delta::FieldPut { value, .. } | Delta::FieldPutUntil { value, .. } => Some(Value::Field {
                json: value.clone(),
                expires_at,
            }),
            &Delta::FlagPut { enabled } | &Delta::FlagPutUntil { enabled, .. } => {
                Some(Value::Flag { enabled, expires_at })
            }
            Delta::MemberRemove { .. } | Delta::FieldRemove { .. } | Delta::FlagRemove => None,
            Delta::ObjectPut { part, value } if is_version(part) => object(part, value, version),
            Delta::ObjectRestore { part, hlc, value } => {
                object(part, value, Version { hlc: *hlc, ..version })
            }
            Delta::ObjectRemove { part } if is_version(part) => None,
            Delta::Field(delta) if delta.is_purge() => return Self::Invisible,
            Delta::Field(delta) if delta.is_assignment() => delta.value.clone().map(|json| Value::Field {
                json,
                expires_at: delta.expires_at,
            }),
            Delta::CollectionTtl(_, delta)
                if !matches!(**delta, TtlDelta::Set { .. } | TtlDelta::Restart { .. }) =>
            {
                return Self::Invisible;
            }
            Delta::ObjectPut { .. }
            | Delta::CounterTotals { .. }
            | Delta::CounterFloors { .. }
            | Delta::Counter(_)
            | Delta::RegisterRenewal(_)
            | Delta::Field(_)
            | Delta::CollectionTtl(..) => return Self::Updates,
            Delta::Bounded(delta) => match **delta {
                BoundedDelta::Update { added: 0, .. } => return Self::Invisible,
                _ => return Self::Updates,
            },
            // The parts of a dropped set or map are reported when they are purged.
            Delta::Drop(_)
            | Delta::Purge(_)
            | Delta::CounterFold(_)
            | Delta::ObjectRemove { .. }
            | Delta::UploadPut { .. }
            | Delta::UploadRemove { .. } => return Self::Invisible,
        })
    }
}

/// Identifies a change in every region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::derive::Display)]
#[display("{partition}:{dot}")]
pub struct ChangeId {
    pub partition: PartitionId,
    pub dot: Dot,
    pub hlc: Hlc,
}

impl ChangeId {
    /// Returns the ID by which receivers discard duplicates. It includes the placement, because
    /// each engine has its own sequence numbers.
    #[must_use]
    pub fn event_id(self, placement: Option<PlacementId>) -> String {
        placement.map_or_else(|| self.to_string(), |placement| format!("{placement}:{self}"))
    }
}

/// The value that a row has after a change, or in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub row: RowId,
    /// `None` if the row was deleted.
    pub value: Option<Value>,
    /// `None` in a snapshot.
    pub change: Option<ChangeId>,
    pub resolution: Option<Resolution>,
}

impl Event {
    /// Returns the approximate size of the event in memory.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let part = self.row.sub_key.as_ref().map_or(0, |part| part.as_str().len());
        let value = match &self.value {
            Some(Value::Register(versions)) => {
                versions.iter().map(|(_, content)| content.payload.len()).sum()
            }
            Some(Value::Field { json, .. }) => json.len(),
            Some(Value::Object(object)) => object.version.size_bytes(),
            _ => 0,
        };
        size_of::<Self>() + self.row.record.key.as_str().len() + part + value
    }
}

/// Selects records of one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selector {
    /// The stored name, which includes the generation.
    pub namespace: Namespace,
    pub prefix: String,
    /// `None` selects every type.
    pub record_type: Option<RecordType>,
}

impl Selector {
    #[must_use]
    pub fn matches(&self, record: &RecordId) -> bool {
        record.namespace == self.namespace
            && record.key.as_str().starts_with(&self.prefix)
            && self.record_type.is_none_or(|wanted| wanted == record.record_type)
    }
}
