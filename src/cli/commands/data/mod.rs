//! Commands for records and namespaces.

pub(crate) mod batch;
pub(crate) mod conflicts;
pub(crate) mod consumer;
pub(crate) mod erase;
pub(crate) mod export;
pub(crate) mod handler;
pub(crate) mod keys;
pub(crate) mod load;
mod missing;
pub(crate) mod namespace;
pub(crate) mod records;
pub(crate) mod sink;
pub(crate) mod watch;
