//! Tests that run whole nodes and clusters in the test process.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]
#![allow(clippy::too_many_lines, reason = "a test reads best as one scenario")]

mod api;
mod cluster;
mod harness;
mod objects;
mod s3;
mod services;
