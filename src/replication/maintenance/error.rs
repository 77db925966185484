//! The error of a background scan, and its effect on health.

use std::fmt::Display;

use atoll_runtime::env::blocking::BlockingTaskError;
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::supervision::{Failure, external};
use atoll_storage::partition::ReadError;

#[derive(Debug, thiserror::Error)]
pub(super) enum ScanError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Interrupted(#[from] BlockingTaskError),
}

impl ScanError {
    /// Returns whether stored data is unreadable, either because it is corrupt or because the disk
    /// returns an error.
    pub(super) fn is_corruption(&self) -> bool {
        matches!(
            self,
            Self::Read(
                ReadError::Decode(_)
                    | ReadError::Store(StoreError::Corrupted { .. } | StoreError::Engine { .. })
            )
        )
    }

    /// Converts the error into a worker failure. Only corruption and panics count against health.
    /// Other store errors, such as a full disk, are transient or reported separately.
    pub(super) fn into_failure(self, action: impl Display) -> Failure {
        let message = format!("failed to {action}: {}", error_chain(&self));
        if self.is_corruption() || matches!(self, Self::Interrupted(_)) {
            message.into()
        } else {
            external(message)
        }
    }
}

impl From<StoreError> for ScanError {
    fn from(error: StoreError) -> Self {
        Self::Read(error.into())
    }
}
