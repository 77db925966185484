//! Consensus within a multi-node region: the logic that openraft leaves to the application
//! (decision 0018).
//!
//! `atoll_replication` supplies time, storage and networking. The code here is deterministic and
//! takes time as an argument: [`Tick`](crate::model::time::Tick) for durations and
//! [`WallTime`](crate::model::time::WallTime) for timestamps. Each function that returns state to
//! persist documents when it must be durable.
//!
//! - [`layout`]: the division of partitions among Raft groups.
//! - [`factor`], [`replica_assignment`]: replication factor, replica placement and preferred leaders.
//! - [`member`], [`voters`]: member IDs, leadership epochs and quorums.
//! - [`membership`]: the nodes of a region, and membership changes in its groups.
//! - [`bootstrap`]: initial formation of a region.
//! - [`liveness`], [`candidacy`]: failure detection and election timing.
//! - [`pacing`]: heartbeat rates and gossip in large regions.
//! - [`votes`]: leader leases.
//! - [`closed_timestamp`]: lower bounds on the timestamps of future leaders.
//! - [`proposals`]: resolution of proposals with an unknown outcome.
//! - [`recovery`]: how a restarted node rejoins a group, given that its disk may have been rolled
//!   back.
//! - [`lost_quorum`]: how groups are rebuilt after the permanent loss of a majority.
//! - [`homes`]: in-flight writes that require this region to be the home region.

mod bootstrap;
mod bootstrap_error;
mod candidacy;
mod closed_timestamp;
#[cfg(test)]
mod cluster_test;
mod cover;
pub(crate) mod factor;
mod homes;
mod layout;
mod liveness;
mod lost_quorum;
mod member;
mod membership;
mod pacing;
mod proposals;
mod raft;
mod recovery;
mod replica_assignment;
#[cfg(test)]
mod safety_test;
mod voters;
mod votes;

pub use bootstrap::{
    Bootstrap, BootstrapError, BootstrapRecord, BootstrapResponse, BootstrapState, LocalMembership,
};
pub use bootstrap::{BootstrapWaitReason, Reply, Step};
pub use candidacy::Candidacy;
pub use closed_timestamp::{ClosedTimestamp, ClosedTimestampFloor};
pub use cover::cover;
pub use factor::{FactorError, ReplicationFactor};
pub use homes::{HomeMark, HomeWrite, HomeWrites};
pub use layout::{GroupId, Layout, REGION_GROUP, SplitLevel};
pub use liveness::HEARTBEAT_INTERVAL_MS;
pub use liveness::Liveness;
pub use lost_quorum::{GroupRecovery, Rebuild, RecoverError, RecoveryPlan, RegionSurvey};
pub use member::{LeaderEpoch, MemberId};
pub use membership::{
    ChangeNodeError, GroupMembers, Members, MembershipPlan, MembershipStep, NodeChange, NodeRole,
};
pub use pacing::{HEARTBEAT_PAUSE_MS_MAX, gossip_neighbors, heartbeat_pause_ms};
pub use proposals::{OpenProposal, ProposalId, ProposalResolution, takes_effect};
pub use raft::{RaftIndex, RaftNodeId, Term};
pub use recovery::{
    LogPosition, MISSING_VOTER_TIMEOUT_MS, REPORT_TIMEOUT_MS, REQUIRED_LOG_CHECK_MS, RecoverySurvey, Rejoin,
    ReplicaReport, RequiredLogStatus, are_on_different_branches,
};
pub use voters::Voters;
pub use votes::VoterLeases;
pub use votes::{LEASE_MS, VOTER_LEASE_MS, lease_holds};
