//! The state of one request, and its routing, consistency level and retries.

pub(crate) mod call;
pub(super) mod consistency;
pub(crate) mod gateway;
pub(crate) mod hosts;
pub(crate) mod ports;
pub(crate) mod retries;
pub(super) mod routing;
