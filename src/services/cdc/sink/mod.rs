//! Delivers S3 notifications and change events to webhooks, NATS JetStream and Kafka (decision 0075).
//!
//! A sink is a durable log consumer, so the log is its queue and a slow destination never delays a
//! write. In each region, the leader of the system partition delivers.
//!
//! - `service` starts the deliveries for which this node is responsible.
//! - `pipeline` reads the log, sends messages and stores its position.
//! - `backlog` holds the undelivered events of one tenant.
//! - `message` renders events, and `delivery_ids` selects the format of their IDs.
//! - `destination` defines the port for deliveries, and `protocols` implements it.
//! - `dead_letters` stores, lists and replays rejected events.

mod backlog;
mod dead_letters;
mod delivery_ids;
mod destination;
mod message;
mod pipeline;
mod protocols;
mod service;

pub use dead_letters::DeadLetterRecord;
pub use destination::{SendError, SinkConnection, SinkConnector, check_webhook_status};
pub use message::SinkMessage;
pub use protocols::NetworkSinks;
pub use service::SinkService;
