//! Version 1 of the HTTP API: data access (`/v1/data`) and cluster administration (`/v1/cluster`).

pub mod auth;
pub mod cluster;
pub mod data;
pub mod topology;
