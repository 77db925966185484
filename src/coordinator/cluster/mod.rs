//! Paxos among regions, changes of the region list, and the detection of disk rollbacks.

pub(crate) mod agreement;
mod digest;
mod membership;
pub(crate) mod rollback_check;
pub mod rollback_survey;

pub use agreement::{Agreement, AgreementOutcome, Decision};
pub use digest::region_digest;
pub use membership::RegionListManager;
