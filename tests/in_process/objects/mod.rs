//! Tests of the storage and replication of object data.

mod basics;
mod buckets;
mod catalog_sharding;
mod default_scheme;
mod divided_scans;
mod durability;
mod exposure;
mod missing_objects;
mod object_transfer;
pub(crate) mod packs;
mod restart;
mod search;
mod shares;
mod storage_status;
mod uploads;
