//! To and from other regions. Each node dials every node of every other region: on the connection that it has dialled it ships its
//! region's commits and heartbeats ([`shipper`]); on those that it has accepted it receives (`links`, `inbound`). Where no log has the
//! commits any more, there are rows (decision 0027).
//!
//! What is known of a link, which is one pair of nodes, stands in its [`Link`](crate::context::link::Link); who means a
//! region asks [`PeerRegion`](crate::context::peer_region::PeerRegion). Must not decide what to get from whom: `model/replication` does.

mod ask_regions;
mod digest_alarm;
mod filler;
mod heartbeats;
mod inbound;
#[cfg(test)]
pub(crate) mod kit_test;
mod lane;
mod leading;
mod links;
mod serve_fetch;
pub mod shipper;
mod shipping;

pub(crate) use filler::Filler;
pub(crate) use links::Links;
