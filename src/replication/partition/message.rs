//! Messages that a partition receives.

use std::sync::Arc;

use atoll_cluster::state::FrontierStatus;
use atoll_core::format::RewindReason;
use atoll_core::model::RequestError;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::consensus::{LeaderEpoch, RaftIndex};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::records::change::EncodedCommit;
use atoll_core::model::records::idempotency::WriteResult;
use atoll_core::model::replication::MissingRange;
use atoll_core::model::request::Transaction;
use atoll_core::model::time::Hlc;
use atoll_runtime::admission::Admission;
use atoll_runtime::env::store::StoreError;
use atoll_storage::partition::SnapshotReceiver;
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::partition::maintenance::{Maintenance, MaintenanceReply};
use crate::raft::{Group, RaftApplyError};

/// Sink for the acknowledgments and resend requests that a partition returns to the sender of
/// remote commits. Implementations must do no work beyond recording or sending the response.
pub trait Receipts: Send + Sync + 'static {
    /// Acknowledges that all changes covered by `vector` are durably applied.
    fn applied(&self, partition: PartitionId, vector: VersionVector);

    /// Requests that the partition's changes after `vector` be resent.
    fn rewind(&self, partition: PartitionId, vector: VersionVector, reason: RewindReason, detail: String);
}

#[derive(Clone)]
pub struct CommitOrigin {
    /// Region that sent the commits, which may have relayed them from another region.
    pub region: RegionId,
    /// Sink for acknowledgments. `None` for fetched commits.
    pub receipts: Option<Arc<dyn Receipts>>,
}

/// A fully received snapshot.
pub struct ReceivedSnapshot {
    pub receiver: Box<SnapshotReceiver>,
    /// Index of the last Raft entry included in the snapshot.
    pub(crate) last_index: Option<RaftIndex>,
    /// Protects the staged chunks until the installation ends.
    pub(crate) staging: Arc<OwnedMutexGuard<()>>,
}

/// Result of draining a partition. An error gives the reason that earlier writes may still take
/// effect.
pub type DrainResult = Result<(), String>;

/// This node's leadership of the partition's Raft group.
#[derive(Debug, Clone)]
pub struct Leadership {
    pub epoch: LeaderEpoch,
    /// Exclusive lower bound for new timestamps. Previous leaders may have closed timestamps up to
    /// this value.
    pub floor: Hlc,
    pub group: Group,
}

/// Channel that reports the result of installing a snapshot.
pub type AppliedSender = oneshot::Sender<Result<(), RaftApplyError>>;

/// A queued transaction and its reply channel.
pub struct PendingWrite {
    pub transaction: Transaction,
    /// If set, the write may execute only in this leadership epoch.
    pub required_epoch: Option<LeaderEpoch>,
    /// The request's admission permit. Holding it until the response is sent limits the number of
    /// queued writes.
    pub admission: Admission,
    /// Reply channel. The receiver may have been dropped.
    pub reply: oneshot::Sender<Result<WriteResult, RequestError>>,
}

pub enum PartitionMessage {
    /// Executes writes atomically and responds once they are durable and visible.
    Write(PendingWrite),
    /// Delivers remote commits, in log order.
    Offer {
        origin: CommitOrigin,
        commits: Vec<EncodedCommit>,
        /// The lane's backpressure permit, held until the commits have been offered to the inbox.
        permit: Option<tokio::sync::OwnedSemaphorePermit>,
    },
    /// Result of writing the in-flight entry.
    Written(Result<(), StoreError>),
    /// Fetches the missing changes that buffered remote commits have been waiting on for too long.
    CheckMissing,
    /// A fetch has finished. Contains the range that no region could supply, if any.
    FetchEnded(Option<MissingRange>),
    /// A wait for the frontier of the commit that starts with this change has finished.
    FrontierChecked(Dot, FrontierStatus),
    /// Fetches the missing changes in `vector`, which the region `holder` is known to have. Used
    /// when the direct link from their origin region is not delivering them.
    CatchUp { holder: RegionId, vector: VersionVector },
    /// Runs maintenance once no entry is in flight, and notifies the caller, if any.
    Maintain(Maintenance, Option<MaintenanceReply>),
    /// This node gained (`Some`) or lost (`None`) leadership of the partition's Raft group.
    LeadershipChanged(Option<Leadership>),
    /// The apply queue has committed Raft entries.
    Committed,
    /// The region's replica ID has been confirmed.
    ReplicaIdConfirmed,
    /// Replaces the partition's contents with a snapshot.
    Install(ReceivedSnapshot, AppliedSender),
    /// Result of installing a snapshot or joining another region's rows.
    InstallEnded(Result<(), String>),
    /// Stops writing so that the replica can be dropped, and responds once no write is in flight.
    Leave(oneshot::Sender<()>),
    /// Resumes from the stored state after a replica drop has completed or been canceled, then
    /// responds.
    Resume(oneshot::Sender<()>),
    /// Resumes from the stored state after the store has recovered.
    Reload,
    /// Responds once all admitted writes have completed.
    Drain(oneshot::Sender<DrainResult>),
}
