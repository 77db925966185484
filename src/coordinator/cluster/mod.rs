//! Paxos among regions, changes of the region list, and the detection of disk rollbacks.

pub mod agreement;
pub mod digest;
pub mod membership;
pub mod rollback_check;
pub mod rollback_survey;
