//! Periodic reloading of the node certificate, the CA bundle with its revocations, and the HTTPS
//! certificate.
//!
//! The files are polled because renewal tools do not notify the node. Invalid files are ignored,
//! and each error is logged once.

use std::time::Duration;

use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor};

/// Default interval between certificate reloads. Reading three small files is cheap.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the `certificates` worker, which calls `reload` every `interval`. Only a panic fails a
/// run. Invalid files do not affect health, because the previous certificates remain in use.
pub(crate) fn reload_periodically(
    supervisor: &Supervisor,
    interval: Duration,
    reload: impl Fn() + Clone + Send + Sync + 'static,
) {
    supervisor.spawn_periodic(Spec::new("certificates"), Schedule::every(interval), reload, run);
}

/// Runs `reload` on the blocking pool, because the disk may be slow.
async fn run(reload: impl Fn() + Send + 'static, _: Activity) -> Result<(), Failure> {
    Ok(tokio::task::spawn_blocking(reload).await?)
}

/// Tracks and debounces certificate reload errors.
#[derive(Debug, Default)]
pub(crate) struct ReloadErrors {
    /// The reported error that prevents the certificate files on disk from being loaded, if any.
    pub(crate) error: Option<String>,
    /// The error from the most recent reload.
    last_error: Option<String>,
}

impl ReloadErrors {
    /// Records a reload error and returns whether to log it. Each error is logged only once, on its
    /// second consecutive occurrence. A single failure is ignored because the files are briefly
    /// inconsistent while they are replaced one at a time.
    pub(crate) fn should_report(&mut self, error: &str) -> bool {
        let is_repeated = self.last_error.replace(error.to_owned()).as_deref() == Some(error);
        let is_new = is_repeated && self.error.as_deref() != Some(error);
        if is_new {
            self.error = Some(error.to_owned());
        }
        is_new
    }
}
