//! Replicates the last line of this node's audit log as an `_iam` record, so that truncation of the
//! log files can be detected.

use std::sync::Arc;
use std::time::Duration;

use crate::auth::audit::AuditLog;
use crate::context::errors::RegionError;
use crate::context::views::Answer;
use crate::coordinator::LocalRegion;
use crate::model::ids::{Key, Namespace};
use crate::model::limits;
use crate::model::partition_set::PartitionScope;
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::record::{RecordId, RecordType};
use crate::model::request::Action;
use crate::model::rows::{RegisterRow, Row};
use crate::model::workspace::RowSource as _;
use crate::partition::reading;
use crate::ports::clock::Clock as _;
use crate::storage::partition::StoredRows;
use crate::wire::audit_head::{PREFIX, record_of};
use crate::wire::keys::names::Listing;

const INTERVAL: Duration = Duration::from_millis(limits::AUDIT_HEAD_INTERVAL_MS);

impl LocalRegion {
    /// Returns the last published audit log line of every node, as replicated to this node.
    pub(crate) async fn audit_heads(&self) -> Result<Vec<String>, RegionError> {
        let (context, partition) = (self.context(), SYSTEM_PARTITION);
        // On failure, fall back to the local state.
        let _ = self
            .catch_up_with_region(PartitionScope::Partition(partition))
            .await;
        let (store, namespace) = (context.store.as_ref(), Namespace::iam());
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
    pub(super) async fn tend_audit_head(&self) {
        let Some(log) = &self.context().audit else {
            return;
        };
        let mut told = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let head = log.head().await;
            if head == told {
                continue;
            }
            let Some(line) = &head else { continue };
            let telling = self.tell_audit_head(log, line, told.is_none()).await;
            match telling {
                Ok(()) => told = head,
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
    async fn tell_audit_head(
        &self,
        log: &Arc<AuditLog>,
        line: &str,
        is_first: bool,
    ) -> Result<(), RegionError> {
        let context = self.context();
        let record = record_of(context.identity.node);
        let Answer::Row(Row::Register(row)) = self.ask_iam(Action::Get(record.clone().row())).await? else {
            return Err(RegionError::unexpected());
        };
        let known = if is_first { lines_in(&row) } else { Vec::new() };
        for known in known {
            let reader = Arc::clone(log);
            let looked = context.blocking.run(move || reader.lacks(&known)).await;
            let looked = looked.map_err(|error| RegionError::Internal(error.to_string()))?;
            let lacking = looked.map_err(|error| RegionError::Internal(error.to_string()))?;
            if let Some(sequence) = lacking {
                tracing::error!(
                    sequence,
                    "the audit log is missing lines that were published to other nodes: the disk \
                     was replaced or rolled back, or the log was truncated"
                );
                log.note_lost(context.clock.now(), sequence).await;
            }
        }
        self.write_iam(record, line.as_bytes().to_vec().into(), &row)
            .await
    }
}

/// Returns the lines stored in a head record. There are several if regions wrote the record
/// concurrently.
fn lines_in(row: &RegisterRow) -> Vec<String> {
    let contents = row
        .versions()
        .iter()
        .filter_map(|version| version.content.as_ref());
    contents
        .map(|content| String::from_utf8_lossy(&content.payload).into_owned())
        .collect()
}
