//! Fetches a partition's rows from another node and validates them as they arrive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::Message;
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::LeafId;
use atoll_core::model::partitions::repair::{EncodedRows, RowSelection, RowsByHash, known_rows};
use atoll_core::model::time::{DriftError, check_time};
use atoll_runtime::env::blocking::{BlockingTaskError, BlockingWork};
use atoll_runtime::env::{
    Clock as _, ClusterClock, Connection, Entropy, Stream, acknowledge_frame, detect_stall,
};
use atoll_storage::partition::{IncomingRows, PartitionSlot, SnapshotError};
use bytes::Bytes;
use tokio::time::timeout;

use crate::rpc::error::{ConnectionError, HandlerError};
use crate::rpc::streams::{next, open, unexpected};

/// Timeout for a digest request, and stall timeout for a row transfer.
const TIMEOUT: Duration = Duration::from_millis(limits::RESYNC_TIMEOUT_MS);

/// Error from fetching rows or a digest.
#[derive(Debug, thiserror::Error)]
pub enum FetchRowsError {
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Ended(#[from] BlockingTaskError),
    #[error("received invalid rows for the partition")]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Clock(#[from] DriftError),
    #[error("no data received for {} ms", limits::RESYNC_TIMEOUT_MS)]
    TimedOut,
}

/// Compares a partition's digest with a peer's. `sums` contains the local checksum of each group of
/// digest leaves. `has_differed` indicates that the previous comparison found differing rows.
///
/// Returns the peer's version vector and the peer's leaf hashes, truncated to 64 bits, for every
/// group whose checksum differs.
pub async fn fetch_digest(
    connection: &Arc<dyn Connection>,
    partition: PartitionId,
    sums: Vec<Option<u64>>,
    has_differed: bool,
) -> Result<(VersionVector, Vec<(LeafId, u64)>), FetchRowsError> {
    let request = Message::GetDigest {
        partition,
        sums,
        has_differed,
    };
    request_digest(connection, &request).await
}

async fn request_digest(
    connection: &Arc<dyn Connection>,
    request: &Message,
) -> Result<(VersionVector, Vec<(LeafId, u64)>), FetchRowsError> {
    let exchange = async {
        let mut stream = open(connection.as_ref(), request).await?;
        match next(stream.receiver.as_mut(), "a digest").await? {
            Message::Digest { vector, leaves } => Ok((vector, leaves)),
            other => Err(FetchRowsError::from(response_error(other))),
        }
    };
    timeout(TIMEOUT, exchange)
        .await
        .unwrap_or(Err(FetchRowsError::TimedOut))
}

/// Notifies a peer that it sent invalid rows, so that it scrubs the partition immediately instead
/// of within the hour. Delivery is best effort: the next fetch shows whether it worked.
pub async fn report_corruption(connection: &Arc<dyn Connection>, partition: PartitionId) {
    let request = Message::GetDigest {
        partition,
        sums: Vec::new(),
        has_differed: true,
    };
    let _ = request_digest(connection, &request).await;
}

/// Converts a response that carries no rows into an error.
fn response_error(response: Message) -> ConnectionError {
    match response {
        Message::ResponseEnd(Err(reason)) => {
            HandlerError(format!("the peer cannot provide rows: {reason}")).into()
        }
        other => unexpected(&other, "rows"),
    }
}

/// Starts row transfers from peers.
pub struct RowFetcher {
    pub clock: Arc<ClusterClock>,
    pub entropy: Arc<dyn Entropy>,
    pub blocking: BlockingWork,
    pub partition_count: PartitionCount,
}

impl RowFetcher {
    /// Fetches a peer's version vector and its rows in the given digest leaves. Only rows that
    /// differ from the local rows are transferred.
    pub async fn fetch_differing_rows(
        &self,
        connection: &Arc<dyn Connection>,
        partition: PartitionId,
        leaves: &BTreeSet<LeafId>,
        local: &Arc<EncodedRows>,
    ) -> Result<(VersionVector, EncodedRows), FetchRowsError> {
        let local = Arc::clone(local);
        let known = self.blocking.run(move || known_rows(&local)).await?;
        let wanted = RowSelection {
            leaves: leaves.clone(),
            known: known.keys().copied().collect(),
        };
        let mut fetch = self.start(connection, partition, wanted, Some(known)).await?;
        while fetch.next().await?.is_some() {}
        let incoming = fetch.incoming.expect("the validator is only removed on error");
        Ok(incoming.into_compared())
    }

    /// Requests all rows of a partition from its leader in another region.
    pub async fn request_all(
        &self,
        connection: &Arc<dyn Connection>,
        partition: PartitionId,
    ) -> Result<RowFetch<'_>, FetchRowsError> {
        self.start(connection, partition, RowSelection::default(), None)
            .await
    }

    async fn start(
        &self,
        connection: &Arc<dyn Connection>,
        partition: PartitionId,
        wanted: RowSelection,
        compared: Option<RowsByHash>,
    ) -> Result<RowFetch<'_>, FetchRowsError> {
        let snapshot = SnapshotId(self.entropy.next_u64());
        let request = Message::GetRows {
            partition,
            snapshot,
            wanted,
        };
        let place = PartitionSlot {
            partition,
            count: self.partition_count,
        };
        let stall_timeout = match compared {
            // The peer scans the whole partition even if only a few rows match.
            Some(_) => Duration::from_millis(limits::REPAIR_TIMEOUT_MS),
            None => TIMEOUT,
        };
        Ok(RowFetch {
            fetcher: self,
            stream: detect_stall(open(connection.as_ref(), &request).await?, stall_timeout),
            incoming: Some(Box::new(IncomingRows::new(place, snapshot, compared))),
        })
    }
}

/// An in-progress transfer of rows from a peer.
pub struct RowFetch<'a> {
    fetcher: &'a RowFetcher,
    stream: Stream,
    /// Validator for the received rows. `None` after an error.
    incoming: Option<Box<IncomingRows>>,
}

impl RowFetch<'_> {
    /// Returns the next chunk, or `None` after the last. Together, the chunks form a consistent
    /// snapshot.
    pub async fn next(&mut self) -> Result<Option<Bytes>, FetchRowsError> {
        let unfinished = self.incoming.take_if(|incoming| !incoming.is_complete());
        let Some(mut incoming) = unfinished else {
            return Ok(None);
        };
        let chunk = match next(self.stream.receiver.as_mut(), "rows").await? {
            Message::ResponsePart(chunk) => chunk,
            other => return Err(response_error(other).into()),
        };
        acknowledge_frame(&mut self.stream).await;
        let bytes = chunk.clone();
        // A chunk contains thousands of rows, so validate it on the blocking pool.
        let validate = move || {
            let result = incoming.receive(&bytes);
            (incoming, result)
        };
        let (incoming, result) = self.fetcher.blocking.run(validate).await?;
        result?;
        check_time(self.fetcher.clock.now(), incoming.latest_time())?;
        self.incoming = Some(incoming);
        Ok(Some(chunk))
    }

    /// Returns the version vector of the rows. Empty until the last chunk has arrived.
    pub fn vector(&self) -> VersionVector {
        let incoming = self.incoming.as_ref();
        incoming.map_or_else(VersionVector::new, |incoming| incoming.vector().clone())
    }

    /// Returns the number of keys received. Zero until the last chunk has arrived.
    pub fn records(&self) -> u64 {
        self.incoming.as_ref().map_or(0, |incoming| incoming.records())
    }
}
