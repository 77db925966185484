//! What a node can guarantee for its region.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::context::errors::RegionError;
use crate::context::homes::{NotHome, check_home};
use crate::context::link::Link;
use crate::context::partition_table::PartitionView;
use crate::context::peer_region::{self, PeerRegion};
use crate::coordinator::local::LocalRegion;
use crate::model::agreement::REGION_GROUP;
use crate::model::hlc::{Hlc, check_stamp};
use crate::model::ids::{ClusterName, Namespace, PartitionId, RegionId};
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::record::Version;
use crate::model::replication::leadership::RegionAnswers;
use crate::model::session::SessionToken;
use crate::model::vector::{Dot, VersionVector};
use crate::partition::PartitionMessage;
use crate::peers::question::ask_vectors;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::store::Family;
use crate::wire::keys::meta;
use crate::wire::session::TokenError;
use crate::wire::values;

/// How long what others have acknowledged may be on its way by itself before it is asked for.
const SHIPMENT_TIMEOUT: Duration = Duration::from_millis(30);

/// This region does not have what others have, so it does not answer.
#[derive(Debug)]
pub(super) struct Unfilled {
    /// A region that can answer instead; none while it is not known, or where this one can in a moment.
    pub(super) elsewhere: Option<RegionId>,
    /// How far it is, for people.
    pub(super) reason: String,
}

/// The right to act as the home of a namespace.
#[derive(Debug)]
pub(super) enum AtHome {
    /// Counts as long as it is held: a hand-over waits until all are given back. Where a node has its region to itself.
    Held { _until_done: Arc<()> },
    /// By this configuration, as far as this node knows. Among several nodes it lags behind, so that writes have the leaders of
    /// their partitions look again ([`Reliance::Home`](crate::region::Reliance::Home)), and reads look again when they have read
    /// ([`LocalRegion::is_still_home`]).
    By(Option<Version>),
}

impl LocalRegion {
    fn partitions_of(&self, scope: PartitionScope) -> impl Iterator<Item = PartitionId> + use<> {
        scope.partitions(self.parts.context.identity.partitions)
    }

    /// What others besides this region have applied, of as many as make a majority with it.
    async fn ask_others(
        &self,
        scope: PartitionScope,
    ) -> Vec<(RegionId, BTreeMap<PartitionId, VersionVector>)> {
        let asked = match scope {
            PartitionScope::Partition(partition) => vec![partition],
            PartitionScope::All => Vec::new(),
            PartitionScope::These(part) => part.iter().collect(),
        };
        let wanted = peer_region::majority(&self.parts.context.peers) - 1;
        let context = &self.parts.context;
        let mut asking: FuturesUnordered<_> = context
            .peers
            .iter()
            .map(|peer| {
                let asked = asked.clone();
                let reached: Vec<_> = self.partitions_of(scope).collect();
                async move { (peer.region(), ask_region(peer, asked, reached).await) }
            })
            .collect();
        let mut answers = Vec::new();
        while answers.len() < wanted {
            match asking.next().await {
                Some(answer) => answers.push(answer),
                None => break, // No other regions: `wanted` is 0 then.
            }
        }
        answers
    }

    /// Waits until it is sure that the region has given out a stamp, so that all it was given to is here. Other nodes are asked, too: that
    /// of a partition that this one does not hold it never applies itself, and that of one that others lead a little later.
    async fn wait_for_own_stamp(&self, own: Hlc) {
        let known_here = self.parts.context.partitions.wait_for_own_stamp(own);
        let Some(groups) = &self.parts.groups else {
            return known_here.await;
        };
        let known_elsewhere = async {
            // `>`: up to it everything is known to have been made.
            while own > groups.own_through_anywhere().await {
                tokio::time::sleep(SHIPMENT_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            () = known_here => {}
            () = known_elsewhere => {}
        }
    }

    /// Waits until a partition has applied a vector, and asks for what does not come by itself.
    async fn catch_up(&self, partition: PartitionId, holders: &BTreeMap<RegionId, VersionVector>) {
        let context = &self.parts.context;
        let mut wanted = VersionVector::new();
        for vector in holders.values() {
            wanted.merge(vector);
        }
        loop {
            let waiting = context.partitions.wait_until(partition, |view| {
                view.is_elsewhere || view.vector.covers_all(&wanted)
            });
            if tokio::time::timeout(SHIPMENT_TIMEOUT, waiting).await.is_ok() {
                return;
            }
            for (holder, vector) in holders {
                // Only a leader may fetch, and judge what it lacks; the others get it from there.
                if !context.groups.leads(partition) {
                    continue;
                }
                let message = PartitionMessage::CatchUp {
                    holder: *holder,
                    vector: vector.clone(),
                };
                self.parts.partitions[usize::from(partition.0)].send(message);
            }
        }
    }
}

/// What a region has applied: its nodes are asked, and each answers for what it leads, until all that was asked for is
/// answered. A node that hangs keeps nobody waiting that is answered by another; the caller bounds the time.
async fn ask_region(
    region: &PeerRegion,
    asked: Vec<PartitionId>,
    reached: Vec<PartitionId>,
) -> BTreeMap<PartitionId, VersionVector> {
    let ask = |link: Arc<Link>, pause: Duration| {
        let asked = asked.clone();
        async move {
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            let answer = match link.outbound() {
                Some(connection) => ask_vectors(connection.as_ref(), asked).await.ok(),
                None => None,
            };
            (link, answer)
        }
    };
    let mut answers = RegionAnswers::new(reached);
    let links = region.links().iter();
    let mut asking: FuturesUnordered<_> = links.map(|link| ask(Arc::clone(link), Duration::ZERO)).collect();
    while let Some((link, answer)) = asking.next().await {
        if let Some(told) = answer {
            answers.take(&told.leads, told.vectors);
            if answers.is_complete() {
                break;
            }
        }
        // The link may come back while the client waits, or the leadership come to the node.
        asking.push(ask(link, SHIPMENT_TIMEOUT));
    }
    answers.into_vectors()
}

fn note_all(token: &mut SessionToken, stamps: &BTreeMap<RegionId, Hlc>) {
    for (region, stamp) in stamps {
        token.note(*region, *stamp);
    }
}

impl LocalRegion {
    /// The partitions of which this node has no copy.
    pub fn not_held(&self, scope: PartitionScope) -> PartitionSet {
        let groups = &self.parts.context.groups;
        let partitions = self.partitions_of(scope);
        partitions.filter(|partition| !groups.holds(*partition)).collect()
    }

    /// A number while this node holds all of what is asked for. What was read counts if it is the same before and after:
    /// otherwise some of it may have gone in between.
    pub fn holding(&self, scope: PartitionScope) -> Option<u64> {
        let groups = &self.parts.context.groups;
        self.partitions_of(scope)
            .map(|partition| groups.holding_since(partition))
            .sum()
    }

    /// The cluster, and its regions.
    pub fn cluster(&self) -> (ClusterName, Vec<RegionId>) {
        let context = &self.parts.context;
        let mut regions: Vec<RegionId> = context.peers.iter().map(|peer| peer.region()).collect();
        regions.push(context.identity.region);
        (context.identity.cluster, regions)
    }

    /// A session token as clients carry it.
    pub fn session_text(&self, token: &SessionToken) -> String {
        URL_SAFE_NO_PAD.encode(self.tokens.encode(token))
    }

    /// What a client's token has seen.
    pub fn read_session(&self, text: &str) -> Result<SessionToken, TokenError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| TokenError::Malformed)?;
        self.tokens.decode(&bytes)
    }

    /// Whether this region lacks what others have of these partitions, or of how namespaces are configured.
    pub(super) fn unfilled(&self, scope: PartitionScope) -> Option<Unfilled> {
        let (context, groups) = (&self.parts.context, &self.parts.context.groups);
        if self.holding(scope).is_some() && groups.holds(REGION_GROUP) {
            return None;
        }
        // What one of several nodes does not hold another one may have, unless the region lacks it.
        let is_filled = |partition: PartitionId| groups.is_filled(partition);
        let has_all = is_filled(REGION_GROUP) && self.partitions_of(scope).all(is_filled);
        if has_all && !groups.is_alone() {
            return None;
        }
        let progress = context.filling();
        let reason = progress.describe(context.clock.tick());
        Some(Unfilled {
            elsewhere: progress.source.filter(|_| progress.is_new),
            reason: reason
                .unwrap_or_else(|| "rows of another region are on their way into their place".to_owned()),
        })
    }

    /// Waits until everything that a client has seen was applied here.
    pub async fn wait_for_session(&self, scope: PartitionScope, token: &SessionToken) {
        if mutation::is_on(Mutation::IgnoreSession) {
            return;
        }
        let context = &self.parts.context;
        let own = token.stamp(context.identity.region);
        // Another node of the region may have made them.
        while own > Hlc::ZERO && self.catch_up_with_region(scope).await.is_err() {
            tokio::time::sleep(SHIPMENT_TIMEOUT).await;
        }
        // Its own changes are here, unless it has never made them: the token is of an incarnation whose end was lost, or made up.
        self.wait_for_own_stamp(own).await;
        let covered = async {
            for partition in self.partitions_of(scope) {
                let is_covered = |view: &PartitionView| {
                    // Who asked goes elsewhere then; not for the configurations, which are everywhere.
                    (view.is_elsewhere && partition != REGION_GROUP)
                        || view.covers(token, context.identity.region)
                };
                context.partitions.wait_until(partition, is_covered).await;
            }
        };
        if self.parts.groups.is_none() {
            return covered.await;
        }
        // The leaders of this region may have it already: a node that asks is told at once, others are some time later.
        let asking = async {
            // An error means that nobody can tell now: then it comes by itself.
            let _ = self.catch_up_with_region(scope).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = covered => {}
            () = asking => {}
        }
    }

    /// What of a token is not here yet, for people; empty if all is.
    pub fn missing_of_session(&self, scope: PartitionScope, token: &SessionToken) -> Vec<RegionId> {
        let context = &self.parts.context;
        let partitions: Vec<_> = self.partitions_of(scope).collect();
        let is_missing = |region: RegionId, stamp| {
            partitions.iter().any(|partition| {
                context
                    .partitions
                    .read(*partition, |view| view.through(region) < stamp)
            })
        };
        token
            .iter()
            .filter(|(region, stamp)| match *region == context.identity.region {
                true => *stamp > context.partitions.own_through(),
                false => is_missing(*region, *stamp),
            })
            .map(|(region, _)| region)
            .collect()
    }

    /// What a client has seen that has read here before the call, or has only written.
    pub fn seen(&self, scope: PartitionScope, has_written: bool) -> Result<SessionToken, RegionError> {
        let mut token = SessionToken::default();
        let context = &self.parts.context;
        for partition in self.partitions_of(scope) {
            let is_writing = context.partitions.read(partition, |view| {
                note_all(&mut token, &view.stamps);
                view.is_writing
            });
            // An entry shows in reads as soon as it is in the store, and in the table a moment later. The state is written
            // with the rows, so what is stored now covers what was read before. Writes are answered after both.
            if has_written || !is_writing || mutation::is_on(Mutation::TokenFromTable) {
                continue;
            }
            let internal = |error: &dyn std::error::Error| RegionError::Internal(error_chain(error));
            let stored = context.store.get(Family::Meta, &meta::partition_state(partition));
            if let Some(stored) = stored.map_err(|error| internal(&error))? {
                let state = values::decode_partition_state(&stored).map_err(|error| internal(&error))?;
                note_all(&mut token, &state.stamps);
            }
        }
        Ok(token)
    }

    /// How old what is applied here can be, at most, against what other regions have acknowledged; none while one of
    /// them was not heard of since the start. 0 where there are no others.
    pub fn staleness(&self, scope: PartitionScope) -> Option<Duration> {
        let context = &self.parts.context;
        let now = context.clock.tick();
        if mutation::is_on(Mutation::UnderstateStaleness) {
            return Some(Duration::ZERO);
        }
        let mut oldest = now;
        for partition in self.partitions_of(scope) {
            for peer in &context.peers {
                let as_of = context
                    .partitions
                    .read(partition, |view| view.coverage.as_of(peer.region()))?;
                oldest = oldest.min(as_of);
            }
        }
        Some(now.after(oldest))
    }

    /// How old what reads at `eventual` and `local_quorum` show may be where the client does not say: longer while the
    /// region is degraded. None is any age.
    pub fn staleness_allowance(&self) -> Option<Duration> {
        let usual_ms = u64::try_from(self.parts.max_staleness.as_millis()).unwrap_or(u64::MAX);
        let allowed_ms = self.parts.context.health.staleness_allowance_ms(usual_ms);
        (usual_ms > 0).then(|| Duration::from_millis(allowed_ms))
    }

    /// Waits until everything is here that any node of this region has answered for before the call: reads of applied
    /// state are linearizable within the region then. At once where this node has its region to itself; an error, at once too, when
    /// too few nodes of the region can be heard.
    pub async fn catch_up_with_region(&self, scope: PartitionScope) -> Result<(), RegionError> {
        let Some(groups) = &self.parts.groups else {
            return Ok(());
        };
        let mut catching_up: FuturesUnordered<_> = self
            .partitions_of(scope)
            .map(|partition| groups.catch_up_with_leader(partition))
            .collect();
        while let Some(caught_up) = catching_up.next().await {
            caught_up?;
        }
        Ok(())
    }

    /// Waits until everything is here that a majority of regions has acknowledged before the call.
    pub async fn catch_up_with_majority(&self, scope: PartitionScope) {
        if mutation::is_on(Mutation::ReadAlone) {
            return;
        }
        let mut holders: BTreeMap<PartitionId, BTreeMap<RegionId, VersionVector>> = BTreeMap::new();
        for (peer, vectors) in self.ask_others(scope).await {
            for (partition, vector) in vectors {
                // A peer may name what does not exist.
                if self.partitions_of(scope).any(|asked| asked == partition) {
                    holders.entry(partition).or_default().insert(peer, vector);
                }
            }
        }
        for (partition, holders) in holders {
            self.catch_up(partition, &holders).await;
        }
    }

    /// Waits until a majority of regions has durably applied all that this one had committed at the call.
    pub async fn wait_for_majority(&self, scope: PartitionScope) {
        let context = &self.parts.context;
        for shipper in self.parts.shippers.iter() {
            shipper.ship_now();
        }
        if mutation::is_on(Mutation::AnswerBeforeMajority) {
            return;
        }
        let own = context.name.replica();
        for partition in self.partitions_of(scope) {
            let mut last: Vec<Dot> = context.partitions.read(partition, |view| {
                let made_here = |change: &Dot| change.replica.region == own.region;
                view.vector.iter().filter(made_here).collect()
            });
            // A change of this incarnation depends on those of earlier ones. Without one, a write that is repeated is theirs.
            if last.iter().any(|change| change.replica == own) {
                last.retain(|change| change.replica == own);
            }
            loop {
                let mut acknowledged = std::pin::pin!(context.acknowledged.notified());
                // Before the look: an acknowledgement after it is not missed.
                acknowledged.as_mut().enable();
                let count = |change| 1 + peer_region::count_with(&context.peers, partition, change);
                let majority = peer_region::majority(&context.peers);
                if last.iter().all(|change| count(change) >= majority) {
                    break;
                }
                acknowledged.await;
            }
        }
    }

    /// Whether what a client has seen does not lie too far in the future to be believed.
    pub fn is_believable(&self, token: &SessionToken) -> bool {
        let now = self.parts.context.clock.now();
        token
            .highest()
            .is_none_or(|stamp| check_stamp(now, stamp).is_ok())
    }

    /// Takes note of what a client has seen, so that its next write has a greater stamp. Only of what is known to be here
    /// (see [`Self::wait_for_session`]): tokens are not signed, and must not drive the clock.
    pub fn observe(&self, token: &SessionToken) {
        if let Some(stamp) = token.highest() {
            self.parts.context.hybrid_clock.observe(stamp);
        }
    }

    /// Acts as the home of a namespace, if this region is.
    pub(super) fn at_home(&self, namespace: &Namespace, scope: PartitionScope) -> Result<AtHome, NotHome> {
        let context = &self.parts.context;
        if self.parts.groups.is_some() {
            // Before the look: if it changes in between, that shows when it is looked at again.
            let version = context.namespaces.home_version(namespace);
            check_home(context, namespace, scope)?;
            return Ok(AtHome::By(version));
        }
        check_home(context, namespace, scope)?;
        let guard = context.homes.enter(namespace);
        // Once more: a hand-over that begins after this look waits for the guard.
        check_home(context, namespace, scope)?;
        Ok(AtHome::Held { _until_done: guard })
    }

    /// Waits until what any node of this region knows of a namespace's configuration is known here, as [`Self::catch_up_with_region`].
    pub async fn catch_up_with_configuration(&self, namespace: &Namespace) -> Result<(), RegionError> {
        let partition = self.parts.context.home_partition(namespace);
        self.catch_up_with_region(PartitionScope::Partition(partition))
            .await
    }

    /// Whether nobody else can have acted as the home of a namespace from when that right was given until this was called:
    /// what was read between is what the home has. Where not, the region may be the home again.
    pub(super) async fn is_still_home(
        &self,
        namespace: &Namespace,
        at_home: &AtHome,
    ) -> Result<bool, RegionError> {
        let AtHome::By(version) = at_home else {
            return Ok(true);
        };
        self.catch_up_with_configuration(namespace).await?;
        // Not whether it is the home: it may have been moved away and back, with writes elsewhere in between.
        Ok(self.parts.context.namespaces.home_version(namespace) == *version)
    }
}

#[cfg(test)]
#[path = "local_guarantees_test.rs"]
mod tests;
