//! Changes the shared document by agreement among the regions, and exchanges it between nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_auth::RelayCipher;
use atoll_cluster::metadata::AccessCatalog;
use atoll_cluster::rpc::{Rpc as _, broadcast, calls, query};
use atoll_cluster::state::{NodeIdentity, PeerRegions};
use atoll_coordinator::cluster::{AgreementOutcome, Decision, RegionListManager};
use atoll_core::model::cluster::{PeerNode, RegionList};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{Connection, error_chain};
use atoll_runtime::wait::RetryPolicy;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::admin::{NodeAdmin, ReloadMode};
use crate::join::document::Document;
use crate::join::store::{SharedState, SharedStore};
use crate::join::topology;

/// The subject of the votes on the document.
const SUBJECT: &str = "configuration";
/// The subject of votes that only test whether a majority can vote.
const PROBE_SUBJECT: &str = "quorum";
/// Maximum wait for one node to store the state. Allows for a round trip and a slow fsync.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a node that has stopped responding is assumed to be reloading.
const RELOAD_TIME: Duration = Duration::from_secs(8);
/// Maximum time for which clients wait for the links after a reload. Shorter than a
/// reconnection can take, because most of their requests need no other node.
const CLIENT_DELAY_MAX: Duration = Duration::from_secs(3);

/// A node's progress in applying the shared state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyState {
    Applied,
    /// The node is waiting for its turn to reload.
    Waiting,
    Reloading,
    Failed(String),
    Unreachable,
}

/// A transition of the document, given a region list that is at least as recent.
pub(super) type Transition<'a> =
    dyn Fn(&mut Document, &RegionList) -> Result<(), RequestError> + Send + Sync + 'a;

/// Reads and changes the configuration that the cluster's nodes share.
pub struct SharedConfig {
    pub(crate) identity: NodeIdentity,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) access: Arc<AccessCatalog>,
    pub(crate) membership: Arc<RegionListManager>,
    pub(crate) node_admin: Arc<NodeAdmin>,
    pub store: Arc<SharedStore>,
}

impl SharedConfig {
    /// Returns the latest revision and its text, and the progress of every node.
    pub async fn survey(&self) -> Result<(u64, String, BTreeMap<PeerNode, ApplyState>), RequestError> {
        let mut responses = self.exchange(&|_| true).await;
        let document = self.store.document();
        let mut states = BTreeMap::new();
        for (region, node) in topology::parse(&document.text)?.nodes() {
            let id = PeerNode {
                region: region.id,
                node: node.id,
            };
            states.insert(
                id,
                responses
                    .remove(&id)
                    .unwrap_or_else(|| self.presumed_state(node.id)),
            );
        }
        Ok((document.revision, document.text, states))
    }

    /// Replaces the configuration if it still equals `previous`.
    pub async fn replace(&self, previous: &str, text: &str, deadline: Instant) -> Result<(), RequestError> {
        self.change(deadline, &|document, _| document.replace_text(previous, text))
            .await
    }

    /// Distributes this node's `auth.key`, `ca.pem` and `ca.key`, which must be in effect here.
    pub async fn share_secrets(&self, deadline: Instant) -> Result<(), RequestError> {
        // The new versions must follow those of an earlier call on any node.
        self.exchange_with_majority(deadline).await?;
        if self
            .node_admin
            .reload_configuration(ReloadMode::KeepIncarnation)?
            .next
            .is_some()
        {
            return Err(RequestError::Conflict(format!(
                "the files of {} are not in effect yet, so nothing was shared: run `atoll config reload` first",
                self.identity.node
            )));
        }
        let state = self.on_disk(SharedStore::read_secrets).await?;
        self.merge(state).await?;
        self.exchange_with_majority(deadline).await.map(drop)
    }

    /// Waits briefly for the nodes that were reachable before a reload. Requests that were queued
    /// during the reload may need those nodes.
    pub async fn wait_for_reconnects(&self) {
        let deadline = Instant::now() + CLIENT_DELAY_MAX;
        let is_incomplete = || {
            let nodes = self.membership.other_nodes();
            nodes.iter().any(|(id, connection)| {
                connection.is_none() && self.presumed_state(id.node) == ApplyState::Reloading
            })
        };
        let mut retrier = RetryPolicy::REQUEST.start();
        while is_incomplete() && Instant::now() < deadline {
            retrier.pause().await;
        }
    }

    /// Handles the request that `exchange` sends.
    pub async fn on_exchange(&self, from: PeerNode, offered: &[u8]) -> Result<Bytes, RequestError> {
        let (cipher, offered) = self.open(from.node, offered)?;
        let (state, address, will_reload): (SharedState, Option<String>, bool) =
            serde_json::from_slice(&offered).map_err(|error| internal(&error))?;
        self.merge(state).await?;
        self.store.set_moved(from.node, address.as_deref());
        if will_reload && let Some(raft) = &self.membership.raft {
            raft.router.expect_reload(from.node, RELOAD_TIME);
        }
        let response = to_json(&(self.store.state().for_node(from.node), self.local_state()));
        Ok(self.seal(cipher, from.node, &response))
    }

    /// Encrypts a message under `auth.key`, so that a stolen node key can neither read nor replace
    /// the shared secrets (decision 0034).
    fn seal(&self, cipher: RelayCipher<'_>, to: NodeId, message: &[u8]) -> Bytes {
        cipher
            .seal(&context(self.identity.node, to), message.to_vec())
            .into()
    }

    /// Decrypts a message, and returns it with the cipher that the sender has used.
    fn open(&self, from: NodeId, sealed: &[u8]) -> Result<(RelayCipher<'_>, Vec<u8>), RequestError> {
        let local = self.identity.node;
        for cipher in self.ciphers() {
            if let Some(message) = cipher.open(&context(from, local), sealed) {
                return Ok((cipher, message));
            }
        }
        Err(RequestError::Conflict(format!(
            "{from} and {local} do not have the same auth.key: copy the current file to both nodes"
        )))
    }

    fn ciphers(&self) -> Vec<RelayCipher<'_>> {
        RelayCipher::all(self.access.rules.auth_key.as_deref())
    }

    /// Applies `transition` to the latest document, and returns once the result has been chosen and
    /// sent to all reachable nodes.
    pub(super) async fn change(
        &self,
        deadline: Instant,
        transition: &Transition<'_>,
    ) -> Result<(), RequestError> {
        if self.store.revision() == 0 {
            // The first revision overwrites the file, so it must include any pending edits.
            self.node_admin
                .reload_configuration(ReloadMode::KeepIncarnation)?;
        }
        let mut first_instance = 0;
        while Instant::now() < deadline {
            // Votes on a revision erase the votes on its predecessor, which a majority must have.
            let current = self.store.document();
            let has_all_nodes = self.exchange_with_majority(deadline).await?;
            let list = Box::pin(self.membership.latest_list(deadline)).await?;
            if self.store.revision() != current.revision {
                continue;
            }
            let mut next = current.clone();
            transition(&mut next, &list)?;
            if next == current {
                return Ok(());
            }
            topology::parse(&next.text)?;
            next.revision += 1;
            if has_all_nodes {
                // Skip the revisions that no node has, for example after a forced eviction.
                next.revision = next.revision.max(first_instance);
            }
            let outcome = match Box::pin(self.propose(&next, &list, deadline)).await {
                // A voter may have disconnected to apply the previous revision.
                Err(RequestError::Unavailable {
                    outcome_unknown: true,
                    ..
                }) if Instant::now() < deadline => {
                    RetryPolicy::ADMIN.start().pause().await;
                    continue;
                }
                outcome => outcome?,
            };
            match outcome {
                AgreementOutcome::Chosen(sealed) => {
                    let Some(chosen) = self.open_proposal(next.revision, &sealed) else {
                        first_instance = next.revision.saturating_add(1);
                        RetryPolicy::ADMIN.start().pause().await;
                        continue;
                    };
                    let is_proposal = chosen == next;
                    self.merge(chosen.into()).await?;
                    if is_proposal {
                        self.exchange(&|_| true).await;
                        return Ok(());
                    }
                }
                AgreementOutcome::Superseded(instance) => {
                    first_instance = instance;
                    RetryPolicy::ADMIN.start().pause().await;
                }
            }
        }
        Err(outcome_unknown(
            "this node did not receive the latest configuration in time",
        ))
    }

    /// Waits until a majority of regions can vote. Does not change the document.
    pub(super) async fn wait_for_quorum(&self, deadline: Instant) -> Result<(), RequestError> {
        let voters: Vec<RegionId> = self.peers.list().voters().collect();
        let decision = Decision {
            subject: PROBE_SUBJECT,
            instance: 1,
            voters: &voters,
        };
        let executor = self.membership.executor.as_ref();
        let deciding = self
            .membership
            .agreement
            .decide(decision, Bytes::new(), executor, deadline);
        Box::pin(deciding).await.map(drop)
    }

    fn open_proposal(&self, revision: u64, sealed: &[u8]) -> Option<Document> {
        let context = proposal_context(revision);
        let json = self
            .ciphers()
            .into_iter()
            .find_map(|cipher| cipher.open(&context, sealed))?;
        serde_json::from_slice(&json).ok()
    }

    async fn propose(
        &self,
        next: &Document,
        list: &RegionList,
        deadline: Instant,
    ) -> Result<AgreementOutcome, RequestError> {
        let region = self.identity.region;
        if !list.is_voter(&region) {
            return Err(RequestError::unavailable(format!(
                "region {region} is not active: nothing was changed; send the request to an active region"
            )));
        }
        // Any node can propose a value, so only a value that is sealed with `auth.key` takes effect.
        let value = self.ciphers()[0].seal(&proposal_context(next.revision), to_json(next).to_vec());
        if value.len() > limits::AGREEMENT_VALUE_BYTES_MAX {
            return Err(RequestError::Invalid(format!(
                "the configuration and the invites would exceed {} bytes: shorten the configuration",
                limits::AGREEMENT_VALUE_BYTES_MAX
            )));
        }
        let voters: Vec<RegionId> = list.voters().collect();
        let decision = Decision {
            subject: SUBJECT,
            instance: next.revision,
            voters: &voters,
        };
        let executor = self.membership.executor.as_ref();
        let decided = self
            .membership
            .agreement
            .decide(decision, value.into(), executor, deadline)
            .await;
        decided.map_err(|error| outcome_unknown(&error.to_string()))
    }

    /// Exchanges the state until a majority of regions has it. Returns whether all nodes have it.
    async fn exchange_with_majority(&self, deadline: Instant) -> Result<bool, RequestError> {
        let mut retrier = RetryPolicy::ADMIN.start();
        loop {
            let responses = self.exchange(&|_| true).await;
            let list = self.peers.list();
            let missing: Vec<String> = list
                .voters()
                .filter(|region| responses.keys().all(|id| id.region != *region))
                .map(|region| region.to_string())
                .collect();
            if list.voters().count() - missing.len() >= list.majority() {
                return Ok(responses.len() > self.membership.other_nodes().len());
            }
            if Instant::now() + retrier.next_delay() >= deadline {
                return Err(RequestError::unavailable(format!(
                    "invites and configuration changes need a majority of regions, but {} did not \
                     respond: see `atoll status`",
                    missing.join(", ")
                )));
            }
            retrier.pause().await;
        }
    }

    /// Exchanges the state with the selected nodes. Returns the progress of this node and of the
    /// nodes that have stored the state.
    pub(super) async fn exchange(
        &self,
        is_selected: &(dyn Fn(PeerNode) -> bool + Sync),
    ) -> BTreeMap<PeerNode, ApplyState> {
        let mut targets = Vec::new();
        for (id, connection) in self.membership.other_nodes() {
            // Nodes that still dial this node's previous address send it no heartbeats.
            let one_way = || {
                self.store.announced_address()?;
                let raft = self
                    .membership
                    .raft
                    .as_ref()
                    .filter(|_| id.region == self.identity.region)?;
                raft.client.connection(id.node).ok()
            };
            let Some(connection) = connection.or_else(one_way) else {
                continue;
            };
            self.store.last_seen.lock().insert(id.node, Instant::now());
            if is_selected(id) {
                targets.push((id, connection));
            }
        }
        let calls = broadcast(targets, |(id, connection)| async move {
            let state = self.exchange_with(id, connection.as_ref()).await;
            Some((id, state.ok()?))
        });
        let mut states: BTreeMap<_, _> = calls.responses().await.into_iter().flatten().collect();
        states.insert(self.local(), self.local_state());
        states
    }

    async fn exchange_with(
        &self,
        id: PeerNode,
        connection: &dyn Connection,
    ) -> Result<ApplyState, RequestError> {
        let offered = to_json(&(
            self.store.state().for_node(id.node),
            self.store.announced_address(),
            self.store.changes.load(Ordering::SeqCst) > 0,
        ));
        let mut response = Ok(Bytes::new());
        // During a rotation, the peer has only some of this node's versions of `auth.key`.
        for cipher in self.ciphers() {
            let request = calls::ExchangeConfig(self.seal(cipher, id.node, &offered)).encode();
            response = query::call(connection, request, NODE_TIMEOUT).await?;
            if response.is_ok() {
                break;
            }
        }
        let (_, response) = self.open(id.node, &response?)?;
        let (state, progress): (SharedState, ApplyState) =
            serde_json::from_slice(&response).map_err(|error| internal(&error))?;
        self.merge(state).await?;
        Ok(progress)
    }

    async fn merge(&self, state: SharedState) -> Result<(), RequestError> {
        let merged = self.on_disk(move |store| store.merge(&state)).await;
        *self.store.merge_error.lock() = merged.as_ref().err().map(ToString::to_string);
        merged
    }

    /// Runs a blocking operation on the node's directory.
    pub(super) async fn on_disk<T, E>(
        &self,
        operation: impl FnOnce(&SharedStore) -> Result<T, E> + Send + 'static,
    ) -> Result<T, RequestError>
    where
        T: Send + 'static,
        E: std::error::Error + Send + 'static,
    {
        let store = Arc::clone(&self.store);
        let finished = tokio::task::spawn_blocking(move || operation(&store)).await;
        finished
            .map_err(|error| internal(&error))?
            .map_err(|error| internal(&error))
    }

    pub(super) fn local(&self) -> PeerNode {
        PeerNode {
            region: self.identity.region,
            node: self.identity.node,
        }
    }

    /// Returns this node's progress in applying the state that it has received.
    pub(super) fn local_state(&self) -> ApplyState {
        let needs_reload = self.store.changes.load(Ordering::SeqCst) > 0;
        let view = self.node_admin.configuration();
        if view.next.is_some() {
            ApplyState::Reloading
        } else if needs_reload {
            ApplyState::Waiting
        } else {
            let error = self.store.merge_error.lock().clone().or(view.error);
            error.map_or(ApplyState::Applied, ApplyState::Failed)
        }
    }

    /// Returns the state of a node that has not responded.
    pub(super) fn presumed_state(&self, node: NodeId) -> ApplyState {
        let last_seen = self.store.last_seen.lock().get(&node).copied();
        let is_joining = self.store.state().document.is_joining(node);
        if !is_joining && last_seen.is_some_and(|time| time.elapsed() < RELOAD_TIME) {
            ApplyState::Reloading
        } else {
            ApplyState::Unreachable
        }
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value)
        .expect("all map keys are strings")
        .into()
}

fn proposal_context(revision: u64) -> Vec<u8> {
    format!("revision {revision} of the shared configuration").into_bytes()
}

fn context(from: NodeId, to: NodeId) -> Vec<u8> {
    format!("shared state from {from} to {to}").into_bytes()
}

fn internal(error: &dyn std::error::Error) -> RequestError {
    RequestError::Internal(error_chain(error))
}

fn outcome_unknown(reason: &str) -> RequestError {
    RequestError::Unavailable {
        reason: format!("{reason}: the change may still take effect, and is safe to repeat"),
        outcome_unknown: true,
    }
}
