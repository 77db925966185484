//! Constructs each component from the handles that it uses.

pub(super) mod partition;
