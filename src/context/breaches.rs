//! What other nodes have tried that none does which is what its certificate says (decision 0034): refused where it is found, counted for
//! metrics, and said in the log. Whoever has stolen a certificate may try as often as it likes, so the log hears of each kind ever more
//! seldom.

use std::fmt::Display;

use crate::context::counts::Counter;

/// What a node has tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breach {
    /// To send changes of another region that nobody has asked it for.
    ForeignChanges,
    /// To tell of changes that the region which would make them has not made.
    UnmadeChanges,
    /// To name a moment that is years ahead.
    FarFuture,
    /// To ask another region for what is its own operators' business.
    Administration,
    /// To speak in the name of another node.
    OtherName,
    /// To make or change a key of a client, which takes the cluster's `auth.key`.
    ForgedKey,
}

impl Breach {
    pub const ALL: [Self; 6] = [
        Self::ForeignChanges,
        Self::UnmadeChanges,
        Self::FarFuture,
        Self::Administration,
        Self::OtherName,
        Self::ForgedKey,
    ];

    /// As metrics name it.
    pub fn name(self) -> &'static str {
        match self {
            Self::ForeignChanges => "foreign_changes",
            Self::UnmadeChanges => "unmade_changes",
            Self::FarFuture => "far_future",
            Self::Administration => "administration",
            Self::OtherName => "other_name",
            Self::ForgedKey => "forged_key",
        }
    }
}

/// How often each was tried.
#[derive(Debug, Default)]
pub struct Breaches([Counter; Breach::ALL.len()]);

impl Breaches {
    /// A node, or one of a region, has tried something: it was refused.
    pub fn note(&self, breach: Breach, by: &dyn Display, detail: &dyn Display) {
        let counter = &self.0[breach as usize];
        counter.note();
        let count = counter.get();
        // The first, the second, the fourth and so on.
        if count.is_power_of_two() {
            let breach = breach.name();
            tracing::warn!(%by, breach, %detail, count, "rejected a protocol violation: see docs/security.md, and revoke the node's \
                 certificate if it was stolen");
        }
    }

    pub fn all(&self) -> impl Iterator<Item = (Breach, u64)> + '_ {
        Breach::ALL.into_iter().zip(self.0.iter().map(Counter::get))
    }
}
