//! The write path of system records.

use std::time::Duration;

use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::Namespace;
use atoll_core::model::records::idempotency::Idempotency;
use atoll_core::model::request::{
    Action, BatchRejection, Request, Transaction, WriteRejection, WriteRequest,
};

use crate::request::execution::Subrequests;

/// Writes to one system namespace, which commit atomically on a quorum of the local region.
pub(crate) struct SystemTransaction {
    pub(crate) namespace: Namespace,
    pub(crate) writes: Vec<WriteRequest>,
    pub(crate) idempotency: Option<Idempotency>,
    pub(crate) timeout: Duration,
}

impl SystemTransaction {
    /// Commits the writes. The inner error means that a write was rejected and nothing was changed.
    pub(crate) async fn commit(
        self,
        subrequests: Subrequests<'_>,
    ) -> Result<Result<(), BatchRejection>, RequestError> {
        let transaction = Transaction {
            writes: self.writes,
            idempotency: self.idempotency,
            bucket: None,
        };
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            timeout: self.timeout,
            ..Request::new(self.namespace, Action::Write(transaction))
        };
        let written = subrequests.execute(request).await?.into_written()?;
        Ok(written.outcome.map(drop))
    }

    /// Commits conditional writes. If a precondition fails, returns a conflict that names `subject`.
    pub(crate) async fn commit_conditional(
        self,
        subject: &str,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let outcome = self.commit(subrequests).await?;
        outcome.map_err(|rejected| match rejected.rejection {
            WriteRejection::PreconditionFailed { .. } => RequestError::Conflict(format!(
                "{subject} was modified concurrently: nothing was changed; try again"
            )),
            rejection => RequestError::Internal(rejection.to_string()),
        })
    }
}
