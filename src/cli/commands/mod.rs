//! The commands that do not run a server, grouped by purpose.

pub(crate) mod cluster;
pub(crate) mod data;
pub(crate) mod monitoring;
pub(crate) mod protection;
pub(crate) mod s3;
pub(crate) mod security;
