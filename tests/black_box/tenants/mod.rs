//! Isolation between tenants.

mod erasure;
mod hsts;
mod identity;
mod isolation;
mod jwt;
mod quota;
mod routes;
mod sessions;
mod sinks;
mod tokens;
