//! Session tokens: waiting for what a client has seen, and telling it what it has seen now (decision 0015).
//!
//! A token has one stamp for each region. A request waits until each partition that it touches has all changes up to these stamps.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::context::admissions::Admission;
use crate::context::errors::RegionError;
use crate::context::partition_table::PartitionView;
use crate::coordinator::local::LocalRegion;
use crate::coordinator::local_guarantees::SHIPMENT_TIMEOUT;
use crate::model::agreement::REGION_GROUP;
use crate::model::hlc::{Hlc, check_stamp};
use crate::model::ids::RegionId;
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::PartitionScope;
use crate::model::session::SessionToken;
use crate::ports::clock::Clock as _;
use crate::ports::store::Family;
use crate::wire::keys::meta;
use crate::wire::session::TokenError;
use crate::wire::values;

impl LocalRegion {
    /// A session token as clients carry it.
    pub fn session_text(&self, token: &SessionToken) -> String {
        URL_SAFE_NO_PAD.encode(self.tokens.encode(token))
    }

    /// What a client's token has seen.
    pub fn read_session(&self, text: &str) -> Result<SessionToken, TokenError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| TokenError::Malformed)?;
        self.tokens.decode(&bytes)
    }

    /// Waits until everything that a client has seen was applied here.
    pub async fn wait_for_session(
        &self,
        scope: PartitionScope,
        token: &SessionToken,
        admission: Option<&Admission>,
    ) {
        if mutation::is_on(Mutation::IgnoreSession) {
            return;
        }
        let context = &self.parts.context;
        let own = token.stamp(context.identity.region);
        // Another node of the region may have made them.
        while own > Hlc::ZERO && self.catch_up_for_client(scope, admission).await.is_err() {
            tokio::time::sleep(SHIPMENT_TIMEOUT).await;
        }
        // Its own changes are here, unless it has never made them: the token is of an incarnation whose end was lost, or made up.
        self.wait_for_own_stamp(own, admission).await;
        // After a rollback, a newer write can pass that check before the session's write is back.
        let is_recovering = |partition| context.is_missing_own_changes(partition);
        while own > Hlc::ZERO && self.partitions_of(scope).any(is_recovering) {
            tokio::time::sleep(SHIPMENT_TIMEOUT).await;
        }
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
            let _ = self.catch_up_for_client(scope, admission).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = covered => {}
            () = asking => {}
        }
    }

    /// Waits until it is sure that the region has given out a stamp, so that all it was given to is here. Other nodes are asked, too: that
    /// of a partition that this one does not hold it never applies itself, and that of one that others lead a little later.
    async fn wait_for_own_stamp(&self, own: Hlc, admission: Option<&Admission>) {
        let known_here = self.parts.context.partitions.wait_for_own_stamp(own);
        let Some(groups) = &self.parts.groups else {
            return known_here.await;
        };
        let known_elsewhere = async {
            // `>`: up to it everything is known to have been made.
            while own > groups.own_through_anywhere().await {
                tokio::time::sleep(SHIPMENT_TIMEOUT).await;
                if let Some(admission) = admission {
                    admission.throttle().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = known_here => {}
            () = known_elsewhere => {}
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
                true => {
                    *stamp > context.partitions.own_through()
                        || partitions.iter().any(|id| context.is_missing_own_changes(*id))
                }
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
            if let Some(stored) = context
                .store
                .get(Family::Meta, &meta::partition_state(partition))?
            {
                let state = values::decode_partition_state(&stored)?;
                note_all(&mut token, &state.stamps);
            }
        }
        Ok(token)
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
}

fn note_all(token: &mut SessionToken, stamps: &BTreeMap<RegionId, Hlc>) {
    for (region, stamp) in stamps {
        token.note(*region, *stamp);
    }
}
