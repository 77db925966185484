//! Imports buckets from other S3 stores (decision 0144).

mod source;

pub use source::{
    Source, SourceAttributes, SourceBody, SourceConnector, SourceError, SourceFuture, SourceListing,
    SourceMarker, SourcePage, SourceVersion,
};
