//! Keeps a client's session usable while a region in its token is down (decision 0107).
//!
//! The session observed the changes of that region either in the region itself, which the token's
//! [`Footprint`] records, or in other regions, which can be queried. The request then waits only for
//! the changes that the session can have observed in the request's partitions.

use atoll_cluster::rpc::broadcast;
use atoll_core::model::causality::footprint::Footprint;
use atoll_core::model::causality::{Consistency, SessionToken};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::request::Request;
use atoll_core::model::time::Hlc;
use atoll_core::model::{Committed, RequestError};
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::env::Clock as _;
use atoll_runtime::wait::wait_until;
use tokio::time::{Instant, timeout_at};

use crate::consistency::sessions::Sessions;
use crate::request::Executor;
use crate::request::execution::barrier;
use crate::request::response::Response;
use crate::routing::RegionRoute;

/// The session of one client request, from before its execution until its response.
pub struct SessionRequest<'a> {
    executor: &'a Executor,
    sessions: &'a Sessions,
    /// The timestamps that the client sent.
    received: SessionToken,
    footprint: Footprint,
    /// `None` for a request that spans partitions.
    partition: Option<PartitionId>,
}

impl<'a> SessionRequest<'a> {
    /// Lowers the timestamps of unreachable regions in the request's token, using at most half of
    /// the request's timeout. Returns `None` if the cluster does not track footprints.
    pub async fn start(executor: &'a Executor, request: &mut Request, admission: &Admission) -> Option<Self> {
        let sessions: &Sessions = &executor.sessions;
        let footprint = request.session.take_footprint();
        if sessions.peers.is_empty() || sessions.peers.levels.active() < FeatureLevel::V3 {
            return None;
        }
        let scope = request.scope(sessions.identity.partitions);
        let session = Self {
            executor,
            sessions,
            received: request.session.clone(),
            footprint,
            partition: match scope {
                PartitionScope::Partition(partition) => Some(partition),
                PartitionScope::All | PartitionScope::Subset(_) => None,
            },
        };
        if !request.accesses_records() {
            // Settings do not depend on the session's writes.
            request.session = SessionToken::default();
        }
        if request.session.is_empty() {
            return Some(session);
        }
        let started_at = Instant::now();
        let budget = request.timeout / 2;
        let original = request.timeout;
        for region in sessions.missing_session_regions(scope, &session.received) {
            if session.direct_bound(region) >= session.received.timestamp(region)
                || !session.is_linked(region)
            {
                continue;
            }
            let narrowed = Box::pin(timeout_at(
                started_at + budget,
                session.narrow(region, request, admission),
            ))
            .await;
            if let Ok(Some(timestamp)) = narrowed {
                request.session.remove(region);
                request.session.observe(region, timestamp);
            }
            request.timeout = original - started_at.elapsed().min(budget);
        }
        Some(session)
    }

    /// Restores the client's timestamps in the response's token, and records the access.
    pub fn finish(self, response: &mut Response) {
        let sessions = self.sessions;
        let region = response.region;
        match &mut response.result {
            Ok(output) => {
                let mut footprint = self.footprint;
                match &output.footprint {
                    Some(observed) => footprint.merge(observed),
                    None => footprint.observe((region, self.partition), output.session.timestamp(region)),
                }
                footprint.limit(region);
                output.session.merge(&self.received);
                output.session.footprint = footprint;
            }
            // The response does not always identify the region that committed, so every region in
            // the issued token counts as a server.
            Err(RequestError::TimedOut {
                committed: Committed::Locally { session, .. },
                ..
            }) => {
                if let Ok(issued) = sessions.decode_session(session) {
                    let mut token = self.received;
                    token.merge(&issued);
                    token.footprint = self.footprint;
                    for (server, timestamp) in issued.iter() {
                        token.footprint.observe((server, self.partition), timestamp);
                    }
                    *session = sessions.encode_session(&token);
                }
            }
            Err(_) => {}
        }
    }

    /// Returns whether `region` is another region, and no operator has paused the link to it.
    fn is_linked(&self, region: RegionId) -> bool {
        let peer = self.sessions.peers.region(&region);
        peer.is_some_and(|peer| !peer.is_paused_at_either_end())
    }

    fn is_down(&self, region: RegionId) -> bool {
        let Sessions { peers, clock, .. } = self.sessions;
        peers
            .region(&region)
            .is_some_and(|peer| !peer.is_reachable(clock.tick(), peers.timeout_ms()))
    }

    /// Returns whether this node's own replicas must satisfy the session.
    fn waits_locally(&self, request: &Request) -> bool {
        let Executor {
            namespaces,
            replicas,
            identity,
            ..
        } = self.executor;
        let forwards_writes = self.sessions.peers.forwards_writes()
            || namespaces.read(&request.namespace, |config| config.writes_at_home);
        let may_leave_region = request.may_serve_remotely
            || self.executor.effective_level(request) == Some(Consistency::Strong)
            || (request.is_write() && forwards_writes);
        !may_leave_region
            && replicas
                .replica_generation(request.scope(identity.partitions))
                .is_some()
    }

    /// Returns a timestamp that covers the relevant changes that `region` itself served. For a
    /// listing, omits the partitions in which this node has applied those changes.
    fn direct_bound(&self, region: RegionId) -> Hlc {
        let Sessions {
            partitions, identity, ..
        } = self.sessions;
        self.footprint
            .bound(region, |partition, bound| match self.partition {
                Some(wanted) => partition == wanted,
                // Tokens are unsigned, so the partition may not exist.
                None => {
                    partition.0 < identity.partitions.get()
                        && partitions.read(partition, |view| view.applied_through(region) < bound)
                }
            })
    }

    /// Returns the timestamp of `region` that the request needs, or `None` to keep the token's.
    async fn narrow(&self, region: RegionId, request: &Request, admission: &Admission) -> Option<Hlc> {
        let waits_locally = self.waits_locally(request);
        if !waits_locally && (self.partition.is_none() || !self.is_down(region)) {
            return None;
        }
        // A crash is detected only after several missed heartbeats.
        let received = self.received.timestamp(region);
        let token = SessionToken::from_iter([(region, received)]);
        let scope = request.scope(self.sessions.identity.partitions);
        if !self.is_down(region) {
            let covered = Box::pin(self.sessions.wait_for_session(scope, &token, Some(admission)));
            let peers = &self.sessions.peers;
            let failed = wait_until(|| peers.subscribe_to_liveness_of(region), || self.is_down(region));
            tokio::select! {
                biased;
                () = covered => return None,
                () = failed => {}
            }
        }
        let mut servers = self.footprint.regions();
        servers.remove(&region);
        let served = broadcast(servers, |server| self.served_by(server, request, admission))
            .responses()
            .await;
        let mut needed = self.direct_bound(region);
        for token in served {
            needed = needed.max(token?.timestamp(region));
        }
        Some(needed.min(received))
    }

    /// Returns a token that covers everything that `server` can have served in the request's
    /// partitions, or `None` if that region is unavailable.
    async fn served_by(
        &self,
        server: RegionId,
        request: &Request,
        admission: &Admission,
    ) -> Option<SessionToken> {
        let key = request.partition_key().map(|(_, key)| key);
        let query = barrier(&request.namespace, key, request.timeout);
        if server == self.sessions.identity.region {
            let token = self
                .executor
                .subrequests(admission)
                .pass_barrier(query)
                .await
                .ok()?;
            if self.partition.is_some() {
                return Some(token);
            }
            // A listing needs no token if it reads current replicas. The barrier runs on another node
            // if a local replica lags, but an `eventual` listing still reads that replica.
            if self.executor.effective_level(request) == Some(Consistency::Eventual) {
                let replicas = &self.executor.replicas;
                let catching_up = replicas.catch_up_for_client(PartitionScope::All, Some(admission));
                Box::pin(catching_up).await.ok()?;
            }
            return Some(SessionToken::default());
        }
        if self.is_down(server) {
            return None;
        }
        let _permit = admission.acquire(Queue::RegionQueries).await;
        let route = RegionRoute::new(server, "which has served the session");
        let regions = &self.executor.regions;
        let response = regions.execute_in(&route, &query, request.timeout).await.ok()?;
        Some(response.result.ok()?.session)
    }
}
