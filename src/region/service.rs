//! Dispatches requests from the other nodes in the region.

use std::sync::Arc;

use bytes::Bytes;

use crate::model::hubs::routes::PeerNode;
use crate::model::ids::{NodeId, PartitionId};
use crate::peers::error::HandlerError;
use crate::peers::request_handler::RequestHandlerSlot;
use crate::ports::error_chain;
use crate::region::consensus::Consensus;
use crate::region::directory::GroupDirectory;
use crate::region::disk::DiskWatch;
use crate::region::divergence::Salvager;
use crate::region::lost_quorum::QuorumRecovery;
use crate::region::membership::NodeMembership;
use crate::region::outdated::OutdatedReplicas;
use crate::region::read_index::ReadIndex;
use crate::region::recovery::RecoverySurveyor;
use crate::region::transfers::LeadershipTransfers;
use crate::region::transport::RaftTransport;
use crate::region::writes::LeaderWrites;
use crate::telemetry::violations::{Violation, Violations};
use crate::topology::partition_table::PartitionTable;
use crate::topology::pauses::PauseTable;
use crate::wire::group::{GroupRequest, GroupResponse};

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
        request: &[u8],
    ) -> Result<Bytes, HandlerError> {
        let region = self.consensus.region;
        self.peer_handler
            .execute(PeerNode { region, node: from }, request)
            .await
    }
}
