//! Change notifications that wake waiters in arrival order. Tokio's `watch` channel randomizes that
//! order, which would make simulations nondeterministic.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

#[derive(Debug, Default)]
struct ChangeCounter {
    count: AtomicU64,
    /// Whether a task has started to wait since the last wakeup.
    has_waiters: AtomicBool,
    notify: Notify,
}

impl ChangeCounter {
    fn current(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    async fn changed_since(&self, seen: u64) {
        loop {
            // Register before checking, so that no notification is missed.
            let notified = self.notify.notified();
            self.has_waiters.store(true, Ordering::SeqCst);
            if self.current() != seen {
                return;
            }
            notified.await;
        }
    }
}

/// Notifies subscribers that some state has changed. Clones share their subscribers.
#[derive(Debug, Clone, Default)]
pub struct ChangeNotifier(Arc<ChangeCounter>);

impl ChangeNotifier {
    /// Wakes all subscribers. Call this after the change, or while holding the lock that protects
    /// the state. Costs one atomic increment if no task is waiting.
    pub fn notify(&self) {
        let counter = &self.0;
        counter.count.fetch_add(1, Ordering::SeqCst);
        if counter.has_waiters.load(Ordering::SeqCst) {
            counter.has_waiters.store(false, Ordering::SeqCst);
            counter.notify.notify_waiters();
        }
    }

    /// Waits until `find`, which has no other input, returns a value. Does not allocate. Cancel safe.
    pub async fn wait_for<T>(&self, mut find: impl FnMut() -> Option<T>) -> T {
        loop {
            let seen = self.0.current();
            if let Some(found) = find() {
                return found;
            }
            self.0.changed_since(seen).await;
        }
    }

    /// Like [`Self::wait_for`], for a condition without a value.
    pub fn wait_until(&self, mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
        self.wait_for(move || condition().then_some(()))
    }

    pub fn subscribe(&self) -> Subscription {
        let source = SubscribedCounter {
            seen: self.0.current(),
            counter: Arc::clone(&self.0),
        };
        Subscription {
            sources: vec![source],
            wake_at: None,
        }
    }
}

#[derive(Debug)]
struct SubscribedCounter {
    counter: Arc<ChangeCounter>,
    seen: u64,
}

/// Receives the notifications that are sent after its creation. The default receives none.
#[derive(Debug, Default)]
#[must_use]
pub struct Subscription {
    sources: Vec<SubscribedCounter>,
    wake_at: Option<Instant>,
}

impl Subscription {
    /// Adds the notifications of `other`.
    pub fn or(mut self, other: Self) -> Self {
        self.sources.extend(other.sources);
        self.wake_at = self.wake_at.into_iter().chain(other.wake_at).min();
        self
    }

    /// Adds a notification at the time at which a condition changes without an event. Only the
    /// earliest time is kept. A time that has been reached is ignored, like any other past change.
    pub fn or_at(mut self, time: Instant) -> Self {
        if time > Instant::now() && self.wake_at.is_none_or(|earliest| time < earliest) {
            self.wake_at = Some(time);
        }
        self
    }

    /// Adds a notification after `delay`, unless the delay is zero. The notification is kept even if
    /// the delay passes during this call, because the caller may need it to schedule a later time.
    pub fn or_after(self, delay: Duration) -> Self {
        if delay.is_zero() {
            return self;
        }
        self.or(Self {
            sources: Vec::new(),
            wake_at: Instant::now().checked_add(delay),
        })
    }

    /// Waits for a notification that no earlier call has returned. Cancel safe.
    pub async fn changed(&mut self) {
        if let Some(time) = self.wake_at {
            let notified = timeout_at(time, self.notified()).await;
            if notified.is_err() {
                self.wake_at = None;
            }
        } else {
            self.notified().await;
        }
        for source in &mut self.sources {
            source.seen = source.counter.current();
        }
    }

    async fn notified(&self) {
        match self.sources.as_slice() {
            [] => pending().await,
            [only] => only.counter.changed_since(only.seen).await,
            several => {
                let mut changes = Vec::with_capacity(several.len());
                for source in several {
                    changes.push(Box::pin(source.counter.changed_since(source.seen)));
                }
                select_all(changes).await;
            }
        }
    }
}

impl FromIterator<Self> for Subscription {
    fn from_iter<I: IntoIterator<Item = Self>>(subscriptions: I) -> Self {
        subscriptions.into_iter().fold(Self::default(), Self::or)
    }
}

/// Suspends a loop between two checks of a condition that is too complex for [`wait_until`].
#[derive(Debug, Default)]
pub struct ChangeWaiter(Option<Subscription>);

impl ChangeWaiter {
    /// Returns when the caller must check its condition again.
    ///
    /// The first call subscribes and returns at once. A loop whose first check succeeds therefore
    /// never subscribes, and a loop that blocks has subscribed before its latest check.
    pub async fn wait(&mut self, subscribe: impl FnOnce() -> Subscription) {
        if let Some(subscription) = &mut self.0 {
            // Boxed, because most requests never get here and their futures should stay small.
            Box::pin(subscription.changed()).await;
        }
        self.0 = Some(subscribe());
    }
}

/// Waits until `condition` holds. Cancel safe.
///
/// `subscribe` must cover every input of `condition`, including time. It runs again after each
/// notification, and never runs if the condition already holds.
pub async fn wait_until(mut subscribe: impl FnMut() -> Subscription, mut condition: impl FnMut() -> bool) {
    let mut waiter = ChangeWaiter::default();
    while !condition() {
        waiter.wait(&mut subscribe).await;
    }
}

/// Like [`wait_until`], but gives up at `deadline`. Returns whether the condition holds.
pub async fn wait_until_before(
    deadline: Instant,
    mut subscribe: impl FnMut() -> Subscription,
    mut condition: impl FnMut() -> bool,
) -> bool {
    let mut waiter = ChangeWaiter::default();
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        waiter.wait(|| subscribe().or_at(deadline)).await;
    }
    true
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt;
    use futures_util::future::join;
    use tokio::time::sleep;

    use super::*;

    const DELAY: Duration = Duration::from_millis(7);

    #[tokio::test(start_paused = true)]
    async fn any_input_wakes_the_waiter_at_once() {
        let notifiers = [ChangeNotifier::default(), ChangeNotifier::default()];
        for notifier in &notifiers {
            let started_at = Instant::now();
            let value = Cell::new(0);
            let changing = async {
                for next in 1..=2 {
                    sleep(DELAY).await;
                    value.set(next);
                    notifier.notify();
                }
            };
            let inputs = || notifiers.iter().map(ChangeNotifier::subscribe).collect();
            join(wait_until(inputs, || value.get() == 2), changing).await;
            assert_eq!(started_at.elapsed(), 2 * DELAY);
        }
    }

    #[test]
    fn change_right_after_a_check_is_not_lost() {
        for checks_before_change in 1..=3 {
            let notifier = ChangeNotifier::default();
            let mut checks = 0;
            let condition = || {
                checks += 1;
                notifier.notify();
                checks > checks_before_change
            };
            assert!(
                wait_until(|| notifier.subscribe(), condition)
                    .now_or_never()
                    .is_some()
            );
        }
    }

    #[test]
    fn only_a_zero_delay_is_ignored() {
        let wake_at = |delay| Subscription::default().or_after(delay).wake_at;
        assert!(wake_at(Duration::from_nanos(1)).is_some());
        assert!(wake_at(Duration::ZERO).is_none());
    }

    #[test]
    fn condition_that_holds_needs_no_subscription() {
        assert!(wait_until(|| unreachable!(), || true).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn time_wakes_the_waiter_once_and_the_deadline_ends_the_wait() {
        let started_at = Instant::now();
        let mut checked_after = Vec::new();
        let inputs = || Subscription::default().or_at(started_at + DELAY);
        let condition = || {
            checked_after.push(started_at.elapsed().as_millis());
            false
        };
        assert!(!wait_until_before(started_at + 3 * DELAY, inputs, condition).await);
        assert_eq!(checked_after, [0, 0, 7, 21]);
    }
}
