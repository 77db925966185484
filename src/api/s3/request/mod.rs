//! The state of one request, and its routing, consistency level and retries.

pub mod call;
pub(super) mod consistency;
pub mod gateway;
pub mod retries;
pub(super) mod routing;
