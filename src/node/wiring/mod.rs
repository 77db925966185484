//! Constructs the components of each area and adds their activities to the supervision tree.

pub(super) mod net;
