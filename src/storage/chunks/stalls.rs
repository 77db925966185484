//! Detects disk operations that do not return.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Duration at which an operation counts as stalled. Excludes queueing, so load alone does not cause
/// a stall.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The start times of the in-flight operations. Each operation occupies a thread, so there are few.
#[derive(Default)]
pub(super) struct DiskOperations(Mutex<Vec<Instant>>);

/// Marks an operation as in flight until it is dropped.
pub(super) struct DiskOperationGuard {
    operations: Arc<DiskOperations>,
    started_at: Instant,
}

impl DiskOperations {
    pub(super) fn start(self: &Arc<Self>) -> DiskOperationGuard {
        let started_at = Instant::now();
        self.0.lock().push(started_at);
        DiskOperationGuard {
            operations: Arc::clone(self),
            started_at,
        }
    }

    /// Returns the minimum time until an operation is stalled. Zero indicates a current stall.
    pub(super) fn time_until_stall(&self, now: Instant) -> Duration {
        let oldest = self.0.lock().iter().copied().min().unwrap_or(now);
        (oldest + STALL_TIMEOUT).saturating_duration_since(now)
    }
}

impl Drop for DiskOperationGuard {
    fn drop(&mut self) {
        let mut started = self.operations.0.lock();
        if let Some(index) = started.iter().position(|at| *at == self.started_at) {
            started.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_operations_do_not_hide_a_hung_operation() {
        let operations = Arc::new(DiskOperations::default());
        let hung = operations.start();
        let later = hung.started_at + STALL_TIMEOUT;
        drop(operations.start());
        assert_eq!(operations.time_until_stall(hung.started_at), STALL_TIMEOUT);
        assert_eq!(operations.time_until_stall(later), Duration::ZERO);
        drop(hung);
        assert_eq!(operations.time_until_stall(later), STALL_TIMEOUT);
    }
}
