//! Chooses a value by a majority of regions (decision 0065).
//!
//! Any node can propose a value, and any node can vote for its region. A vote is a conditional
//! write of a system record, which makes it durable and orders it among the nodes of the region.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{Rpc, broadcast, calls, query};
use atoll_cluster::state::{LocalReplica, NodeIdentity, PeerRegions};
use atoll_cluster::tables::vote_record;
use atoll_core::format::agreement;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{Acceptor, Ballot, Proposal, Vote};
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::Entropy;
use atoll_runtime::wait::RetryPolicy;
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::consistency::GlobalQuorum;
use crate::namespaces::settings_store::StoredRecord;
use crate::namespaces::{SettingsStore, store_settings};
use crate::request::Admitter;
use crate::request::execution::{Execute, Subrequests};

/// Maximum random multiple of its last attempt for which an outranked proposer pauses.
const CONTENTION_FACTOR_MAX: u64 = 4;
/// Maximum wait for a node's vote before the next node of its region is tried. Allows for an
/// intercontinental round trip and a leader election.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a competing proposer is given in addition to its round trips.
const CONTENTION_MARGIN: Duration = Duration::from_millis(20);

/// Maximum wait for the votes of other regions after a restart. Below [`NODE_TIMEOUT`], so that a
/// region that has just failed does not prevent the vote.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a node spends on one vote.
const VOTE_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies one choice of a value.
#[derive(Debug, Clone, Copy)]
pub struct Decision<'a> {
    pub subject: &'a str,
    /// Number of the choice within its subject. Starting an instance ends all earlier instances.
    pub instance: u64,
    /// The regions of which a majority must agree.
    pub voters: &'a [RegionId],
}

/// The result of [`Agreement::decide`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgreementOutcome {
    /// The chosen value, which may have been proposed by another caller.
    Chosen(Bytes),
    /// A voter has moved on to this later instance, so the caller's state is outdated.
    Superseded(u64),
}

/// Proposes values, and votes on behalf of this region.
pub struct Agreement {
    pub identity: NodeIdentity,
    pub entropy: Arc<dyn Entropy>,
    pub peers: Arc<PeerRegions>,
    pub local_replica: Arc<LocalReplica>,
    pub admitter: Arc<Admitter>,
    pub settings_store: Arc<SettingsStore>,
    pub global_quorum: Arc<GlobalQuorum>,
}

impl Agreement {
    /// Proposes `value` and returns the value that was chosen. Takes two round trips to a majority
    /// of the voters, unless there are concurrent proposals.
    ///
    /// # Errors
    /// Fails if no majority has voted by `deadline`. A later call may still choose `value`.
    pub async fn decide(
        &self,
        decision: Decision<'_>,
        value: Bytes,
        executor: &dyn Execute,
        deadline: Instant,
    ) -> Result<AgreementOutcome, RequestError> {
        // Fail early, so that hopeless attempts store nothing.
        let is_down = |region: &&RegionId| {
            **region != self.identity.region && self.peers.connections(region).is_empty()
        };
        let unreachable: Vec<RegionId> = decision.voters.iter().filter(is_down).copied().collect();
        if decision.voters.len() - unreachable.len() < decision.majority() {
            return Err(decision.no_majority(&unreachable));
        }
        let mut ballot = Ballot::default();
        loop {
            ballot = ballot.next(self.entropy.next_u64());
            let started_at = Instant::now();
            let mut proposal = Proposal {
                instance: decision.instance,
                ballot,
                value: None,
            };
            let mut vote = self
                .collect_votes(decision, &proposal, executor, deadline)
                .await?;
            if let Vote::Granted(latest) = vote {
                let value = latest.map_or_else(|| value.clone(), |(_, accepted)| accepted);
                proposal.value = Some(value.clone());
                vote = self
                    .collect_votes(decision, &proposal, executor, deadline)
                    .await?;
                if matches!(vote, Vote::Granted(_)) {
                    return Ok(AgreementOutcome::Chosen(value));
                }
            }
            match vote {
                Vote::Superseded(instance) => return Ok(AgreementOutcome::Superseded(instance)),
                Vote::Outranked(promised) => ballot = promised,
                Vote::Granted(_) => {}
            }
            // Give a competing proposer time to finish both phases.
            let factor = 1 + u32::try_from(self.entropy.next_u64() % CONTENTION_FACTOR_MAX).unwrap_or(0);
            sleep((started_at.elapsed() + CONTENTION_MARGIN) * factor).await;
        }
    }

    /// Sends a proposal to all voters. Returns the first rejection, or a grant with the latest
    /// accepted value once a majority has granted the proposal.
    async fn collect_votes(
        &self,
        decision: Decision<'_>,
        proposal: &Proposal,
        executor: &dyn Execute,
        deadline: Instant,
    ) -> Result<Vote, RequestError> {
        let mut votes = broadcast(decision.voters, |&region| async move {
            // A region may be unable to vote for a moment, for example after a restart.
            let mut retrier = RetryPolicy::ADMIN.start();
            loop {
                let vote = if region == self.identity.region {
                    self.vote(decision.subject, proposal, executor).await.ok()
                } else {
                    self.request_vote(region, decision.subject, proposal, deadline)
                        .await
                };
                match vote {
                    Some(vote) => return vote,
                    None => retrier.pause().await,
                }
            }
        });
        let mut granted = 0;
        let mut latest = None;
        while let Some((_, vote)) = votes.next_before(deadline).await {
            match vote {
                Vote::Granted(accepted) => latest = latest.max(accepted),
                rejection => return Ok(rejection),
            }
            granted += 1;
            if granted >= decision.majority() {
                return Ok(Vote::Granted(latest));
            }
        }
        let missing: Vec<RegionId> = votes.pending().map(|region| **region).collect();
        Err(decision.no_majority(&missing))
    }

    /// Requests another region's vote from each of its nodes in turn. Requests are safe to repeat.
    async fn request_vote(
        &self,
        region: RegionId,
        subject: &str,
        proposal: &Proposal,
        deadline: Instant,
    ) -> Option<Vote> {
        let request = calls::CastVote(subject.to_owned(), proposal.clone()).encode();
        let connections = self.peers.connections(&region);
        for (index, connection) in connections.iter().enumerate() {
            let mut timeout = deadline.saturating_duration_since(Instant::now());
            if index + 1 < connections.len() {
                timeout = timeout.min(NODE_TIMEOUT);
            }
            if let Ok(Ok(vote)) = query::call(connection.as_ref(), request.clone(), timeout).await {
                return Some(vote);
            }
        }
        None
    }

    /// Handles [`calls::CastVote`] from a node of the region `proposer`.
    pub async fn on_proposal(
        &self,
        proposer: RegionId,
        subject: &str,
        proposal: &Proposal,
        executor: &dyn Execute,
    ) -> Result<Vote, RequestError> {
        if !self.peers.list().is_voter(&proposer) {
            return Err(RequestError::unavailable(format!(
                "{proposer} is not a voting region"
            )));
        }
        self.vote(subject, proposal, executor).await
    }

    /// Casts this region's vote.
    async fn vote(
        &self,
        subject: &str,
        proposal: &Proposal,
        executor: &dyn Execute,
    ) -> Result<Vote, RequestError> {
        let voting = async {
            loop {
                match self.try_vote(subject, proposal, executor).await {
                    // Another vote was cast concurrently.
                    Err(RequestError::Conflict(_)) => {}
                    result => return result,
                }
            }
        };
        let voted = tokio::time::timeout(VOTE_TIMEOUT, Box::pin(voting)).await;
        voted.map_err(|_| RequestError::unavailable("this region could not store its vote: try again"))?
    }

    /// Fetches the votes of other regions once per incarnation, because they replace any vote that
    /// this region has lost in a rollback (decision 0106). Returns whether this region may vote.
    ///
    /// Until the incarnation is verified, every voter must respond.
    async fn recover_votes(&self, subject: &str) -> bool {
        let replica = &self.local_replica;
        if replica.is_missing_local_changes(SYSTEM_PARTITION) {
            return false;
        }
        let incarnation = replica.replica_for(SYSTEM_PARTITION).incarnation;
        // Evicting a region that blocks the verification needs a vote on the region list.
        let is_exempt = matches!(subject, agreement::REGIONS | agreement::REGIONS_FORCED);
        if is_exempt || replica.continuity.has_recovered_votes(incarnation) {
            return true;
        }
        let needs_all = replica.unverified_incarnation(SYSTEM_PARTITION).is_some();
        let voters = self
            .peers
            .voters()
            .iter()
            .filter(|peer| needs_all || !self.peers.connections(&peer.region()).is_empty());
        let waits = broadcast(voters, |peer| {
            self.global_quorum.catch_up_with_peer(peer, SYSTEM_PARTITION)
        });
        let is_complete = tokio::time::timeout(RECOVERY_TIMEOUT, waits.all()).await.is_ok();
        if needs_all && !is_complete {
            return false;
        }
        replica.continuity.mark_votes_recovered(incarnation);
        true
    }

    async fn try_vote(
        &self,
        subject: &str,
        proposal: &Proposal,
        executor: &dyn Execute,
    ) -> Result<Vote, RequestError> {
        let local = self.identity.region;
        let store = &self.settings_store;
        store.catch_up().await?;
        if !self.recover_votes(subject).await {
            return Err(RequestError::unavailable(
                "this region is recovering its earlier votes from other regions: try again",
            ));
        }
        let record = vote_record(subject, local);
        let stored = store.read(&record)?;
        let mut acceptor = decode(stored.as_ref())?;
        let mut replicated = Vec::new();
        // A region that has left may have been part of the majority that chose a value.
        let regions = self.peers.list().entries().iter().map(|entry| entry.id);
        for region in regions.filter(|region| *region != local) {
            let stored = store.read(&vote_record(subject, region))?;
            replicated.extend(decode(stored.as_ref()).ok());
        }
        let vote = acceptor.vote(proposal, &replicated);
        if matches!(vote, Vote::Granted(_)) {
            let write = record.put_if(&acceptor, stored.map(|stored| stored.tag));
            let admission = &self.admitter.admit_unlimited()?;
            store_settings(vec![write], None, Subrequests { executor, admission }).await?;
        }
        Ok(vote)
    }
}

impl Decision<'_> {
    fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    fn no_majority(&self, missing: &[RegionId]) -> RequestError {
        let missing: Vec<&str> = missing.iter().map(RegionId::as_str).collect();
        RequestError::unavailable(format!(
            "this change needs {} of the {} regions, but {} did not respond",
            self.majority(),
            self.voters.len(),
            missing.join(", ")
        ))
    }
}

fn decode(stored: Option<&StoredRecord>) -> Result<Acceptor, RequestError> {
    let decoded = stored
        .map(|stored| agreement::decode(&stored.payload))
        .transpose()
        .map_err(|error| RequestError::Internal(error.to_string()))?;
    Ok(decoded.unwrap_or_default())
}
