//! The `_iam` namespace, which stores access keys, audit log heads and the state of cluster-wide
//! jobs and consumers.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::tables::SystemRecord;
use atoll_cluster::tables::iam::CONSUMERS;
use atoll_core::format::consumer::{ConsumerId, ConsumerRecord};
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::Namespace;
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::request::{Action, BatchRejection, Request, WriteRequest};
use atoll_core::model::services::Cursor;
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::ClusterClock;

use crate::request::Executor;
use crate::system_transaction::SystemTransaction;

const DEFAULT_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// Reads `_iam` records from the local quorum, and commits the writes that system tables build.
///
/// Bypasses admission limits. Admins must be able to manage access keys under overload, for example
/// to revoke a stolen key that is causing the load.
pub struct IamRecords {
    pub clock: Arc<ClusterClock>,
    pub executor: Arc<Executor>,
}

impl IamRecords {
    pub fn of(executor: &Arc<Executor>) -> Self {
        Self {
            clock: Arc::clone(&executor.clock),
            executor: Arc::clone(executor),
        }
    }

    /// Reads all versions of a record that the region has committed.
    pub async fn read(&self, record: &RecordId) -> Result<RegisterRow, RequestError> {
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            ..Request::new(Namespace::iam(), Action::Get(record.clone().row()))
        };
        Box::pin(self.executor.execute_unlimited(request))
            .await?
            .into_register()
    }

    /// Commits one write. A rejection is reported as a conflict.
    pub fn write(&self, write: WriteRequest) -> impl Future<Output = Result<(), RequestError>> {
        self.write_all(vec![write])
    }

    /// Commits writes atomically. A rejection is reported as a conflict.
    pub async fn write_all(&self, writes: Vec<WriteRequest>) -> Result<(), RequestError> {
        let outcome = self.try_write_all(writes, DEFAULT_TIMEOUT).await?;
        outcome.map_err(|rejected| RequestError::Conflict(rejected.to_string()))
    }

    /// Commits writes atomically, and returns a rejection as the inner error.
    pub async fn try_write_all(
        &self,
        writes: Vec<WriteRequest>,
        timeout: Duration,
    ) -> Result<Result<(), BatchRejection>, RequestError> {
        let admission = self.executor.admitter.admit_unlimited()?;
        let subrequests = self.executor.subrequests(&admission);
        Box::pin(transaction(writes, timeout).commit(subrequests)).await
    }

    /// Stores `value`, provided that the record's row still matches `expected`. A concurrent write
    /// in another region is kept as a sibling and also takes effect.
    pub async fn compare_and_set<V: Sync>(
        &self,
        record: &SystemRecord<V>,
        value: &V,
        expected: &RegisterRow,
    ) -> Result<(), RequestError> {
        let writes = vec![record.replace_if_unchanged(value, expected, self.clock.expiry_time())];
        let subject = format!("key {}", record.id().key);
        let admission = self.executor.admitter.admit_unlimited()?;
        let subrequests = self.executor.subrequests(&admission);
        Box::pin(transaction(writes, DEFAULT_TIMEOUT).commit_conditional(&subject, subrequests)).await
    }

    /// Stores the cursor of a durable consumer, creating the consumer if necessary.
    pub async fn store_consumer(
        &self,
        id: ConsumerId,
        cursor: Cursor,
        updated_at: WallTime,
    ) -> Result<(), RequestError> {
        let consumer = ConsumerRecord {
            id,
            cursor,
            updated_at,
        };
        self.write(CONSUMERS.put(&consumer.id, &consumer)).await
    }
}

fn transaction(writes: Vec<WriteRequest>, timeout: Duration) -> SystemTransaction {
    SystemTransaction {
        namespace: Namespace::iam(),
        writes,
        idempotency: None,
        timeout,
    }
}
