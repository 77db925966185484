//! Changes namespace settings and waits until the other nodes and regions enforce them
//! (decision 0054).

use std::time::Duration;

use futures_util::future::{join_all, select_ok, try_join_all};
use tokio::time::{Instant, sleep, timeout_at};

use crate::admission::Admission;
use crate::admission::pools::Queue;
use crate::coordinator::buckets::bucket_error;
use crate::coordinator::{LocalRegion, POLL_INTERVAL};
use crate::model::errors::RegionError;
use crate::model::idempotency::Idempotency;
use crate::model::ids::{Namespace, RegionId};
use crate::model::limits;
use crate::model::namespace::{NamespaceChange, NamespaceConfiguration, Propagation};
use crate::model::partition_set::PartitionScope;
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::session::SessionToken;
use crate::peers::query;
use crate::ports::clock::Clock as _;
use crate::ports::link::Connection;
use crate::topology::peer_node::PeerNode;
use crate::topology::peer_region::PeerRegion;
use crate::wire::requests::{PeerRequest, decode_response};

const SYSTEM: PartitionScope = PartitionScope::Partition(SYSTEM_PARTITION);

/// Maximum wait for regions to confirm a settings change when confirmation is optional. Allows for
/// several intercontinental round trips.
const BEST_EFFORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for one node of this region to confirm a settings change. It is short so that a retry
/// can skip a failed node soon after the failure detector suspects that node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns an earlier deadline that allows only `fraction` of the time remaining until `deadline`.
fn fraction_of(deadline: Instant, fraction: f32) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now).mul_f32(fraction)
}

/// Returns `Ok` if the node at the other end confirms `change` before `deadline`.
async fn request_confirmation(
    connection: &dyn Connection,
    change: &SessionToken,
    deadline: Instant,
) -> Result<(), ()> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let change = change.clone();
    let request = PeerRequest::ConfirmSettings { change, timeout }.encode();
    let response = query::send_request(connection, request, timeout)
        .await
        .map_err(drop)?;
    decode_response(&response).map_err(drop)?
}

/// Repeats `attempt` until it succeeds or `deadline` passes.
async fn retry_until<F: Future<Output = Result<(), ()>>>(
    deadline: Instant,
    attempt: impl Fn() -> F,
) -> Result<(), ()> {
    let retrying = async {
        while attempt().await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout_at(deadline, retrying).await.map_err(drop)
}

impl LocalRegion {
    /// Changes a namespace's settings, then waits for confirmation from the regions that the
    /// change's [`Propagation`] mode requires.
    pub(super) async fn change_settings(
        &self,
        namespace: &Namespace,
        change: &NamespaceChange,
        idempotency: Option<Idempotency>,
        deadline: Instant,
        admission: &Admission,
    ) -> Result<NamespaceConfiguration, RegionError> {
        self.catch_up_with_configuration(namespace).await?;
        let current = self.namespace(namespace);
        let propagation = change.propagation(&current);
        if propagation == Propagation::AllOrNothing {
            // An invalid change is reported as such, even if other regions are unreachable.
            let proposed = change.applied_to(current.clone()).map_err(bucket_error)?;
            self.validate_configuration(namespace, &current, &proposed, admission)
                .await?;
            let until = fraction_of(deadline, 0.4);
            self.confirm_settings(until, admission).await.map_err(|regions| {
                RegionError::unavailable(format!(
                    "this setting must take effect in every region, but {regions} did not respond: \
                     nothing was changed; try again when all regions are reachable"
                ))
            })?;
            if proposed.conflict_policy != current.conflict_policy {
                // The policy may change only while no region has data in the namespace.
                let timeout = deadline.saturating_duration_since(Instant::now()) / 2;
                self.catch_up_with_all_regions(namespace, timeout, admission)
                    .await?;
            }
        }
        let configured = loop {
            let configuring = self.configure_namespace(namespace, change, idempotency.clone(), admission);
            if let Some(configured) = configuring.await? {
                break configured;
            }
        };
        // Leaves time to send the response, possibly to another region.
        let until = fraction_of(deadline, 0.7);
        if propagation == Propagation::Reachable {
            self.confirm_where_reachable(until.min(Instant::now() + BEST_EFFORT_TIMEOUT), admission)
                .await;
            return Ok(configured);
        }
        self.confirm_settings(until, admission)
            .await
            .map_err(|regions| RegionError::Unavailable {
                reason: format!(
                    "the setting was stored, but {regions} did not confirm it and may still use the \
                 previous setting: repeat the request until it succeeds"
                ),
                outcome_unknown: true,
            })?;
        Ok(configured)
    }

    /// Returns a token that covers all settings changes made in this region.
    fn settings_token(&self) -> SessionToken {
        let local = self.region();
        let partitions = &self.context().partitions;
        let timestamp = partitions.read(SYSTEM_PARTITION, |view| view.timestamps.get(&local).copied());
        timestamp
            .map(|timestamp| (local, timestamp))
            .into_iter()
            .collect()
    }

    /// Waits until every region enforces the settings changes made in this region.
    ///
    /// # Errors
    /// Returns the names of the regions that did not confirm before `deadline`.
    pub(super) async fn confirm_settings(
        &self,
        deadline: Instant,
        admission: &Admission,
    ) -> Result<(), String> {
        let _permit = timeout_at(deadline, admission.acquire(Queue::ForwardedRequests)).await;
        let change = &self.settings_token();
        let confirming = self.cluster().1.into_iter().map(|region| async move {
            let confirmed = retry_until(deadline, || self.confirm_in(region, change, deadline)).await;
            confirmed.is_err().then(|| region.to_string())
        });
        let missing: Vec<String> = join_all(confirming).await.into_iter().flatten().collect();
        match missing.is_empty() {
            true => Ok(()),
            false => Err(missing.join(", ")),
        }
    }

    /// Like [`Self::confirm_settings`], but skips unreachable regions and ignores a timeout.
    async fn confirm_where_reachable(&self, deadline: Instant, admission: &Admission) {
        let _permit = timeout_at(deadline, admission.acquire(Queue::ForwardedRequests)).await;
        let (context, change) = (self.context(), &self.settings_token());
        let is_reachable = |peer: &PeerRegion| {
            peer.is_reachable(context.clock.tick(), context.peers.timeout_ms())
                && !context.peers.connections(&peer.region()).is_empty()
        };
        let confirming = self.cluster().1.into_iter().map(|region| async move {
            while context
                .peers
                .region(&region)
                .is_none_or(|peer| is_reachable(peer))
                && self.confirm_in(region, change, deadline).await.is_err()
            {
                sleep(POLL_INTERVAL).await;
            }
        });
        let _ = timeout_at(deadline, join_all(confirming)).await;
    }

    async fn confirm_in(&self, region: RegionId, change: &SessionToken, deadline: Instant) -> Result<(), ()> {
        if region == self.region() {
            return self.enforce_in_region(change, deadline).await;
        }
        let connections = self.context().peers.connections(&region);
        if connections.is_empty() {
            return Err(());
        }
        // Any node can confirm for its region, so an unresponsive node causes no delay.
        let requests = connections
            .iter()
            .map(|connection| Box::pin(request_confirmation(connection.as_ref(), change, deadline)));
        select_ok(requests).await.map(drop)
    }

    /// Handles [`PeerRequest::ConfirmSettings`].
    pub(super) async fn on_confirm_settings(
        &self,
        from: &PeerNode,
        change: &SessionToken,
        timeout: Duration,
    ) -> Result<(), ()> {
        let deadline = Instant::now() + timeout.min(Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX));
        let enforcing = async {
            match from.region == self.region() {
                true => self.enforce_on_node(change).await,
                false => self.enforce_in_region(change, deadline).await,
            }
        };
        timeout_at(deadline, enforcing).await.map_err(drop)?
    }

    /// Waits until every live node of this region enforces the settings covered by the token
    /// `change`.
    async fn enforce_in_region(&self, change: &SessionToken, deadline: Instant) -> Result<(), ()> {
        self.enforce_on_node(change).await?;
        let Some(groups) = &self.parts.groups else {
            return Ok(());
        };
        // A node that is partitioned from the majority must not confirm for its region.
        self.catch_up_with_region(SYSTEM).await.map_err(drop)?;
        let confirming = groups.reachable_peers().into_iter().map(|node| async move {
            let until = deadline.min(Instant::now() + NODE_TIMEOUT);
            request_confirmation(groups.connection(node).map_err(drop)?.as_ref(), change, until).await
        });
        try_join_all(confirming).await.map(drop)
    }

    /// Waits until this node has applied the settings covered by the token `change`. Then waits for
    /// writes that were accepted under the previous settings to finish.
    async fn enforce_on_node(&self, change: &SessionToken) -> Result<(), ()> {
        self.wait_for_session(SYSTEM, change, None).await;
        let groups = &self.context().groups;
        let led = self
            .parts
            .partitions
            .iter()
            .filter(|handle| groups.leads(handle.partition()));
        try_join_all(led.map(|handle| handle.drain()))
            .await
            .map(drop)
            .map_err(drop)
    }
}
