//! Consistency levels, conditional writes, retries and home regions.

mod acknowledgments;
mod barriers;
mod homes;
pub(crate) mod levels;
mod multi_node_homes;
mod preconditions;
mod retries;
mod visibility;
