//! Imports buckets from other S3 stores (decision 0144).
//!
//! A bucket document names the source. Until the import is finished, the bucket's content is the merge of
//! the source's versions and its own. Client requests read that merge, and the job copies the versions
//! that are missing from the bucket.
//!
//! - `source`, `client`: the port for the source, and its S3 implementation.
//! - `importer`: credentials, erasures and requests to the cluster.
//! - `scan`, `history`: the merge.
//! - `download`, `copy`: the transfer and verification of one version. `task` runs them on another node.
//! - `read_through`, `listing`: client requests.
//! - `admin`, `job`, `pass`, `progress`: the operator's commands and the resumable job.

mod admin;
mod client;
mod copy;
mod download;
mod history;
mod importer;
mod job;
mod listing;
mod pass;
mod progress;
mod read_through;
mod scan;
mod source;
mod task;

pub(crate) use admin::ImportAdmin;
pub(super) use admin::is_loop_probe;
pub use client::{Element, RemoteStore, connect};
pub(crate) use importer::ImportContext;
pub(crate) use job::start;
pub use progress::ImportProgress;
pub(super) use read_through::{ObjectData, ReadThrough, exclusion};
pub use source::{
    Source, SourceAttributes, SourceBody, SourceConnector, SourceError, SourceFuture, SourceListing,
    SourceMarker, SourcePage, SourceVersion,
};
pub use task::ImportVersion;
