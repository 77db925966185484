//! What clients and operators ask, and what they are told: the vocabulary between the protocols, the coordinators of all nodes and the
//! partitions.

mod write;

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::access::{Principal, Resource};
use crate::model::bucket::ObjectQuery;
use crate::model::idempotency::Idempotency;
use crate::model::ids::{Key, Namespace, NodeId, PartitionCount, RegionId};
use crate::model::limits;
use crate::model::namespace::NamespaceChange;
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::placement::{SYSTEM_PARTITION, partition_of};
use crate::model::policy::{Asked, Permission, RequestContext};
use crate::model::record::{RecordId, RecordType, RowId};
use crate::model::session::{Consistency, SessionToken};
use crate::model::trace::TraceContext;

pub use crate::model::rows::Operation;
pub use write::{Applied, BatchRefusal, Precondition, Transaction, WriteEffect, WriteRefusal, WriteRequest};

/// What somebody wants of a region, in any protocol. Another node that is to answer gets it as it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The namespace; the store's own for what is about none.
    pub namespace: Namespace,
    /// What to do.
    pub action: Action,
    /// What it may rely on; none leaves it to the namespace.
    pub consistency: Option<Consistency>,
    /// What the client has seen.
    pub session: SessionToken,
    /// A region that has what the session has seen may answer instead.
    pub may_answer_elsewhere: bool,
    /// The region that alone has the records, such as those of an upload; none where each has them. It is not sent: who is asked answers.
    #[serde(skip)]
    pub region: Option<RegionId>,
    /// How old what is read may be; none for any age.
    pub staleness_max: Option<Duration>,
    /// How long the client waits.
    pub timeout: Duration,
    /// Who has passed it on.
    pub origin: Origin,
    /// The span that follows it, if one does.
    pub trace: Option<TraceContext>,
    /// A region that has trouble refuses it first.
    pub is_low_priority: bool,
    /// Who wants it.
    pub principal: Principal,
    /// What policies can look at; none where their key has none, and nobody asks one of a bucket.
    pub context: Option<Box<RequestContext>>,
}

impl Request {
    /// A request that waits for nothing that clients have seen.
    pub fn new(namespace: Namespace, action: Action) -> Self {
        Self {
            namespace,
            action,
            consistency: Some(Consistency::Eventual),
            session: SessionToken::default(),
            may_answer_elsewhere: false,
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

    /// The same so much later: less time is left.
    pub fn after(&self, waited: Duration) -> Self {
        let mut later = self.clone();
        later.timeout = self.timeout.saturating_sub(waited);
        if let Action::Write(transaction) = &mut later.action {
            transaction.postpone(waited);
        }
        later
    }

    /// Whether it writes records.
    pub fn is_write(&self) -> bool {
        matches!(self.action, Action::Write(_))
    }

    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(self.action, Action::Get(_) | Action::Read(_))
    }

    /// Whether it is about records, of which a client may have seen more than is here; not about what operators ask.
    pub fn is_of_records(&self) -> bool {
        match &self.action {
            Action::Write(_) | Action::Get(_) => true,
            Action::Read(query) => {
                matches!(
                    query,
                    Query::Parts(..) | Query::Keys { .. } | Query::Objects(_) | Query::Barrier { .. }
                )
            }
            Action::Configure(..) => false,
        }
    }

    /// What whoever asks must be allowed, by role and by policy: of a write for each of its records.
    pub fn needs(&self) -> impl Iterator<Item = Asked<'_>> {
        let read = match &self.action {
            Action::Write(_) => None,
            Action::Configure(..) => {
                let permission = self.as_asked(Permission::ConfigureNamespace);
                Some(Asked::of(permission, &self.namespace, None))
            }
            Action::Get(RowId { record, .. }) | Action::Read(Query::Parts(record, _)) => {
                let key = record.key.as_str();
                Some(Asked::of(Permission::GetRecord, &record.namespace, Some(key)))
            }
            Action::Read(Query::Keys {
                namespace, prefix, ..
            }) => Some(Asked::of(
                Permission::ListRecords,
                namespace,
                Some(prefix.as_str()),
            )),
            Action::Read(
                Query::Configuration(namespace)
                | Query::Namespaces(Some(namespace))
                | Query::Barrier { namespace, .. },
            ) => {
                let permission = self.as_asked(Permission::GetNamespace);
                Some(Asked::of(permission, namespace, None))
            }
            Action::Read(Query::Objects(query)) => {
                let (permission, key) = match query.key() {
                    Some(key) => (Permission::GetObject, Some(key.as_str())),
                    None => (Permission::ListBucket, None),
                };
                Some(Asked::of(self.as_asked(permission), query.bucket(), key))
            }
            // All of them: whoever has asked shows his client those that it may look at.
            Action::Read(Query::Namespaces(None)) => Some(Asked {
                permission: Permission::GetNamespace,
                resource: Resource::Tenant,
                key: None,
            }),
            Action::Read(Query::Conflicts { .. } | Query::Digests) => Some(Asked {
                permission: Permission::GetCluster,
                resource: Resource::Cluster,
                key: None,
            }),
        };
        let writes = match &self.action {
            Action::Write(transaction) => transaction.writes.as_slice(),
            _ => &[],
        };
        let writes = writes.iter().map(move |write| {
            let permission = write.permission();
            let permission = match permission.is_of_s3() {
                true => self.as_asked(permission),
                false => permission,
            };
            Asked::of(permission, &write.namespace, Some(write.key.as_str()))
        });
        read.into_iter().chain(writes)
    }

    /// What S3 was asked for says more exactly what it is. It may not take less of a role: another node can say anything.
    fn as_asked(&self, own: Permission) -> Permission {
        let asked = self.context.as_ref().and_then(|context| context.permission);
        asked.filter(|asked| asked.role() >= own.role()).unwrap_or(own)
    }

    /// Returns the namespace and key that select the partition, if the request has a single one.
    #[must_use]
    pub fn partition_key(&self) -> Option<(&Namespace, &Key)> {
        match &self.action {
            Action::Write(transaction) => {
                let first = transaction.writes.first()?;
                Some((&first.namespace, &first.key))
            }
            Action::Get(RowId { record, .. }) | Action::Read(Query::Parts(record, _)) => {
                Some((&record.namespace, &record.key))
            }
            Action::Read(Query::Objects(query)) => Some((query.bucket(), query.key()?)),
            Action::Read(Query::Barrier { namespace, key }) => Some((namespace, key.as_ref()?)),
            Action::Configure(..)
            | Action::Read(
                Query::Configuration(_)
                | Query::Keys { .. }
                | Query::Namespaces(_)
                | Query::Conflicts { .. }
                | Query::Digests,
            ) => None,
        }
    }

    /// Returns the partitions that the request touches, out of `count`.
    #[must_use]
    pub fn scope(&self, count: PartitionCount) -> PartitionScope {
        if let Action::Configure(..) | Action::Read(Query::Configuration(_)) = self.action {
            return PartitionScope::Partition(SYSTEM_PARTITION);
        }
        match self.partition_key() {
            Some((namespace, key)) => PartitionScope::Partition(partition_of(namespace, key, count)),
            None => self
                .origin
                .part
                .map_or(PartitionScope::All, PartitionScope::These),
        }
    }
}

/// What a request does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Makes writes, all or none.
    Write(Transaction),
    /// Reads a register, a counter, a flag, a member of a set or a field of a map.
    Get(RowId),
    /// Reads something else.
    Read(Query),
    /// Changes how the namespace is configured; with an idempotency key where the client may send it again.
    Configure(NamespaceChange, Option<Idempotency>),
}

/// What is read, besides single rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The members of a set or the fields of a map.
    Parts(RecordId, PageRequest),
    /// The keys of one type.
    Keys {
        /// The namespace.
        namespace: Namespace,
        /// The type.
        record_type: RecordType,
        /// Only keys that begin with this.
        prefix: String,
        /// Which of them.
        page: PageRequest,
    },
    /// How a namespace is configured.
    Configuration(Namespace),
    /// Which namespaces there are, and how much they take; only this one, if one is named.
    Namespaces(Option<Namespace>),
    /// The conflict ledger.
    Conflicts {
        /// Only of this namespace, or of all that it stands for.
        namespace: Option<Namespace>,
        /// Only from this key on, as it is stored.
        from: Bytes,
        /// At most so many entries.
        limit: usize,
    },
    /// The digests of partitions, and what they cover.
    Digests,
    /// Objects of a bucket.
    Objects(ObjectQuery),
    /// Reads no data, but waits like any other read and returns a session token.
    Barrier {
        /// Namespace of `key`.
        namespace: Namespace,
        /// Selects one partition. `None` selects all partitions.
        key: Option<Key>,
    },
}

/// Which part of a listing is asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRequest {
    /// Only what comes after this, in byte order.
    pub after: Option<String>,
    /// At most so many entries.
    pub limit: usize,
}

/// Where a request that was passed on comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Origin {
    /// The region that has passed it on to this one: it goes to no other region.
    pub region: Option<RegionId>,
    /// The node of this region that has passed it on to this one: it goes to no other node.
    pub node: Option<NodeId>,
    /// Of a listing: only what is in these partitions.
    pub part: Option<PartitionSet>,
}
