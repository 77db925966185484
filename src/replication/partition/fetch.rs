//! Fetches missing commits from other regions. Tries their origin first, then the region known to
//! have them, then all other regions. Skips unreachable nodes if another node has the commits.
//!
//! Any region can relay another region's commits on this path, so responses are validated
//! against the requested range (decision 0034).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::{GroupTable, PartitionTable, PeerRegions};
use atoll_core::format::codec::DecodeError;
use atoll_core::format::{Message, ReplicationBatch, batch};
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::records::change::EncodedCommit;
use atoll_core::model::replication::MissingRange;
use atoll_runtime::env::{
    Clock as _, ClusterClock, Connection, LinkError, acknowledge_frame, detect_stall, error_chain,
};
use atoll_runtime::telemetry::{Violation, Violations};
use atoll_runtime::wait::wait_until;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::partition::apply_window::ApplyWindow;
use crate::partition::message::{CommitOrigin, PartitionMessage};

/// Size after which a fetch ends if it delays other fetches or duplicates log shipping.
const TURN_BYTES: usize = limits::HELD_BYTES_MAX / 2;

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
    #[error("the peer is unreachable, and another node has the commits")]
    Unreachable,
}

/// Fetches missing commits for all partitions of a node.
pub struct Fetcher {
    /// The local region.
    pub region: RegionId,
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub violations: Arc<Violations>,
    /// Limits the number of concurrent fetches.
    pub permits: Semaphore,
}

impl Fetcher {
    /// Fetches the `missing` commits from the first remote node that has them, leader or not, and
    /// offers them to the partition through `send`.
    ///
    /// Returns `false` if no node could supply the commits. Returns `true` if any attempt timed
    /// out, because the slow node may still have them. Does nothing unless this node leads the
    /// partition, because followers receive commits from their leader.
    pub(super) async fn fetch(
        &self,
        partition: PartitionId,
        missing: &MissingRange,
        mut send: impl FnMut(PartitionMessage),
    ) -> bool {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let Some(missing) = &self.still_missing(partition, missing) else {
            return true;
        };
        let mut any_timed_out = false;
        for (region, connection) in self.candidates(partition, missing) {
            if !self.groups.leads(partition) {
                return true;
            }
            let limit = Duration::from_millis(limits::DOWNLOAD_MS_MAX);
            let attempt = timeout(
                limit,
                self.fetch_from(&connection, region, partition, missing, &mut send),
            );
            let result = tokio::select! {
                biased;
                () = self.wait_for_better_source(connection.as_ref(), partition, missing) => Err(FetchError::Unreachable),
                result = attempt => result.unwrap_or(Err(FetchError::TimedOut)),
            };
            match result {
                Ok(commits) => {
                    tracing::debug!(
                        own = %self.region, %partition, replica = %missing.replica,
                        from = missing.first_seq, commits, relayed_by = %region, "fetched missing commits"
                    );
                    return true;
                }
                Err(error) => {
                    any_timed_out |= matches!(
                        error,
                        FetchError::TimedOut
                            | FetchError::Unreachable
                            | FetchError::Link(LinkError::Stalled(_))
                    );
                    self.record_failure(region, partition, missing, &error);
                    let error = error_chain(&error);
                    tracing::debug!(own = %self.region, %region, %error, "failed to fetch missing commits");
                }
            }
        }
        any_timed_out
    }

    /// Records a protocol violation, or evidence that the partition needs a resync.
    fn record_failure(
        &self,
        region: RegionId,
        partition: PartitionId,
        missing: &MissingRange,
        error: &FetchError,
    ) {
        if matches!(error, FetchError::Unrequested) {
            let detail = format!("the request was for {missing}");
            self.violations
                .record(Violation::ForeignChanges, &region, &detail);
        }
        if matches!(
            error,
            FetchError::Link(_) | FetchError::TimedOut | FetchError::Unreachable
        ) {
            return;
        }
        let last = Dot {
            replica: missing.replica,
            seq: missing.last_seq,
        };
        let peer = self.peers.region(&region);
        if region == missing.holder || peer.is_some_and(|peer| peer.watermark(partition).covers(&last)) {
            self.partitions
                .update(partition, |view| view.unlogged = Some(last));
        }
    }

    /// Waits until `source` is unreachable and a reachable node has the first missing change.
    async fn wait_for_better_source(
        &self,
        source: &dyn Connection,
        partition: PartitionId,
        missing: &MissingRange,
    ) {
        let reachable_seq = || self.peers.reachable_changes(partition).get(&missing.replica);
        let changes = || {
            let liveness = self.peers.subscribe_to_liveness_of(source.peer().region);
            if self.peers.is_alive(source) {
                return liveness;
            }
            liveness
                .or(self.peers.subscribe_to_liveness())
                .or(self.peers.subscribe_to_watermarks())
        };
        let has_better_source = || !self.peers.is_alive(source) && reachable_seq() >= missing.first_seq;
        wait_until(changes, has_better_source).await;
    }

    /// Returns the part of `missing` that is still not applied, if any. Some commits may have
    /// arrived by another path while the fetch was waiting for a permit.
    fn still_missing(&self, partition: PartitionId, missing: &MissingRange) -> Option<MissingRange> {
        let applied = self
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
        &self,
        partition: PartitionId,
        missing: &MissingRange,
    ) -> impl Iterator<Item = (RegionId, Arc<dyn Connection>)> {
        let wanted = Dot {
            replica: missing.replica,
            seq: missing.last_seq,
        };
        let mut first = [missing.replica.region, missing.holder];
        // Prefer a hub's copy to a request through that hub.
        first.sort_by_key(|region| !self.peers.hub_layout().are_neighbors(self.region, *region));
        let all = first
            .into_iter()
            .chain(self.peers.iter().map(|peer| peer.region()));
        let mut seen = BTreeSet::from([self.region]);
        let regions: Vec<RegionId> = all.filter(|region| seen.insert(*region)).collect();
        regions.into_iter().flat_map(move |region| {
            let peer = self.peers.region(&region);
            let connections = peer
                .map(|peer| {
                    peer.connections_with(self.clock.tick(), self.peers.timeout_ms(), partition, &wanted)
                })
                .unwrap_or_default()
                .into_iter();
            connections.map(move |connection| (region, connection))
        })
    }

    /// Returns whether other fetches may be waiting, or `commits` have arrived by another path.
    fn should_yield(&self, partition: PartitionId, commits: &[EncodedCommit]) -> bool {
        let is_new = |sent: &EncodedCommit| {
            self.partitions
                .is_missing(partition, &sent.commit.change_meta(0).dot)
        };
        self.permits.available_permits() == 0 || !commits.iter().any(is_new)
    }

    async fn fetch_from(
        &self,
        connection: &Arc<dyn Connection>,
        region: RegionId,
        partition: PartitionId,
        missing: &MissingRange,
        send: &mut impl FnMut(PartitionMessage),
    ) -> Result<usize, FetchError> {
        let period = Duration::from_millis(limits::FETCH_TIMEOUT_MS);
        let opened = timeout(period, connection.open_stream()).await;
        let mut stream = detect_stall(opened.map_err(|_| LinkError::Stalled(period))??, period);
        let last_seq = missing
            .last_seq
            .min(missing.first_seq.saturating_add(limits::FETCH_CHANGES_MAX - 1));
        let request = Message::Fetch {
            partition,
            replica: missing.replica,
            first_seq: missing.first_seq,
            last_seq,
        };
        stream.sender.send(request.encode()).await?;
        let mut window = ApplyWindow::new(&self.partitions, &self.peers);
        let mut fetched = 0;
        let mut bytes = 0;
        while let Some(frame) = stream.receiver.receive().await? {
            match Message::decode(&frame)? {
                Message::Fetched(packed) => {
                    // Leadership may have been lost during the fetch.
                    if !self.groups.leads(partition) {
                        return Ok(fetched);
                    }
                    let commits = requested_commits(partition, missing, packed)?;
                    fetched += commits.len();
                    let has_room = window.reserve(partition, &commits).await;
                    let should_yield = self.should_yield(partition, &commits);
                    // No receipts are needed, because any commits still missing are fetched again.
                    let origin = CommitOrigin {
                        region,
                        receipts: None,
                    };
                    send(PartitionMessage::Offer {
                        origin,
                        commits,
                        permit: None,
                    });
                    bytes += frame.len();
                    // The rest is fetched later.
                    if !has_room || (should_yield && bytes >= TURN_BYTES) {
                        return Ok(fetched);
                    }
                    acknowledge_frame(&mut stream).await;
                }
                Message::FetchEnd { complete: true } => return Ok(fetched),
                Message::FetchEnd { complete: false } => return Err(FetchError::Incomplete),
                other => return Err(FetchError::Unexpected(other.name())),
            }
        }
        Err(FetchError::Unexpected("the end of the stream"))
    }
}

/// Decodes a response and checks that it contains only commits in the `missing` range.
fn requested_commits(
    partition: PartitionId,
    missing: &MissingRange,
    packed: ReplicationBatch,
) -> Result<Vec<EncodedCommit>, FetchError> {
    let mut commits = Vec::new();
    for (part, encoded) in batch::unpack(packed)?.parts {
        if part != partition {
            return Err(FetchError::Unexpected("commits of another partition"));
        }
        for bytes in encoded {
            let sent = EncodedCommit::try_from(bytes)?;
            let first_seq = sent.commit.first_seq;
            let last_seq = sent.commit.last_seq();
            // The range comes from version vectors, which never end in the middle of a commit.
            let is_missing = missing.first_seq <= first_seq && last_seq <= missing.last_seq;
            if sent.commit.origin != missing.replica || !is_missing {
                return Err(FetchError::Unrequested);
            }
            commits.push(sent);
        }
    }
    Ok(commits)
}

#[cfg(test)]
#[path = "fetch_test.rs"]
mod tests;
