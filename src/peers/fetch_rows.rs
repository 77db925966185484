//! Fetches a partition's rows from another node and validates them as they arrive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::model::digest::LeafId;
use crate::model::hlc::{DriftError, check_time};
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::repair::{EncodedRows, RowSelection, RowsByHash, known_rows};
use crate::model::vector::{Dot, VersionVector};
use crate::peers::error::ConnectionError;
use crate::peers::service::HandlerError;
use crate::peers::streams::{next, open, unexpected};
use crate::ports::blocking::BlockingTaskError;
use crate::ports::clock::Clock as _;
use crate::ports::link::{Connection, Stream};
use crate::ports::stall::detect_stall;
use crate::storage::partition::{IncomingRows, PartitionPlacement, SnapshotError};
use crate::telemetry::violations::Violation;
use crate::topology::peer_node::PeerNode;
use crate::wire::messages::Message;
use crate::wire::snapshot::SnapshotId;

/// Timeout for a digest request, and stall timeout for a row transfer.
const TIMEOUT: Duration = Duration::from_millis(limits::RESYNC_TIMEOUT_MS);
/// Polling interval while waiting for origin regions to confirm that they wrote the changes in the
/// fetched rows.
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Error from fetching rows or a digest.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchRowsError {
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
    #[error("the peer claims changes up to {0}, which the origin region has not written")]
    Unconfirmed(Dot),
}

/// Compares a partition's digest with a peer's. `sums` contains the local checksum of each group of
/// digest leaves. `has_differed` indicates that the previous comparison found differing rows.
///
/// Returns the peer's version vector and the peer's leaf hashes, truncated to 64 bits, for every
/// group whose checksum differs.
pub(crate) async fn fetch_digest(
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
    let exchange = async {
        let mut stream = open(connection.as_ref(), &request).await?;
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
pub(crate) async fn report_corruption(connection: &Arc<dyn Connection>, partition: PartitionId) {
    let _ = fetch_digest(connection, partition, Vec::new(), true).await;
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

/// Fetches a peer's version vector and its rows in the given digest leaves. Only rows that differ
/// from the local rows are transferred.
pub(crate) async fn fetch_differing_rows(
    context: &NodeContext,
    connection: &Arc<dyn Connection>,
    partition: PartitionId,
    leaves: &BTreeSet<LeafId>,
    local: &Arc<EncodedRows>,
) -> Result<(VersionVector, EncodedRows), FetchRowsError> {
    let local = Arc::clone(local);
    let known = context.database.blocking.run(move || known_rows(&local)).await?;
    let wanted = RowSelection {
        leaves: leaves.clone(),
        known: known.keys().copied().collect(),
    };
    let mut fetch = RowFetch::start(context, connection, partition, wanted, Some(known)).await?;
    while fetch.next(context).await?.is_some() {}
    let incoming = fetch.incoming.expect("the validator is only removed on error");
    Ok(incoming.into_compared())
}

/// Waits until each reachable origin region confirms that it wrote the changes in `vector`. The
/// confirmation may arrive after the rows.
///
/// Changes covered by a version vector count as applied, so accepting a false claim would discard
/// the real changes when they arrive later (decision 0034).
pub(crate) async fn wait_for_origin_confirmation(
    context: &NodeContext,
    source: PeerNode,
    partition: PartitionId,
    vector: &VersionVector,
) -> Result<(), FetchRowsError> {
    let is_unconfirmed = |last: &Dot| {
        let confirmed_seq = context.local_replica.origin_seq(&last.replica, partition);
        confirmed_seq.is_some_and(|confirmed_seq| confirmed_seq < last.seq)
    };
    let started = context.clock.tick();
    loop {
        let unconfirmed = vector.iter().find(is_unconfirmed);
        let Some(unconfirmed) = unconfirmed else {
            return Ok(());
        };
        if context.clock.tick().millis_since(started) >= limits::RESYNC_TIMEOUT_MS {
            let error = FetchRowsError::Unconfirmed(unconfirmed);
            context
                .violations
                .record(Violation::NonexistentChanges, &source, &error);
            return Err(error);
        }
        tokio::time::sleep(CONFIRMATION_POLL_INTERVAL).await;
    }
}

/// An in-progress transfer of rows from a peer.
pub(crate) struct RowFetch {
    stream: Stream,
    /// Validator for the received rows. `None` after an error.
    incoming: Option<Box<IncomingRows>>,
}

impl RowFetch {
    /// Requests all rows of a partition from its leader in another region.
    pub(crate) async fn request_all(
        context: &NodeContext,
        connection: &Arc<dyn Connection>,
        partition: PartitionId,
    ) -> Result<Self, FetchRowsError> {
        Self::start(context, connection, partition, RowSelection::default(), None).await
    }

    async fn start(
        context: &NodeContext,
        connection: &Arc<dyn Connection>,
        partition: PartitionId,
        wanted: RowSelection,
        compared: Option<RowsByHash>,
    ) -> Result<Self, FetchRowsError> {
        let snapshot = SnapshotId(context.entropy.next_u64());
        let request = Message::GetRows {
            partition,
            snapshot,
            wanted,
        };
        let place = PartitionPlacement {
            partition,
            count: context.identity.partitions,
        };
        let stall_timeout = match compared {
            // The peer scans the whole partition even if only a few rows match.
            Some(_) => Duration::from_millis(limits::REPAIR_TIMEOUT_MS),
            None => TIMEOUT,
        };
        Ok(Self {
            stream: detect_stall(open(connection.as_ref(), &request).await?, stall_timeout),
            incoming: Some(Box::new(IncomingRows::new(place, snapshot, compared))),
        })
    }

    /// Returns the next chunk, or `None` after the last. Together, the chunks form a consistent
    /// snapshot.
    pub(crate) async fn next(&mut self, context: &NodeContext) -> Result<Option<Bytes>, FetchRowsError> {
        let Some(mut incoming) = self.incoming.take_if(|incoming| !incoming.is_complete()) else {
            return Ok(None);
        };
        let chunk = match next(self.stream.receiver.as_mut(), "rows").await? {
            Message::ResponsePart(chunk) => chunk,
            other => return Err(response_error(other).into()),
        };
        let bytes = chunk.clone();
        // A chunk contains thousands of rows, so validate it on the blocking pool.
        let validate = move || {
            let result = incoming.receive(&bytes);
            (incoming, result)
        };
        let (incoming, result) = context.database.blocking.run(validate).await?;
        result?;
        check_time(context.clock.now(), incoming.latest_time())?;
        self.incoming = Some(incoming);
        Ok(Some(chunk))
    }

    /// Returns the version vector of the rows. Empty until the last chunk has arrived.
    pub(crate) fn vector(&self) -> VersionVector {
        let incoming = self.incoming.as_ref();
        incoming.map_or_else(VersionVector::new, |incoming| incoming.vector().clone())
    }

    /// Returns the number of keys received. Zero until the last chunk has arrived.
    pub(crate) fn records(&self) -> u64 {
        self.incoming.as_ref().map_or(0, |incoming| incoming.records())
    }
}
