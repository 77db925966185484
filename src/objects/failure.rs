//! Decides which chunk store errors of a background job count against the node's health.

use crate::ports::chunks::ChunkError;
use crate::ports::store::StoreError;
use crate::supervision::{Failure, external};

/// Converts a chunk store error. Errors that overload or a full disk can cause are external.
pub(super) fn chunk_failure(error: ChunkError) -> Failure {
    match error {
        ChunkError::Store(
            StoreError::DiskFull { .. }
            | StoreError::OutcomeUnknown { .. }
            | StoreError::Recovering { .. }
            | StoreError::Overloaded { .. },
        ) => external(error),
        _ => error.into(),
    }
}
