//! Removes one tenant's changes from the shared logs, and keeps all other changes (decision 0116).

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use atoll_cluster::metadata::ConsumerCatalog;
use atoll_cluster::state::{GroupTable, PartitionTable, PeerRegions};
use atoll_cluster::tables::iam::SINK_PROGRESS;
use atoll_core::config::SinkConfig;
use atoll_core::format::consumer::ConsumerId;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{LogIndex, PartitionId};
use atoll_core::model::partitions::Redaction;
use atoll_core::model::records::change::Commit;
use atoll_core::model::services::ErasureScope;
use atoll_runtime::env::store::Store;
use atoll_runtime::supervision::Failure;
use atoll_storage::Database;
use atoll_storage::partition::{ReadError, visit_commits};

use crate::maintenance::repair::run_maintenance;
use crate::partition::{Maintenance, PartitionHandle};

/// The readers that must have passed a change before it is redacted, if they would deliver it. Each
/// variant includes the previous variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readers {
    Regions,
    Backups,
    BackupsAndSinks,
    NamedConsumers,
    /// Feeds without a stored position, which may need any change.
    Feeds,
}

/// The changes to redact in one partition.
#[derive(Debug, Clone)]
pub struct RedactionSelection {
    pub partition: PartitionId,
    pub scope: ErasureScope,
    /// Later commits are kept.
    pub through: VersionVector,
    pub readers: Readers,
}

/// Plans redactions, and proposes them in the partitions that this node leads.
pub struct Redactor {
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub consumers: Arc<ConsumerCatalog>,
    /// Indexed by partition ID.
    pub handles: Arc<[PartitionHandle]>,
    pub sinks: Vec<SinkConfig>,
}

impl Redactor {
    /// Returns whether the cluster's feature level allows redactions.
    pub(super) fn is_supported(&self) -> bool {
        self.peers.levels.active() >= FeatureLevel::V3
    }

    /// Redacts a batch of `entries`, and advances the range past the entries with no selected changes
    /// left. Returns `false` if the range is empty, or has to wait for a reader or the leader.
    /// Requires feature level 3.
    pub async fn step(
        self: &Arc<Self>,
        selection: &RedactionSelection,
        entries: &mut Range<LogIndex>,
    ) -> Result<bool, Failure> {
        if entries.start >= entries.end {
            return Ok(false);
        }
        let redactor = Arc::clone(self);
        let planned = selection.clone();
        let range = entries.clone();
        let plan = move |store: &dyn Store| redactor.plan(store, &planned, range);
        let (redactions, next) = self.database.run(plan).await??;
        if !redactions.is_empty() {
            let maintenance = Maintenance::RedactLog(redactions);
            if let Err(reason) = run_maintenance(&self.handles, selection.partition, maintenance).await {
                tracing::debug!(partition = %selection.partition, %reason, "a log redaction will be retried");
                return Ok(false);
            }
        }
        let has_advanced = entries.start < next;
        entries.start = next;
        Ok(has_advanced)
    }

    /// Returns the redactions that are possible now, and the first entry that is left.
    fn plan(
        &self,
        store: &dyn Store,
        selection: &RedactionSelection,
        entries: Range<LogIndex>,
    ) -> Result<(Vec<Redaction>, LogIndex), ReadError> {
        let partition = selection.partition;
        let is_leader = self.groups.leads(partition);
        let watermarks: Vec<VersionVector> =
            self.peers.iter().map(|peer| peer.watermark(partition)).collect();
        let lineage = self.partitions.read(partition, |view| view.lineage.clone());
        let consumers = self.consumers.all()?;
        let mut positions = Vec::new();
        for consumer in consumers.iter() {
            if let Some(position) = consumer.cursor.position.get(usize::from(partition.0)) {
                let mut position = lineage.expand(position);
                position.merge(&tenant_position(store, &consumer.id, selection)?.unwrap_or_default());
                positions.push((&consumer.id, position));
            }
        }
        let mut redactions = Vec::new();
        let next = visit_commits(store, partition, entries, |index, commit| {
            if !selection.through.covers(&commit.change_meta(0).dot) {
                return ControlFlow::Continue(());
            }
            if is_leader
                && watermarks
                    .iter()
                    .any(|applied| applied.get(&commit.origin) < commit.last_seq())
            {
                return ControlFlow::Break(());
            }
            let mut changes = Vec::new();
            for (number, change) in commit.changes.iter().enumerate() {
                if change.is_redacted() || !selection.scope.covers(&change.record) {
                    continue;
                }
                let dot = commit.change_meta(number).dot;
                let is_unread = positions.iter().any(|(id, position)| {
                    !position.covers(&dot) && self.is_awaited(id, selection.readers, commit, number)
                });
                if !is_leader || is_unread || selection.readers == Readers::Feeds {
                    return ControlFlow::Break(());
                }
                changes.push(number);
            }
            if !changes.is_empty() {
                redactions.push(Redaction {
                    index,
                    changes,
                    is_delivered: selection.readers >= Readers::BackupsAndSinks,
                });
            }
            ControlFlow::Continue(())
        })?;
        Ok((redactions, next))
    }

    /// Returns whether a consumer is among `readers` and would deliver a change.
    fn is_awaited(&self, id: &ConsumerId, readers: Readers, commit: &Commit, number: usize) -> bool {
        let namespace = &commit.changes[number].record.namespace;
        match id {
            ConsumerId::Feed(followed, _) => readers >= Readers::NamedConsumers && followed.covers(namespace),
            ConsumerId::Backup(_) => readers >= Readers::Backups,
            ConsumerId::Sink(name, _) => {
                let configs = self.sinks.iter().filter(|sink| sink.name == *name);
                let is_followed = configs
                    .flat_map(|sink| &sink.namespaces)
                    .any(|followed| followed.covers(namespace));
                readers >= Readers::BackupsAndSinks && (is_followed || commit.notifies(number, *name))
            }
        }
    }
}

/// Returns a sink's position for the selected tenant, which no other tenant can hold back.
fn tenant_position(
    store: &dyn Store,
    id: &ConsumerId,
    selection: &RedactionSelection,
) -> Result<Option<VersionVector>, ReadError> {
    let ConsumerId::Sink(name, region) = id else {
        return Ok(None);
    };

    let Some(progress) = SINK_PROGRESS.get(store, &(*name, *region))? else {
        return Ok(None);
    };
    let tenant = selection.scope.namespace.tenant();
    let behind = progress.behind.iter().find(|(other, _)| *other == tenant);
    let cursor = behind.map_or(&progress.read, |(_, cursor)| cursor);
    Ok(cursor.position.get(usize::from(selection.partition.0)).cloned())
}
