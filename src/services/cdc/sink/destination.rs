//! The port through which sinks reach their destinations, and the timeouts and reconnections above it.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::config::SinkConfig;
use atoll_core::model::ids::RegionId;
use atoll_core::model::services::FailureKind;
use atoll_runtime::env::error_chain;
use futures_util::future::BoxFuture;
use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::backup::CloneDetector;
use crate::cdc::sink::message::SinkMessage;
use crate::cdc::sink::service::SinkService;

/// Time allowed for one delivery, including a new connection.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Opens connections to the destinations of sinks.
pub trait SinkConnector: Send + Sync + 'static {
    /// Connects to the destination that receives the events of `region`.
    fn connect<'a>(
        &'a self,
        config: &'a SinkConfig,
        region: RegionId,
    ) -> BoxFuture<'a, Result<Box<dyn SinkConnection>, SendError>>;
}

/// A connection to a destination, which carries concurrent deliveries.
pub trait SinkConnection: Send + Sync {
    /// Returns once the destination has acknowledged the message. Has no timeout.
    fn send<'a>(&'a self, message: &'a SinkMessage) -> BoxFuture<'a, Result<(), SendError>>;
}

/// A failed delivery. Any error converts to [`FailureKind::Unavailable`].
#[derive(Debug)]
pub struct SendError {
    pub(super) kind: FailureKind,
    pub(super) reason: String,
}

impl SendError {
    pub fn unavailable(reason: String) -> Self {
        Self {
            kind: FailureKind::Unavailable,
            reason,
        }
    }

    pub(super) fn rejected_if(is_rejected: bool, error: impl Error + 'static) -> Self {
        let kind = if is_rejected {
            FailureKind::Rejected
        } else {
            FailureKind::Unavailable
        };
        Self { kind, ..error.into() }
    }
}

impl<E: Error + 'static> From<E> for SendError {
    fn from(error: E) -> Self {
        Self::unavailable(error_chain(&error))
    }
}

/// Converts the status of a webhook's response to the result of the delivery.
pub fn check_webhook_status(status: StatusCode) -> Result<(), SendError> {
    let kind = match status.as_u16() {
        200..300 => return Ok(()),
        408 | 425 | 429 => FailureKind::Unavailable,
        // A wrong secret or a missing route causes these statuses for every message.
        401 | 403..=405 | 500 => FailureKind::Ambiguous,
        400..500 => FailureKind::Rejected,
        _ => FailureKind::Unavailable,
    };
    Err(SendError {
        kind,
        reason: format!("the webhook responded with {status}"),
    })
}

struct OpenConnection(Box<dyn SinkConnection>);

/// The destination of a sink. Connects on demand.
pub(super) struct Destination {
    connector: Arc<dyn SinkConnector>,
    clones: Arc<CloneDetector>,
    config: SinkConfig,
    region: RegionId,
    /// Replaced after a failure, so that the next attempt reads the secret and the metadata again.
    connection: Mutex<Arc<OnceCell<OpenConnection>>>,
}

impl Destination {
    pub(super) fn new(sinks: &SinkService, config: SinkConfig, region: RegionId) -> Self {
        Self {
            connector: Arc::clone(&sinks.connector),
            clones: Arc::clone(&sinks.clones),
            config,
            region,
            connection: Mutex::default(),
        }
    }

    /// Returns once the destination has acknowledged the message.
    pub(super) async fn send(&self, message: &SinkMessage) -> Result<(), SendError> {
        let timed_out = |_| SendError::unavailable(format!("no response within {} s", TIMEOUT.as_secs()));
        let result = timeout(TIMEOUT, self.connect_and_send(message))
            .await
            .map_err(timed_out)
            .flatten();
        if result
            .as_ref()
            .is_err_and(|error| error.kind != FailureKind::Rejected)
        {
            *self.connection.lock() = Arc::default();
        }
        result
    }

    fn connect_and_send<'a>(&'a self, message: &'a SinkMessage) -> BoxFuture<'a, Result<(), SendError>> {
        let cell = Arc::clone(&self.connection.lock());
        Box::pin(async move {
            let connection = cell.get_or_try_init(|| self.connect()).await?;
            connection.0.send(message).await
        })
    }

    async fn connect(&self) -> Result<OpenConnection, SendError> {
        if Box::pin(self.clones.is_suspected_clone()).await {
            let reason = "this cluster may be a clone, because it owns neither its backups nor its cold \
                          store: wait a minute after a reboot, or resolve the conflict that `atoll status` \
                          reports";
            return Err(SendError::unavailable(reason.to_owned()));
        }
        let connection = self.connector.connect(&self.config, self.region).await?;
        Ok(OpenConnection(connection))
    }
}
