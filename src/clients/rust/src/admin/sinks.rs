//! Sinks and their dead-letter queues.

use std::time::Duration;

use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::open_enum;
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

const PATH: &str = "/v1/cluster/sinks";
/// Timeout for a page of dead letters, which allows for a delivery that times out.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The sinks in the responding node's `regions.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Sinks {
    /// The sinks, in the order of the file.
    pub sinks: Vec<Sink>,
}

/// A destination for events.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Sink {
    /// Name of the sink.
    pub name: String,
    /// `webhook`, `nats` or `kafka`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub protocol: DeliveryProtocol,
    /// The ARN for bucket notification configurations.
    pub arn: String,
    /// Number of entries in the dead-letter queue.
    pub dead_letters: usize,
}

open_enum! {
    /// The protocol with which events are sent to a sink.
    pub enum DeliveryProtocol {
        Webhook = "webhook",
        Nats = "nats",
        Kafka = "kafka",
    }
}

/// A page of a dead-letter queue.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeadLetters {
    /// The dead letters of the page that remain in the queue.
    pub dead_letters: Vec<DeadLetter>,
    /// Number of dead letters that the request delivered or discarded.
    pub removed: usize,
    /// The cursor of the next page, or null on the last page.
    pub next: Option<String>,
}

/// An event that a sink kept rejecting, or a notice that events were lost.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeadLetter {
    /// ID of the dead letter.
    pub id: String,
    /// The region that tried to deliver the event.
    pub region: String,
    /// Time at which the event entered the queue.
    #[cfg_attr(feature = "openapi", schema(format = DateTime))]
    pub failed_at: String,
    /// The last error.
    pub reason: String,
    /// Namespace or bucket of the event. Null for a notice.
    pub namespace: Option<String>,
    /// Key of the event. Null for a notice.
    pub key: Option<String>,
    /// The message, if the event is an S3 notification.
    pub notification: Option<Value>,
}

/// An operation on dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeadLetterAction {
    List,
    /// Sends each dead letter again, and deletes it if the sink accepts it.
    Replay,
    /// Deletes the dead letters without sending them.
    Discard,
}

impl DeadLetterAction {
    /// Returns the verb that describes the action in messages.
    pub fn verb(self) -> &'static str {
        match self {
            Self::List => "list",
            Self::Replay => "replay",
            Self::Discard => "discard",
        }
    }
}

impl NodeClient {
    pub async fn sinks(&self) -> Result<Sinks, ClientError> {
        let request = Request::get(RequestPath::new(PATH));
        self.send_json(request, "list the sinks").await
    }

    /// Applies `action` to the dead letter `id`, or to the page that follows the cursor `after`.
    pub async fn dead_letters(
        &self,
        sink: &str,
        action: DeadLetterAction,
        id: Option<&str>,
        after: Option<&str>,
    ) -> Result<DeadLetters, ClientError> {
        let queue = RequestPath::new(PATH).segment(sink)?.segment("dead-letters")?;
        let mut request = match action {
            DeadLetterAction::List => Request::get(queue),
            DeadLetterAction::Replay => Request::new(Method::POST, queue.segment("replay")?),
            DeadLetterAction::Discard => Request::new(Method::DELETE, queue),
        };
        request.path = request
            .path
            .query_optional("id", id)
            .query_optional("after", after);
        let operation = format!("{} the dead letters", action.verb());
        self.send_json(request.with_timeout(PAGE_TIMEOUT), &operation)
            .await
    }
}
