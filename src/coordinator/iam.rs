//! The `_iam` namespace, which stores access keys, audit log heads and the state of cluster-wide
//! jobs and consumers.

use std::sync::Arc;

use atoll_cluster::metadata::iam_values;
use atoll_core::format::consumer::{ConsumerId, ConsumerRecord};
use atoll_core::model::causality::session::Consistency;
use atoll_core::model::errors::RequestError;
use atoll_core::model::ids::Namespace;
use atoll_core::model::records::change::Content;
use atoll_core::model::records::record::RecordId;
use atoll_core::model::records::rows::{RegisterRow, RegisterVersion};
use atoll_core::model::request::{
    Action, Operation, Precondition, Request, Transaction, WriteRejection, WriteRequest,
};
use atoll_core::model::results::QueryResult;
use atoll_core::model::services::feed::Cursor;
use atoll_core::model::time::hlc::WallTime;
use atoll_runtime::env::clock::{Clock as _, ClusterClock};
use bytes::Bytes;

use crate::request::executor::Executor;

/// Reads and conditionally writes `_iam` registers. All writes to the namespace use this type.
pub struct IamRecords {
    pub clock: Arc<ClusterClock>,
    pub executor: Arc<Executor>,
}

impl IamRecords {
    pub async fn read(&self, record: RecordId) -> Result<RegisterRow, RequestError> {
        self.execute(Action::Get(record.row())).await?.into_register()
    }

    /// Writes an `_iam` record, provided that its row still matches `expected`.
    pub async fn write(
        &self,
        record: RecordId,
        payload: Bytes,
        expected: &RegisterRow,
    ) -> Result<(), RequestError> {
        let content = Content {
            content_type: "application/octet-stream".to_owned(),
            payload,
            expires_at: None,
        };
        // A concurrent write in another region is kept as a sibling and also takes effect.
        let context = Some(expected.versions().iter().map(RegisterVersion::version).collect());
        let precondition = match expected.entity_tag(self.clock.now()) {
            Some(tag) => Precondition::Matches(vec![tag]),
            None => Precondition::Absent,
        };
        let name = record.key.clone();
        let operation = Operation::PutRegister { content, context };
        let write = WriteRequest::new(record.namespace, record.key, precondition, operation);
        let written = self
            .execute(Action::Write(Transaction::single(write)))
            .await?
            .into_written()?;
        match written.outcome.map_err(|rejected| rejected.rejection) {
            Ok(_) => Ok(()),
            Err(WriteRejection::PreconditionFailed { .. }) => Err(RequestError::Conflict(format!(
                "key {name} was modified concurrently: nothing was changed; try again"
            ))),
            Err(rejection) => Err(RequestError::Internal(rejection.to_string())),
        }
    }

    /// Replaces the versions in `observed`, or deletes them if `payload` is `None`. Versions that
    /// were written in the meantime remain as siblings.
    pub async fn replace(
        &self,
        record: RecordId,
        payload: Option<Bytes>,
        observed: &RegisterRow,
    ) -> Result<(), RequestError> {
        let context = Some(observed.versions().iter().map(RegisterVersion::version).collect());
        let operation = match payload {
            Some(payload) => {
                let content = Content {
                    content_type: "application/octet-stream".to_owned(),
                    payload,
                    expires_at: None,
                };
                Operation::PutRegister { content, context }
            }
            None => Operation::DeleteRegister { context },
        };
        let write = WriteRequest::new(record.namespace, record.key, Precondition::None, operation);
        self.write_all(vec![write]).await
    }

    /// Stores the cursor of a durable consumer, creating the consumer if necessary.
    pub async fn store_consumer(
        &self,
        id: ConsumerId,
        cursor: Cursor,
        updated_at: WallTime,
    ) -> Result<(), RequestError> {
        self.write_all(vec![iam_values::put(
            &id.key(),
            &ConsumerRecord {
                id,
                cursor,
                updated_at,
            },
        )])
        .await
    }

    /// Applies writes to `_iam` records atomically.
    pub async fn write_all(&self, writes: Vec<WriteRequest>) -> Result<(), RequestError> {
        let transaction = Transaction {
            writes,
            idempotency: None,
            bucket: None,
        };
        let written = self.execute(Action::Write(transaction)).await?.into_written()?;
        let outcome = written.outcome.map(drop);
        outcome.map_err(|rejected| RequestError::Conflict(rejected.to_string()))
    }

    /// Executes an action on the `_iam` namespace, bypassing admission limits. Admins must be able
    /// to manage access keys under overload, for example to revoke a stolen key that is causing the
    /// load.
    async fn execute(&self, action: Action) -> Result<QueryResult, RequestError> {
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            ..Request::new(Namespace::iam(), action)
        };
        Box::pin(self.executor.execute_unlimited(request)).await
    }
}
