//! Fetches missing commits from other regions (design rule 5). Tries their origin first, then the
//! region known to have them, then all other regions.
//!
//! This is the only path on which a region relays another region's commits, so responses are
//! validated against the requested range (decision 0034).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::context::NodeContext;
use crate::model::change::EncodedCommit;
use crate::model::ids::{PartitionId, RegionId};
use crate::model::limits;
use crate::model::replication::inbox::MissingRange;
use crate::model::vector::Dot;
use crate::partition::{Origin, PartitionHandle, PartitionMessage};
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::link::{Connection, LinkError};
use crate::ports::stall::detect_stall;
use crate::telemetry::violations::Violation;
use crate::wire::batch;
use crate::wire::codec::DecodeError;
use crate::wire::messages::{Batch, Message};

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("the peer unexpectedly responded with {0}")]
    Unexpected(&'static str),
    #[error("the peer does not have all requested commits")]
    Incomplete,
    #[error("the peer sent commits that were not requested")]
    Unrequested,
    #[error("the fetch timed out after {} ms", limits::DOWNLOAD_MS_MAX)]
    TimedOut,
}

/// Fetches the `missing` commits from the first remote node that has them, leader or not, and
/// offers them to the partition.
///
/// Returns `false` if no node could supply the commits. Returns `true` if any attempt timed out,
/// because the slow node may still have them. Does nothing unless this node leads the partition,
/// because followers receive commits from their leader.
pub async fn fetch(context: &NodeContext, partition: &PartitionHandle, missing: &MissingRange) -> bool {
    // The semaphore is never closed.
    let _permit = context.fetch_permits.acquire().await;
    let Some(missing) = &still_missing(context, partition.partition(), missing) else {
        return true;
    };
    let mut any_timed_out = false;
    for (region, connection) in candidates(context, partition.partition(), missing) {
        if !context.groups.leads(partition.partition()) {
            return true;
        }
        let limit = Duration::from_millis(limits::DOWNLOAD_MS_MAX);
        let attempt = timeout(
            limit,
            fetch_from(context, &connection, region, partition, missing),
        );
        match attempt.await.unwrap_or(Err(FetchError::TimedOut)) {
            Ok(commits) => {
                tracing::debug!(
                    own = %context.identity.region, partition = %partition.partition(), replica = %missing.replica,
                    from = missing.first_seq, commits, relayed_by = %region, "fetched missing commits"
                );
                return true;
            }
            Err(error) => {
                any_timed_out |= matches!(
                    error,
                    FetchError::TimedOut | FetchError::Link(LinkError::Stalled(_))
                );
                if matches!(error, FetchError::Unrequested) {
                    let detail = format!("the request was for {missing}");
                    context
                        .violations
                        .record(Violation::ForeignChanges, &region, &detail);
                }
                let error = error_chain(&error);
                tracing::debug!(own = %context.identity.region, %region, %error, "failed to fetch missing commits");
            }
        }
    }
    any_timed_out
}

/// Returns the part of `missing` that is still not applied, if any. Some commits may have arrived
/// by another path while the fetch was waiting for a permit.
fn still_missing(
    context: &NodeContext,
    partition: PartitionId,
    missing: &MissingRange,
) -> Option<MissingRange> {
    let applied = context
        .partitions
        .read(partition, |view| view.vector.get(&missing.replica));
    let first_seq = missing.first_seq.max(applied.saturating_add(1));
    (first_seq <= missing.last_seq).then_some(MissingRange {
        first_seq,
        ..*missing
    })
}

/// Returns the connections to try, region by region. Within a region, nodes known to have the
/// commits come first.
fn candidates(
    context: &NodeContext,
    partition: PartitionId,
    missing: &MissingRange,
) -> impl Iterator<Item = (RegionId, Arc<dyn Connection>)> {
    let wanted = Dot {
        replica: missing.replica,
        seq: missing.last_seq,
    };
    let first = [missing.replica.region, missing.holder].into_iter();
    let all = first.chain(context.peers.iter().map(|peer| peer.region()));
    let mut seen = BTreeSet::from([context.identity.region]);
    let regions: Vec<RegionId> = all.filter(|region| seen.insert(*region)).collect();
    regions.into_iter().flat_map(move |region| {
        let peer = context.peers.region(&region);
        let connections = peer.map(|peer| {
            peer.connections_with(
                context.clock.tick(),
                context.peers.timeout_ms(),
                partition,
                &wanted,
            )
        });
        let connections = connections.unwrap_or_default().into_iter();
        connections.map(move |connection| (region, connection))
    })
}

async fn fetch_from(
    context: &NodeContext,
    connection: &Arc<dyn Connection>,
    region: RegionId,
    partition: &PartitionHandle,
    missing: &MissingRange,
) -> Result<usize, FetchError> {
    let period = Duration::from_millis(limits::FETCH_TIMEOUT_MS);
    let opened = timeout(period, connection.open_stream()).await;
    let mut stream = detect_stall(opened.map_err(|_| LinkError::Stalled(period))??, period);
    let last_seq = missing
        .last_seq
        .min(missing.first_seq.saturating_add(limits::FETCH_CHANGES_MAX - 1));
    let request = Message::Fetch {
        partition: partition.partition(),
        replica: missing.replica,
        first_seq: missing.first_seq,
        last_seq,
    };
    stream.sender.send(request.encode()).await?;
    let (mut fetched, mut bytes) = (0, 0);
    while let Some(frame) = stream.receiver.receive().await? {
        match Message::decode(&frame)? {
            Message::Fetched(packed) => {
                // Leadership may have been lost during the fetch.
                if !context.groups.leads(partition.partition()) {
                    return Ok(fetched);
                }
                fetched += offer(region, partition, missing, packed)?;
                bytes += frame.len();
                // Stop before overflowing the inbox. The rest is fetched later.
                if bytes >= limits::HELD_BYTES_MAX / 2 {
                    return Ok(fetched);
                }
            }
            Message::FetchEnd { complete: true } => return Ok(fetched),
            Message::FetchEnd { complete: false } => return Err(FetchError::Incomplete),
            other => return Err(FetchError::Unexpected(other.name())),
        }
    }
    Err(FetchError::Unexpected("the end of the stream"))
}

fn offer(
    region: RegionId,
    partition: &PartitionHandle,
    missing: &MissingRange,
    packed: Batch,
) -> Result<usize, FetchError> {
    let mut commits = Vec::new();
    for (part, encoded) in batch::unpack(packed)?.parts {
        if part != partition.partition() {
            return Err(FetchError::Unexpected("commits of another partition"));
        }
        for bytes in encoded {
            let sent = EncodedCommit::try_from(bytes)?;
            let (first_seq, last_seq) = (sent.commit.first_seq, sent.commit.last_seq());
            // The range comes from version vectors, which never end in the middle of a commit.
            let is_missing = missing.first_seq <= first_seq && last_seq <= missing.last_seq;
            if sent.commit.origin != missing.replica || !is_missing {
                return Err(FetchError::Unrequested);
            }
            commits.push(sent);
        }
    }
    let count = commits.len();
    // No receipts are needed, because any commits still missing are fetched again.
    let origin = Origin {
        region,
        receipts: None,
    };
    partition.send(PartitionMessage::Offer {
        origin,
        commits,
        permit: None,
    });
    Ok(count)
}

#[cfg(test)]
#[path = "fetch_test.rs"]
mod tests;
