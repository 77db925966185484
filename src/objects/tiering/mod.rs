//! Verifies the packs in the cold store and compares them with the catalog (decision 0093).

pub mod cold_scrubber;
pub mod cold_sweep;
