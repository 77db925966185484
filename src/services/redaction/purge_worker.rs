//! Runs the purger for all pending erasures, which share its compactions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::services::{ErasureId, Stage};
use atoll_runtime::supervision::{Activity, Failure, Next, Throttle, Worker, external};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::redaction::purger::ErasurePurger;
use crate::redaction::round::Round;

/// Limits compactions to a quarter of the time, because any tenant's admin can request them.
const COMPACTION_THROTTLE: Throttle = Throttle::new(3);

#[derive(Clone)]
pub(super) struct PurgeWorker {
    purger: Arc<ErasurePurger>,
    /// Notified while an erasure is pending.
    pending: Arc<Notify>,
    rounds: BTreeMap<(ErasureId, Stage), Round>,
    next_compaction: Instant,
    pause: Duration,
}

impl PurgeWorker {
    pub(super) fn new(purger: ErasurePurger, pending: Arc<Notify>) -> Self {
        Self {
            purger: Arc::new(purger),
            pending,
            rounds: BTreeMap::new(),
            next_compaction: Instant::now(),
            pause: Duration::ZERO,
        }
    }
}

impl Worker for PurgeWorker {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let purger = &self.purger;
        let mut rounds = std::mem::take(&mut self.rounds);
        let pending = purger.records.pending().map_err(external)?;
        let mut ready = Vec::new();
        let mut result = Ok(());
        for erasure in &pending.erasures {
            let stage = erasure.stage(purger.identity.node);
            let key = (erasure.id, stage);
            let mut round = rounds.remove(&key).unwrap_or_default();
            match Box::pin(purger.advance(erasure, &mut round)).await {
                Ok(is_ready) => ready.extend(is_ready.then_some(erasure)),
                Err(failure) => {
                    round.restart();
                    purger.report_failure(erasure, &failure).await;
                    result = Err(failure);
                }
            }
            self.rounds.insert(key, round);
        }
        let started = Instant::now();
        if ready.is_empty() || started < self.next_compaction {
            return result.map(|()| Next::Scheduled).map_err(external);
        }
        let mut finished = Vec::new();
        for &erasure in &ready {
            if let Some(round) = self.rounds.get_mut(&(erasure.id, Stage::Cleared)) {
                round.is_compacted = true;
                finished.extend(round.blocker().is_none().then_some(erasure));
            }
        }
        let compacted = purger.compact(&ready, &finished).await;
        self.pause = COMPACTION_THROTTLE.delay_after(self.pause, started);
        self.next_compaction = Instant::now() + self.pause;
        if let Err(failure) = compacted {
            // Repeat the rounds, because reopening the store may have undone their deferred writes.
            self.rounds.values_mut().for_each(Round::restart);
            for erasure in ready {
                purger.report_failure(erasure, &failure).await;
            }
            result = Err(failure);
        }
        result.map(|()| Next::Scheduled).map_err(external)
    }

    async fn notified(&mut self) {
        self.pending.notified().await;
    }
}
