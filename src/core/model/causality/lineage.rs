//! Prunes retired incarnations from version vectors without losing information (decision 0072).
//!
//! The first commit of an incarnation causally follows the changes of its region's earlier
//! incarnations, which are its *predecessors*. A version vector that includes the incarnation
//! therefore implies the entries of the predecessors and can omit them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::vector::{Dot, VersionVector};
use crate::model::ids::ReplicaId;
use crate::model::records::change::Commit;

/// The predecessors of each incarnation that has written to a partition. Replicas with equal version
/// vectors have equal lineages. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Lineage(Arc<BTreeMap<ReplicaId, Vec<Dot>>>);

impl Lineage {
    /// Records the predecessors of the commit's origin, if this is the origin's first commit.
    pub fn record(&mut self, commit: &Commit) {
        if commit.first_seq != 1 {
            return;
        }
        let is_predecessor = |dot: &Dot| dot.replica.region == commit.origin.region;
        let predecessors: Vec<Dot> = commit.deps.iter().filter(is_predecessor).collect();
        if !predecessors.is_empty() {
            Arc::make_mut(&mut self.0).insert(commit.origin, predecessors);
        }
    }

    /// Adds the incarnations that only `other` has.
    pub fn merge(&mut self, other: &Self) {
        for (replica, predecessors) in other.0.iter() {
            let entry = Arc::make_mut(&mut self.0).entry(*replica);
            entry.or_insert_with(|| predecessors.clone());
        }
    }

    /// Returns whether no region has written to the partition under more than one incarnation.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the last implied change of every predecessor.
    pub(crate) fn retired(&self) -> impl Iterator<Item = Dot> + '_ {
        self.0.values().flatten().copied()
    }

    /// Returns `vector` without its implied entries. `vector` must be the partition's version
    /// vector, or the dependencies of its next local commit.
    #[must_use]
    pub fn prune(&self, vector: &VersionVector) -> VersionVector {
        let implied: VersionVector = self.retired().collect();
        vector.iter().filter(|dot| !implied.covers(dot)).collect()
    }

    /// Prunes any version vector, using only the incarnations for which `is_known` returns `true`.
    /// The replica that expands the result must have applied the first commits of those incarnations.
    #[must_use]
    pub fn prune_known(
        &self,
        vector: &VersionVector,
        is_known: impl Fn(&ReplicaId) -> bool,
    ) -> VersionVector {
        let usable = self
            .0
            .iter()
            .filter(|(replica, _)| vector.get(replica) > 0 && is_known(replica));
        let implied: VersionVector = usable
            .flat_map(|(_, predecessors)| predecessors)
            .copied()
            .collect();
        vector.iter().filter(|dot| !implied.covers(dot)).collect()
    }

    /// Reverses [`Self::prune`] for a version vector whose changes the partition has applied.
    #[must_use]
    pub fn expand(&self, pruned: &VersionVector) -> VersionVector {
        let mut vector = pruned.clone();
        let mut pending: Vec<ReplicaId> = pruned.iter().map(|dot| dot.replica).collect();
        while let Some(replica) = pending.pop() {
            for dot in self.0.get(&replica).into_iter().flatten() {
                if !vector.covers(dot) {
                    vector.advance(dot.replica, dot.seq);
                    pending.push(dot.replica);
                }
            }
        }
        vector
    }

    /// Returns all changes of other replicas that causally precede `commit`. The partition must
    /// have applied the commit's dependencies.
    #[must_use]
    pub fn context_of<'a>(&self, commit: &'a Commit) -> Cow<'a, VersionVector> {
        inject_bug!(PruneLiveEntries, return Cow::Borrowed(&commit.deps));
        if self.is_empty() {
            return Cow::Borrowed(&commit.deps);
        }
        let pruned = commit.deps.iter().chain([commit.change_meta(0).dot]).collect();
        Cow::Owned(self.expand(&pruned).without(&commit.origin))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;
    use crate::model::ids::Incarnation;
    use crate::model::samples::replica;
    use crate::model::time::Hlc;

    #[derive(Clone)]
    struct Writer {
        id: ReplicaId,
        vector: VersionVector,
        lineage: Lineage,
    }

    impl Writer {
        fn new(region: &str) -> Self {
            Self {
                id: replica(region),
                vector: VersionVector::new(),
                lineage: Lineage::default(),
            }
        }

        /// Returns a commit and its complete causal context.
        fn write(&mut self) -> (Commit, VersionVector) {
            let context = self.vector.without(&self.id);
            let commit = Commit {
                origin: self.id,
                first_seq: self.vector.get(&self.id) + 1,
                hlc: Hlc::ZERO,
                deps: self.lineage.prune(&context),
                changes: Vec::new(),
                notifications: Vec::new(),
            };
            self.vector.advance(self.id, commit.first_seq);
            self.lineage.record(&commit);
            (commit, context)
        }
    }

    #[test]
    fn restarts_do_not_grow_dependencies() {
        let mut writer = Writer::new("a");
        writer.write();
        for _ in 0..25 {
            writer.id.incarnation.0 += 1;
            assert_eq!(writer.write().0.deps.len(), 1);
            assert_eq!(writer.write().0.deps.len(), 0);
            assert_eq!(writer.lineage.prune(&writer.vector).len(), 1);
        }
    }

    proptest! {
        /// Earlier incarnations keep writing, as if their successors had been restored from
        /// snapshots.
        #[test]
        fn pruning_is_lossless(steps in prop::collection::vec((0..4, any::<Index>(), any::<Index>()), 0..60)) {
            let (mut writers, mut commits) = (vec![Writer::new("a"), Writer::new("b")], Vec::new());
            for (number, (step, target, source)) in (2..).zip(steps) {
                let (target, mut source) = (target.index(writers.len()), source.get(&writers).clone());
                match step {
                    0 => {
                        source.id.incarnation = Incarnation(number);
                        writers.push(source);
                    }
                    1 => {
                        writers[target].vector.merge(&source.vector);
                        writers[target].lineage.merge(&source.lineage);
                    }
                    _ => commits.push(writers[target].write()),
                }
            }
            for Writer { vector, lineage, .. } in &writers {
                prop_assert_eq!(&lineage.expand(&lineage.prune(vector)), vector);
                for (commit, context) in &commits {
                    if vector.covers_all(&commit.deps) && vector.get(&commit.origin) + 1 >= commit.first_seq {
                        prop_assert!(vector.covers_all(context));
                        prop_assert_eq!(&*lineage.context_of(commit), context);
                    }
                }
            }
        }
    }
}
