//! Dispatches requests from the other nodes in the region.

use std::sync::Arc;

use atoll_cluster::rpc::{HandlerError, RequestHandlerSlot};
use atoll_cluster::state::{PartitionTable, PauseTable};
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_runtime::env::{Stream, error_chain};
use atoll_runtime::telemetry::{Violation, Violations};
use bytes::Bytes;

use crate::multiraft::consensus::Consensus;
use crate::multiraft::directory::GroupDirectory;
use crate::multiraft::disk::DiskWatch;
use crate::multiraft::divergence::Salvager;
use crate::multiraft::lost_quorum::QuorumRecovery;
use crate::multiraft::membership::NodeMembership;
use crate::multiraft::outdated::OutdatedReplicas;
use crate::multiraft::read_index::ReadIndex;
use crate::multiraft::recovery::RecoverySurveyor;
use crate::multiraft::transfers::LeadershipTransfers;
use crate::multiraft::transport::RaftTransport;
use crate::multiraft::writes::LeaderWrites;

/// Checks the sender of each request and passes the request to its handler.
pub(super) struct GroupService {
    pub(super) consensus: Arc<Consensus>,
    pub(super) transport: Arc<RaftTransport>,
    pub(super) reads: Arc<ReadIndex>,
    pub(super) writes: Arc<LeaderWrites>,
    pub(super) membership: Arc<NodeMembership>,
    pub(super) transfers: Arc<LeadershipTransfers>,
    pub(super) surveyor: Arc<RecoverySurveyor>,
    pub(super) recovery: Arc<QuorumRecovery>,
    pub(super) outdated: Arc<OutdatedReplicas>,
    pub(super) salvager: Arc<Salvager>,
    pub(super) directory: Arc<GroupDirectory>,
    pub(super) disk: Arc<DiskWatch>,
    pub(super) table: Arc<PartitionTable>,
    pub(super) pauses: Arc<PauseTable>,
    pub(super) violations: Arc<Violations>,
    pub(super) peer_handler: Arc<RequestHandlerSlot>,
}

impl GroupService {
    /// Decodes and dispatches a group request from another node.
    pub(super) async fn handle_request(
        &self,
        from: NodeId,
        partition: PartitionId,
        body: Bytes,
    ) -> Result<Bytes, HandlerError> {
        let request = GroupRequest::decode(&body).map_err(|error| HandlerError(error_chain(&error)))?;
        if let Some(claimed_sender) = request
            .claimed_sender()
            .filter(|claimed_sender| claimed_sender.node() != Some(from))
        {
            let detail =
                format!("it claims to be {claimed_sender} in the Raft group of partition {partition}");
            self.violations.record(Violation::Impersonation, &from, &detail);
            return Err(HandlerError(format!("{from} was rejected: {detail}")));
        }
        let response = match request {
            GroupRequest::Health => GroupResponse::Health(self.disk.local_health(self.consensus.now())),
            GroupRequest::Pauses(updates) => {
                self.pauses.merge(updates);
                GroupResponse::Pauses(self.pauses.all())
            }
            GroupRequest::Committed(updates) => self.transport.handle_commit_notices(from, updates).await,
            GroupRequest::ReadIndex => self.reads.handle_read_index(from, partition).await,
            GroupRequest::ReadIndexes(group) => self.reads.handle_read_indexes(from, partition, group).await,
            GroupRequest::LocalThrough => GroupResponse::LocalThrough(self.table.max_local_timestamp()),
            GroupRequest::Execute(request) => {
                GroupResponse::Executed(self.execute_forwarded(from, &request).await?)
            }
            GroupRequest::ResendCommitted => self.transport.handle_resend(partition).await,
            GroupRequest::DrainHome => self.writes.handle_drain_home(partition).await?,
            GroupRequest::Yield { group, epoch, next } => {
                self.transfers.handle_yield(group, epoch, next).await
            }
            GroupRequest::ChangeNode { node, change } => {
                self.membership.handle_change_node(node, change).await
            }
            GroupRequest::Survey(groups) => self.surveyor.handle_survey(from, &groups).await,
            GroupRequest::Salvage { term, vector } => {
                self.salvager.handle_salvage(from, partition, term, vector)
            }
            GroupRequest::Recover(step) => {
                GroupResponse::Recovered(Box::pin(self.recovery.handle_step(step)).await)
            }
            GroupRequest::Contents(group) => GroupResponse::Contents(self.outdated.contents(group).await),
            GroupRequest::Members => self.membership.handle_members().await,
            GroupRequest::Groups(wanted) => GroupResponse::Groups(self.directory.led_groups(&wanted).await),
            GroupRequest::Append { group, .. }
            | GroupRequest::Vote { group, .. }
            | GroupRequest::BeginSnapshot { group, .. }
            | GroupRequest::Snapshot { group, .. }
            | GroupRequest::Install { group, .. }
            | GroupRequest::FinishSnapshot { group, .. } => self.transport.handle_rpc(group, request).await?,
        };
        Ok(response.encode())
    }

    /// Executes a request forwarded by another node in the region.
    pub(super) async fn execute_forwarded(
        &self,
        from: NodeId,
        request: &Bytes,
    ) -> Result<Bytes, HandlerError> {
        let region = self.consensus.region;
        self.peer_handler
            .execute(PeerNode { region, node: from }, request)
            .await
    }

    /// Serves the stream of an HTTP request that another node of this region relays.
    pub(super) async fn serve_http(&self, node: NodeId, sealed: &[u8], stream: Stream) {
        let region = self.consensus.region;
        self.peer_handler
            .serve_proxied(PeerNode { region, node }, sealed, stream)
            .await;
    }
}
