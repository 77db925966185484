//! Records: their CRDT types and operations, and the commits that change them.

pub mod change;
pub mod idempotency;
pub mod merge;
pub mod overlay;
pub mod record;
pub mod rows;
