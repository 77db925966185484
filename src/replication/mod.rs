//! Cross-region replication. Each node dials every node in every other region. It ships its
//! region's commits and heartbeats on outbound connections ([`shipper`]) and receives on inbound
//! connections (`links`, `inbound`). If no log has the required commits, the partition is resynced
//! from rows (decision 0027).
//!
//! [`Link`](crate::topology::link::Link) holds the state for one pair of nodes, and
//! [`PeerRegion`](crate::topology::peer_region::PeerRegion) the state for a whole region. Decisions
//! about what to fetch from which region belong in `model/replication`.

mod digest_alarm;
mod heartbeats;
mod inbound;
#[cfg(test)]
pub(crate) mod kit_test;
mod lane;
mod leading;
mod links;
mod region_survey;
mod resync;
mod serve_fetch;
pub mod shipper;
mod shipping;

pub(crate) use links::Links;
pub(crate) use resync::Resyncer;
