//! Records: their CRDT types and operations, and the commits that change them.
//!
//! A write is prepared once, in the region that executes it. Every region then applies the
//! resulting commit, and reaches identical rows in any causal order (invariant 16).
//!
//! - `record`: identifiers of records, rows and versions.
//! - `rows`: the operations, deltas and merge rules of each record type.
//! - `change`: changes and commits, as they are logged and replicated.
//! - `overlay`: preparation and application of commits on top of the stored rows.
//! - `idempotency`: deduplication of retried writes (decision 0017).
//! - `merge`: names and failures of custom merge handlers (decision 0080).

pub mod change;
pub mod idempotency;
mod merge;
pub(crate) mod overlay;
mod record;
pub mod rows;

pub use merge::{BuiltIn, MergeError, MergeFailure, MergeHandler};
pub use overlay::{ApplyError, Overlay, OverlayEntry, Preparation, RowSource, Workspace, target_row};
pub use record::{RecordId, RecordType, RowId, Version};
pub use rows::bounded::{BoundedDelta, BoundedOperation, BoundedRejection, Ledger};
pub use rows::counter::CounterExpiration;
