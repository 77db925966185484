//! The webhook outside the cluster that receives the events of all sinks.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::config::SinkConfig;
use atoll_core::model::ids::RegionId;
use atoll_services::cdc::sink::{
    SendError, SinkConnection, SinkConnector, SinkMessage, check_webhook_status,
};
use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::sleep;

use super::recorder::Recorder;
use crate::rng::Rng;

/// The events of keys that contain this text are rejected until [`Mode::Repaired`].
pub const POISON: &str = "poison";
const LATENCY_MAX: Duration = Duration::from_millis(20);
/// Maximum latency of a delayed message. It exceeds the interval at which a sink stores its position.
const DELAY_MAX: Duration = Duration::from_secs(3);
/// Probability of each fault in [`Mode::Flaky`].
const FAULT_PERCENT: u64 = 15;

/// The behavior of the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Healthy,
    /// Requests and responses are lost or delayed, and some requests fail with status 500.
    Flaky,
    /// Every request fails with status 429.
    Paused,
    /// Connections fail.
    Down,
    /// Like `Healthy`, but also accepts the events of [`POISON`] keys.
    Repaired,
}

/// A request that has reached the receiver.
#[derive(Debug, Clone)]
pub struct Delivery {
    pub sender: String,
    /// The region on whose behalf the event was sent.
    pub region: RegionId,
    pub id: String,
    /// The container and the key, separated by a slash.
    pub key: String,
    pub body: Value,
    pub status: StatusCode,
}

pub struct Receiver {
    rng: Rng,
    recorder: Recorder,
    mode: Mutex<Mode>,
    deliveries: Mutex<Vec<Delivery>>,
}

impl Receiver {
    pub fn new(seed: u64, recorder: Recorder) -> Self {
        Self {
            rng: Rng::new(seed, "sink receiver"),
            recorder,
            mode: Mutex::new(Mode::Healthy),
            deliveries: Mutex::default(),
        }
    }

    /// Returns the port through which the machine named `sender` reaches the receiver.
    pub fn connector(self: &Arc<Self>, sender: String) -> Arc<dyn SinkConnector> {
        if self.mode() == Mode::Down {
            self.recorder.reached("node started while its sink was down");
        }
        Arc::new(Connector {
            receiver: Arc::clone(self),
            sender,
        })
    }

    pub fn set_mode(&self, mode: Mode) {
        self.recorder
            .event(format_args!("the sink's receiver is {mode:?}"));
        *self.mode.lock() = mode;
    }

    /// Returns all requests in the order of their arrival.
    pub fn deliveries(&self) -> Vec<Delivery> {
        self.deliveries.lock().clone()
    }

    fn mode(&self) -> Mode {
        *self.mode.lock()
    }

    fn happens(&self, situation: &'static str) -> bool {
        let happens = self.mode() == Mode::Flaky && self.rng.percent(FAULT_PERCENT);
        if happens {
            self.recorder.reached(situation);
        }
        happens
    }

    /// Carries one message in either direction. The loss of a response causes a duplicate delivery.
    async fn transmit(&self) -> Result<(), SendError> {
        let latency = if self.happens("sink message was delayed") {
            DELAY_MAX
        } else {
            LATENCY_MAX
        };
        sleep(self.rng.up_to(latency)).await;
        if self.mode() == Mode::Down {
            self.recorder.reached("sink was unreachable");
            return Err(SendError::unavailable("connection refused".to_owned()));
        }
        if !self.happens("sink message was lost") {
            return Ok(());
        }
        if self.happens("sink did not respond") {
            return pending().await;
        }
        Err(SendError::unavailable("connection reset".to_owned()))
    }

    fn receive(&self, sender: &str, region: RegionId, message: &SinkMessage) -> StatusCode {
        let key = message.key();
        let status = match self.mode() {
            Mode::Paused => StatusCode::TOO_MANY_REQUESTS,
            Mode::Repaired => StatusCode::OK,
            _ if key.contains(POISON) => StatusCode::BAD_REQUEST,
            _ if self.happens("sink had an internal error") => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::OK,
        };
        let id = message.id.clone();
        self.recorder
            .event(format_args!("sink event {id} for {key} from {sender}: {status}"));
        let body = serde_json::from_slice(&message.body).unwrap_or_default();
        self.deliveries.lock().push(Delivery {
            sender: sender.to_owned(),
            region,
            id,
            key,
            body,
            status,
        });
        status
    }
}

#[derive(Clone)]
struct Connector {
    receiver: Arc<Receiver>,
    sender: String,
}

impl SinkConnector for Connector {
    fn connect<'a>(
        &'a self,
        _: &'a SinkConfig,
        region: RegionId,
    ) -> BoxFuture<'a, Result<Box<dyn SinkConnection>, SendError>> {
        Box::pin(async move {
            self.receiver.transmit().await?;
            let connection: Box<dyn SinkConnection> = Box::new(Connection {
                connector: self.clone(),
                region,
            });
            Ok(connection)
        })
    }
}

struct Connection {
    connector: Connector,
    region: RegionId,
}

impl SinkConnection for Connection {
    fn send<'a>(&'a self, message: &'a SinkMessage) -> BoxFuture<'a, Result<(), SendError>> {
        let Connector { receiver, sender } = &self.connector;
        Box::pin(async move {
            receiver.transmit().await?;
            let status = receiver.receive(sender, self.region, message);
            receiver.transmit().await?;
            check_webhook_status(status)
        })
    }
}
