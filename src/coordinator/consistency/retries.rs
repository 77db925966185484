//! Prepares the retry of a write whose earlier attempt may have run in another region
//! (decision 0105).
//!
//! An outcome replicates with its write. A region therefore recognizes the retry once it has caught
//! up with the region that executed the earlier attempt.

use std::time::Duration;

use atoll_core::model::causality::Consistency;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::ids::{Key, Namespace, RegionId};
use atoll_core::model::records::idempotency::{Idempotency, Outcome};
use atoll_core::model::request::{Action, Operation, Precondition, Request, Transaction, WriteRequest};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::env::Clock as _;

use crate::consistency::lookups;
use crate::request::Executor;
use crate::request::execution::barrier;
use crate::routing::{ClusterRegions, RegionRoute};

/// Maximum wait for another region's writes. Allows for three intercontinental round trips.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum wait for another region to look up an outcome. Allows for several retransmissions.
const OUTCOME_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The retry of a write to a namespace.
pub struct Retry<'a> {
    pub executor: &'a Executor,
    pub admission: &'a Admission,
    pub namespace: &'a Namespace,
}

impl Retry<'_> {
    fn regions(&self) -> &ClusterRegions {
        &self.executor.regions
    }

    /// Makes the outcome of an earlier attempt available to `request`. `earlier` is the region that
    /// received that attempt, if that region is known. `catching_up` runs [`Self::catch_up`],
    /// and is awaited only if necessary.
    ///
    /// # Errors
    /// Reports an unknown outcome if the write must not be repeated, and a region that may
    /// have executed it is unreachable.
    pub async fn prepare(
        &self,
        request: &Request,
        earlier: Option<RegionId>,
        catching_up: impl Future<Output = Vec<RegionId>>,
    ) -> Result<(), RequestError> {
        let Action::Write(transaction) = &request.action else {
            return Ok(());
        };
        let Some((keyed, write)) = transaction.idempotency.as_ref().zip(transaction.writes.first()) else {
            return Ok(());
        };
        let is_for_home = self.executor.effective_level(request) == Some(Consistency::Strong)
            || request.creates_bounded_counter()
            || (transaction.is_for_objects() && transaction.is_conditional())
            || self
                .executor
                .namespaces
                .read(self.namespace, |config| config.writes_at_home);
        let deposed = self.deposed_home();
        // After an orderly handover, the home has all outcomes of its predecessors.
        if is_for_home && deposed.is_none() {
            return Ok(());
        }
        let missing = catching_up.await;
        // A secondary or a proxy does not pin an implicit key, and may have forwarded it anywhere.
        let executes_writes = |region: RegionId| {
            if region == self.executor.identity.region {
                return !self.executor.peers.forwards_writes();
            }
            self.is_primary(region)
        };
        let earlier = earlier.filter(|region| transaction.has_explicit_key() || executes_writes(*region));
        let is_required = |region: &RegionId| {
            if is_for_home {
                return deposed == Some(*region);
            }
            let is_leaving = self.executor.peers.list().state(region) == Some(MemberState::Leaving);
            earlier == Some(*region) || (is_leaving && transaction.has_explicit_key())
        };
        let can_run_anywhere = !is_for_home && request.region.is_none();
        let suspect = if earlier.is_none() && can_run_anywhere && transaction.replaces_values() {
            Box::pin(self.find_possible_executor(&missing, &write.key, keyed)).await
        } else {
            missing.into_iter().find(is_required)
        };
        let Some(region) = suspect else {
            return Ok(());
        };
        match self.stored_outcome(&write.key, keyed.clone()).await {
            Ok(Some(_)) => Ok(()),
            _ => Err(unknown_outcome(region)),
        }
    }

    /// Returns a region in `missing` that may have executed an earlier attempt. A region that only
    /// lags can confirm that it has no outcome, so a replication backlog does not block retries.
    async fn find_possible_executor(
        &self,
        missing: &[RegionId],
        key: &Key,
        keyed: &Idempotency,
    ) -> Option<RegionId> {
        for &region in missing {
            if self.is_recent_primary(region) && !self.has_no_outcome(region, key, keyed).await {
                return Some(region);
            }
        }
        None
    }

    /// Returns whether `region` executes writes and may have been reachable within the retry window.
    /// The window limits the time for which a failed region blocks retries elsewhere.
    fn is_recent_primary(&self, region: RegionId) -> bool {
        let peers = &self.executor.peers;
        let now = self.executor.clock.tick();
        let mut links = peers.region(&region).into_iter().flat_map(|peer| peer.links());
        let is_recent = links.any(|link| link.unreachable_ms(now) < limits::RETRY_WINDOW_SECONDS * 1000);
        is_recent && self.is_primary(region)
    }

    fn is_primary(&self, region: RegionId) -> bool {
        self.regions().contains(&region) && self.executor.peers.secondary_of(region).is_none()
    }

    /// Returns whether `region` confirms that it has no outcome for a write to `key`.
    async fn has_no_outcome(&self, region: RegionId, key: &Key, keyed: &Idempotency) -> bool {
        let regions = self.regions();
        if regions
            .peers
            .region(&region)
            .is_none_or(|peer| regions.peers.is_down(peer))
        {
            return false;
        }
        let request = Request {
            // Other regions reject `Principal::Store`.
            principal: Principal::Operator,
            ..self.outcome_lookup(region, key, keyed.clone())
        };
        let route = RegionRoute::new(region, "which may have applied an earlier attempt");
        let _permit = self.admission.acquire(Queue::RegionQueries).await;
        let response = regions.execute_in(&route, &request, OUTCOME_LOOKUP_TIMEOUT).await;
        let result = response
            .and_then(|response| response.result)
            .map(|output| output.value);
        matches!(result, Ok(QueryResult::Written(written)) if written.pinned_region().is_some())
    }

    /// Builds a request that returns the outcome stored in `region`, or else a pin to that region.
    fn outcome_lookup(&self, region: RegionId, key: &Key, mut keyed: Idempotency) -> Request {
        keyed.pin_to = Some(Box::new(region));
        // The write only selects the partition, and is never executed.
        let operation = Operation::DeleteFlag;
        let write = WriteRequest::new(self.namespace.clone(), key.clone(), Precondition::None, operation);
        let mut transaction = Transaction::single(write);
        transaction.idempotency = Some(keyed);
        Request {
            consistency: Some(Consistency::LocalQuorum),
            ..Request::new(self.namespace.clone(), Action::Write(transaction))
        }
    }

    /// Returns the former home region, if it was replaced by force so recently that an earlier
    /// attempt may have reached it.
    fn deposed_home(&self) -> Option<RegionId> {
        let namespaces = &self.executor.namespaces;
        let takeover = namespaces.read(self.namespace, |config| config.takeover.clone())?;
        let moved_at = namespaces.home_version(self.namespace)?.hlc.wall();
        let window = Duration::from_secs(limits::RETRY_WINDOW_SECONDS);
        let is_recent = self.executor.clock.passed_time() < moved_at.plus(window);
        (is_recent && takeover.needs?.is_empty()).then_some(takeover.from)
    }

    /// Waits briefly for the other regions' writes to the partition of `key`, or to all partitions.
    /// Returns the regions whose writes may still be missing.
    pub async fn catch_up(&self, key: Option<&Key>) -> Vec<RegionId> {
        let request = barrier(self.namespace, key, CATCH_UP_TIMEOUT);
        lookups::catch_up(self.executor, &request, self.admission).await
    }

    /// Returns the outcome that this region has stored for a write to `key`.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, or has no room for outcomes and may have omitted this
    /// outcome.
    pub async fn stored_outcome(
        &self,
        key: &Key,
        keyed: Idempotency,
    ) -> Result<Option<Outcome>, RequestError> {
        let mut request = self.outcome_lookup(self.executor.identity.region, key, keyed);
        // A replayed success must be as durable as the namespace requires.
        request.consistency = None;
        if self.executor.effective_level(&request) != Some(Consistency::GlobalQuorum) {
            request.consistency = Some(Consistency::LocalQuorum);
        }
        let result = self.executor.subrequests(self.admission).execute(request).await?;
        let written = result.into_written()?;
        if written.pinned_region().is_some() {
            return Ok(None);
        }
        Ok(Some(written.outcome))
    }
}

/// Builds the error for a retry whose earlier attempt may have run in an unavailable region.
pub fn unknown_outcome(region: RegionId) -> RequestError {
    RequestError::Unavailable {
        reason: format!(
            "an earlier attempt of this write may have been applied in {region}, which is \
             unavailable: retry when that region returns, or read the data if it is permanently lost"
        ),
        outcome_unknown: true,
    }
}
