//! What is done from time to time: logs and the ledger are cut ([`retention`]), a full disk gets back what they took (`reclaim`), all rows
//! are read again and compared with other regions (`scrubber`, `compare`), and somebody looks at the health of the region ([`watch`]).
//!
//! No request waits for any of it. Must not change rows itself: the partitions do.

mod compare;
mod conflict_log;
pub(crate) mod reclaim;
pub mod retention;
pub(crate) mod scrubber;
pub mod watch;
