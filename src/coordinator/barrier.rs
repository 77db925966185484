//! Barriers are reads that return a session token but no data. A barrier either captures the writes
//! that a region has acknowledged, or waits until a region has applied the writes covered by a
//! given token (decision 0053).

use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};

use crate::admission::Admission;
use crate::admission::pools::Queue;
use crate::coordinator::{LocalRegion, RegionRoute};
use crate::model::access::Principal;
use crate::model::errors::RegionError;
use crate::model::ids::{Key, Namespace};
use crate::model::request::{Action, Query, Request};
use crate::model::session::{Consistency, SessionToken};

/// Builds a barrier for the partition of `key`, or for all partitions if there is no key.
pub(super) fn barrier(namespace: &Namespace, key: Option<&Key>, timeout: Duration) -> Request {
    let query = Query::Barrier {
        namespace: namespace.clone(),
        key: key.cloned(),
    };
    Request {
        consistency: Some(Consistency::LocalQuorum),
        timeout,
        // The client may have no permission to read, and other regions reject `Principal::Store`.
        principal: Principal::Operator,
        ..Request::new(namespace.clone(), Action::Read(query))
    }
}

impl LocalRegion {
    /// Executes a barrier in this region and returns a session token for the barrier's partitions.
    /// The token covers every write that any node of the region had already acknowledged or
    /// returned to a reader.
    pub(super) fn pass_barrier<'a>(
        &'a self,
        mut barrier: Request,
        admission: &'a Admission,
    ) -> BoxFuture<'a, Result<SessionToken, RegionError>> {
        barrier.origin.region = Some(self.region());
        Box::pin(async move { Ok(self.execute(&barrier, admission).await.result?.session) })
    }

    /// Waits until this region has applied every write that any region acknowledged before the
    /// call, so that a following `local_quorum` read sees those writes.
    ///
    /// # Errors
    /// Fails if a region is unreachable or does not respond within `timeout`.
    pub(crate) async fn catch_up_with_all_regions(
        &self,
        namespace: &Namespace,
        timeout: Duration,
        admission: &Admission,
    ) -> Result<(), RegionError> {
        let request = barrier(namespace, None, timeout);
        let catching_up = async {
            let (request, permit) = (&request, admission.acquire(Queue::ForwardedRequests).await);
            let querying = self.context().peers.iter().map(|peer| async move {
                let route = RegionRoute::new(
                    peer.region(),
                    "which may have objects or records in the namespace",
                );
                let route =
                    route.with_advice("this operation needs every region; try again when all are reachable");
                let response = self.execute_in(&route, request, timeout).await?;
                Ok::<_, RegionError>((peer.region(), response.result?.session.timestamp(peer.region())))
            });
            let local = Request {
                session: try_join_all(querying).await?.into_iter().collect(),
                ..request.clone()
            };
            drop(permit);
            self.pass_barrier(local, admission).await.map(drop)
        };
        let timed_out = |_| {
            RegionError::unavailable(
                "the latest writes of the other regions did not arrive in time and nothing was changed: try again",
            )
        };
        tokio::time::timeout(timeout, catching_up)
            .await
            .map_err(timed_out)?
    }
}
