//! Simulated clients, which generate operations, send them over HTTP and interpret the responses.

mod answers;
mod batches;
mod client;
mod draws;
mod history;
mod repeats;
mod requests;
mod weights;

pub use client::{Client, HOMED, KEPT, read_all};
pub use history::History;
pub use requests::{configure, read_at_home, read_from_node};
pub use weights::Workload;
