//! Multipart uploads.

pub(super) mod combined;
pub(super) mod completion;
pub(super) mod upload_listing;
pub(super) mod uploads;
