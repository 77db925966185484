//! Checks the scope of each request from another node, and passes the request to its handler.

use std::sync::Arc;

use atoll_api::EngineApi;
use atoll_api::s3::import::ImportVersion;
use atoll_cluster::rpc::{PeerRequestHandler, RequestHandlerSlot, Rpc, RpcResult, calls};
use atoll_cluster::state::NodeIdentity;
use atoll_coordinator::cluster::Agreement;
use atoll_coordinator::cluster::rollback_survey::{GetRollbackReport, RollbackSurvey};
use atoll_coordinator::consistency::Frontiers;
use atoll_coordinator::namespaces::Confirmations;
use atoll_coordinator::request::response::{ExecuteRequest, ReadWithFootprint};
use atoll_coordinator::request::{Executor, ForwardedExecutor};
use atoll_core::format::codec::DecodeError;
use atoll_core::format::{
    ChunkRequest, PeerRequest, RelayOutcome, RpcScope, ScopeRejection, encode_response,
};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::objects::object::ChunkId;
use atoll_objects::chunks::{ChunkReads, ChunkReplicator, LocalChunks, QuorumChunks};
use atoll_objects::delegation::{Task as _, TaskKind};
use atoll_objects::erasure_coding::PackRegion;
use atoll_objects::{CheckVersions, MissingObjects, ReadObject};
use atoll_runtime::env::Stream;
use atoll_runtime::telemetry::{NodeCounters, Violation, Violations};
use atoll_services::admin::{
    BandwidthAllocator, DepartureSurvey, Inspector, Inventory, decode_regional_request, exposure,
};
use atoll_services::backup::{BackupService, BackupTask, RestoreObject, VerifyBatch};
use atoll_services::cdc::RegionLog;
use atoll_services::join::Enroller;
use bytes::Bytes;
use futures_util::future::BoxFuture;

/// The handlers of an engine's peer requests.
pub(crate) struct PeerHandler {
    pub(crate) identity: NodeIdentity,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) violations: Arc<Violations>,
    pub(crate) agreement: Arc<Agreement>,
    pub(crate) api: Arc<EngineApi>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) bandwidth: Arc<BandwidthAllocator>,
    pub(crate) chunk_replicator: Arc<ChunkReplicator>,
    pub(crate) confirmations: Arc<Confirmations>,
    pub(crate) departure_survey: Arc<DepartureSurvey>,
    pub(crate) enroller: Option<Arc<Enroller>>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) forwarded: Arc<ForwardedExecutor>,
    pub(crate) frontiers: Arc<Frontiers>,
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) local_chunks: Arc<LocalChunks>,
    pub(crate) pack_region: Arc<PackRegion>,
    pub(crate) region_log: Arc<RegionLog>,
    pub(crate) rollback_survey: Arc<RollbackSurvey>,
    /// The HTTP API, which executes relayed requests.
    pub(crate) relay_handler: Arc<RequestHandlerSlot>,
}

impl PeerHandler {
    /// Rejects a request from another region that only this region's nodes may send.
    fn reject(&self, from: &PeerNode, rejection: ScopeRejection) -> Result<Bytes, DecodeError> {
        let region = from.region;
        let reason = match rejection {
            ScopeRejection::Malformed { request } => {
                return Err(DecodeError::new(request, "it is from another region"));
            }
            ScopeRejection::Denied { action } => format!("region {region} is not allowed to {action}"),
            ScopeRejection::Violation { action } => {
                let reason = format!("region {region} is not allowed to {action}: nothing was changed");
                self.violations.record(Violation::Administration, from, &reason);
                reason
            }
        };
        // An error has the same encoding in every `RpcResult`.
        let response: RpcResult<()> = Err(RequestError::Invalid(reason));
        Ok(encode_response(&response))
    }

    async fn serve_chunks(&self, from: &PeerNode, request: ChunkRequest) -> Bytes {
        if let ChunkRequest::Read(ids) = &request
            && let [id] = ids[..]
        {
            Box::pin(ChunkReads::new(&self.chunk_replicator).fetch_for(from.region, id)).await;
        }
        self.local_chunks.handle_chunk_request(from, request).await
    }

    async fn serve_task(&self, request: &[u8]) -> Result<Bytes, DecodeError> {
        let (kind, task) = TaskKind::split(request)?;
        match kind {
            TaskKind::WriteBackup => BackupTask::serve(&self.backups, task).await,
            TaskKind::VerifyBatch => VerifyBatch::serve(&self.backups, task).await,
            TaskKind::RestoreObject => RestoreObject::serve(&self.backups, task).await,
            TaskKind::ReadObject => ReadObject::serve(&self.backups.objects, task).await,
            TaskKind::ImportVersion => ImportVersion::serve(&self.api.s3, task).await,
            TaskKind::CheckVersions => {
                let delegator = Arc::clone(&self.backups.delegator);
                let scanner = MissingObjects::new(self.backups.objects.clone(), delegator);
                CheckVersions::serve(&scanner, task).await
            }
        }
    }

    async fn exchange_config(&self, from: PeerNode, state: &[u8]) -> Bytes {
        calls::ExchangeConfig::respond(&match &self.enroller {
            Some(enroller) => enroller.shared.on_exchange(from, state).await,
            None => Err(RequestError::Conflict(
                "this node has its own regions.toml".to_owned(),
            )),
        })
    }

    async fn replicate(&self, writer: &PeerNode, ids: &[ChunkId]) -> RpcResult<()> {
        let replicator = self.chunk_replicator.as_ref();
        let chunks = QuorumChunks { replicator, writer };
        Box::pin(chunks.replicate(ids)).await
    }
}

impl PeerRequestHandler for PeerHandler {
    fn serve_proxied<'a>(&'a self, from: PeerNode, sealed: &'a [u8], stream: Stream) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.relay_handler.serve_proxied(from, sealed, stream).await;
        })
    }

    fn handle_peer_request<'a>(
        &'a self,
        from: PeerNode,
        request: &'a Bytes,
    ) -> BoxFuture<'a, Result<Bytes, DecodeError>> {
        Box::pin(async move {
            let request = if from.region == self.identity.region {
                decode_regional_request(request)?
            } else {
                PeerRequest::decode_shared(request)?
            };
            if from.region != self.identity.region {
                if !request.is_background() {
                    self.counters.cross_region_requests.increment();
                }
                if let RpcScope::Region(rejection) = request.scope() {
                    return self.reject(&from, rejection);
                }
            }
            Ok(match request {
                PeerRequest::Execute(mut request) => {
                    self.forwarded
                        .execute(from, &mut request, ExecuteRequest::respond)
                        .await
                }
                PeerRequest::Read(mut request) => {
                    self.forwarded
                        .execute(from, &mut request, ReadWithFootprint::respond)
                        .await
                }
                PeerRequest::ExecuteIn(placement, request) => {
                    let executing = Box::pin(self.forwarded.execute_in(from, placement, request));
                    calls::ExecuteIn::respond(&executing.await)
                }
                PeerRequest::Relay(request) => {
                    let executed = self.relay_handler.execute(from, &request).await;
                    executed.unwrap_or_else(|_| calls::RelayHttp::respond(&RelayOutcome::NotServing))
                }
                // Status and digest requests bypass admission control.
                PeerRequest::Status => calls::GetStatus::respond(&self.inspector.status()),
                PeerRequest::Digest => calls::GetDigest::respond(&self.inspector.digest().await),
                PeerRequest::Exposure => {
                    calls::GetExposure::respond(&self.inspector.exposure_for(from.region).await)
                }
                PeerRequest::LinkUsage => calls::GetLinkUsage::respond(&self.bandwidth.report()),
                PeerRequest::Rollback => GetRollbackReport::respond(&self.rollback_survey.report()),
                PeerRequest::ConfirmSettings { change, timeout } => {
                    let confirming = self.confirmations.on_confirm_settings(&from, &change, timeout);
                    calls::ConfirmSettings::respond(&confirming.await)
                }
                PeerRequest::ConfirmDurably(change, timeout) => {
                    let confirming = self.confirmations.on_confirm_durably(&from, &change, timeout);
                    calls::ConfirmDurably::respond(&confirming.await)
                }
                PeerRequest::Vote { subject, proposal } => {
                    let executor = self.executor.as_ref();
                    let voting = self
                        .agreement
                        .on_proposal(from.region, &subject, &proposal, executor);
                    calls::CastVote::respond(&voting.await)
                }
                PeerRequest::Barrier(request) => {
                    calls::ServeBarrier::respond(&Box::pin(self.frontiers.serve(*request)).await)
                }
                PeerRequest::Log(partition, request) => {
                    calls::ReadLog::respond(&Box::pin(self.region_log.serve(partition, *request)).await)
                }
                PeerRequest::LogEnds => {
                    calls::GetLogEnds::respond(&Box::pin(self.region_log.log_ends()).await)
                }
                PeerRequest::IsReplicated(row, written) => calls::IsReplicated::respond(
                    &exposure::check_replica(&self.chunk_replicator, &row, written),
                ),
                PeerRequest::ChunksLost(lost) => {
                    let recorded = exposure::on_chunks_lost(&self.chunk_replicator, &lost).await;
                    calls::AnnounceLostChunks::respond(&recorded)
                }
                PeerRequest::Replicate(ids) => {
                    calls::ReplicateChunks::respond(&self.replicate(&from, &ids).await)
                }
                PeerRequest::SharedConfig(state) => Box::pin(self.exchange_config(from, &state)).await,
                PeerRequest::Backup(task) => self.serve_task(&task).await?,
                PeerRequest::Chunks(request) => self.serve_chunks(&from, request).await,
                PeerRequest::Departure(request) => Box::pin(self.departure_survey.handle(request)).await,
                PeerRequest::Packs(request) => Box::pin(self.pack_region.handle(*request)).await,
                PeerRequest::Durability(request) => Box::pin(self.inventory.handle(request)).await,
            })
        })
    }
}
