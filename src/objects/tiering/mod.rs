//! Verifies the packs in the cold store and compares them with the catalog (decision 0093).

pub(crate) mod cold_scrubber;
pub(crate) mod cold_sweep;
