//! The field values of events about the audit log itself, shared by the writer and the verifier.

pub(super) const EXPIRED_ACTION: &str = "audit.expired";
pub(super) const LOST_ACTION: &str = "audit.lost";
pub(super) const DROPPED_ACTION: &str = "audit.dropped";
pub(super) const TRUNCATE_ACTION: &str = "audit.truncate";
pub(super) const HEAD_ACTION: &str = "audit.head";
pub(super) const PRINCIPAL: &str = "node";
pub(super) const OUTCOME: &str = "noted";
