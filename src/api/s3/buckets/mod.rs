//! Operations on buckets and their settings.

pub(super) mod cors;
pub(super) mod documents;
pub mod lifecycle;
pub(super) mod locations;
pub(super) mod management;
pub(super) mod notifications;
pub(super) mod policy;
