//! Tests that run whole nodes and clusters in the test process.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

mod api;
mod cluster;
mod harness;
mod objects;
mod s3;
mod services;
