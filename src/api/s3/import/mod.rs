//! Imports buckets from other S3 stores (decision 0144).

mod client;
mod source;

pub use client::{Element, RemoteStore, connect};
pub use source::{
    Source, SourceAttributes, SourceBody, SourceConnector, SourceError, SourceFuture, SourceListing,
    SourceMarker, SourcePage, SourceVersion,
};
