//! Agreement inside a region of several nodes: the decisions around openraft that it leaves to us (decision 0018).
//!
//! `region` gives it the time, the disk and the other nodes. Time is an argument ([`Tick`](crate::model::tick::Tick) for durations,
//! [`WallTime`](crate::model::hlc::WallTime) for stamps), nothing is random, and what must be durable first is said by
//! the function that returns it.
//!
//! - [`factor`], [`placement`]: how many nodes hold a partition, which ones, and who should lead it.
//! - [`member`], [`voters`]: who takes part, who leads since when, and what a majority is.
//! - [`membership`]: which nodes a region has, and how its groups come to have the members that they should.
//! - [`bootstrap`]: how the nodes of a region come to be its members.
//! - [`liveness`], [`candidacy`]: whose silence ends a leadership, and who stands for election when.
//! - [`votes`]: what a voter promises a leader, and what a leader may conclude from it.
//! - [`closed_timestamp`]: stamps that no later leader gives.
//! - [`proposals`]: what became of a proposal that nobody answered.
//! - [`recovery`]: how a restarted node rejoins a group, given that its disk may have been rolled back.
//! - [`homes`]: writes under way that rely on the region being a home.

pub mod bootstrap;
mod bootstrap_error;
pub mod candidacy;
pub mod closed_timestamp;
#[cfg(test)]
mod cluster_test;
pub mod cover;
pub mod factor;
pub mod homes;
pub mod liveness;
pub mod member;
pub mod membership;
pub mod placement;
pub mod proposals;
pub mod recovery;
#[cfg(test)]
mod safety_test;
pub mod voters;
pub mod votes;

pub use bootstrap::{
    Bootstrap, BootstrapAnswer, BootstrapError, BootstrapRecord, BootstrapState, OwnMembership,
};
pub use candidacy::Candidacy;
pub use closed_timestamp::{ClosedTimestamp, ClosedTimestampFloor};
pub use factor::{FactorError, ReplicationFactor};
pub use homes::{HomeMark, HomeWrite, HomeWrites};
pub use liveness::Liveness;
pub use member::{Epoch, MemberId};
pub use membership::{
    COPIES, ChangeNodeError, Copies, GroupMembers, Members, MembershipStep, NodeChange, NodeRole, Plan,
    REGION_GROUP,
};
pub use placement::{Placement, PlacementNode};
pub use proposals::{OpenProposal, ProposalId, Resolution, takes_effect};
pub use voters::Voters;
pub use votes::VotePromises;
