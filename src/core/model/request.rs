//! Client and operator requests and their results. These types are shared by the protocol front
//! ends, the coordinators and the partitions.

mod ranges;
mod write;

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::causality::{Consistency, Frontier, SessionToken};
use crate::model::cluster::FeatureLevel;
use crate::model::ids::{Key, Namespace, NodeId, PartitionCount, RegionId, SubKey, Tenant};
use crate::model::limits;
use crate::model::namespaces::NamespaceChange;
use crate::model::objects::bucket::ObjectQuery;
use crate::model::partitions::{PartitionScope, PartitionSet, SYSTEM_PARTITION, are_colocated, partition_of};
use crate::model::records::idempotency::Idempotency;
use crate::model::records::{BoundedOperation, RecordId, RecordType, RowId};
use crate::model::security::policy::{AccessRequest, Permission, RequestContext};
use crate::model::security::{Principal, Resource};
use crate::model::trace::TraceContext;

pub use crate::model::records::rows::Operation;
pub use ranges::{NameRange, Order, RecordListing, ScoreCursor, ScoreRange, Selection};
pub use write::{
    Applied, BatchRejection, Precondition, Transaction, WriteEffect, WriteRejection, WriteRequest,
};

/// A protocol-independent request to a region. The same type is used to forward it to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Target namespace, or the system namespace if the request does not target one.
    pub namespace: Namespace,
    pub action: Action,
    /// Consistency level. `None` uses the namespace's default.
    pub consistency: Option<Consistency>,
    /// Changes that the client has already observed.
    pub session: SessionToken,
    /// Whether the request may be forwarded to a region that has caught up with the session.
    pub may_serve_remotely: bool,
    /// The region that must serve the request because no other region stores its records, such as
    /// the records of a multipart upload. `None` for replicated records. Not serialized, because a
    /// forwarded request is served by the region that receives it.
    #[serde(skip)]
    pub region: Option<RegionId>,
    /// Maximum staleness of a read. `None` means unbounded.
    pub staleness_max: Option<Duration>,
    pub timeout: Duration,
    /// The region and node that forwarded the request, if any.
    pub origin: Origin,
    /// Trace context, if the request is traced.
    pub trace: Option<TraceContext>,
    /// Whether this request is among the first to be rejected by load shedding when the region is
    /// degraded.
    pub is_low_priority: bool,
    /// Identity of the caller.
    pub principal: Principal,
    /// Attributes for policy evaluation. `None` if the access key has no policy and no bucket
    /// policy is evaluated.
    pub context: Option<Box<RequestContext>>,
}

impl Request {
    /// Creates an internal request with eventual consistency and an empty session token.
    pub fn new(namespace: Namespace, action: Action) -> Self {
        Self {
            namespace,
            action,
            consistency: Some(Consistency::Eventual),
            session: SessionToken::default(),
            may_serve_remotely: false,
            region: None,
            staleness_max: None,
            timeout: Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT),
            origin: Origin::default(),
            trace: None,
            is_low_priority: false,
            principal: Principal::Store,
            context: None,
        }
    }

    /// Returns a copy of the request adjusted for time spent waiting. Subtracts `waited` from the
    /// timeout and adds it to the expiration times of written values.
    pub fn after(&self, waited: Duration) -> Self {
        let mut later = self.clone();
        later.timeout = self.timeout.saturating_sub(waited);
        if let Action::Write(transaction) = &mut later.action {
            transaction.postpone(waited);
        }
        later
    }

    /// Returns whether the request writes records.
    pub fn is_write(&self) -> bool {
        matches!(self.action, Action::Write(_))
    }

    /// Returns whether the request only pins an idempotency key in the local region.
    #[must_use]
    pub fn is_pin(&self) -> bool {
        matches!(&self.action, Action::Write(write)
            if write.idempotency.as_ref().is_some_and(|keyed| keyed.pin_to.is_some()))
    }

    /// Returns whether the request is a write that a forwarding node must apply before it responds.
    /// That node needs system records for its configuration, and object rows to protect its chunks
    /// from garbage collection.
    pub fn needs_local_apply(&self) -> bool {
        let Action::Write(transaction) = &self.action else {
            return false;
        };
        transaction
            .writes
            .iter()
            .any(|write| write.namespace.is_system() || write.operation.record_type().has_chunks())
    }

    /// Returns whether the request is a write for which [`Transaction::moves_rights`] holds.
    pub fn moves_rights(&self) -> bool {
        matches!(&self.action, Action::Write(transaction) if transaction.moves_rights())
    }

    /// Returns whether one of the request's writes creates a bounded counter.
    pub fn creates_bounded_counter(&self) -> bool {
        let Action::Write(transaction) = &self.action else {
            return false;
        };
        let mut operations = transaction.bounded_operations();
        operations.any(|(_, operation)| matches!(operation, BoundedOperation::Create { .. }))
    }

    /// Returns the region whose frozen rights the request reclaims, if any.
    pub fn reclaimed_region(&self) -> Option<RegionId> {
        let Action::Write(transaction) = &self.action else {
            return None;
        };
        match transaction.bounded_operations().next()? {
            (_, BoundedOperation::Reclaim { region, .. }) => Some(region),
            _ => None,
        }
    }

    /// Returns the [`Transaction::frontier`] of a write.
    pub fn frontier(&self) -> Option<&Frontier> {
        match &self.action {
            Action::Write(transaction) => transaction.frontier(),
            _ => None,
        }
    }

    /// Returns whether the request is read-only.
    pub fn is_read(&self) -> bool {
        matches!(self.action, Action::Get(_) | Action::Read(_))
    }

    /// Returns whether the request reads or writes records. For such a request, the client's
    /// session token may include changes that this region has not applied yet. Returns `false` for
    /// administrative requests.
    pub fn accesses_records(&self) -> bool {
        match &self.action {
            Action::Write(_) | Action::Get(_) => true,
            Action::Read(query) => {
                matches!(
                    query,
                    Query::Parts(..)
                        | Query::Keys { .. }
                        | Query::Objects(_)
                        | Query::Barrier { .. }
                        | Query::Collection(..)
                        | Query::Records(_)
                        | Query::Rows(..)
                )
            }
            Action::Configure(..) => false,
        }
    }

    /// Returns whether the token of this read can overstate the changes that it observes in a
    /// partition, because the token also covers other partitions or earlier requests.
    #[must_use]
    pub fn needs_footprint(&self) -> bool {
        self.is_read()
            && (self.accesses_records() || matches!(self.action, Action::Read(Query::Namespaces(_))))
            && !matches!(self.action, Action::Read(Query::Barrier { .. }))
            && (!self.session.is_empty() || self.partition_key().is_none())
    }

    /// Returns the permissions that the caller's role and policies must grant. A write requires one
    /// per record.
    pub fn required_permissions(&self) -> impl Iterator<Item = AccessRequest<'_>> {
        let read = match &self.action {
            Action::Write(_) | Action::Read(Query::Rows(..)) => None,
            Action::Configure(change, _) => {
                let permission = if change.is_drop {
                    Permission::DropNamespace
                } else {
                    self.effective_permission(Permission::ConfigureNamespace)
                };
                Some(AccessRequest::for_namespace(permission, &self.namespace, None))
            }
            Action::Get(RowId { record, .. })
            | Action::Read(Query::Parts(record, _) | Query::Collection(record, _)) => {
                let permission = Permission::GetRecord;
                let key = Some(record.key.as_str());
                Some(AccessRequest::for_namespace(permission, &record.namespace, key))
            }
            Action::Read(Query::Keys {
                namespace, prefix, ..
            }) => Some(AccessRequest::for_namespace(
                Permission::ListRecords,
                namespace,
                Some(prefix.as_str()),
            )),
            // The API also requires `GetRecord` for each value that it returns.
            Action::Read(Query::Records(listing)) => Some(AccessRequest::for_namespace(
                Permission::ListRecords,
                &listing.namespace,
                Some(listing.prefix.as_str()),
            )),
            Action::Read(
                Query::Configuration(namespace)
                | Query::Namespaces(Some(namespace))
                | Query::Barrier { namespace, .. },
            ) => {
                let permission = self.effective_permission(Permission::GetNamespace);
                Some(AccessRequest::for_namespace(permission, namespace, None))
            }
            Action::Read(Query::Objects(query)) => {
                let (permission, key) = match query.key() {
                    Some(key) => (Permission::GetObject, Some(key.as_str())),
                    None => (Permission::ListBucket, None),
                };
                let permission = self.effective_permission(permission);
                Some(AccessRequest::for_namespace(permission, query.bucket(), key))
            }
            // Lists all namespaces. The caller filters the result to the namespaces that its client
            // may access.
            Action::Read(Query::Namespaces(None) | Query::Summaries(_)) => Some(AccessRequest {
                permission: Permission::GetNamespace,
                resource: Resource::Tenant,
                key: None,
            }),
            Action::Read(Query::Conflicts { .. } | Query::Digests) => Some(AccessRequest {
                permission: Permission::GetCluster,
                resource: Resource::Cluster,
                key: None,
            }),
        };
        let writes = match &self.action {
            Action::Write(transaction) => transaction.record_writes(),
            _ => &[],
        };
        let writes = writes.iter().map(move |write| {
            let permission = write.permission();
            let permission = if permission.is_s3() {
                self.effective_permission(permission)
            } else {
                permission
            };
            AccessRequest::for_namespace(permission, &write.namespace, Some(write.key.as_str()))
        });
        let rows = match &self.action {
            Action::Read(Query::Rows(namespace, rows)) => Some((namespace, rows)),
            _ => None,
        };
        let reads = rows.into_iter().flat_map(|(namespace, rows)| {
            let keys = rows.iter().map(|row| Some(row.key.as_str()));
            keys.map(move |key| AccessRequest::for_namespace(Permission::GetRecord, namespace, key))
        });
        read.into_iter().chain(reads).chain(writes)
    }

    /// Returns the specific S3 permission named in the request context, or `base` if there is none.
    /// A permission that requires a lower role than `base` is ignored, because the context may come
    /// from another node and is not trusted.
    fn effective_permission(&self, base: Permission) -> Permission {
        let requested = self.context.as_ref().and_then(|context| context.permission);
        requested
            .filter(|requested| requested.role() >= base.role())
            .unwrap_or(base)
    }

    /// Returns the namespace and key that determine the request's partition, or `None` if the
    /// request is not routed by a key.
    #[must_use]
    pub fn partition_key(&self) -> Option<(&Namespace, &Key)> {
        match &self.action {
            Action::Write(transaction) => {
                let first = transaction.writes.first()?;
                Some((&first.namespace, &first.key))
            }
            Action::Get(RowId { record, .. })
            | Action::Read(Query::Parts(record, _) | Query::Collection(record, _)) => {
                Some((&record.namespace, &record.key))
            }
            Action::Read(Query::Rows(namespace, rows)) => {
                let first = &rows.first()?.key;
                let is_one_group = rows.iter().all(|row| are_colocated(first, &row.key));
                is_one_group.then_some((namespace, first))
            }
            Action::Read(Query::Objects(query)) => Some((query.bucket(), query.key()?)),
            Action::Read(Query::Barrier { namespace, key }) => Some((namespace, key.as_ref()?)),
            Action::Configure(..)
            | Action::Read(
                Query::Configuration(_)
                | Query::Keys { .. }
                | Query::Records(_)
                | Query::Namespaces(_)
                | Query::Summaries(_)
                | Query::Conflicts { .. }
                | Query::Digests,
            ) => None,
        }
    }

    /// Returns the partitions that the request accesses. `count` is the total number of partitions.
    #[must_use]
    pub fn scope(&self, count: PartitionCount) -> PartitionScope {
        if let Action::Configure(..) | Action::Read(Query::Configuration(_) | Query::Summaries(_)) =
            self.action
        {
            return PartitionScope::Partition(SYSTEM_PARTITION);
        }
        match self.partition_key() {
            Some((namespace, key)) => PartitionScope::Partition(partition_of(namespace, key, count)),
            None => {
                let partitions = self.origin.partitions.or_else(|| self.partitions_of_rows(count));
                partitions.map_or(PartitionScope::All, PartitionScope::Subset)
            }
        }
    }

    fn partitions_of_rows(&self, count: PartitionCount) -> Option<PartitionSet> {
        let Action::Read(Query::Rows(namespace, rows)) = &self.action else {
            return None;
        };
        Some(
            rows.iter()
                .map(|row| partition_of(namespace, &row.key, count))
                .collect(),
        )
    }

    /// Returns the feature level that must be active before a client may submit the request.
    #[must_use]
    pub fn required_level(&self) -> FeatureLevel {
        let is_new_type = |record_type| record_type == RecordType::SortedSet;
        match &self.action {
            Action::Write(transaction) => {
                let levels = transaction
                    .writes
                    .iter()
                    .map(|write| write.operation.required_level());
                levels.max().unwrap_or(FeatureLevel::OLDEST)
            }
            Action::Get(row) if is_new_type(row.record.record_type) => FeatureLevel::V3,
            Action::Read(Query::Keys { record_type, .. }) if is_new_type(*record_type) => FeatureLevel::V3,
            Action::Read(Query::Collection(..) | Query::Records(_) | Query::Rows(..)) => FeatureLevel::V3,
            _ => FeatureLevel::OLDEST,
        }
    }
}

/// The operation that a request performs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Applies writes atomically.
    Write(Transaction),
    /// Reads a register, a counter, a flag, a member of a set or a field of a map.
    Get(RowId),
    /// Runs a query other than a single-row read.
    Read(Query),
    /// Changes the namespace's configuration. The idempotency key makes retries safe.
    Configure(NamespaceChange, Option<Idempotency>),
}

/// A read other than a single-row lookup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The members of a set or the fields of a map.
    Parts(RecordId, PageRequest),
    /// The keys of one record type.
    Keys {
        namespace: Namespace,
        record_type: RecordType,
        /// Restricts the listing to keys with this prefix.
        prefix: String,
        page: PageRequest,
    },
    /// The configuration of a namespace.
    Configuration(Namespace),
    /// All namespaces, or only the given namespace, with their storage usage.
    Namespaces(Option<Namespace>),
    /// The conflict log.
    Conflicts {
        /// Restricts the listing to this namespace. A name that denotes a whole tenant selects all
        /// of that tenant's namespaces.
        namespace: Option<Namespace>,
        /// Storage key at which the listing starts, inclusive.
        from: Bytes,
        /// Whether to list the entries before `from` in reverse order. The returned keys are then
        /// bitwise inverted, so that the pages of several nodes still merge in ascending order.
        is_newest_first: bool,
        /// Maximum number of entries to return.
        limit: usize,
    },
    /// Partition digests and the version vectors they cover.
    Digests,
    /// Objects of a bucket.
    Objects(ObjectQuery),
    /// A read barrier. Waits for the same consistency guarantees as any other read, then returns a
    /// session token without reading data.
    Barrier {
        /// Namespace of `key`.
        namespace: Namespace,
        /// A key whose partition the barrier applies to. If `None`, the barrier applies to all
        /// partitions.
        key: Option<Key>,
    },
    /// The settings that listings show, for one tenant's namespaces or for all namespaces.
    Summaries(Option<Tenant>),
    /// A part of a set, map or sorted set. Supersedes [`Self::Parts`]. This and the following
    /// variants require feature level 3.
    Collection(RecordId, Box<Selection>),
    /// Records of one type. Supersedes [`Self::Keys`].
    Records(Box<RecordListing>),
    /// Rows of one namespace in any partitions. The rows of each partition are read atomically.
    Rows(Namespace, Vec<RowName>),
}

/// Identifies a row within a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowName {
    pub record_type: RecordType,
    pub key: Key,
    /// The member or field, which exactly the collections need.
    pub part: Option<SubKey>,
}

impl RowName {
    #[must_use]
    pub fn in_namespace(&self, namespace: &Namespace) -> RowId {
        RowId {
            record: RecordId::new(namespace.clone(), self.record_type, self.key.clone()),
            sub_key: self.part.clone(),
        }
    }
}

impl Query {
    /// Returns the namespace whose rows or usage the query reads, if there is exactly one.
    pub fn data_namespace_mut(&mut self) -> Option<&mut Namespace> {
        match self {
            Self::Records(listing) => Some(&mut listing.namespace),
            Self::Parts(RecordId { namespace, .. }, _)
            | Self::Collection(RecordId { namespace, .. }, _)
            | Self::Rows(namespace, _)
            | Self::Keys { namespace, .. }
            | Self::Namespaces(Some(namespace)) => Some(namespace),
            Self::Objects(ObjectQuery::Version { bucket, .. } | ObjectQuery::Upload { bucket, .. }) => {
                Some(bucket)
            }
            Self::Objects(ObjectQuery::Listing(listing)) => Some(&mut listing.bucket),
            Self::Objects(ObjectQuery::Search(search)) => Some(&mut search.bucket),
            Self::Configuration(_)
            | Self::Namespaces(None)
            | Self::Summaries(_)
            | Self::Conflicts { .. }
            | Self::Digests
            | Self::Barrier { .. } => None,
        }
    }
}

/// Pagination parameters of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRequest {
    /// Exclusive start position, in byte order.
    pub after: Option<String>,
    /// Maximum number of entries to return.
    pub limit: usize,
}

/// Source of a forwarded request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Origin {
    /// Region that forwarded the request. If set, the request is not forwarded to another region.
    pub region: Option<RegionId>,
    /// Node in this region that forwarded the request. If set, the request is not forwarded to
    /// another node.
    pub node: Option<NodeId>,
    /// Restricts a listing to these partitions.
    pub partitions: Option<PartitionSet>,
}

impl Origin {
    /// Returns whether no other node or region has forwarded the request.
    #[must_use]
    pub fn is_client(&self) -> bool {
        self.region.is_none() && self.node.is_none()
    }
}
