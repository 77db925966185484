//! Decides whether a node belongs to the cluster that owns an external target (decision 0098).
//!
//! A *site* is one data directory during one boot of a machine. Every node records its site in the
//! replicated state, with the other sites that it finds there. A copy of a disk contains the
//! records of the original cluster, but none of those records can name the site of the copy.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::ids::{NodeId, RegionId};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SiteId(pub u64);

/// A point in the history of a cluster. A copy from before that point can never contain the mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Chosen at random whenever a node starts.
    pub run: u64,
    /// Exceeds all epochs that the node had received.
    pub epoch: u64,
}

/// The replicated record of a site. Only the node at that site changes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub id: SiteId,
    pub region: RegionId,
    pub node: NodeId,
    /// Hash of the data directory's fingerprint and the node's address. A reboot preserves it.
    pub directory: u64,
    /// The last mark of each recent run, oldest first.
    pub marks: Vec<Mark>,
    /// The newest site of each node, as last replicated to this site.
    pub peers: BTreeSet<SiteId>,
}

impl Site {
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.marks.last().map_or(0, |mark| mark.epoch)
    }
}

/// The contents of a target's `owner` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetOwner {
    pub node: NodeId,
    pub site: SiteId,
    pub mark: Mark,
    /// Changes with every renewal.
    pub renewal: u64,
    /// Changes when an operator transfers the target by force.
    pub generation: u64,
    pub tenure: Tenure,
}

/// The certainty that an owner is not a clone, from highest to lowest. An unconfirmed owner writes
/// to its target, but keeps the data that the original may need.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tenure {
    #[default]
    Confirmed,
    /// The owner was rebooted, or is an exact image. An original that starts reports the conflict.
    Provisional { remaining_ms: u64 },
    /// The cold store was last used by version 1.0, which reports no conflict. Never expires.
    Inherited,
}

impl Tenure {
    /// Returns the tenure after the owner has run for `elapsed`.
    #[must_use]
    pub fn after(self, elapsed: Duration) -> Self {
        let Self::Provisional { remaining_ms } = self else {
            return self;
        };
        match remaining_ms.saturating_sub(elapsed.as_millis() as u64) {
            0 => Self::Confirmed,
            remaining_ms => Self::Provisional { remaining_ms },
        }
    }
}

/// The relation of a node to the owner of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The node is the owner, or replicates with the owner within a region.
    Member,
    /// Only another region links the node to the owner, as after the loss of all local disks.
    RemoteMember,
    /// The node was rebooted or moved, or runs on an exact copy of a member's disk.
    SameDirectory,
    /// No member has recorded the node's site.
    Unknown,
    /// The owner has a history that the node is missing.
    Outdated,
}

/// Determines the relation of the `local` site to an owner, from the locally replicated `sites`.
#[must_use]
pub fn relation(owner: &TargetOwner, local: &Site, sites: &[Site]) -> Relation {
    inject_bug!(TrustCopiedIdentity, return Relation::Member);
    let covers = |mark: &Mark| mark.run == owner.mark.run && mark.epoch >= owner.mark.epoch;
    if !sites.iter().flat_map(|site| &site.marks).any(covers) {
        return Relation::Outdated;
    }
    if reachable(owner.site, sites, |site| site.region == local.region).contains(&local.id) {
        return Relation::Member;
    }
    let members = reachable(owner.site, sites, |_| true);
    let has_same_directory = |site: &Site| members.contains(&site.id) && site.directory == local.directory;
    if members.contains(&local.id) {
        Relation::RemoteMember
    } else if sites.iter().any(has_same_directory) {
        Relation::SameDirectory
    } else {
        Relation::Unknown
    }
}

/// Returns `start` and its transitive peers, following only the records that `is_followed` accepts.
fn reachable(start: SiteId, sites: &[Site], is_followed: impl Fn(&Site) -> bool) -> BTreeSet<SiteId> {
    let mut found = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(id) = pending.pop() {
        if found.insert(id)
            && let Some(site) = sites.iter().find(|site| site.id == id && is_followed(site))
        {
            pending.extend(&site.peers);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(id: u64, region: &str, directory: u64, peers: &[u64]) -> Site {
        Site {
            id: SiteId(id),
            region: region.parse().unwrap(),
            node: "node".parse().unwrap(),
            directory,
            marks: vec![Mark { run: id, epoch: id }],
            peers: peers.iter().copied().map(SiteId).collect(),
        }
    }

    #[test]
    fn only_sites_that_members_have_recorded_share_the_ownership() {
        let cases = [
            (site(1, "us", 1, &[2, 4]), Relation::Member),
            (site(2, "us", 2, &[3]), Relation::Member),
            (site(3, "us", 3, &[]), Relation::Member),
            (site(4, "eu", 4, &[5]), Relation::RemoteMember),
            (site(5, "us", 5, &[]), Relation::RemoteMember),
            (site(6, "us", 2, &[1]), Relation::SameDirectory),
            // The nodes of a clone cannot confirm each other.
            (site(7, "us", 7, &[1, 8]), Relation::Unknown),
            (site(8, "us", 8, &[1, 7]), Relation::Unknown),
        ];
        let sites = cases.clone().map(|(site, _)| site);
        let owner = |run, epoch| TargetOwner {
            node: sites[0].node,
            site: SiteId(1),
            mark: Mark { run, epoch },
            renewal: 0,
            generation: 0,
            tenure: Tenure::Confirmed,
        };
        for (local, expected) in &cases {
            assert_eq!(relation(&owner(1, 1), local, &sites), *expected, "{local:?}");
            for later in [owner(1, 2), owner(9, 1)] {
                assert_eq!(relation(&later, local, &sites), Relation::Outdated);
            }
        }
    }
}
