//! Waiting for local state and retrying remote calls (decision 0128).
//!
//! - To wait for **local state**, call [`wait_until`] with a [`Subscription`] to every input of the
//!   condition. The owner of each input calls [`ChangeNotifier::notify`] after changing it.
//! - To repeat a **remote call**, use [`retry`] or [`RetryPolicy::start`].
//! - A **deadline** is a [`tokio::time::Instant`], so that the simulation controls it.
//!
//! Periodic work belongs in a [`Worker`](crate::supervision::Worker).

mod changes;
mod retrying;

pub use changes::{ChangeNotifier, ChangeWaiter, Subscription, wait_until, wait_until_before};
pub use retrying::{Retrier, RetryPolicy, retry};
