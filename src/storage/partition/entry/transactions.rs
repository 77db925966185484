//! Executes client transactions as one local commit, subject to quotas and idempotency keys.

use atoll_core::inject_bug;
use atoll_core::model::causality::BucketHash;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{Namespace, RegionId, ReplicaId};
use atoll_core::model::namespaces::usage::{Quota, QuotaExceeded, Usage};
use atoll_core::model::records::Preparation;
use atoll_core::model::records::idempotency::{
    Idempotency, IdempotencyRecord, Outcome, TransactionRejection, WriteResult,
};
use atoll_core::model::request::{BatchRejection, Transaction, WriteRejection};
use atoll_core::model::time::{Hlc, WallTime};

use super::{EntryBuilder, EntryError, OutcomeAllowance, TrackedQuota};

impl EntryBuilder<'_> {
    /// Rejects subsequent transactions that would grow `namespace`, whose quotas are exhausted.
    /// Replicated commits are never rejected.
    pub fn reject_growth(&mut self, namespace: Namespace, exhausted_quotas: Vec<QuotaExceeded>) {
        self.exhausted_quotas.insert(namespace, exhausted_quotas);
    }

    /// Enables a quota check before each transaction of `holder`, which is a namespace or tenant.
    /// `usage` is the initial usage and is updated as transactions execute.
    pub fn track_quota(&mut self, holder: Namespace, usage: Usage, quota: Quota) {
        self.tracked.insert(holder, TrackedQuota { usage, quota });
    }

    /// Limits new idempotency records in `namespace`, whose records take `used` bytes of an
    /// `allowance`. Retries with an existing key still return the stored outcome.
    pub fn limit_outcomes(&mut self, namespace: Namespace, used: u64, allowance: u64) {
        self.allowances.push(OutcomeAllowance {
            namespace,
            used,
            allowance,
        });
    }

    /// Multiplies the limits on idempotency records by the number of regions that create them.
    pub fn set_region_count(&mut self, regions: usize) {
        self.regions = regions.max(1) as u64;
    }

    /// Combines transactions into one commit from `origin`, with timestamps starting at `hlc`.
    ///
    /// Stops early once the entry reaches its limit on bytes read from storage or repeated.
    /// [`Self::read_bytes`] has one element per processed transaction, and the caller must requeue
    /// the remaining transactions.
    pub fn add_writes<'s>(
        &mut self,
        origin: ReplicaId,
        hlc: Hlc,
        now: WallTime,
        transactions: impl IntoIterator<Item = &'s Transaction>,
    ) -> Result<(), EntryError> {
        assert!(
            hlc > self.state.last_hlc,
            "invariant 4: timestamps must increase within a partition"
        );
        let mut preparation = Preparation::begin(origin, &self.state.vector, hlc, now).at_level(self.level);
        let mut keyed_write = None;
        for transaction in transactions {
            let read_before = self.workspace.read_bytes();
            let result = self.add_write(&mut preparation, transaction, origin.region, now)?;
            if keyed_write.is_none() && transaction.idempotency.is_some() && self.outcomes.has_replicated() {
                keyed_write = transaction.writes.first();
            }
            self.read_bytes.push(self.workspace.read_bytes() - read_before);
            self.results.push(result);
            if self.is_read_budget_spent() || preparation.is_full() {
                break;
            }
        }
        if let Some(write) = keyed_write.filter(|_| self.level >= FeatureLevel::V3) {
            preparation.ensure_change(&mut self.workspace, write)?;
            self.trailer.outcomes = self.outcomes.take_replicated();
        }
        self.log_prepared(preparation)
    }

    /// Returns the reason why the outcome of a transaction cannot be stored, if any.
    fn outcome_shortage(
        &mut self,
        transaction: &Transaction,
        keyed: &Idempotency,
    ) -> Result<Option<TransactionRejection>, EntryError> {
        // Unconditional writes with implicit keys leave half of the storage to the other writes.
        let is_optional = keyed.scope.key.is_implicit() && !transaction.is_conditional();
        let weight = if is_optional && keyed.pin_to.is_none() {
            2
        } else {
            1
        };
        for OutcomeAllowance {
            namespace,
            used,
            allowance,
        } in &self.allowances
        {
            if *namespace == keyed.scope.namespace && used * weight >= *allowance {
                return Ok(Some(TransactionRejection::OverAllowance(*allowance)));
            }
        }
        let [all, holder] = self.outcomes.tallies(&keyed.scope)?;
        let is_full = all
            .scaled(weight, self.regions)
            .is_full_for(&holder.scaled(weight, self.regions));
        Ok(is_full.then_some(TransactionRejection::Full(holder)))
    }

    /// Executes a transaction, or returns the stored outcome if its idempotency key has been used
    /// before.
    fn add_write(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
        region: RegionId,
        now: WallTime,
    ) -> Result<Result<WriteResult, TransactionRejection>, EntryError> {
        let mut idempotency = transaction.idempotency.as_ref();
        if let Some(keyed) = idempotency {
            let Idempotency {
                scope,
                fingerprint,
                pin_to,
            } = keyed;
            if let Some(first) = self.outcomes.get(scope)? {
                let outcome = first.outcome;
                return Ok(if first.fingerprint == *fingerprint {
                    Ok(WriteResult {
                        outcome,
                        is_repeat: true,
                    })
                } else {
                    Err(TransactionRejection::Reused(scope.key.clone()))
                });
            }
            match self.outcome_shortage(transaction, keyed)? {
                Some(_) if scope.key.is_implicit() && pin_to.is_none() => idempotency = None,
                Some(shortage) => return Ok(Err(shortage)),
                None if pin_to.as_deref() == Some(&region) => idempotency = None,
                None => {}
            }
        }
        if let Some(rejection) = self.early_rejection(transaction)? {
            let outcome = Err(rejection);
            return Ok(Ok(WriteResult {
                outcome,
                is_repeat: false,
            }));
        }
        let outcome = match self.execute(preparation, transaction)? {
            Ok(outcome) => outcome,
            Err(exhausted) => return Ok(Err(exhausted.into())),
        };
        if let Some(keyed) = idempotency
            && let Some(outcome) = transaction.outcome_for_retries(&outcome)
        {
            let record = IdempotencyRecord {
                fingerprint: keyed.fingerprint,
                at: now,
                outcome,
            };
            self.outcomes.insert(keyed.scope.clone(), record)?;
        }
        Ok(Ok(WriteResult {
            outcome,
            is_repeat: false,
        }))
    }

    /// Returns the reason to reject a transaction without storing an outcome under its idempotency
    /// key, if any.
    fn early_rejection(&mut self, transaction: &Transaction) -> Result<Option<BatchRejection>, EntryError> {
        if let Some(position) = self.workspace.find_write_over_read_limit(&transaction.writes)? {
            let rejection = WriteRejection::ReadLimitExceeded;
            return Ok(Some(BatchRejection { position, rejection }));
        }
        let is_plain_s3_write = transaction.bucket.is_some() && transaction.frontier().is_none();
        let is_pin = transaction
            .idempotency
            .as_ref()
            .is_some_and(|keyed| keyed.pin_to.is_some());
        if !is_plain_s3_write || is_pin || self.level < FeatureLevel::V3 {
            return Ok(None);
        }
        for (position, write) in transaction.writes.iter().enumerate() {
            if self.workspace.replaces_release(write)? {
                let rejection = WriteRejection::ReleaseRequired;
                return Ok(Some(BatchRejection { position, rejection }));
            }
        }
        Ok(None)
    }

    fn execute(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
    ) -> Result<Result<Outcome, QuotaExceeded>, EntryError> {
        if let Some(region) = transaction
            .idempotency
            .as_ref()
            .and_then(|keyed| keyed.pin_to.as_deref())
        {
            let position = 0;
            let rejection = WriteRejection::Pinned(*region);
            return Ok(Ok(Err(BatchRejection { position, rejection })));
        }
        inject_bug!(SplitBatch, {
            let mut responses = Vec::new();
            for (position, write) in transaction.record_writes().iter().enumerate() {
                match preparation.execute(&mut self.workspace, write)? {
                    Ok(response) => responses.push(response),
                    Err(rejection) => return Ok(Ok(Err(BatchRejection { position, rejection }))),
                }
                let next = preparation.restart(&self.state.vector);
                self.log_prepared(std::mem::replace(preparation, next))?;
                *preparation = preparation.restart(&self.state.vector);
            }
            return Ok(Ok(Ok(responses)));
        });
        self.execute_within_quotas(preparation, transaction)
    }

    /// Executes a transaction unless a quota forbids it, and updates the tracked usage.
    fn execute_within_quotas(
        &mut self,
        preparation: &mut Preparation,
        transaction: &Transaction,
    ) -> Result<Result<Outcome, QuotaExceeded>, EntryError> {
        let writes = transaction.record_writes();
        let namespace = writes.first().map(|write| &write.namespace);
        let mut exhausted_quotas = namespace
            .and_then(|namespace| self.exhausted_quotas.get(namespace))
            .cloned()
            .unwrap_or_default();
        let mut usages = Vec::new();
        for (holder, TrackedQuota { usage, quota }) in &mut self.tracked {
            if namespace.is_some_and(|namespace| holder.covers(namespace)) {
                exhausted_quotas.extend(QuotaExceeded::new(holder, *usage, *quota));
                usages.push(usage);
                preparation.measure_growth();
            }
        }
        let outcome = preparation.execute_all(&mut self.workspace, writes, &exhausted_quotas)?;
        if let (Ok(Ok(_)), Some(frontier)) = (&outcome, transaction.frontier())
            && !frontier.is_empty()
        {
            self.trailer.frontier.merge(frontier);
            self.trailer.buckets.extend(namespace.map(BucketHash::of));
        }
        let growth = preparation.take_growth();
        for usage in usages {
            *usage = usage.after(growth);
        }
        Ok(outcome)
    }
}
