//! What a partition reads from the store: when its actor starts, and again whenever nobody knows what is there. What keeps it from working
//! meanwhile, and who waits until all that was begun has an outcome.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::context::NodeContext;
use crate::model::digest::{Digest, RowHasher};
use crate::model::ids::PartitionId;
use crate::model::mutation::{self, Mutation};
use crate::model::partition::PartitionState;
use crate::model::replication::inbox::Inbox;
use crate::partition::engine::PartitionEngine;
use crate::partition::group::read_copy;
use crate::partition::maintenance::MaintenanceQueue;
use crate::partition::message::Drained;
use crate::partition::remote::still_missing;
use crate::partition::replication::Replication;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::storage::partition::{LoadError, load, read_digest};

/// Why a partition does not take writes.
pub(super) enum Trouble {
    /// For good, until the node is restarted.
    Stopped(String),
    /// Until the store answers again. Then the state is read anew, if what is stored may be another one by then.
    Store { why: String, is_state_known: bool },
    /// Until a snapshot is in its place, or rows of another region are; then the state is read anew.
    Installing,
}

impl PartitionEngine {
    /// Loads the partition and puts it into the table.
    pub(super) fn load(context: Arc<NodeContext>, partition: PartitionId) -> Result<Self, LoadError> {
        let mut engine = Self {
            partition,
            state: PartitionState::new(partition),
            digest: Digest::default(),
            hasher: RowHasher::default(),
            replication: Replication::new(&context),
            trouble: None,
            inbox: Inbox::for_peers(context.peers.len()),
            lanes: BTreeMap::new(),
            said_lost: BTreeMap::new(),
            pending: VecDeque::new(),
            is_write_due: false,
            maintenance: MaintenanceQueue::default(),
            in_flight: None,
            joining: None,
            is_whole: false,
            is_filled: false,
            begun: 0,
            drained: Vec::new(),
            context,
        };
        engine.read()?;
        let context = &engine.context;
        // Of an actor that has failed before this one.
        context.health.commit_ended(partition, context.clock.tick());
        Ok(engine)
    }

    /// Reads state, digest, usage and copy from the store, and shows them.
    fn read(&mut self) -> Result<(), LoadError> {
        let (context, partition) = (Arc::clone(&self.context), self.partition);
        let loaded = load(
            context.store.as_ref(),
            partition,
            &self.hasher,
            context.clock.now(),
        )?;
        if loaded.replayed_entries > 0 {
            tracing::info!(
                region = %context.identity.region, %partition, entries = loaded.replayed_entries,
                "replayed unapplied log entries"
            );
        }
        let copy = read_copy(&context, partition)?;
        // Before the table: whoever waits there uses configurations at once, and promises begin behind the stamps that it shows.
        context.refresh_partition(partition)?;
        if !mutation::is_on(Mutation::ForgetLastStamp) {
            context.hybrid_clock.observe(loaded.state.last_hlc);
        }
        context.usage.replace(partition, loaded.usage);
        (self.state, self.digest) = (loaded.state, loaded.digest);
        self.replication.note_read(copy.applied);
        self.show_state();
        context.partitions.update(partition, |view| {
            view.write_trouble = None;
            view.stopped = self.stopped_because();
            view.differs_from_leader = false;
            view.raft_applied = copy.applied.unwrap_or_default();
            // It may be here now. What still lacks something after this says so again.
            view.missing = None;
        });
        self.show_copy(copy.is_whole, copy.is_filled);
        // A write whose outcome was unknown may have turned out to be there, also that of an actor that has failed.
        context.new_references.note_unknown();
        Ok(())
    }

    /// Reads all of it again: nobody knows what is there.
    pub(super) fn reload(&mut self) {
        let read = self.read();
        self.take_up(read);
    }

    /// Forgets an entry of which nothing was written, and never will be. Only the digest was where it would have been: the rest is as it was, and
    /// where a disk is full this happens with each write.
    pub(super) fn take_back(&mut self) {
        let read = self.read_digest();
        self.take_up(read);
    }

    fn read_digest(&mut self) -> Result<(), LoadError> {
        self.digest = read_digest(self.context.store.as_ref(), self.partition)?;
        self.replication.note_digest_read();
        self.show_state();
        let partitions = &self.context.partitions;
        partitions.update(self.partition, |view| view.write_trouble = None);
        Ok(())
    }

    /// The store works again.
    pub(super) fn recovered(&mut self) {
        match self.trouble {
            Some(Trouble::Store {
                is_state_known: true, ..
            }) => self.take_back(),
            _ => self.reload(),
        }
    }

    /// Goes on with what was read.
    fn take_up(&mut self, read: Result<(), LoadError>) {
        if let Err(error) = read {
            let error = error_chain(&error);
            tracing::error!(region = %self.context.identity.region, partition = %self.partition, %error, "failed to reload the partition state");
            return self.wait_for_store(error, false);
        }
        if !matches!(self.trouble, Some(Trouble::Stopped(_))) {
            self.trouble = None;
        }
        self.context.partitions.announce(self.partition);
    }

    /// Takes nothing in until the store has recovered. A partition that has stopped for good stays so.
    pub(super) fn wait_for_store(&mut self, why: String, is_state_known: bool) {
        if !matches!(self.trouble, Some(Trouble::Stopped(_))) {
            self.context
                .partitions
                .update(self.partition, |view| view.write_trouble = Some(why.clone()));
            self.trouble = Some(Trouble::Store { why, is_state_known });
        }
    }

    /// Stops the partition for good, loudly; others go on (lesson 12).
    pub(super) fn stop(&mut self, why: String) {
        if !matches!(self.trouble, Some(Trouble::Stopped(_))) {
            tracing::error!(region = %self.context.identity.region, partition = %self.partition, %why, "partition stopped");
            self.context
                .partitions
                .update(self.partition, |view| view.stopped = Some(why.clone()));
            self.inbox.clear();
            self.trouble = Some(Trouble::Stopped(why));
        }
    }

    pub(super) fn stopped_because(&self) -> Option<String> {
        match &self.trouble {
            Some(Trouble::Stopped(why)) => Some(why.clone()),
            _ => None,
        }
    }

    pub(super) fn needs_recovery(&self) -> bool {
        self.in_flight.is_none() && matches!(self.trouble, Some(Trouble::Store { .. }))
    }

    /// Nothing that this node has begun is without outcome.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none() && !self.replication.is_open()
    }

    /// Puts what the partition has into the table.
    pub(super) fn show_state(&self) {
        let (root, held) = (self.digest.root(), self.inbox.len());
        // What others have proposed comes in between: the commit that this leader has proposed keeps its stamps, which nobody knows yet.
        let is_open = self.replication.is_open();
        // Nor does anybody know those of a commit that was agreed on, and that a full disk has kept out of the rows.
        let is_behind = self.replication.is_behind(false);
        self.context.partitions.update(self.partition, |view| {
            // What is proposed is in the digest already, and in no row yet.
            let root = if is_open { view.digest_root } else { root };
            view.update(&self.state, root);
            view.has_unknown_stamps = is_behind;
            view.held_commits = held;
            view.missing = still_missing(view.missing.take(), &self.state);
        });
        // What is promised to other regions begins at the last own stamp that is durable.
        if let Some(stamp) = self.state.stamps.get(&self.context.identity.region) {
            self.context.partitions.note_own_stamp(*stamp);
        }
    }

    /// Somebody waits until what was admitted before has an outcome.
    pub(super) fn drain(&mut self, done: oneshot::Sender<Drained>) {
        self.drained.push((self.begun + self.pending.len() as u64, done));
        self.tell_drained();
    }

    pub(super) fn tell_drained(&mut self) {
        if self.drained.is_empty() || !self.is_idle() {
            return;
        }
        // Why nobody can tell whether all that was begun is in the rows, though nothing is on its way there.
        let trouble = match &self.trouble {
            Some(Trouble::Store { why, .. }) => Err(why.clone()),
            Some(Trouble::Installing) => {
                Err("the partition is installing a snapshot or resync data".to_owned())
            }
            Some(Trouble::Stopped(why)) if self.replication.is_shared() => Err(why.clone()),
            // What was agreed on and is not in the rows yet was begun here, maybe, and seen elsewhere.
            None if self.replication.is_behind(false) => return,
            Some(Trouble::Stopped(_)) | None => Ok(()),
        };
        // What came after somebody began to wait is not waited for: under load there is always more.
        let begun = self.begun;
        for (_, done) in self.drained.extract_if(.., |(wanted, _)| *wanted <= begun) {
            let _ = done.send(trouble.clone());
        }
    }
}
