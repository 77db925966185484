//! The cluster's configuration and invites, and their transitions.
//!
//! Every transition is idempotent, because a proposer can apply it to its own earlier result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use atoll_core::config::{ClusterConfig, RegionConfig};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{
    Epoch, MemberState, NodeAddress, PeerNode, RegionList, RegionListError, Secondary,
};
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::format_wall_time;
use serde::{Deserialize, Serialize};
use toml::Table;

use crate::join::topology;

/// Maximum number of invites, which keeps the document small enough for a vote.
const INVITES_MAX: usize = 100;
/// Time after its expiry for which an invite is listed, unless its space is needed.
const INVITE_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const ID_DIGITS: usize = 12;

/// The state on which the regions agree. It has no secrets, because backups include the votes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Document {
    /// Zero until the first change. Until then, the file of the only node is authoritative.
    pub(super) revision: u64,
    /// The contents of `regions.toml`.
    pub(super) text: String,
    /// Oldest first.
    pub(super) invites: Vec<Invite>,
    /// The nodes that do not receive the CA key.
    pub(super) keyless: BTreeSet<NodeId>,
    /// The names of all current and former nodes. If a name was used again, the value is the time
    /// before which its certificates are revoked (decision 0160).
    #[serde(default)]
    pub(super) names: BTreeMap<NodeId, Option<WallTime>>,
}

/// The operator's choices for an invite.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteOptions {
    pub region: RegionId,
    /// The required name. Only such an invite can replace an existing node.
    pub node: Option<NodeId>,
    /// The role of the region, if it is new.
    pub secondary: Option<Secondary>,
    pub withholds_ca_key: bool,
    /// Whether the node may join although the cluster cannot dial it.
    pub is_behind_nat: bool,
}

/// The permission for one node to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invite {
    pub options: InviteOptions,
    pub expires: WallTime,
    pub(super) secret_hash: String,
    /// Whether the named node existed when the invite was created.
    pub(super) is_replacement: bool,
    pub(super) is_revoked: bool,
    pub(super) claim: Option<Claim>,
}

/// The use of an invite.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) node: NodeId,
    /// Hash of a secret in the node's directory. Only that directory can repeat the request.
    pub(super) nonce_hash: String,
    /// For the first node of a region, an epoch of the region list from before the region joined.
    pub(super) founds_after: Option<Epoch>,
    pub(super) is_complete: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum InviteState {
    Open,
    /// A node has presented the token, but is not serving yet.
    Joining,
    Used,
    Expired,
    Revoked,
}

/// A node that presents a token.
pub(super) struct Applicant {
    pub(super) secret_hash: String,
    pub(super) nonce_hash: String,
    pub(super) region: Option<RegionId>,
    pub(super) node: Option<NodeId>,
    /// The keys of its `[[region.node]]` entry.
    pub(super) entry: Table,
}

impl Invite {
    pub fn id(&self) -> &str {
        self.secret_hash.get(..ID_DIGITS).unwrap_or_default()
    }

    pub fn state(&self, now: WallTime) -> InviteState {
        match &self.claim {
            _ if self.is_revoked => InviteState::Revoked,
            Some(claim) if claim.is_complete => InviteState::Used,
            Some(_) => InviteState::Joining,
            None if now >= self.expires => InviteState::Expired,
            None => InviteState::Open,
        }
    }

    /// Returns the node that has used the invite, or else the node that the invite names.
    pub fn node(&self) -> Option<NodeId> {
        self.claim.as_ref().map(|claim| claim.node).or(self.options.node)
    }

    /// Returns the claim of an unfinished join.
    pub(super) fn joining(&self) -> Option<&Claim> {
        self.claim
            .as_ref()
            .filter(|claim| !claim.is_complete && !self.is_revoked)
    }

    pub(super) fn is_claimed_by(&self, applicant: &Applicant) -> bool {
        self.claim
            .as_ref()
            .is_some_and(|claim| claim.nonce_hash == applicant.nonce_hash)
    }

    /// Returns whether the join creates a region that has not been added to `list` yet. A region
    /// that was evicted during the join is not added again.
    pub(super) fn must_add_region(&self, list: &RegionList) -> bool {
        let entry = list.entry(&self.options.region);
        let epoch = self.joining().and_then(|claim| claim.founds_after);
        epoch.is_some_and(|epoch| entry.is_none_or(|entry| entry.joined <= epoch))
    }

    /// Returns the list in which the invite's region is joining.
    pub(super) fn add_region(
        &self,
        list: &RegionList,
        config: &ClusterConfig,
    ) -> Result<RegionList, RegionListError> {
        let region = self.options.region;
        let nodes_of = |id: &RegionId| config.region(id).ok().map(addresses);
        let nodes = nodes_of(&region).unwrap_or_default();
        let list = list.clone().with_nodes(nodes_of);
        let added = match list.state(&region) {
            None => list.add(region, nodes)?,
            Some(_) => list.readmit(region, nodes)?,
        };
        Ok(added.with_secondaries(self.options.secondary.map(|settings| (region, settings)))?)
    }

    /// Checks that `applicant` may use the invite.
    pub(super) fn check(&self, applicant: &Applicant, now: WallTime) -> Result<(), RequestError> {
        let region = self.options.region;
        let reason = match (self.state(now), self.node()) {
            (InviteState::Revoked, _) => "was revoked".to_owned(),
            (InviteState::Expired, _) => format!("expired at {}", format_wall_time(self.expires)),
            (InviteState::Joining, _) if self.is_claimed_by(applicant) => return Ok(()),
            (InviteState::Joining | InviteState::Used, Some(node)) => {
                format!("was already used by node {node}")
            }
            (_, Some(node)) if applicant.node.is_some_and(|wanted| wanted != node) => {
                format!("is only for node {node}")
            }
            _ if applicant.region.is_some_and(|wanted| wanted != region) => {
                format!("is only for region {region}")
            }
            _ => return Ok(()),
        };
        Err(RequestError::Conflict(format!(
            "the token of invite {} {reason}: create a new token with `atoll invite`",
            self.id()
        )))
    }
}

impl Document {
    pub(super) fn invite(&self, secret_hash: &str) -> Result<&Invite, RequestError> {
        let found = self
            .invites
            .iter()
            .find(|invite| invite.secret_hash == secret_hash);
        found.ok_or_else(|| {
            RequestError::NotFound(
                "the cluster has no invite for this token, which was altered or expired long ago: \
                 create a new token with `atoll invite`"
                    .to_owned(),
            )
        })
    }

    /// Returns the time before which the certificates of a node are revoked.
    pub(super) fn revoked_before(&self, node: NodeId) -> Option<SystemTime> {
        let cutoff = (*self.names.get(&node)?)?;
        Some(SystemTime::UNIX_EPOCH + Duration::from_millis(cutoff.as_millis()))
    }

    /// Returns the unfinished joins.
    pub(super) fn joins(&self) -> impl Iterator<Item = (&Invite, &Claim)> {
        self.invites
            .iter()
            .filter_map(|invite| Some((invite, invite.joining()?)))
    }

    pub(super) fn is_joining(&self, node: NodeId) -> bool {
        self.joins().any(|(_, claim)| claim.node == node)
    }

    pub(super) fn add_invite(&mut self, invite: &Invite, now: WallTime) -> Result<(), RequestError> {
        if self.invite(&invite.secret_hash).is_ok() {
            return Ok(());
        }
        let is_full = self.invites.len() >= INVITES_MAX;
        self.invites.retain(|old| {
            matches!(old.state(now), InviteState::Open | InviteState::Joining)
                || (!is_full && now < old.expires.plus(INVITE_RETENTION))
        });
        if self.invites.len() >= INVITES_MAX {
            return Err(RequestError::Conflict(format!(
                "the cluster has {INVITES_MAX} open invites: revoke some with `atoll invite revoke`"
            )));
        }
        self.invites.push(invite.clone());
        Ok(())
    }

    /// Revokes an invite, which also abandons its unfinished join.
    pub(super) fn revoke(&mut self, id: &str, list: &RegionList) -> Result<(), RequestError> {
        let invite = self.invites.iter_mut().find(|invite| invite.id() == id);
        let invite = invite.ok_or_else(|| {
            RequestError::NotFound(format!("invite {id} does not exist: see `atoll invite list`"))
        })?;
        let region = invite.options.region;
        match &invite.claim {
            _ if invite.is_revoked => Ok(()),
            Some(Claim {
                node,
                is_complete: true,
                ..
            }) => Err(RequestError::Conflict(format!(
                "invite {id} was already used by node {node}: to undo the join, use `atoll node \
                 remove` or `atoll region decommission`"
            ))),
            Some(_) if list.state(&region) == Some(MemberState::Joining) => {
                Err(RequestError::Conflict(format!(
                    "region {region} is already joining with invite {id}: to abort the join, run \
                 `atoll region evict {region}`"
                )))
            }
            _ => {
                invite.is_revoked = true;
                Ok(())
            }
        }
    }

    /// Consumes an invite and adds its node, or updates the addresses of an unfinished join.
    ///
    /// # Errors
    /// Returns [`RequestError::Unavailable`] if the node must wait for another change.
    pub(super) fn claim(
        &mut self,
        applicant: &Applicant,
        list: &RegionList,
        now: WallTime,
    ) -> Result<(), RequestError> {
        let mut invite = self.invite(&applicant.secret_hash)?.clone();
        invite.check(applicant, now)?;
        let region = invite.options.region;
        let claim = match invite.claim.take() {
            Some(claim) => claim,
            None => self.first_claim(&invite, applicant, list, now)?,
        };
        let node = claim.node;
        invite.claim = Some(claim);
        self.text = topology::put_node(&self.text, PeerNode { region, node }, &applicant.entry)?;
        if invite.must_add_region(list) {
            self.text = topology::set_role(&self.text, region, invite.options.secondary)?;
            invite
                .add_region(list, &topology::parse(&self.text)?)
                .map_err(|error| match error {
                    RegionListError::InProgress { .. } | RegionListError::WrongState { .. } => {
                        RequestError::unavailable(error.to_string())
                    }
                    error => error.into(),
                })?;
        } else if !list.is_linked(&region) {
            return Err(RequestError::Conflict(format!(
                "region {region} was evicted during the join: use an empty directory and a new token"
            )));
        }
        for stored in &mut self.invites {
            if stored.secret_hash == invite.secret_hash {
                stored.clone_from(&invite);
            } else if stored.joining().is_some_and(|claim| claim.node == node) {
                stored.is_revoked = true;
            }
        }
        Ok(())
    }

    fn first_claim(
        &mut self,
        invite: &Invite,
        applicant: &Applicant,
        list: &RegionList,
        now: WallTime,
    ) -> Result<Claim, RequestError> {
        let options = invite.options;
        let region = options.region;
        let is_new_region = !list.is_linked(&region);
        if !invite.is_replacement || is_new_region {
            self.check_turn(region, list)?;
        }
        let config = topology::parse(&self.text)?;
        if is_new_region {
            // Keep the settings of a removed region, to which other settings may refer.
            for old in config
                .region(&region)
                .map(RegionConfig::nodes)
                .unwrap_or_default()
            {
                self.text = topology::remove_node(&self.text, PeerNode { region, node: old.id })?;
            }
        }
        let others = || {
            config
                .nodes()
                .filter(|(owner, _)| !is_new_region || owner.id != region)
        };
        let is_free = |name: &NodeId| others().all(|(_, other)| other.id != *name);
        let mut defaults =
            (1..=u16::MAX).map_while(|number| format!("{region}-{number}").parse::<NodeId>().ok());
        let node = options.node.or(applicant.node).or_else(|| defaults.find(is_free));
        let node = node.ok_or_else(|| {
            RequestError::Invalid(format!("{region}-1 is too long for a node name: pass --node"))
        })?;
        if !is_free(&node) && !invite.is_replacement {
            return Err(RequestError::Conflict(format!(
                "the cluster already has a node {node}: pass another --node, or replace that node \
                 with a token from `atoll invite --node {node}`"
            )));
        }
        let address = applicant
            .entry
            .get("quic")
            .and_then(toml::Value::as_str)
            .unwrap_or_default();
        if let Some((_, owner)) =
            others().find(|(_, other)| other.id != node && other.quic.to_string() == address)
        {
            let owner = owner.id;
            return Err(RequestError::Conflict(format!(
                "{address} is the address of node {owner}: pass another --advertise or --quic, or \
                 replace that node with a token from `atoll invite --node {owner}`"
            )));
        }
        if options.withholds_ca_key || options.secondary.or(list.secondary(&region)).is_some() {
            self.keyless.insert(node);
        } else if !invite.is_replacement {
            self.keyless.remove(&node);
        }
        for (_, member) in config.nodes() {
            self.names.entry(member.id).or_default();
        }
        // Certificates have a resolution of one second, and the previous one can be as new as its cutoff.
        let cutoff = self
            .names
            .get(&node)
            .map(|previous| now.max(previous.unwrap_or_default()).plus(Duration::from_secs(1)));
        self.names.insert(node, cutoff);
        Ok(Claim {
            node,
            nonce_hash: applicant.nonce_hash.clone(),
            founds_after: is_new_region.then(|| list.epoch()),
            is_complete: false,
        })
    }

    /// Admits one node per region at a time, because a node receives no changes until it is a
    /// member. Also admits only one new region at a time, as the region list requires.
    fn check_turn(&self, region: RegionId, list: &RegionList) -> Result<(), RequestError> {
        for (invite, claim) in self.joins() {
            if invite.options.region == region || (claim.founds_after.is_some() && !list.is_linked(&region)) {
                return Err(RequestError::unavailable(format!(
                    "node {} must finish joining first; if it was abandoned, run `atoll invite revoke {}`",
                    claim.node,
                    invite.id()
                )));
            }
        }
        match list.state(&region) {
            Some(state) if state.is_changing() => Err(RequestError::unavailable(format!(
                "region {region} is still {state}; see `atoll region list`"
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn complete(&mut self, node: NodeId) {
        for claim in self.invites.iter_mut().filter_map(|invite| invite.claim.as_mut()) {
            claim.is_complete |= claim.node == node;
        }
    }

    /// Abandons the joins of regions that have been evicted.
    pub(super) fn abandon_evicted(&mut self, list: &RegionList) {
        for invite in &mut self.invites {
            let is_evicted = !list.is_linked(&invite.options.region) && !invite.must_add_region(list);
            invite.is_revoked |= is_evicted && invite.joining().is_some();
        }
    }

    /// Deletes the regions that are not in `list`, and copies the roles of the other regions.
    pub(super) fn follow(&mut self, list: &RegionList) -> Result<(), RequestError> {
        let config = topology::parse(&self.text)?;
        for region in config.region_ids() {
            if self.joins().any(|(invite, _)| invite.options.region == region) {
                continue;
            }
            if matches!(list.state(&region), None | Some(MemberState::Removed)) {
                self.text = topology::remove_region(&self.text, region)?;
            } else {
                let secondary = list.secondary(&region).map(|settings| Secondary {
                    primary: settings.primary.filter(|primary| list.is_linked(primary)),
                    ..settings
                });
                self.text = topology::set_role(&self.text, region, secondary)?;
            }
        }
        Ok(())
    }

    /// Replaces the text, provided that it still equals `previous` and keeps the same nodes.
    pub(super) fn replace_text(&mut self, previous: &str, text: &str) -> Result<(), RequestError> {
        if self.text != previous && self.text != text {
            return Err(RequestError::Conflict(
                "the configuration was changed concurrently: check it, and repeat the command".to_owned(),
            ));
        }
        let before = topology::parse(&self.text)?;
        let after = topology::parse(text)?;
        let nodes = |config: &ClusterConfig| -> BTreeSet<(RegionId, NodeId)> {
            config
                .nodes()
                .map(|(region, node)| (region.id, node.id))
                .collect()
        };
        let reason = if before.cluster != after.cluster || before.partitions != after.partitions {
            "the cluster's name and its number of partitions cannot change"
        } else if nodes(&before) != nodes(&after) || before.secondaries != after.secondaries {
            "the regions, roles or nodes differ from those of the cluster: start from `atoll config \
             export`, and change them with `atoll invite`, `atoll node` and `atoll region`"
        } else if has_moved_node(&before, &after) {
            "the QUIC or listen address of a node would change, which could disconnect the node: \
             restart that node with --advertise, a port option or --set instead"
        } else {
            text.clone_into(&mut self.text);
            return Ok(());
        };
        Err(RequestError::Invalid(reason.to_owned()))
    }
}

/// Returns whether an address differs that only its node may change. A wrong address can cost the
/// quorum that is needed to correct it.
fn has_moved_node(before: &ClusterConfig, after: &ClusterConfig) -> bool {
    before.nodes().any(|(_, old)| {
        after.node(&old.id).is_ok_and(|(_, new)| {
            old.quic != new.quic
                || old.quic_inside != new.quic_inside
                || old.quic_listen != new.quic_listen
                || old.http_listen != new.http_listen
                || old.s3_listen != new.s3_listen
        })
    })
}

fn addresses(region: &RegionConfig) -> Vec<NodeAddress> {
    let nodes = region.nodes().iter();
    nodes
        .map(|node| NodeAddress {
            node: node.id,
            address: node.quic.to_string(),
        })
        .collect()
}
