//! Surveys the copies that the region's nodes hold, and rejects commands that would endanger data
//! (decision 0097).
//!
//! - `inventory` sends and serves the queries for the contents of one node.
//! - `census` performs one survey, and `surveyor` runs surveys for all engines of the node.
//! - `roster` selects the nodes of a survey, and `shares` divides the work among them.
//! - `compression` reduces the size of the requests that contain a roster.
//! - `baseline` limits periodic surveys to the chunks that have changed.
//! - `outages` pauses and restarts surveys, and `remote` searches other regions.
//! - `verifier` reads the copies on which a destructive operation relies.
//! - `monitor` keeps the result current for health reports.

mod baseline;
mod census;
mod compression;
mod inventory;
mod monitor;
mod outages;
mod remote;
mod roster;
mod shares;
mod surveyor;
mod verifier;

pub use compression::decode_regional_request;
pub use inventory::Inventory;
pub(crate) use monitor::DurabilityMonitor;
pub use surveyor::DurabilitySurveyor;
