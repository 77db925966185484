//! Replicates the head of this node's audit log as an `_iam` record, so that truncation of the
//! log files can be detected.

use std::sync::Arc;
use std::time::Duration;

use atoll_auth::audit::AuditLog;
use atoll_cluster::state::identity::NodeIdentity;
use atoll_coordinator::iam::IamRecords;
use atoll_coordinator::request::replicas::Replicas;
use atoll_core::format::audit_head::{PREFIX, record_of};
use atoll_core::format::keys::names::Listing;
use atoll_core::model::errors::RequestError;
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::limits;
use atoll_core::model::partitions::partition_set::PartitionScope;
use atoll_core::model::partitions::partitioning::SYSTEM_PARTITION;
use atoll_core::model::records::overlay::RowSource as _;
use atoll_core::model::records::record::{RecordId, RecordType};
use atoll_core::model::records::rows::{RegisterRow, Row};
use atoll_replication::partition::reading;
use atoll_runtime::env::clock::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_storage::Database;
use atoll_storage::partition::StoredRows;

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
        let namespace = Namespace::iam();
        let listing = Listing {
            namespace: &namespace,
            record_type: RecordType::Register,
            is_hidden: false,
            prefix: PREFIX,
            after: None,
        };
        let listed = reading::list(
            store,
            &listing,
            limits::LISTING_MAX,
            (self.clock.now(), self.identity.partitions),
            None,
        )?;
        let mut heads = Vec::new();
        for listed in listed.keys {
            let key = Key::new(&listed.key).map_err(|error| RequestError::Internal(error.to_string()))?;
            let record = RecordId::new(namespace.clone(), RecordType::Register, key);
            if let Some(Row::Register(row)) = (StoredRows { store, partition }).row(&record.row())? {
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
        let record = record_of(self.identity.node);
        let row = self.iam.read(record.clone()).await.map_err(external)?;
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
        let payload = line.as_bytes().to_vec().into();
        self.iam.write(record, payload, &row).await.map_err(external)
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
    let contents = row
        .versions()
        .iter()
        .filter_map(|version| version.content.as_ref());
    contents
        .map(|content| String::from_utf8_lossy(&content.payload).into_owned())
        .collect()
}
