//! Commands for records and namespaces.

pub mod batch;
pub mod conflicts;
pub mod consumer;
pub mod erase;
pub mod export;
pub mod handler;
pub mod keys;
pub mod load;
pub mod namespace;
pub mod records;
pub mod sink;
pub mod watch;
