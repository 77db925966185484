//! Replicates the head of this node's audit log as an `_iam` record, so that truncation of the
//! log files can be detected.

use std::sync::Arc;
use std::time::Duration;

use atoll_auth::audit::AuditLog;
use atoll_cluster::state::NodeIdentity;
use atoll_cluster::tables::iam::AUDIT_HEADS;
use atoll_coordinator::IamRecords;
use atoll_coordinator::request::Replicas;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_storage::Database;

const PUBLISH_INTERVAL: Duration = Duration::from_millis(limits::AUDIT_HEAD_INTERVAL_MS);

/// Publishes this node's audit log head and lists the heads of all nodes.
pub struct AuditHeadPublisher {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub replicas: Arc<Replicas>,
    pub iam: Arc<IamRecords>,
}

impl AuditHeadPublisher {
    /// Returns the last published audit log head of every node, as replicated to this node.
    pub async fn list(&self) -> Result<Vec<String>, RequestError> {
        let partition = SYSTEM_PARTITION;
        // On failure, fall back to the local state.
        let _ = self
            .replicas
            .catch_up_with_region(PartitionScope::Partition(partition))
            .await;
        let store = self.database.store.as_ref();
        let mut heads = Vec::new();
        for record in AUDIT_HEADS.records(store, "")?.iter().take(limits::LISTING_MAX) {
            if let Some(row) = record.row(store)? {
                heads.extend(lines_in(&row));
            }
        }
        Ok(heads)
    }

    /// Starts the worker that publishes the head of `log`.
    pub fn start(self: Arc<Self>, log: Arc<AuditLog>, supervisor: &Supervisor) {
        let create = move || Publisher {
            heads: Arc::clone(&self),
            log: Arc::clone(&log),
            published: None,
        };
        supervisor.spawn_worker(Spec::new("audit-head"), Schedule::every(PUBLISH_INTERVAL), create);
    }

    /// Publishes `line` as this node's audit log head.
    ///
    /// On the first call after startup (`is_first`), also checks that the log still contains the
    /// previously published head, because the files may have changed while the node was down.
    async fn publish(&self, log: &Arc<AuditLog>, line: &str, is_first: bool) -> Result<(), Failure> {
        let record = AUDIT_HEADS.record(&self.identity.node);
        let row = self.iam.read(record.id()).await.map_err(external)?;
        let published = if is_first { lines_in(&row) } else { Vec::new() };
        for published in published {
            let reader = Arc::clone(log);
            let find = move || reader.find_missing_head(&published);
            let missing = self.database.blocking.run(find).await??;
            if let Some(sequence) = missing {
                tracing::error!(
                    sequence,
                    "the audit log is missing lines that were published to other nodes: the disk \
                     was replaced or rolled back, or the log was truncated"
                );
                log.record_lost(self.clock.now(), sequence).await;
            }
        }
        self.iam
            .compare_and_set(&record, &line.to_owned(), &row)
            .await
            .map_err(external)
    }
}

/// Publishes the audit log head once a minute if it has changed.
struct Publisher {
    heads: Arc<AuditHeadPublisher>,
    log: Arc<AuditLog>,
    published: Option<String>,
}

impl Worker for Publisher {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let head = self.log.head().await;
        if let Some(line) = &head
            && head != self.published
        {
            let is_first = self.published.is_none();
            self.heads.publish(&self.log, line, is_first).await?;
            self.published = head;
        }
        Ok(Next::Scheduled)
    }
}

/// Returns the audit log lines stored in a node's audit head record. There is more than one line
/// only if the record was written concurrently in several regions.
fn lines_in(row: &RegisterRow) -> Vec<String> {
    let lines = AUDIT_HEADS.siblings(row).expect("lossy decoding cannot fail");
    lines.into_iter().map(|(line, _)| line).collect()
}
