//! Handles requests from other nodes, in any region, through the same path as client requests.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_cluster::metadata::access::AccessCatalog;
use atoll_cluster::metadata::authorizer::{Authorizer, PolicyBudget};
use atoll_cluster::rpc::request_handler::{PeerRequestHandler, RequestHandlerSlot};
use atoll_cluster::state::identity::NodeIdentity;
use atoll_coordinator::cluster::agreement::Agreement;
use atoll_coordinator::cluster::rollback_survey::RollbackSurvey;
use atoll_coordinator::namespaces::confirmations::Confirmations;
use atoll_coordinator::request::admitter::Admitter;
use atoll_coordinator::request::executor::Executor;
use atoll_coordinator::request::response::Response;
use atoll_coordinator::routing::placements::EngineResponse;
use atoll_coordinator::routing::regions::is_client_request;
use atoll_core::format::codec::DecodeError;
use atoll_core::format::relay::RelayOutcome;
use atoll_core::format::requests::{BarrierRequest, ChunkRequest, PeerRequest, encode_response};
use atoll_core::model::cluster::hubs::routes::PeerNode;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::consensus::raft::RaftIndex;
use atoll_core::model::errors::RequestError;
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::records::record::{RowId, Version};
use atoll_core::model::request::{Action, Origin, Request};
use atoll_objects::chunks::local::LocalChunks;
use atoll_objects::chunks::quorum::QuorumChunks;
use atoll_objects::chunks::reads::ChunkReads;
use atoll_objects::chunks::replicator::ChunkReplicator;
use atoll_runtime::admission::Admission;
use atoll_runtime::env::link::Stream;
use atoll_runtime::telemetry::violations::{Violation, Violations};
use atoll_services::admin::bandwidth::BandwidthAllocator;
use atoll_services::admin::departure_survey::DepartureSurvey;
use atoll_services::admin::durability::Inventory;
use atoll_services::admin::exposure;
use atoll_services::admin::inspector::Inspector;
use atoll_services::cdc::region_log::RegionLog;
use bytes::Bytes;

/// Authorizes, admits and executes requests from other nodes.
pub struct PeerHandler {
    pub identity: NodeIdentity,
    pub access: Arc<AccessCatalog>,
    pub authorizer: Arc<Authorizer>,
    pub violations: Arc<Violations>,
    pub admitter: Arc<Admitter>,
    pub agreement: Arc<Agreement>,
    pub bandwidth: Arc<BandwidthAllocator>,
    pub chunk_replicator: Arc<ChunkReplicator>,
    pub confirmations: Arc<Confirmations>,
    pub departure_survey: Arc<DepartureSurvey>,
    pub executor: Arc<Executor>,
    pub inspector: Arc<Inspector>,
    pub inventory: Arc<Inventory>,
    pub local_chunks: Arc<LocalChunks>,
    pub region_log: Arc<RegionLog>,
    pub rollback_survey: Arc<RollbackSurvey>,
    /// The HTTP API, which executes relayed requests.
    pub relay_handler: Arc<RequestHandlerSlot>,
}

impl PeerHandler {
    fn decode_and_count(&self, from: &PeerNode, request: &[u8]) -> Result<PeerRequest, DecodeError> {
        let request = PeerRequest::decode(request)?;
        let is_background = matches!(
            request,
            PeerRequest::Chunks(_)
                | PeerRequest::ChunksLost(_)
                | PeerRequest::Status
                | PeerRequest::Digest
                | PeerRequest::Exposure
        );
        if from.region != self.identity.region && !is_background {
            self.executor.forwarder.counters.cross_region_requests.increment();
        }
        Ok(request)
    }

    fn admit_for_peer(&self, request: &Request) -> Result<Admission, RequestError> {
        if request.is_low_priority
            && let Some(shedding) = self.admitter.shed_low_priority()
        {
            return Err(RequestError::Shed(shedding));
        }
        let body_bytes = match &request.action {
            Action::Write(transaction) => transaction.size_bytes(),
            Action::Get(_) | Action::Read(_) | Action::Configure(..) => 0,
        };
        let usage = self.access.usage(request.principal);
        self.admitter.admit(body_bytes, usage.as_ref())
    }

    /// Builds the response for a rejected request.
    fn rejection_response(&self, request: &Request, error: RequestError) -> Response {
        Response {
            region: self.identity.region,
            leader: None,
            level: request.consistency,
            applied: RaftIndex::default(),
            result: Err(error),
        }
    }

    /// Handles [`PeerRequest::ExecuteIn`]. The engine routes the request like a client's request.
    async fn execute_in(
        &self,
        from: PeerNode,
        placement: PlacementName,
        mut request: Box<Request>,
    ) -> EngineResponse {
        if !is_client_request(&request) {
            let reason = format!(
                "region {} is not allowed to access {} in placement {placement}: nothing was changed",
                from.region, request.namespace
            );
            self.violations.record(Violation::Administration, &from, &reason);
            return Some(Err(RequestError::Invalid(reason)));
        }
        if let Err(error) = self.authorizer.authorize(&request, &PolicyBudget::default()) {
            return Some(Err(error));
        }
        request.origin = Origin::default();
        request.timeout = request
            .timeout
            .min(Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX));
        let router = &self.executor.placements;
        let executor = router.local(Some(placement))?;
        Some(router.execute_locally(&executor, *request).await)
    }

    async fn serve_barrier(&self, from: PeerNode, request: BarrierRequest) -> Result<Bytes, DecodeError> {
        if from.region != self.identity.region {
            return Err(DecodeError::new("a barrier request", "it is from another region"));
        }
        let frontiers = &self.executor.forwarder.barriers.frontiers;
        Ok(encode_response(&frontiers.serve(request).await))
    }

    async fn serve_chunks(&self, from: &PeerNode, request: ChunkRequest) -> Bytes {
        if let ChunkRequest::Read(ids) = &request
            && let [id] = ids[..]
        {
            Box::pin(ChunkReads(&self.chunk_replicator).fetch_for(from.region, id)).await;
        }
        self.local_chunks.handle_chunk_request(from, request).await
    }

    fn is_replicated(&self, row: &RowId, written: Version) -> Bytes {
        encode_response(&exposure::check_replica(&self.chunk_replicator, row, written))
    }

    async fn replicate(&self, writer: &PeerNode, ids: &[ChunkId]) -> Bytes {
        let replicator = self.chunk_replicator.as_ref();
        let chunks = QuorumChunks { replicator, writer };
        encode_response(&Box::pin(chunks.replicate(ids)).await)
    }

    /// Executes a forwarded request and returns the encoded response.
    async fn execute(&self, from: PeerNode, request: &mut Request, encode: fn(&Response) -> Bytes) -> Bytes {
        let is_same_region = from.region == self.identity.region;
        request.origin = if is_same_region {
            Origin {
                node: Some(from.node),
                ..request.origin
            }
        } else {
            Origin {
                region: Some(from.region),
                ..Origin::default()
            }
        };
        let max_timeout = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX);
        request.timeout = request.timeout.min(max_timeout);
        let request = &*request;
        let reject = |error| encode(&self.rejection_response(request, error));
        if !is_same_region && !is_client_request(request) {
            let verb = if request.is_read() { "read" } else { "write to" };
            let reason = format!(
                "region {} is not allowed to {verb} {}: nothing was changed",
                from.region, request.namespace
            );
            self.violations.record(Violation::Administration, &from, &reason);
            return reject(RequestError::Invalid(reason));
        }
        // Authorize again, because the forwarding node may have missed a key revocation or may
        // allow more anonymous access. Forwarding never grants more than the local rules allow.
        if let Err(error) = self.authorizer.authorize(request, &PolicyBudget::default()) {
            return reject(error);
        }
        let admission = match self.admit_for_peer(request) {
            Ok(admission) => admission,
            // This node is stopping or was removed. `NotLeader` makes the sender try another node.
            Err(RequestError::Unavailable { .. }) => {
                return reject(RequestError::NotLeader { leader: None });
            }
            Err(error) => return reject(error),
        };
        let response = encode(&self.executor.execute(request, &admission).await);
        // Write responses are small and must not be rejected after the write has run.
        if !request.is_read() || response.len() <= limits::SMALL_RESPONSE_BYTES_MAX {
            return response;
        }
        // The limit is inclusive.
        if response.len() > limits::FORWARDED_RESPONSE_BYTES_MAX {
            let node = self.identity.node;
            return reject(RequestError::unavailable(format!(
                "the response of {} bytes is too large to forward between nodes: send the \
                 request directly to {node}, which holds the data",
                response.len()
            )));
        }
        admission.count_response(response).unwrap_or_else(reject)
    }
}

#[async_trait]
impl PeerRequestHandler for PeerHandler {
    async fn serve_proxied(&self, from: PeerNode, sealed: &[u8], stream: Stream) {
        self.relay_handler.serve_proxied(from, sealed, stream).await;
    }

    async fn handle_peer_request(&self, from: PeerNode, request: &[u8]) -> Result<Bytes, DecodeError> {
        Ok(match self.decode_and_count(&from, request)? {
            PeerRequest::Execute(mut request) => {
                self.execute(from, &mut request, encode_response::<Response>)
                    .await
            }
            PeerRequest::Read(mut request) => {
                self.execute(from, &mut request, Response::encode_with_footprint)
                    .await
            }
            PeerRequest::ExecuteIn(placement, request) => {
                encode_response(&Box::pin(self.execute_in(from, placement, request)).await)
            }
            // Status and digest requests bypass admission control.
            PeerRequest::Status => encode_response(&self.inspector.status()),
            PeerRequest::Exposure => encode_response(&self.inspector.exposure_for(from.region).await),
            PeerRequest::IsReplicated(row, written) => self.is_replicated(&row, written),
            PeerRequest::Digest => encode_response(&self.inspector.digest().await),
            PeerRequest::ConfirmSettings { change, timeout } => {
                let confirming = self.confirmations.on_confirm_settings(&from, &change, timeout);
                encode_response(&confirming.await)
            }
            PeerRequest::Vote { subject, proposal } => {
                let voting =
                    self.agreement
                        .on_proposal(from.region, &subject, &proposal, self.executor.as_ref());
                encode_response(&voting.await)
            }
            PeerRequest::Log(..) | PeerRequest::LogEnds if from.region != self.identity.region => {
                return Err(DecodeError::new("a log request", "it is from another region"));
            }
            PeerRequest::Log(partition, request) => {
                encode_response(&Box::pin(self.region_log.serve(partition, *request)).await)
            }
            PeerRequest::Barrier(request) => Box::pin(self.serve_barrier(from, *request)).await?,
            PeerRequest::LogEnds => encode_response(&Box::pin(self.region_log.log_ends()).await),
            PeerRequest::LinkUsage => encode_response(&self.bandwidth.report()),
            PeerRequest::Rollback => encode_response(&self.rollback_survey.report()),
            PeerRequest::Relay(request) => {
                let executed = self.relay_handler.execute(from, &request).await;
                executed.unwrap_or_else(|_| encode_response(&RelayOutcome::NotServing))
            }
            PeerRequest::Departure(request) => Box::pin(self.departure_survey.handle(&from, request)).await,
            PeerRequest::Packs(_) if from.region != self.identity.region => {
                return Err(DecodeError::new("a pack request", "it is from another region"));
            }
            PeerRequest::Packs(request) => Box::pin(self.local_chunks.packs.region.handle(*request)).await,
            PeerRequest::Durability(_) if from.region != self.identity.region => {
                return Err(DecodeError::new(
                    "a durability request",
                    "it is from another region",
                ));
            }
            PeerRequest::Durability(request) => Box::pin(self.inventory.handle(request)).await,
            PeerRequest::ChunksLost(lost) => exposure::on_chunks_lost(&self.chunk_replicator, &lost).await,
            PeerRequest::Replicate(ids) => self.replicate(&from, &ids).await,
            PeerRequest::Chunks(request) => self.serve_chunks(&from, request).await,
        })
    }
}
