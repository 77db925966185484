//! The requests between nodes, each with the type of its response. The variants of [`PeerRequest`]
//! document their effects.
//!
//! A request whose response type belongs to a higher crate is declared next to that type.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use atoll_core::format::packs::{PackHints, PackRequest, ReferenceSurvey, ReleaseSurvey};
use atoll_core::format::{
    BarrierRequest, ChunkRequest, DepartureRequest, DurabilityRequest, HeldPartitions, LogEnd, LogPage,
    LogRequest, NodeDurabilityReport, PeerRequest, RelayOutcome, StripeStep, SurveyCounts, SurveyStep,
};
use atoll_core::model::causality::{Frontier, SessionToken};
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::cluster::{Epoch, ExposureReport, LinkUsage, Proposal, RegionVectors, Vote};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::objects::{
    CatalogTotals, ChunkId, ChunkScope, Evidence, PackChange, PackDescription, PackId, QuarantineAction,
    QuarantineReport, Reclaimable, ScanProgress, Shard, ShardId, ShardState, SlotPage, SlotQuery, SlotSet,
    StorageReport, Tier,
};
use atoll_core::model::records::{RowId, Version};
use atoll_core::model::request::Request;
use atoll_core::model::results::{DigestView, QueryResult};
use bytes::Bytes;

use crate::define_rpcs;
use crate::health::StatusView;
use crate::rpc::{Rpc, RpcResult};

/// Chunk IDs in ascending order, and the cursor of the next page.
pub type ChunkIdPage = (Vec<ChunkId>, Option<ChunkId>);

/// A chunk's length and its possibly compressed bytes, or `None` if the source does not have it.
pub type ReceivedChunk = Option<(usize, Bytes)>;

define_rpcs! {
    PeerRequest:
    GetStatus -> StatusView = PeerRequest::Status;
    GetDigest -> RpcResult<DigestView> = PeerRequest::Digest;
    GetExposure -> RpcResult<ExposureReport> = PeerRequest::Exposure;
    GetLinkUsage -> BTreeMap<RegionId, LinkUsage> = PeerRequest::LinkUsage;
    GetLogEnds -> Vec<(PartitionId, LogEnd)> = PeerRequest::LogEnds;
    ReadLog(partition: PartitionId, request: LogRequest) -> RpcResult<LogPage> =
        PeerRequest::Log(partition, Box::new(request));
    /// The response is `None` if the node does not serve the placement.
    ExecuteIn(placement: PlacementName, request: Box<Request>) -> Option<RpcResult<QueryResult>> =
        PeerRequest::ExecuteIn(placement, request);
    RelayHttp(sealed: Bytes) -> RelayOutcome = PeerRequest::Relay(sealed);
    ConfirmSettings(change: SessionToken, timeout: Duration) -> Result<(), ()> =
        PeerRequest::ConfirmSettings { change, timeout };
    ConfirmDurably(change: SessionToken, timeout: Duration) -> Result<bool, ()> =
        PeerRequest::ConfirmDurably(change, timeout);
    CastVote(subject: String, proposal: Proposal) -> RpcResult<Vote> =
        PeerRequest::Vote { subject, proposal };
    ServeBarrier(request: BarrierRequest) -> RpcResult<Frontier> = PeerRequest::Barrier(Box::new(request));
    IsReplicated(row: RowId, written: Version) -> RpcResult<bool> =
        PeerRequest::IsReplicated(Box::new(row), written);
    ExchangeConfig(state: Bytes) -> RpcResult<Bytes> = PeerRequest::SharedConfig(state);
    ReplicateChunks(ids: Vec<ChunkId>) -> RpcResult<()> = PeerRequest::Replicate(ids);
    AnnounceLostChunks(partitions: Vec<PartitionId>) -> RpcResult<()> = PeerRequest::ChunksLost(partitions);
}

define_rpcs! {
    ChunkRequest:
    GetChunks(ids: Vec<ChunkId>) -> RpcResult<Vec<Option<Bytes>>> = ChunkRequest::Get(ids);
    PullChunks(ids: Vec<ChunkId>) -> RpcResult<Vec<ReceivedChunk>> = ChunkRequest::Pull(ids);
    ReadChunks(ids: Vec<ChunkId>) -> RpcResult<Vec<ReceivedChunk>> = ChunkRequest::Read(ids);
    PutChunk(scope: ChunkScope, bytes: Bytes) -> RpcResult<ChunkId> = ChunkRequest::Put(scope, bytes);
    HasChunks(ids: Vec<ChunkId>) -> RpcResult<Vec<bool>> = ChunkRequest::Has(ids);
    ExpectsChunks(ids: Vec<ChunkId>) -> RpcResult<Vec<bool>> = ChunkRequest::Expects(ids);
    FindMissing(ids: Vec<ChunkId>) -> RpcResult<Vec<ChunkId>> = ChunkRequest::Missing(ids);
    FindInUse(ids: Vec<ChunkId>) -> RpcResult<Vec<ChunkId>> = ChunkRequest::InUse(ids);
    FindReferenced(ids: Vec<ChunkId>) -> RpcResult<Vec<ChunkId>> = ChunkRequest::Referenced(ids);
}

define_rpcs! {
    PackRequest:
    CommitPackChange(change: PackChange) -> RpcResult<()> = PackRequest::Commit(change);
    PutShard(shard: Shard, tier: Tier, bytes: Bytes) -> RpcResult<()> =
        PackRequest::PutShard(shard, tier, bytes);
    PutDescribedShard(shard: Shard, description: PackDescription, bytes: Bytes) -> RpcResult<()> =
        PackRequest::PutDescribedShard(shard, description, bytes);
    ReadShard(id: ShardId, range: Range<u32>) -> RpcResult<Bytes> = PackRequest::ReadShard(id, range);
    ProbeShards(ids: Vec<ShardId>) -> RpcResult<Vec<ShardState>> = PackRequest::ProbeShards(ids);
    ListShards(bucket: u8) -> RpcResult<Vec<ShardId>> = PackRequest::ListShards(bucket);
    DeleteShard(id: ShardId) -> RpcResult<()> = PackRequest::DeleteShard(id);
    SurveyReferences(chunks: Vec<ChunkId>, is_linearizable: bool) -> RpcResult<ReferenceSurvey> =
        PackRequest::Survey { chunks, is_linearizable };
    SurveyReleases(chunks: Vec<ChunkId>, is_linearizable: bool) -> RpcResult<ReleaseSurvey> =
        PackRequest::SurveyReleases { chunks, is_linearizable };
    ReadSlots(version: u64, queries: Vec<SlotQuery>) -> RpcResult<Vec<Option<SlotPage>>> =
        PackRequest::ReadSlots(version, queries);
    SyncSlots(revision: u64) -> RpcResult<(SlotSet, bool)> = PackRequest::SyncSlots(revision);
    SendPackHints(hints: PackHints) -> RpcResult<()> = PackRequest::Hint(hints);
    GetStorageReport -> RpcResult<StorageReport> = PackRequest::Report;
    RefreshStorageReport -> RpcResult<ScanProgress> = PackRequest::RefreshReport;
    CountPacks(slots: SlotSet, after: Option<PackId>) -> RpcResult<(CatalogTotals, Option<PackId>)> =
        PackRequest::CountPacks(slots, after);
    GetReclaimable -> RpcResult<Reclaimable> = PackRequest::Reclaimable;
    GetEvidence(ids: Vec<ChunkId>) -> RpcResult<Vec<Evidence>> = PackRequest::Evidence(ids);
    ManageQuarantine(action: QuarantineAction) -> RpcResult<QuarantineReport> =
        PackRequest::Quarantine(action);
    ReleaseUpload(chunks: Vec<ChunkId>, age_ms: u64) -> RpcResult<()> =
        PackRequest::ReleaseUpload { chunks, age_ms };
    HasMissingChunks(after: Option<ChunkId>) -> RpcResult<(bool, Option<ChunkId>)> =
        PackRequest::HasMissingChunks(after);
    HasLostStripes(slots: SlotSet, after: Option<PackId>) -> RpcResult<(bool, Option<PackId>)> =
        PackRequest::HasLostStripes(slots, after);
}

define_rpcs! {
    DepartureRequest:
    GetDrainedVectors(epoch: Epoch) -> RpcResult<RegionVectors> = DepartureRequest::Vectors(epoch);
    CheckEpoch(epoch: Epoch) -> RpcResult<()> = DepartureRequest::Epoch(epoch);
    GetObstacle(region: RegionId) -> RpcResult<Option<String>> = DepartureRequest::Obstacle(region);
    ListChunks(after: Option<ChunkId>) -> RpcResult<ChunkIdPage> = DepartureRequest::Chunks(after);
}

define_rpcs! {
    DurabilityRequest:
    GetDurabilityReport -> RpcResult<NodeDurabilityReport> = DurabilityRequest::Report;
    GetHeldPartitions -> RpcResult<HeldPartitions> = DurabilityRequest::Partitions;
    ListReferences(after: Option<ChunkId>) -> RpcResult<ChunkIdPage> = DurabilityRequest::References(after);
    FindReferrers(ids: Vec<ChunkId>) -> RpcResult<BTreeSet<RowId>> = DurabilityRequest::Referrers(ids);
    RunSurveyStep(step: Box<SurveyStep>) -> RpcResult<(SurveyCounts, Option<ChunkId>)> =
        DurabilityRequest::Step(step);
    VerifyStripes(step: Box<StripeStep>) -> RpcResult<(SurveyCounts, Option<PackId>)> =
        DurabilityRequest::VerifyStripes(step);
    QueueIncomplete(ids: Vec<ChunkId>) -> RpcResult<()> = DurabilityRequest::QueueIncomplete(ids);
}

/// Makes a node read something that it stores. The response is whether the read has failed.
#[derive(Clone, Copy)]
pub enum VerifyStored {
    Chunk(ChunkId),
    /// A shard and its length in bytes.
    Shard(ShardId, u32),
    RootKey,
}

impl Rpc for VerifyStored {
    type Message = DurabilityRequest;
    type Response = RpcResult<bool>;

    fn into_message(self) -> DurabilityRequest {
        match self {
            Self::Chunk(id) => DurabilityRequest::VerifyChunk(id),
            Self::Shard(id, len) => DurabilityRequest::VerifyShard(id, len),
            Self::RootKey => DurabilityRequest::VerifyRootKey,
        }
    }
}
