//! Simulated clients, which generate operations, send them over HTTP and interpret the responses.

mod batches;
mod client;
mod generator;
mod history;
mod requests;
mod responses;
mod retries;
mod weights;

pub use client::{Client, HOME_NAMESPACE, PLAIN_NAMESPACE, SIBLINGS_NAMESPACE, read_all};
pub use history::History;
pub use requests::{configure, read_at_home, read_from_node};
pub use weights::Workload;
