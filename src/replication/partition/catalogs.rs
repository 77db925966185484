//! Connects partitions to the node's catalogs, which are derived from rows and restrict writes.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::{CatalogLoader, EngineScope, Quotas};
use atoll_cluster::tables::iam::PENDING_ERASURES;
use atoll_core::model::RequestError;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{Namespace, PartitionCount, PartitionId};
use atoll_core::model::namespaces::usage::{NamespaceUsage, Quota, allowance};
use atoll_core::model::records::RecordId;
use atoll_core::model::request::{Operation, Transaction, WriteRequest};
use atoll_core::model::services::PendingErasure;
use atoll_runtime::env::store::Store;
use atoll_storage::partition::{EntryBuilder, EntryError, ReadError, outcome_bytes};

use crate::partition::message::PendingWrite;

/// Keeps cached system records and usage current, and enforces quotas on client writes.
pub struct Catalogs {
    pub(crate) loader: Arc<CatalogLoader>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub scope: EngineScope,
    pub quotas: Arc<Quotas>,
    pub(crate) partition_count: PartitionCount,
}

impl Catalogs {
    /// Replaces the system records and usage of a partition that was loaded from the store.
    pub(super) fn on_loaded(&self, partition: PartitionId, usage: NamespaceUsage) -> Result<(), ReadError> {
        self.loader.refresh_partition(partition)?;
        let names: Vec<Namespace> = usage.keys().cloned().collect();
        self.quotas.usage.replace(partition, usage);
        self.on_rows_changed(&names);
        Ok(())
    }

    /// Updates the system records and usage that a written entry changed.
    pub(super) fn on_written(&self, partition: PartitionId, records: &[RecordId], usage: NamespaceUsage) {
        self.loader.refresh(records);
        let names: Vec<Namespace> = usage.keys().cloned().collect();
        self.quotas.usage.update(partition, usage);
        self.on_rows_changed(&names);
    }

    /// Must follow the update of the usage, which the worker that deletes dropped rows reads.
    fn on_rows_changed(&self, names: &[Namespace]) {
        for stored in names {
            self.namespaces.on_rows_changed(stored);
        }
    }

    /// Checks that a transaction belongs to this engine and that its bucket settings are current.
    pub(super) fn check_transaction(&self, transaction: &Transaction) -> Result<(), RequestError> {
        self.scope.check_transaction(&self.namespaces, transaction)?;
        if self.namespaces.is_superseded(transaction) {
            return Err(RequestError::BucketChanged);
        }
        Ok(())
    }

    /// Rejects a TTL change while an erasure is deleting the record. The change would carry the
    /// erased value past the erasure's cutoff. `applied` is the partition's version vector.
    pub(super) fn check_erasures(
        &self,
        store: &dyn Store,
        (partition, applied): (PartitionId, &VersionVector),
        transaction: &Transaction,
    ) -> Result<(), RequestError> {
        let renewals = transaction
            .writes
            .iter()
            .filter(|write| matches!(write.operation, Operation::Expire(..)));
        let records: Vec<RecordId> = renewals.map(WriteRequest::record).collect();
        if records.is_empty() {
            return Ok(());
        }
        let parts = PENDING_ERASURES.all(store)?;
        let (erasures, _) = PendingErasure::assemble(parts, self.partition_count);
        for erasure in erasures {
            let deletion = erasure.deletion(partition);
            let is_deleted = deletion.is_final && applied.covers_all(&deletion.through);
            if !is_deleted && records.iter().any(|record| erasure.job.scope.covers(record)) {
                return Err(RequestError::unavailable(
                    "the record is being erased, so its TTL was not changed: try again when the erasure \
                     has deleted the values, or write the value with a new TTL",
                ));
            }
        }
        Ok(())
    }

    /// Prevents client writes from growing namespaces that have reached a quota. Remote commits are
    /// exempt, because all regions must converge.
    pub(super) fn enforce_quotas(&self, builder: &mut EntryBuilder<'_>, writes: &[PendingWrite]) {
        for write in writes.iter().filter_map(|write| write.transaction.writes.first()) {
            let exceeded = self.quotas.exhausted(&write.namespace);
            if !exceeded.is_empty() {
                builder.reject_growth(write.namespace.clone(), exceeded);
            }
            // The entry size limit bounds how much ordinary records can add to usage. It does not
            // bound object data stored in chunks, so track those quotas within the entry.
            if write.operation.record_type().has_chunks() {
                for (holder, bytes) in self.namespaces.byte_quotas(&write.namespace) {
                    let usage = self.quotas.stored_in_region(&holder);
                    let quota = Quota {
                        records: None,
                        bytes: Some(bytes),
                    };
                    builder.track_quota(holder, usage, quota);
                }
            }
        }
    }

    /// Rejects new idempotency keys for a namespace if its idempotency records on this node have
    /// used up the space that the byte quota allows for them.
    pub(super) fn limit_outcomes(
        &self,
        store: &dyn Store,
        partition: PartitionId,
        builder: &mut EntryBuilder<'_>,
        writes: &[PendingWrite],
    ) -> Result<(), EntryError> {
        let keyed = writes
            .iter()
            .filter_map(|write| write.transaction.idempotency.as_ref());
        let namespaces: BTreeSet<_> = keyed.map(|keyed| &keyed.scope.namespace).collect();
        let partitions = self.partition_count;
        for namespace in namespaces {
            for (holder, quota_bytes) in self.namespaces.byte_quotas(namespace) {
                let bytes_max = allowance(quota_bytes);
                // A partition may always use an equal share of the allowance. Below half of it, the
                // totals of the other partitions need not be read.
                if outcome_bytes(store, partition, &holder)? < bytes_max / 2 / u64::from(partitions.get()) {
                    continue;
                }
                let tallies = partitions
                    .ids()
                    .map(|partition| outcome_bytes(store, partition, &holder));
                let used = tallies.sum::<Result<u64, _>>()?;
                builder.limit_outcomes(namespace.clone(), used, bytes_max);
            }
        }
        Ok(())
    }
}
