//! Replicates the last line of this node's audit log as an `_iam` record, so that truncation of the
//! log files can be detected.

use std::sync::Arc;
use std::time::Duration;

use crate::auth::audit::AuditLog;
use crate::coordinator::LocalRegion;
use crate::model::errors::RegionError;
use crate::model::ids::{Key, Namespace};
use crate::model::limits;
use crate::model::partition_set::PartitionScope;
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::record::{RecordId, RecordType};
use crate::model::request::Action;
use crate::model::results::QueryResult;
use crate::model::rows::{RegisterRow, Row};
use crate::model::workspace::RowSource as _;
use crate::partition::reading;
use crate::ports::clock::Clock as _;
use crate::storage::partition::StoredRows;
use crate::wire::audit_head::{PREFIX, record_of};
use crate::wire::keys::names::Listing;

const PUBLISH_INTERVAL: Duration = Duration::from_millis(limits::AUDIT_HEAD_INTERVAL_MS);

impl LocalRegion {
    /// Returns the last published audit log line of every node, as replicated to this node.
    pub(crate) async fn audit_heads(&self) -> Result<Vec<String>, RegionError> {
        let (context, partition) = (self.context(), SYSTEM_PARTITION);
        // On failure, fall back to the local state.
        let _ = self
            .catch_up_with_region(PartitionScope::Partition(partition))
            .await;
        let (store, namespace) = (context.database.store.as_ref(), Namespace::iam());
        let listing = Listing {
            namespace: &namespace,
            record_type: RecordType::Register,
            is_hidden: false,
            prefix: PREFIX,
            after: None,
        };
        let listed = reading::list(store, &listing, limits::LISTING_MAX, context.clock.now(), None)?;
        let mut heads = Vec::new();
        for listed in listed.keys {
            let key = Key::new(&listed.key).map_err(|error| RegionError::Internal(error.to_string()))?;
            let record = RecordId::new(namespace.clone(), RecordType::Register, key);
            if let Some(Row::Register(row)) = (StoredRows { store, partition }).row(&record.row())? {
                heads.extend(lines_in(&row));
            }
        }
        Ok(heads)
    }

    /// Background loop that publishes the last audit log line once a minute if it has changed.
    pub(super) async fn run_audit_head_publisher(&self) {
        let Some(log) = &self.context().audit else {
            return;
        };
        let mut published = None;
        loop {
            tokio::time::sleep(PUBLISH_INTERVAL).await;
            let head = log.head().await;
            if head == published {
                continue;
            }
            let Some(line) = &head else { continue };
            let result = self.publish_audit_head(log, line, published.is_none()).await;
            match result {
                Ok(()) => published = head,
                Err(error) => {
                    tracing::warn!(%error, "failed to publish the audit log head to other nodes; retrying in one minute");
                }
            }
        }
    }

    /// Publishes `line` as this node's audit log head.
    ///
    /// On the first call after startup (`is_first`), also checks that the log still contains the
    /// previously published head, because the files may have changed while the node was down.
    async fn publish_audit_head(
        &self,
        log: &Arc<AuditLog>,
        line: &str,
        is_first: bool,
    ) -> Result<(), RegionError> {
        let context = self.context();
        let record = record_of(context.identity.node);
        let QueryResult::Row(Row::Register(row)) =
            self.execute_iam(Action::Get(record.clone().row())).await?
        else {
            return Err(RegionError::unexpected());
        };
        let published = if is_first { lines_in(&row) } else { Vec::new() };
        for published in published {
            let reader = Arc::clone(log);
            let result = context
                .database
                .blocking
                .run(move || reader.find_missing_head(&published))
                .await;
            let result = result.map_err(|error| RegionError::Internal(error.to_string()))?;
            let missing = result.map_err(|error| RegionError::Internal(error.to_string()))?;
            if let Some(sequence) = missing {
                tracing::error!(
                    sequence,
                    "the audit log is missing lines that were published to other nodes: the disk \
                     was replaced or rolled back, or the log was truncated"
                );
                log.record_lost(context.clock.now(), sequence).await;
            }
        }
        self.write_iam(record, line.as_bytes().to_vec().into(), &row)
            .await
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
