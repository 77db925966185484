//! Executes and retries the requests that a restore sends to the live cluster.

use std::time::Duration;

use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::Namespace;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_runtime::wait::RetryPolicy;
use tokio::time::Instant;

use crate::backup::error::BackupError;
use crate::backup::service::BackupService;
use crate::jobs::JobProgressTracker;

/// Time for which a request is repeated before the whole job is retried.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(30);

pub(super) async fn namespaces_with_data(backups: &BackupService) -> Result<Vec<Namespace>, RequestError> {
    let action = Action::Read(Query::Namespaces(None));
    let usage = execute(backups, Principal::Store, &Namespace::system(), action)
        .await?
        .into_namespaces()?;
    let used = usage
        .into_iter()
        .filter(|(name, usage)| usage.has_data() && !name.is_system() && !name.is_whole_tenant());
    Ok(used.map(|(name, _)| name).collect())
}

pub(super) async fn execute(
    backups: &BackupService,
    principal: Principal,
    namespace: &Namespace,
    action: Action,
) -> Result<QueryResult, RequestError> {
    let consistency = Some(Consistency::LocalQuorum);
    let request = Request {
        principal,
        consistency,
        timeout: RETRY_TIME,
        ..Request::new(namespace.clone(), action)
    };
    Box::pin(
        backups
            .objects
            .execute(request, &backups.admitter.admit_unlimited()?),
    )
    .await
}

/// Repeats an idempotent operation while the cluster is temporarily unable to execute it, and
/// reports the cause in `progress`.
pub(super) async fn retry<T, F: Future<Output = Result<T, BackupError>>>(
    progress: &JobProgressTracker,
    operation: impl Fn() -> F,
) -> Result<T, BackupError> {
    let deadline = Instant::now() + RETRY_TIME;
    let mut has_failed = false;
    let mut retrier = RetryPolicy::BACKGROUND.start();
    loop {
        match operation().await {
            Err(error) if error.is_transient() && Instant::now() < deadline => {
                progress.set_retrying(Some(&error));
            }
            result => {
                if has_failed {
                    progress.set_retrying(None);
                }
                return result;
            }
        }
        has_failed = true;
        retrier.pause().await;
    }
}
