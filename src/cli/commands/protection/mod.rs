//! Commands that check, back up, repair and restore stored data.

pub mod backup;
pub mod durability;
pub mod missing_objects;
pub mod quarantine;
pub mod recovery_secrets;
pub mod restore;
pub mod scrub;
pub mod storage;
