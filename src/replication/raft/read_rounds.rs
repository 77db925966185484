//! Shares leadership confirmations among concurrent reads (Ongaro 2014, section 6.4).

use std::time::Duration;

use atoll_core::model::consensus::RaftIndex;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::ports::GroupRpcError;

/// Minimum time between the starts of two rounds. Limits a group to 100 in-flight requests per
/// unresponsive follower.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);

type Confirmation = Result<RaftIndex, GroupRpcError>;
type Round = Shared<BoxFuture<'static, Confirmation>>;

/// A group's latest confirmation round and its start time. Rounds overlap, so a read waits for only
/// one round trip.
#[derive(Default)]
pub(super) struct ReadRounds(Mutex<Option<(Instant, Round)>>);

impl ReadRounds {
    /// Returns a round that starts after this call. Uses `confirm` unless such a round is scheduled.
    pub(super) fn join(&self, confirm: impl Future<Output = Confirmation> + Send + 'static) -> Round {
        let now = Instant::now();
        let mut latest = self.0.lock();
        let starts_at = match &*latest {
            // A round that has started may predate a write that the read must observe.
            Some((starts_at, round)) if now < *starts_at => return round.clone(),
            Some((started_at, _)) => now.max(*started_at + ROUND_INTERVAL),
            None => now,
        };
        let round = async move {
            sleep_until(starts_at).await;
            confirm.await
        };
        let round = round.boxed().shared();
        *latest = Some((starts_at, round.clone()));
        round
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reads_share_only_rounds_that_have_not_started() {
        let rounds = &ReadRounds::default();
        let started = Instant::now();
        let read = |arrival_ms: u64| async move {
            sleep(Duration::from_millis(arrival_ms)).await;
            let round = rounds.join(async move {
                sleep(Duration::from_millis(900)).await;
                Ok(RaftIndex(arrival_ms))
            });
            round.await.unwrap().0
        };
        assert_eq!(join_all([0, 10, 40, 60].map(read)).await, [0, 10, 10, 60]);
        assert!(started.elapsed() < Duration::from_millis(1100));
    }
}
