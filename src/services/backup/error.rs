//! Errors of backup operations.

use atoll_cluster::rpc::FetchRowsError;
use atoll_core::format::codec::DecodeError;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{BackupName, NodeId};
use atoll_runtime::env::blocking::BlockingTaskError;
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::StoreError;
use atoll_storage::partition::{ReadError, SourceError};

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("there is no backup at {0}: check the target, and that it is mounted on this machine")]
    NoBackup(String),
    #[error(
        "backup {name} is no longer at {location}, so nothing is being archived: mount or recover the target, or, \
         if its files are permanently lost, start a new backup with `{command}`"
    )]
    Vanished {
        name: BackupName,
        location: String,
        command: String,
    },
    #[error("the backup file {0} is missing: recover it from a copy, or use another backup or restore point")]
    Missing(String),
    #[error(
        "the backup file {file} is corrupt ({reason}): recover it from a copy, or use another backup or restore point"
    )]
    Corrupt { file: String, reason: String },
    #[error("its data is not in the backup ({reason})")]
    NoData { reason: String },
    #[error(
        "cannot read {file}, because it is {state}: configure the key_file with which the backup was written"
    )]
    WrongKey { file: String, state: &'static str },
    #[error("cannot {action} {file}: {reason}")]
    Access {
        action: &'static str,
        file: String,
        reason: String,
    },
    #[error(
        "the backup at {0} was changed by another node: check that all nodes configure the same region for it"
    )]
    Superseded(String),
    /// Another cluster may own the target. The text includes advice.
    #[error("{0}")]
    NotOwner(String),
    /// The problems that a verification has found.
    #[error("{0}")]
    Damaged(String),
    /// A request that cannot be fulfilled. The text includes advice.
    #[error("{0}")]
    Rejected(String),
    #[error("cannot use the part of the backup's chunk index on {node}: {source}")]
    ShareLost { node: NodeId, source: Box<Self> },
    #[error(transparent)]
    Cluster(#[from] RequestError),
    #[error("local storage failed: {}", error_chain(.0))]
    Local(ReadError),
}

impl BackupError {
    pub(super) fn access(
        action: &'static str,
        file: impl std::fmt::Display,
        error: &(dyn std::error::Error + 'static),
    ) -> Self {
        Self::Access {
            action,
            file: file.to_string(),
            reason: error.to_string(),
        }
    }

    /// Returns whether data in the backup is missing or corrupt.
    pub(super) fn is_corruption(&self) -> bool {
        matches!(
            self,
            Self::Missing(_) | Self::Corrupt { .. } | Self::NoData { .. }
        )
    }

    /// Returns whether the target cannot be used, as opposed to a node or the cluster.
    pub(super) fn is_target_failure(&self) -> bool {
        self.is_corruption()
            || matches!(
                self,
                Self::Access { .. } | Self::Vanished { .. } | Self::WrongKey { .. }
            )
    }

    /// Returns whether the operation should be repeated without an operator's intervention.
    pub(super) fn is_transient(&self) -> bool {
        use RequestError::{Conflict, Internal, Invalid, NotAllowed, NotFound, QuotaExceeded};
        match self {
            Self::Cluster(error) => !matches!(
                error,
                Conflict(_) | Internal(_) | Invalid(_) | NotAllowed(_) | NotFound(_) | QuotaExceeded(_)
            ),
            Self::ShareLost { source, .. } => source.is_transient(),
            other => matches!(other, Self::Superseded(_)),
        }
    }
}

/// Returns the first error of type `T` in a chain of sources.
pub(super) fn find_source<'a, T: std::error::Error + 'static>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a T> {
    error.downcast_ref().or_else(|| find_source(error.source()?))
}

impl From<ReadError> for BackupError {
    fn from(error: ReadError) -> Self {
        Self::Local(error)
    }
}

impl From<StoreError> for BackupError {
    fn from(error: StoreError) -> Self {
        Self::Local(error.into())
    }
}

impl From<DecodeError> for BackupError {
    fn from(error: DecodeError) -> Self {
        Self::Rejected(format!(
            "{error}: use the version of Atoll that wrote the backup, or a newer one"
        ))
    }
}

impl From<BlockingTaskError> for BackupError {
    fn from(error: BlockingTaskError) -> Self {
        Self::Cluster(error.into())
    }
}

impl From<SourceError> for BackupError {
    fn from(error: SourceError) -> Self {
        Self::Cluster(RequestError::unavailable(error_chain(&error)))
    }
}

impl From<FetchRowsError> for BackupError {
    fn from(error: FetchRowsError) -> Self {
        Self::Cluster(RequestError::unavailable(error_chain(&error)))
    }
}

impl From<BackupError> for RequestError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Cluster(error) => error,
            BackupError::NoBackup(_) => Self::NotFound(error.to_string()),
            _ => Self::Conflict(error.to_string()),
        }
    }
}
