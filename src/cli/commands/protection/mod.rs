//! Commands that check, back up, repair and restore stored data.

pub(crate) mod backup;
pub(crate) mod durability;
pub(crate) mod missing_objects;
mod quarantine;
pub(crate) mod recovery_secrets;
mod restore;
pub(crate) mod scrub;
pub(crate) mod storage;
