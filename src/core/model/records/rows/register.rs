//! Register CRDT. Stores the causally current versions and resolves each by the policy it was
//! written under.
//!
//! The surviving versions depend only on the set of writes, not on their arrival order. A
//! `siblings` or `custom` version survives until a write that has observed it replaces it. An `lww`
//! version survives only while it has the highest timestamp (decision 0004 shows why this is
//! order-independent). A replaced version leaves no trace, whereas an outranked version is reported
//! as a losing version.
//!
//! Equal values do not conflict. Their versions stay in the row, so that it is identical on every
//! replica, but readers get only one of them. A version is never reported as losing to an equal
//! value.
//!
//! A *renewal* changes the TTL by writing the value again with a new dot and its original version.
//! It survives a concurrent purge, and loses to a concurrent write or delete (decision 0156).

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::ReplicaId;
use crate::model::limits;
use crate::model::records::change::{ChangeMeta, ConflictPolicy, Content, DOT_BYTES, Replaces, outlives};
use crate::model::records::record::Version;
use crate::model::records::rows::{
    Delta, JoinedVectors, ListedVersion, LosingVersion, LossReason, LostValue, Operation, Purge, Row,
    RowRules, Summary,
};
use crate::model::request::{WriteEffect, WriteRejection, WriteRequest};
use crate::model::time::{Hlc, WallTime};

/// One version of a register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterVersion {
    /// Identifies the change that wrote the version.
    pub dot: Dot,
    pub hlc: Hlc,
    /// Conflict policy that the version was written under.
    pub policy: ConflictPolicy,
    /// The content, or `None` for a tombstone, which is retained to resolve concurrent writes.
    pub content: Option<Content>,
    /// For a renewal, the change that first wrote the value.
    #[serde(skip)]
    pub original: Option<Dot>,
}

/// Writes the value of a register again with a new expiration time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterRenewal {
    /// The change that first wrote the value.
    original: Dot,
    /// Timestamp of that change.
    hlc: Hlc,
    policy: ConflictPolicy,
    /// The versions that have this value.
    replaces: Vec<Dot>,
    /// The value, with its new expiration time.
    pub content: Content,
}

impl RegisterRenewal {
    pub(super) fn size_bytes(&self) -> usize {
        let dots = (self.replaces.len() + 1) * DOT_BYTES;
        dots + self.content.payload.len() + self.content.content_type.len()
    }
}

impl RegisterVersion {
    /// Returns the client-visible version.
    #[must_use]
    pub fn version(&self) -> Version {
        Version {
            hlc: self.hlc,
            region: self.written_by().replica.region,
        }
    }

    /// Returns the change that first wrote the value.
    fn written_by(&self) -> Dot {
        self.original.unwrap_or(self.dot)
    }

    /// Returns whether this is a renewal whose original `write` has observed, although `write` has
    /// not observed the renewal. `write` may be the renewal itself. Its loss is no conflict.
    fn is_obsolete_renewal(&self, write: &ChangeMeta<'_>) -> bool {
        let is_original_seen = self.original.is_some_and(|original| write.has_seen(&original));
        is_original_seen && !write.has_seen(&self.dot)
    }

    /// Returns the content, or `None` if the version is a tombstone or has expired at `now`.
    fn content_at(&self, now: WallTime) -> Option<&Content> {
        self.content.as_ref().filter(|content| !content.is_expired(now))
    }

    /// Returns whether this version makes `other` redundant, meaning that `other` can be discarded
    /// without losing data.
    fn subsumes(&self, other: &Self) -> bool {
        match (&self.content, &other.content) {
            (Some(content), Some(other)) => content.subsumes(other),
            (None, None) => true,
            _ => false,
        }
    }

    /// Returns the last-writer-wins sort key: timestamp, then region. The dot breaks ties
    /// between concurrent renewals.
    fn rank(&self) -> (Version, Dot) {
        (self.version(), self.dot)
    }
}

/// The current versions of a register, sorted from lowest to highest timestamp. Empty only if the
/// register was never written or has been purged.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RegisterRow {
    pub(super) versions: Vec<RegisterVersion>,
}

impl RegisterRow {
    /// Resolves last-writer-wins conflicts and returns the losing versions. An `lww` version is
    /// dropped unless it has the highest timestamp in the row. `incoming` is the write just merged,
    /// or `None` after a join.
    fn resolve(&mut self, incoming: Option<&ChangeMeta<'_>>) -> Vec<LosingVersion> {
        let mut winner = self.versions.last();
        inject_bug!(
            LastArrivalWins,
            if let Some(incoming) = incoming {
                winner = self.versions.iter().find(|version| version.dot == incoming.dot);
            }
        );
        let Some(winner) = winner else {
            return Vec::new();
        };
        let winner_origin = winner.written_by();
        let winner_version = winner.version();
        let winner_deletes = winner.content.is_none();
        let is_outranked = |version: &mut RegisterVersion| {
            // Concurrent renewals of the winner all remain, so that the longest TTL applies.
            version.policy == ConflictPolicy::Lww && version.written_by() != winner_origin
        };
        let outranked: Vec<_> = self.versions.extract_if(.., is_outranked).collect();
        let loses_data = |version: &RegisterVersion| {
            let is_subsumed = self.versions.iter().any(|survivor| survivor.subsumes(version));
            !is_subsumed && !incoming.is_some_and(|write| version.is_obsolete_renewal(write))
        };
        let lost = outranked.into_iter().filter(loses_data);
        lost.map(|version| LosingVersion {
            winner: winner_version,
            version: version.version(),
            reason: match &version.content {
                None => LossReason::DeleteOverruled,
                // The write observed this version but did not list it as replaced. The write must
                // be the winner: it outranks every version it observed, and any other higher-ranked
                // version would already have removed this `lww` version.
                Some(_) if incoming.is_some_and(|write| write.has_seen(&version.dot)) => {
                    LossReason::Overruled
                }
                Some(_) if winner_deletes => LossReason::ConcurrentDelete,
                Some(_) => LossReason::ConcurrentWrite,
            },
            value: version.content.map(LostValue::Register),
        })
        .collect()
    }

    /// Returns whether a TTL change wrote any of the versions.
    pub(super) fn has_renewals(&self) -> bool {
        self.versions.iter().any(|version| version.original.is_some())
    }

    /// Turns the versions with the given dots into tombstones.
    fn discard_values(&mut self, dots: &[Dot]) {
        for version in &mut self.versions {
            version.content.take_if(|_| dots.contains(&version.dot));
        }
    }

    /// Returns all versions, including tombstones, sorted from lowest to highest timestamp.
    #[must_use]
    pub fn versions(&self) -> &[RegisterVersion] {
        &self.versions
    }

    /// Returns the versions visible at `now`, newest first. Skips tombstones, expired versions, and
    /// versions with the same value as a newer visible version.
    pub fn visible(&self, now: WallTime) -> impl Iterator<Item = (&RegisterVersion, &Content)> {
        let versions = self.versions.iter().enumerate().rev();
        versions.filter_map(move |(index, version)| {
            let content = version.content_at(now)?;
            let mut others = self.versions.iter().enumerate();
            let is_duplicate = others.any(|(other_index, other)| {
                let Some(other_content) = other.content_at(now).filter(|_| other_index != index) else {
                    return false;
                };
                // Of concurrent renewals, readers get the renewal that expires last.
                if other.written_by() == version.written_by()
                    && other_content.expires_at != content.expires_at
                {
                    return outlives(other_content.expires_at, content.expires_at);
                }
                other_index > index && other_content.has_same_value(content)
            });
            (!is_duplicate).then_some((version, content))
        })
    }

    /// Returns the delta that gives the value a new expiration time, or `None` if there is no value.
    ///
    /// # Errors
    /// Fails if the register has siblings, because each renewal needs its own dot.
    pub(crate) fn renew(
        &self,
        now: WallTime,
        expires_at: Option<WallTime>,
    ) -> Result<Option<Delta>, WriteRejection> {
        let mut visible = self.visible(now);
        let Some((version, content)) = visible.next() else {
            return Ok(None);
        };
        if visible.next().is_some() {
            return Err(WriteRejection::HasSiblings);
        }
        let has_same_value = |other: &&RegisterVersion| {
            other
                .content
                .as_ref()
                .is_some_and(|other| other.has_same_value(content))
        };
        Ok(Some(Delta::RegisterRenewal(Box::new(RegisterRenewal {
            original: version.written_by(),
            hlc: version.hlc,
            policy: version.policy,
            replaces: self
                .versions
                .iter()
                .filter(has_same_value)
                .map(|other| other.dot)
                .collect(),
            content: Content {
                expires_at,
                ..content.clone()
            },
        }))))
    }

    /// Returns the dots of the values that were written or renewed within `cutoff`.
    pub(super) fn written_within(&self, cutoff: &VersionVector) -> Vec<Dot> {
        let values = self.versions.iter().filter(|version| version.content.is_some());
        let covered =
            values.filter(|version| cutoff.covers(&version.written_by()) || cutoff.covers(&version.dot));
        covered.map(|version| version.dot).collect()
    }

    /// Returns the unquoted entity tag, which lists the versions visible at `now` in descending
    /// order, or `None` if no version is visible.
    #[must_use]
    pub fn entity_tag(&self, now: WallTime) -> Option<String> {
        let versions = self
            .visible(now)
            .map(|(version, _)| version.version().to_string());
        versions.reduce(|higher, version| higher + "+" + &version)
    }
}

impl RowRules for RegisterRow {
    /// Drops the versions that the write replaces, inserts the write and resolves conflicts.
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>> {
        let incoming = match delta {
            Delta::Register {
                policy,
                replaces,
                content,
            } => {
                self.versions
                    .retain(|version| !is_replaced(version, replaces, change));
                RegisterVersion {
                    dot: change.dot,
                    hlc: change.hlc,
                    policy: *policy,
                    content: content.clone(),
                    original: None,
                }
            }
            Delta::RegisterRenewal(renewal) => {
                let is_renewed = |dot: &Dot| renewal.replaces.contains(dot) && change.has_seen(dot);
                self.versions.retain(|version| !is_renewed(&version.dot));
                RegisterVersion {
                    dot: change.dot,
                    hlc: renewal.hlc,
                    policy: renewal.policy,
                    content: Some(renewal.content.clone()),
                    original: Some(renewal.original),
                }
            }
            _ => return None,
        };
        let position = self
            .versions
            .partition_point(|version| version.rank() < incoming.rank());
        self.versions.insert(position, incoming);
        let losing_versions = self.resolve(Some(change));
        inject_bug!(
            CollectTombstoneEarly,
            self.versions.retain(|version| version.content.is_some())
        );
        Some(losing_versions)
    }

    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let Row::Register(source) = source else {
            return None;
        };
        // A purge in the source region may have discarded the value of a shared version.
        self.discard_values(&source.tombstones());
        let target = std::mem::take(&mut self.versions);
        self.versions = vectors.join(target, source.versions, |version| version.dot);
        self.versions.sort_by_key(RegisterVersion::rank);
        Some(self.resolve(None))
    }

    fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    fn tag(&self, now: WallTime) -> Option<String> {
        self.entity_tag(now)
    }

    fn change_dots(&self) -> Vec<Dot> {
        self.versions.iter().map(|version| version.dot).collect()
    }

    /// Returns the register's listing index entry. The entry holds the newest value, followed by
    /// the older values that take its place as newer values expire. Expiration is evaluated at read
    /// time.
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
        let contents = self
            .versions
            .iter()
            .filter_map(|version| version.content.as_ref());
        let sizes = contents.map(|content| content.payload.len() as u64);
        sizes.reduce(|all, size| all + size)
    }

    /// Returns the storage overhead of all versions. Each version counts as `ROW_OVERHEAD_BYTES` or
    /// the length of its content type, whichever is greater. Switching between content types of
    /// ordinary length therefore does not increase usage.
    fn overhead_bytes(&self) -> u64 {
        let contents = self.versions.iter().map(|version| version.content.as_ref());
        let types = contents.map(|content| content.map_or(0, |content| content.content_type.len() as u64));
        types.map(|len| len.max(limits::ROW_OVERHEAD_BYTES)).sum()
    }

    fn values(&self) -> Vec<(Version, Option<LostValue>)> {
        let payload = |version: &RegisterVersion| version.content.clone().map(LostValue::Register);
        self.versions
            .iter()
            .map(|version| (version.version(), payload(version)))
            .collect()
    }

    fn expirations(&self) -> Vec<(Dot, WallTime)> {
        let expiration =
            |version: &RegisterVersion| Some((version.dot, version.content.as_ref()?.expires_at?));
        self.versions.iter().filter_map(expiration).collect()
    }

    fn tombstones(&self) -> Vec<Dot> {
        let tombstones = self.versions.iter().filter(|version| version.content.is_none());
        tombstones.map(|version| version.dot).collect()
    }

    fn purge(&mut self, purge: &Purge) {
        self.versions
            .retain(|version| !purge.stable.contains(&version.dot));
        self.discard_values(&purge.expired);
    }

    fn prepare(&self, write: &WriteRequest, _: ReplicaId) -> Result<Option<Delta>, WriteRejection> {
        let (content, context) = match &write.operation {
            Operation::PutRegister { content, context } => (Some(content), context.as_deref()),
            Operation::DeleteRegister { context } => (None, context.as_deref()),
            _ => return Ok(None),
        };
        let supersedes = |version: &&RegisterVersion| {
            let is_listed = context.is_none_or(|context| context.contains(&version.version()));
            // Replacing an equal value loses nothing and keeps a retried write from adding a
            // sibling.
            let is_same = || Some(content?.subsumes(version.content.as_ref()?));
            is_listed || is_same() == Some(true)
        };
        // An `lww` delete ranks highest, so it also removes versions that it does not list.
        let removes_value = |version: &RegisterVersion| {
            version.content.is_some() && (write.policy == ConflictPolicy::Lww || supersedes(&version))
        };
        if content.is_none() && !self.versions.iter().any(removes_value) {
            return Ok(None);
        }
        let replaces = match context {
            None => Replaces::Seen,
            // List only versions in the row. Any other version is already replaced, or has not been
            // observed and must survive.
            Some(_) => {
                let superseded = self.versions.iter().filter(supersedes);
                Replaces::Exactly(superseded.map(|version| version.dot).collect())
            }
        };
        // The write would add a sibling. The limit also applies under `lww`, because unlisted
        // versions written under another policy survive.
        if replaces == Replaces::Exactly(Vec::new()) && self.versions.len() >= limits::SIBLINGS_MAX {
            let count = self.versions.len();
            return Err(WriteRejection::TooManySiblings { count });
        }
        Ok(Some(Delta::Register {
            policy: write.policy,
            replaces,
            content: content.cloned(),
        }))
    }

    fn write_result(&self, written: Option<Version>, now: WallTime) -> (Option<String>, WriteEffect) {
        let mut visible = self.visible(now).map(|(version, _)| version.version());
        // A tag that lists several versions would imply that the client has seen them all.
        let only = written.filter(|written| visible.next() == Some(*written) && visible.next().is_none());
        (only.map(|version| version.to_string()), WriteEffect::Written)
    }
}

fn is_replaced(version: &RegisterVersion, replaces: &Replaces, change: &ChangeMeta<'_>) -> bool {
    inject_bug!(
        ReplaceUnseenSiblings,
        if let Replaces::Exactly(_) = replaces {
            return true;
        }
    );
    replaces.includes(&version.dot, change)
}
