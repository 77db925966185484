//! Operations on objects and their versions.

pub(super) mod attributes;
pub(super) mod bulk_delete;
pub(super) mod conditions;
pub(super) mod copy;
pub(super) mod encryption;
pub(super) mod listing;
pub(super) mod lock;
pub(super) mod reading;
pub(super) mod storage_class;
pub(super) mod tags;
pub(super) mod versions;
pub(super) mod writing;
