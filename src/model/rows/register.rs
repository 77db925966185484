//! Registers: versions that are causally current, resolved by the policy that each was written under.
//!
//! Which versions stay is a function of the set of writes alone, not of the order they came in:
//! a version under `siblings` or `custom` stays until a write that has seen it replaces it; a version under `lww` stays
//! only while it has the highest stamp of all (decision 0004 shows why that is order-independent). What goes because it
//! was replaced leaves no trace; what goes because something ranks higher is a loser.
//!
//! Equal values are no conflict: all versions stay in the row, so that it is the same everywhere, but readers are shown
//! one of those that show the same, and none loses to its equal.

use serde::{Deserialize, Serialize};

use crate::model::change::{ConflictPolicy, Content, Replaces, Stamped, outlives};
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::ReplicaId;
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::record::Version;
use crate::model::request::{WriteEffect, WriteRefusal, WriteRequest};
use crate::model::rows::{Delta, JoinedVectors, Loser, LossReason, LostValue, Operation, Row, RowRules};
use crate::model::vector::Dot;
use crate::model::workspace::{ListedVersion, Summary};

/// One version of a register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterVersion {
    /// The change that wrote it.
    pub dot: Dot,
    /// Its stamp.
    pub hlc: Hlc,
    /// The policy it was written under.
    pub policy: ConflictPolicy,
    /// What it shows; none is a delete, kept so that it can win or lose against concurrent writes.
    pub content: Option<Content>,
}

impl RegisterVersion {
    /// The version as clients see it.
    #[must_use]
    pub fn version(&self) -> Version {
        Version {
            hlc: self.hlc,
            region: self.dot.replica.region,
        }
    }

    /// What it shows at `now`; none of a delete and of what has expired.
    fn content_at(&self, now: WallTime) -> Option<&Content> {
        self.content.as_ref().filter(|content| !content.is_expired(now))
    }

    /// Whether nobody misses `other` where this stays instead.
    fn makes_up_for(&self, other: &Self) -> bool {
        match (&self.content, &other.content) {
            (Some(content), Some(other)) => content.makes_up_for(other),
            (None, None) => true,
            _ => false,
        }
    }

    /// The total order of last-write-wins: stamp, then region; the dot settles what corrupt peers could make equal.
    fn rank(&self) -> (Version, Dot) {
        (self.version(), self.dot)
    }
}

/// The row of a register: its current versions, lowest rank first. Never empty once written.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RegisterRow {
    versions: Vec<RegisterVersion>,
}

impl RegisterRow {
    /// Drops the versions under `lww` that do not have the highest rank of all. `incoming` is the write that was merged, if it was
    /// one.
    fn resolve(&mut self, incoming: Option<&Stamped<'_>>) -> Vec<Loser> {
        let winner = match incoming {
            Some(incoming) if mutation::is_on(Mutation::LastArrivalWins) => {
                self.versions.iter().find(|version| version.dot == incoming.dot)
            }
            _ => self.versions.last(),
        };
        let Some(winner) = winner else {
            return Vec::new();
        };
        let (winner_dot, winner_version) = (winner.dot, winner.version());
        let winner_deletes = winner.content.is_none();
        let is_beaten = |version: &mut RegisterVersion| {
            version.policy == ConflictPolicy::Lww && version.dot != winner_dot
        };
        let beaten: Vec<_> = self.versions.extract_if(.., is_beaten).collect();
        let is_missed =
            |version: &RegisterVersion| !self.versions.iter().any(|left| left.makes_up_for(version));
        let lost = beaten.into_iter().filter(is_missed);
        lost.map(|version| Loser {
            winner: winner_version,
            loser: version.version(),
            reason: match (&version.content, winner_deletes) {
                (None, _) => LossReason::DeleteOverruled,
                // Seen and still here: the write has not named it. It ranks higher than what it has seen, and
                // nothing under `lww` stays beside what ranks higher, so that this write is the winner.
                (Some(_), _) if incoming.is_some_and(|write| write.has_seen(&version.dot)) => {
                    LossReason::Overruled
                }
                (Some(_), true) => LossReason::ConcurrentDelete,
                (Some(_), false) => LossReason::ConcurrentWrite,
            },
            value: version.content.map(|content| content.payload.into()),
        })
        .collect()
    }

    /// The versions, lowest rank first, deletes included.
    #[must_use]
    pub fn versions(&self) -> &[RegisterVersion] {
        &self.versions
    }

    /// The versions that a reader is shown at `now`, highest rank first: neither deletes nor what has expired, and of
    /// those that show the same only the highest.
    pub fn visible(&self, now: WallTime) -> impl Iterator<Item = (&RegisterVersion, &Content)> {
        let versions = self.versions.iter().enumerate().rev();
        versions.filter_map(move |(place, version)| {
            let content = version.content_at(now)?;
            let mut higher = self.versions[place + 1..].iter();
            let is_repeated = higher.any(|higher| {
                let higher = higher.content_at(now);
                higher.is_some_and(|higher| higher.shows_same(content))
            });
            (!is_repeated).then_some((version, content))
        })
    }

    /// The entity tag at `now`, without quotes: the visible versions, highest first; none if nothing is visible.
    #[must_use]
    pub fn entity_tag(&self, now: WallTime) -> Option<String> {
        let versions = self
            .visible(now)
            .map(|(version, _)| version.version().to_string());
        versions.reduce(|higher, version| higher + "+" + &version)
    }
}

impl RowRules for RegisterRow {
    /// Drops what the write replaces, adds it, resolves what is left.
    fn merge(&mut self, delta: &Delta, stamped: &Stamped<'_>) -> Option<Vec<Loser>> {
        let Delta::Register {
            policy,
            replaces,
            content,
        } = delta
        else {
            return None;
        };
        self.versions
            .retain(|version| !is_replaced(version, replaces, stamped));
        let incoming = RegisterVersion {
            dot: stamped.dot,
            hlc: stamped.hlc,
            policy: *policy,
            content: content.clone(),
        };
        let position = self
            .versions
            .partition_point(|version| version.rank() < incoming.rank());
        self.versions.insert(position, incoming);
        let losers = self.resolve(Some(stamped));
        if mutation::is_on(Mutation::CollectTombstoneEarly) {
            self.versions.retain(|version| version.content.is_some());
        }
        Some(losers)
    }

    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<Loser>> {
        let Row::Register(source) = source else {
            return None;
        };
        let target = std::mem::take(&mut self.versions);
        self.versions = vectors.join(target, source.versions, |version| version.dot);
        self.versions.sort_by_key(RegisterVersion::rank);
        Some(self.resolve(None))
    }

    fn is_gone(&self) -> bool {
        self.versions.is_empty()
    }

    fn tag(&self, now: WallTime) -> Option<String> {
        self.entity_tag(now)
    }

    fn names(&self) -> Vec<Dot> {
        self.versions.iter().map(|version| version.dot).collect()
    }

    /// What it shows, and will show as versions expire: when that is, is the reader's business.
    fn summary(&self) -> Option<Summary> {
        let mut listed: Vec<ListedVersion> = Vec::new();
        for version in self.versions.iter().rev() {
            let Some(content) = &version.content else { continue };
            let is_hidden = |higher: &ListedVersion| outlives(higher.expires_at, content.expires_at);
            if !listed.last().is_some_and(is_hidden) {
                listed.push(ListedVersion {
                    size_bytes: content.payload.len() as u64,
                    content_type: content.content_type.clone(),
                    version: version.version(),
                    expires_at: content.expires_at,
                });
            }
        }
        (!listed.is_empty()).then_some(Summary::Register(listed))
    }

    fn size_bytes(&self) -> Option<u64> {
        let versions = self.versions.iter();
        let contents = versions.filter_map(|version| version.content.as_ref());
        let sizes = contents.map(|content| content.payload.len() as u64);
        sizes.reduce(|all, size| all + size)
    }

    /// Ordinary content types are part of the fixed charge, so changing one does not count as
    /// growth.
    fn overhead_bytes(&self) -> u64 {
        let contents = self.versions.iter().map(|version| version.content.as_ref());
        let types = contents.map(|content| content.map_or(0, |content| content.content_type.len() as u64));
        types.map(|len| len.max(limits::ROW_OVERHEAD_BYTES)).sum()
    }

    fn values(&self) -> Vec<(Version, Option<LostValue>)> {
        let payload = |version: &RegisterVersion| Some(version.content.as_ref()?.payload.clone().into());
        let versions = self.versions.iter();
        versions
            .map(|version| (version.version(), payload(version)))
            .collect()
    }

    fn prepare(&self, write: &WriteRequest, _: ReplicaId) -> Result<Option<Delta>, WriteRefusal> {
        let (content, context) = match &write.operation {
            Operation::PutRegister { content, context } => (Some(content), context.as_deref()),
            Operation::DeleteRegister { context } => (None, context.as_deref()),
            _ => return Ok(None),
        };
        let takes = |version: &&RegisterVersion| {
            let is_named = context.is_none_or(|context| context.contains(&version.version()));
            // Of what shows the same nothing is lost: a write that is sent again adds nothing.
            let is_same = || Some(content?.makes_up_for(version.content.as_ref()?));
            is_named || is_same() == Some(true)
        };
        // A delete under `lww` takes away what it does not name, too: it ranks highest.
        let takes_value = |version: &RegisterVersion| {
            version.content.is_some() && (write.policy == ConflictPolicy::Lww || takes(&version))
        };
        if content.is_none() && !self.versions.iter().any(takes_value) {
            return Ok(None);
        }
        let replaces = match context {
            None => Replaces::Seen,
            // Only what is here: all else is replaced already, or was not seen and so stays.
            Some(_) => {
                let taken = self.versions.iter().filter(takes);
                Replaces::Exactly(taken.map(|version| version.dot).collect())
            }
        };
        // `>=`: this write would be one more. Under `lww` too: what it does not name may have been written under another
        // policy, and then stays.
        if replaces == Replaces::Exactly(Vec::new()) && self.versions.len() >= limits::SIBLINGS_MAX {
            let count = self.versions.len();
            return Err(WriteRefusal::TooManySiblings { count });
        }
        Ok(Some(Delta::Register {
            policy: write.policy,
            replaces,
            content: content.cloned(),
        }))
    }

    fn told(&self, written: Option<Version>, now: WallTime) -> (Option<String>, WriteEffect) {
        let mut shown = self.visible(now).map(|(version, _)| version.version());
        // The tag of several versions would say that the client has seen them all.
        let only = written.filter(|written| shown.next() == Some(*written) && shown.next().is_none());
        (only.map(|version| version.to_string()), WriteEffect::Written)
    }
}

fn is_replaced(version: &RegisterVersion, replaces: &Replaces, stamped: &Stamped<'_>) -> bool {
    match replaces {
        Replaces::Seen => stamped.has_seen(&version.dot),
        // Both: a client can show a sibling that it has read in another region and this one had not applied. Where
        // that sibling came later it would stay, so it has to stay everywhere.
        Replaces::Exactly(_) if mutation::is_on(Mutation::ReplaceUnseenSiblings) => true,
        Replaces::Exactly(dots) => dots.contains(&version.dot) && stamped.has_seen(&version.dot),
    }
}
