//! Version 1 of the HTTP API: data access (`/v1/data`) and cluster administration (`/v1/cluster`).

pub(crate) mod auth;
pub mod cluster;
pub(crate) mod data;
pub(crate) mod topology;
