//! Replication and convergence between regions.

mod clocks;
mod convergence;
mod deletes;
mod pauses;
mod purging;
mod relays;
mod retention;
pub(crate) mod wan;
