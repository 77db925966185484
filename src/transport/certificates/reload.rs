//! Periodic reloading of the node certificate, the CA bundle with its revocations, and the HTTPS
//! certificate.
//!
//! The files are polled because renewal tools do not notify the node. Invalid files are ignored,
//! and each error is logged once.

use std::sync::Arc;
use std::time::Duration;

/// Calls `read` every `interval` until it returns `false`.
pub(in crate::transport) async fn reload_periodically(
    interval: Duration,
    read: impl Fn() -> bool + Send + Sync + 'static,
) {
    let read = Arc::new(read);
    loop {
        tokio::time::sleep(interval).await;
        let reload = Arc::clone(&read);
        // The disk may be slow, so use the blocking pool. An error means that the runtime is
        // shutting down.
        if !matches!(tokio::task::spawn_blocking(move || reload()).await, Ok(true)) {
            return;
        }
    }
}

/// Tracks and debounces certificate reload errors.
#[derive(Debug, Default)]
pub(in crate::transport) struct ReloadErrors {
    /// The reported error that prevents the certificate files on disk from being loaded, if any.
    pub(in crate::transport) error: Option<String>,
    /// The error from the most recent reload.
    last_error: Option<String>,
}

impl ReloadErrors {
    /// Records a reload error and returns whether to log it. Each error is logged only once, on its
    /// second consecutive occurrence. A single failure is ignored because the files are briefly
    /// inconsistent while they are replaced one at a time.
    pub(in crate::transport) fn should_report(&mut self, error: &str) -> bool {
        let is_repeated = self.last_error.replace(error.to_owned()).as_deref() == Some(error);
        let is_new = is_repeated && self.error.as_deref() != Some(error);
        if is_new {
            self.error = Some(error.to_owned());
        }
        is_new
    }
}
