//! Queries several nodes or regions concurrently (decision 0127).

use futures_util::StreamExt;
use futures_util::future::{Join, Ready, join, ready};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

/// Creates one call per target. The calls run while a method of the [`Broadcast`] is awaited.
///
/// Each call applies its own timeout and retries, because those depend on the request.
pub fn broadcast<K: Clone, F: Future>(
    targets: impl IntoIterator<Item = K>,
    mut call: impl FnMut(K) -> F,
) -> Broadcast<K, F> {
    let mut pending = Vec::new();
    let calls = FuturesUnordered::new();
    for (position, target) in targets.into_iter().enumerate() {
        pending.push(Some(target.clone()));
        calls.push(join(ready(position), call(target)));
    }
    Broadcast { pending, calls }
}

/// Concurrent calls to targets of type `K`. Dropping the broadcast cancels the unfinished calls.
#[must_use = "the calls run only while their responses are awaited"]
pub struct Broadcast<K, F: Future> {
    /// The targets in their original order. A target is removed when its response is returned.
    pending: Vec<Option<K>>,
    /// Each call yields its target's position in `pending`, and the response.
    calls: FuturesUnordered<Join<Ready<usize>, F>>,
}

impl<K, F: Future> Broadcast<K, F> {
    /// Returns the next response, or `None` once all targets have responded. Cancel safe.
    pub async fn next(&mut self) -> Option<(K, F::Output)> {
        let (position, response) = self.calls.next().await?;
        let target = self.pending[position].take().expect("each call finishes once");
        Some((target, response))
    }

    /// Like [`Self::next`], but also returns `None` at the deadline.
    pub async fn next_before(&mut self, deadline: Instant) -> Option<(K, F::Output)> {
        timeout_at(deadline, self.next()).await.ok()?
    }

    /// Returns the targets whose responses have not been returned yet, in their original order.
    pub fn pending(&self) -> impl Iterator<Item = &K> {
        self.pending.iter().flatten()
    }

    /// Returns the first `count` responses, or all responses if there are fewer targets. Every
    /// response counts, so each call must retry until it succeeds.
    pub async fn quorum(mut self, count: usize) -> Vec<(K, F::Output)> {
        let mut responses = Vec::new();
        while responses.len() < count
            && let Some(response) = self.next().await
        {
            responses.push(response);
        }
        responses
    }

    /// Returns all responses, in the order of the targets.
    pub async fn all(mut self) -> Vec<(K, F::Output)> {
        let mut responses = self.empty_slots();
        while let Some((position, response)) = self.calls.next().await {
            responses[position] = Some(response);
        }
        self.with_targets(responses)
    }

    /// Like [`Self::all`], but omits the targets.
    pub async fn responses(self) -> Vec<F::Output> {
        let responses = self.all().await;
        responses.into_iter().map(|(_, response)| response).collect()
    }

    /// Like [`Self::all`], but fails as soon as any call fails.
    pub async fn try_all<T, E>(mut self) -> Result<Vec<(K, T)>, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        let mut responses = self.empty_slots();
        while let Some((position, response)) = self.calls.next().await {
            responses[position] = Some(response?);
        }
        Ok(self.with_targets(responses))
    }

    fn empty_slots<T>(&self) -> Vec<Option<T>> {
        self.pending.iter().map(|_| None).collect()
    }

    fn with_targets<T>(self, responses: Vec<Option<T>>) -> Vec<(K, T)> {
        let slots = self.pending.into_iter().zip(responses);
        slots
            .filter_map(|(target, response)| target.zip(response))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Responds after `seconds`, and fails if that number is odd.
    async fn respond_after(seconds: u64) -> Result<u64, u64> {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        if seconds.is_multiple_of(2) {
            Ok(seconds)
        } else {
            Err(seconds)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn all_responses_are_in_the_order_of_the_targets() {
        let responses = broadcast([4, 1, 2], respond_after).all().await;
        assert_eq!(responses, [(4, Ok(4)), (1, Err(1)), (2, Ok(2))]);
        let responses = broadcast([4, 2], respond_after).try_all().await;
        assert_eq!(responses, Ok(vec![(4, 4), (2, 2)]));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_target_delays_neither_a_quorum_nor_a_failure() {
        let started_at = Instant::now();
        let responses = broadcast([60, 4, 2], respond_after).quorum(2).await;
        assert_eq!(responses, [(2, Ok(2)), (4, Ok(4))]);
        assert!(broadcast([60], respond_after).quorum(0).await.is_empty());
        assert_eq!(broadcast([60, 1], respond_after).try_all().await, Err(1));
        assert_eq!(started_at.elapsed().as_secs(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn late_targets_remain_pending_after_the_deadline() {
        let deadline = Instant::now() + Duration::from_secs(3);
        let mut calls = broadcast([6, 2, 4], respond_after);
        assert_eq!(calls.next_before(deadline).await, Some((2, Ok(2))));
        assert_eq!(calls.next_before(deadline).await, None);
        assert_eq!(Vec::from_iter(calls.pending().copied()), [6, 4]);
        assert_eq!(calls.responses().await, [Ok(6), Ok(4)]);
    }
}
