//! Decides which chunk store errors of a background job count against the node's health.

use atoll_runtime::env::ChunkError;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::supervision::{Failure, external};

/// Converts a chunk store error. Errors that overload or a full disk can cause are external.
pub(super) fn chunk_failure(error: ChunkError) -> Failure {
    match error {
        ChunkError::Store(
            StoreError::DiskFull { .. }
            | StoreError::OutcomeUnknown { .. }
            | StoreError::Recovering { .. }
            | StoreError::Remote(_)
            | StoreError::Overloaded { .. },
        ) => external(error),
        _ => error.into(),
    }
}
