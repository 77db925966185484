//! Fetches a partition's rows from another node and validates them as they arrive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::context::breaches::Breach;
use crate::context::peer_node::PeerNode;
use crate::model::digest::LeafId;
use crate::model::hlc::{DriftError, check_time};
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::repair::{EncodedRows, RowsByHash, WantedRows, known_rows};
use crate::model::vector::{Dot, VersionVector};
use crate::peers::error::ConnectionError;
use crate::peers::service::AnswerError;
use crate::peers::streams::{next, open, unexpected};
use crate::ports::blocking::EndedEarly;
use crate::ports::clock::Clock as _;
use crate::ports::link::{Connection, Stream};
use crate::ports::stall::detect_stall;
use crate::storage::partition::{ComingRows, Place, SnapshotError};
use crate::wire::messages::Message;
use crate::wire::snapshot::SnapshotId;

/// Timeout for a digest request, and stall timeout for a row transfer.
const TIMEOUT: Duration = Duration::from_millis(limits::FILLING_TIMEOUT_MS);
/// Interval between checks for changes that their origin region has not yet reported.
const LOOK: Duration = Duration::from_millis(50);

/// Error from fetching rows or a digest.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AskRowsError {
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Ended(#[from] EndedEarly),
    #[error("received invalid rows for the partition")]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Clock(#[from] DriftError),
    #[error("no data received for {} ms", limits::FILLING_TIMEOUT_MS)]
    TimedOut,
    #[error("the peer claims changes up to {0}, which the origin region has not written")]
    Unmade(Dot),
}

/// Compares digests with a peer. Returns the peer's version vector and its leaves, truncated to 64
/// bits, under each sum that differs from `sums`. `has_differed` indicates that the previous
/// comparison found differing rows.
pub(crate) async fn ask_digest(
    connection: &Arc<dyn Connection>,
    partition: PartitionId,
    sums: Vec<Option<u64>>,
    has_differed: bool,
) -> Result<(VersionVector, Vec<(LeafId, u64)>), AskRowsError> {
    let question = Message::AskDigest {
        partition,
        sums,
        has_differed,
    };
    let ask = async {
        let mut stream = open(connection.as_ref(), &question).await?;
        match next(stream.receiver.as_mut(), "a digest").await? {
            Message::Digest { vector, leaves } => Ok((vector, leaves)),
            other => Err(AskRowsError::from(no_rows(other))),
        }
    };
    timeout(TIMEOUT, ask).await.unwrap_or(Err(AskRowsError::TimedOut))
}

/// Notifies a peer that it sent invalid rows, so that it scrubs the partition immediately instead
/// of within the hour. Delivery is best effort: the next fetch shows whether it worked.
pub(crate) async fn report_damage(connection: &Arc<dyn Connection>, partition: PartitionId) {
    let _ = ask_digest(connection, partition, Vec::new(), true).await;
}

/// Converts a response that carries no rows into an error.
fn no_rows(answer: Message) -> ConnectionError {
    match answer {
        Message::AnswerEnd(Err(why)) => AnswerError(format!("the peer cannot provide rows: {why}")).into(),
        other => unexpected(&other, "rows"),
    }
}

/// Fetches a peer's version vector and its rows in the given digest leaves. Only rows that differ
/// from the local rows are transferred.
pub(crate) async fn ask_compared(
    context: &NodeContext,
    connection: &Arc<dyn Connection>,
    partition: PartitionId,
    leaves: &BTreeSet<LeafId>,
    own: &Arc<EncodedRows>,
) -> Result<(VersionVector, EncodedRows), AskRowsError> {
    let own = Arc::clone(own);
    let known = context.blocking.run(move || known_rows(&own)).await?;
    let wanted = WantedRows {
        leaves: leaves.clone(),
        known: known.keys().copied().collect(),
    };
    let mut asked = AskedRows::begin(context, connection, partition, wanted, Some(known)).await?;
    while asked.next(context).await?.is_some() {}
    let coming = asked.coming.expect("the validator is only removed on error");
    Ok(coming.into_compared())
}

/// Waits until each reachable origin region confirms that it wrote the changes in `vector`. The
/// confirmation may arrive after the rows.
///
/// Changes covered by a version vector count as applied, so accepting a false claim would discard
/// the real changes when they arrive later (decision 0034).
pub(crate) async fn wait_until_made(
    context: &NodeContext,
    source: PeerNode,
    partition: PartitionId,
    vector: &VersionVector,
) -> Result<(), AskRowsError> {
    let is_unmade = |last: &Dot| {
        let made = context.made_by(&last.replica, partition);
        made.is_some_and(|made| made < last.seq)
    };
    let begun = context.clock.tick();
    loop {
        let unmade = vector.iter().find(is_unmade);
        let Some(unmade) = unmade else { return Ok(()) };
        if context.clock.tick().millis_since(begun) >= limits::FILLING_TIMEOUT_MS {
            let error = AskRowsError::Unmade(unmade);
            context.breaches.note(Breach::UnmadeChanges, &source, &error);
            return Err(error);
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// An in-progress transfer of rows from a peer.
pub(crate) struct AskedRows {
    stream: Stream,
    /// `None` after an error.
    coming: Option<Box<ComingRows>>,
}

impl AskedRows {
    /// Requests all rows of a partition from its leader in another region.
    pub(crate) async fn ask(
        context: &NodeContext,
        connection: &Arc<dyn Connection>,
        partition: PartitionId,
    ) -> Result<Self, AskRowsError> {
        Self::begin(context, connection, partition, WantedRows::default(), None).await
    }

    async fn begin(
        context: &NodeContext,
        connection: &Arc<dyn Connection>,
        partition: PartitionId,
        wanted: WantedRows,
        compared: Option<RowsByHash>,
    ) -> Result<Self, AskRowsError> {
        let snapshot = SnapshotId(context.entropy.next_u64());
        let request = Message::AskRows {
            partition,
            snapshot,
            wanted,
        };
        let place = Place {
            partition,
            count: context.identity.partitions,
        };
        let period = match compared {
            // The peer scans the whole partition even if only a few rows match.
            Some(_) => Duration::from_millis(limits::REPAIR_TIMEOUT_MS),
            None => TIMEOUT,
        };
        Ok(Self {
            stream: detect_stall(open(connection.as_ref(), &request).await?, period),
            coming: Some(Box::new(ComingRows::new(place, snapshot, compared))),
        })
    }

    /// Returns the next chunk, or `None` after the last. Together, the chunks form a consistent
    /// snapshot.
    pub(crate) async fn next(&mut self, context: &NodeContext) -> Result<Option<Bytes>, AskRowsError> {
        let Some(mut coming) = self.coming.take_if(|coming| !coming.is_whole()) else {
            return Ok(None);
        };
        let chunk = match next(self.stream.receiver.as_mut(), "rows").await? {
            Message::AnswerPart(chunk) => chunk,
            other => return Err(no_rows(other).into()),
        };
        let looked_at = chunk.clone();
        // A chunk contains thousands of rows, so validate it on the blocking pool.
        let look = move || {
            let taken = coming.take(&looked_at);
            (coming, taken)
        };
        let (coming, taken) = context.blocking.run(look).await?;
        taken?;
        check_time(context.clock.now(), coming.latest_moment())?;
        self.coming = Some(coming);
        Ok(Some(chunk))
    }

    /// Returns the version vector of the rows. Empty until the last chunk has arrived.
    pub(crate) fn vector(&self) -> VersionVector {
        let coming = self.coming.as_ref();
        coming.map_or_else(VersionVector::new, |coming| coming.vector().clone())
    }

    /// Returns the number of keys received. Zero until the last chunk has arrived.
    pub(crate) fn records(&self) -> u64 {
        self.coming.as_ref().map_or(0, |coming| coming.records())
    }
}
