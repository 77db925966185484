//! Repeats the erasures that a restored disk snapshot has undone (decision 0101).
//!
//! A node stores a local marker for each erasure that it completes. Restoring a snapshot removes
//! the later markers, but replication brings the receipts back. A receipt without a marker therefore
//! means that the node's files may contain the erased values again.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::Conditions;
use atoll_cluster::state::NodeIdentity;
use atoll_cluster::tables::iam::{ERASURE_RECEIPTS, PENDING_ERASURES};
use atoll_coordinator::cluster::rollback_survey::RollbackSurvey;
use atoll_core::format::keys::meta;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::limits;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::services::{ErasureId, ErasurePart, ErasureScope, Stage};
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};
use atoll_runtime::supervision::{Activity, Failure, Next, Throttle, Worker, external};
use atoll_storage::partition::{ReadError, is_synced, read_state};
use tokio::time::Instant;

use crate::redaction::jobs::ErasureService;

/// Number of pending erasures at which repeats wait, so that clients can still start erasures.
const PENDING_MAX: usize = limits::TENANT_ERASURES_PENDING_MAX / 2;
/// Limits the scans to about 1% of the time, because receipts accumulate permanently.
const SCAN_THROTTLE: Throttle = Throttle::new(100).at_most(Duration::from_secs(60));

/// Enables the detection of rollbacks. Must run before the node receives any changes.
///
/// A data directory has no markers for the erasures that precede its creation or that Atoll 1.0
/// completed. The first start after the initial resync adds those markers. A new directory needs no
/// detection until then, because restoring a snapshot involves a restart.
pub fn track_rollbacks(store: &dyn Store, identity: &NodeIdentity) -> Result<(), ReadError> {
    if is_tracking(store)? || !is_synced(store, SYSTEM_PARTITION)? {
        return Ok(());
    }
    let mut is_empty = true;
    for partition in identity.partitions.ids() {
        is_empty &= read_state(store, partition)?.vector.is_empty();
    }
    if is_empty {
        return Ok(());
    }
    let mut parts: Vec<(ErasureId, ErasurePart)> = PENDING_ERASURES.all(store)?;
    parts.retain(|(_, part)| {
        matches!(part, ErasurePart::Node(node, progress) if *node == identity.node && progress.stage == Stage::Compacted)
    });
    parts.extend(ERASURE_RECEIPTS.all(store)?);
    let mut set = markers(parts.iter().map(|(id, _)| *id));
    set.put(Family::Meta, &meta::erasure_tracking(), &[]);
    Ok(store.write(&[set], Durability::Synced)?)
}

fn is_tracking(store: &dyn Store) -> Result<bool, ReadError> {
    Ok(store.get(Family::Meta, &meta::erasure_tracking())?.is_some())
}

/// Returns the writes which record that this node does not have to repeat `erasures`.
pub(super) fn markers(erasures: impl IntoIterator<Item = ErasureId>) -> WriteSet {
    let mut set = WriteSet::new();
    set.mark_essential();
    for id in erasures {
        set.put(Family::Meta, &meta::erasure_marker(id), &[]);
    }
    set
}

/// Returns the completed erasures that have no marker.
fn undone_erasures(store: &dyn Store) -> Result<Vec<(ErasureId, ErasureScope)>, ReadError> {
    let mut undone = Vec::new();
    for (id, part) in ERASURE_RECEIPTS.all(store)? {
        if let ErasurePart::Receipt(receipt) = part
            && store.get(Family::Meta, &meta::erasure_marker(id))?.is_none()
        {
            undone.push((id, receipt.job.scope));
        }
    }
    Ok(undone)
}

/// Starts a repeat for each receipt that has no marker on this node.
#[derive(Clone)]
pub(crate) struct Repeater {
    pub(crate) erasures: Arc<ErasureService>,
    pub(crate) survey: Arc<RollbackSurvey>,
    pub(crate) conditions: Arc<Conditions>,
    /// The version vector of the system partition when every receipt last had a marker.
    pub(crate) checked: VersionVector,
}

impl Repeater {
    /// Returns the pause before the next check.
    async fn check(&mut self) -> Result<Duration, Failure> {
        let records = &self.erasures.records;
        let applied = self
            .survey
            .partitions
            .read(SYSTEM_PARTITION, |view| view.vector.clone());
        let is_readable = self.erasures.groups.holds(SYSTEM_PARTITION);
        if applied == self.checked || !is_readable || !is_tracking(records.database.store.as_ref())? {
            return Ok(Duration::ZERO);
        }
        let started = Instant::now();
        let undone = records.database.run(undone_erasures).await??;
        let pause = SCAN_THROTTLE.delay(started);
        self.report(undone.len());
        if undone.is_empty() {
            self.checked = applied;
        } else if records.is_active() && records.peers.levels.active() >= FeatureLevel::V3 {
            // Atoll 1.0 would also remove the conflict log entries of later writes.
            Box::pin(self.repeat(undone)).await?;
        }
        Ok(pause)
    }

    async fn repeat(&self, undone: Vec<(ErasureId, ErasureScope)>) -> Result<(), Failure> {
        let records = &self.erasures.records;
        // A repeat deletes no rows, so its barriers must cover the original deletes.
        self.survey.wait_for_changes(|_| true).await?;
        for (id, scope) in undone {
            let pending = records.pending()?.erasures;
            if pending.len() >= PENDING_MAX {
                break;
            }
            // Another restored node of this region may have started the repeat.
            let shared = pending.iter().find(|erasure| {
                let job = &erasure.job;
                job.is_repeat()
                    && job.scope == scope
                    && job.origin == records.identity.region
                    && erasure.barriers().is_none()
            });
            let repeat = match shared {
                Some(erasure) => erasure.id,
                None => self.erasures.repeat(scope).await?,
            };
            tracing::warn!(
                node = %records.identity.node, erasure = %id, %repeat,
                "repeating an erasure, because this data directory was restored from an earlier snapshot"
            );
            records.commit_locally(markers([id])).await?;
        }
        Ok(())
    }

    fn report(&self, undone: usize) {
        let condition = (undone > 0).then(|| Condition {
            subject: Subject::Disks,
            severity: Severity::Notice,
            summary: format!("a restored disk snapshot has undone {undone} of the completed erasures"),
            remedy: "Atoll repeats the erasures once all nodes and regions are reachable and any upgrade \
                     is finalized. `atoll erase list` shows the progress."
                .to_owned(),
        });
        self.conditions.set("erasure/repeat", condition);
    }
}

impl Worker for Repeater {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let pause = self.check().await.map_err(external)?;
        Ok(Next::After(pause.max(super::POLL_INTERVAL)))
    }
}
