//! The commands that do not run a server, grouped by purpose.

pub mod cluster;
pub mod data;
pub mod monitoring;
pub mod protection;
pub mod s3;
pub mod security;
