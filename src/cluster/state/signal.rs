//! Change notifications that wake waiters in arrival order. Tokio's `watch` channel randomizes that
//! order, which would make simulations nondeterministic.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

#[derive(Debug, Default)]
struct Shared {
    count: AtomicU64,
    notify: Notify,
}

/// Notifies subscribers that some state has changed.
#[derive(Debug, Default)]
pub(super) struct ChangeNotifier(Arc<Shared>);

impl ChangeNotifier {
    pub(super) fn notify(&self) {
        self.0.count.fetch_add(1, Ordering::SeqCst);
        self.0.notify.notify_waiters();
    }

    pub(super) fn subscribe(&self) -> Subscription {
        Subscription {
            seen: self.0.count.load(Ordering::SeqCst),
            shared: Arc::clone(&self.0),
        }
    }
}

/// Receives the notifications that are sent after its creation.
#[derive(Debug)]
pub struct Subscription {
    shared: Arc<Shared>,
    seen: u64,
}

impl Subscription {
    /// Waits for a notification that no earlier call has returned. Cancel safe.
    pub async fn changed(&mut self) {
        loop {
            // Register before checking, so that no notification is missed.
            let notified = self.shared.notify.notified();
            let count = self.shared.count.load(Ordering::SeqCst);
            if std::mem::replace(&mut self.seen, count) != count {
                return;
            }
            notified.await;
        }
    }
}
