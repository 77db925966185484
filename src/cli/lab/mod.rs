//! For measuring and for drills: `atoll bench`, `atoll damage`, and the relay of `atoll wan`. Must not be known to any folder of the store.

pub(super) mod bench;
pub(super) mod damage;
pub(super) mod wan;
