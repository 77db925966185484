//! The async runtime that openraft uses.
//!
//! Openraft derives two periods from its election timeout: the wait for a vote, and the time for
//! which a follower rejects candidates. The second period delays every leadership transfer and must
//! be short, but a short wait for votes prevents elections on a slow network or disk. This runtime
//! therefore extends openraft's timeouts to [`RESPONSE_TIMEOUT`].

use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};

use super::network::RESPONSE_TIMEOUT;

/// [`TokioRuntime`] with a lower bound on timeouts.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupRuntime;

impl AsyncRuntime for GroupRuntime {
    type Instant = tokio::time::Instant;
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type OneshotReceiver<T: OptionalSend> = tokio::sync::oneshot::Receiver<T>;
    type OneshotReceiverError = tokio::sync::oneshot::error::RecvError;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type Sleep = tokio::time::Sleep;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type TimeoutError = tokio::time::error::Elapsed;

    fn timeout<R, F: Future<Output = R> + OptionalSend>(limit: Duration, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout(limit.max(RESPONSE_TIMEOUT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        at: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(at, future)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(at: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(at)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot::<T>()
    }
}
