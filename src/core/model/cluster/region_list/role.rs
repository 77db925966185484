//! Primary and secondary regions (decision 0082).
//!
//! A secondary forwards client writes directly to a primary, so roles form no chains or cycles. At
//! least one active region is a primary.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{MemberState, RegionEntry, RegionList, RegionListError};
use crate::model::ids::RegionId;

/// Valid delays of an automatic takeover: up to one day.
pub const TAKEOVER_AFTER_MS: RangeInclusive<u64> = 1..=86_400_000;

/// The settings of a secondary region.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secondary {
    /// The primary to try first. The other primaries follow in the order of the region list.
    pub primary: Option<RegionId>,
    /// Time without an available primary after which the region executes writes itself. `None`
    /// disables automatic takeover.
    pub takeover_after_ms: Option<u64>,
}

impl std::fmt::Display for Secondary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("secondary")?;
        if let Some(primary) = self.primary {
            write!(f, " of {primary}")?;
        }
        self.takeover_after_ms
            .map_or(Ok(()), |ms| write!(f, " with takeover after {ms} ms"))
    }
}

/// An invalid combination of roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RoleError {
    #[error("every active region would be a secondary: make another region a primary first")]
    NoPrimary,
    #[error(
        "region {0} is the last primary of this cluster: run `atoll region promote` for a secondary \
         first, with --force if a majority of regions is lost"
    )]
    LastPrimary(RegionId),
    #[error(
        "region {region} cannot forward writes to {primary}, which is not in this cluster: name a primary region"
    )]
    UnknownPrimary { region: RegionId, primary: RegionId },
    #[error(
        "region {region} would forward writes to the secondary {primary}, but secondaries cannot form \
         chains or cycles: choose another primary for {region}"
    )]
    Chain { region: RegionId, primary: RegionId },
}

impl RegionEntry {
    fn is_active_primary(&self) -> bool {
        self.state == MemberState::Active && self.secondary.is_none()
    }
}

impl RegionList {
    /// Returns the settings of `region` if it is a secondary.
    #[must_use]
    pub fn secondary(&self, region: &RegionId) -> Option<Secondary> {
        self.entry(region)?.secondary
    }

    /// Returns the active primaries to which `region` forwards writes, in order of preference. The
    /// result is empty if `region` is a primary.
    pub fn primaries_for(&self, region: RegionId) -> impl Iterator<Item = RegionId> + Clone {
        let secondary = self.secondary(&region);
        let preferred = secondary.and_then(|secondary| secondary.primary);
        let primaries = self
            .entries
            .iter()
            .filter(move |entry| secondary.is_some() && entry.is_active_primary())
            .map(|entry| entry.id);
        let others = primaries.clone().filter(move |id| Some(*id) != preferred);
        primaries.filter(move |id| Some(*id) == preferred).chain(others)
    }

    /// Restricts [`Self::primaries_for`] to the active regions of a placement's list. If all of them
    /// are secondaries, the region whose name sorts first acts as the placement's primary.
    #[must_use]
    pub fn primaries_within(&self, placement: &Self, region: RegionId) -> Vec<RegionId> {
        let is_active = |id: &RegionId| placement.state(id) == Some(MemberState::Active);
        let mut primaries: Vec<_> = self.primaries_for(region).filter(is_active).collect();
        if primaries.is_empty() && self.secondary(&region).is_some() {
            let first = placement.voters().filter(is_active).min();
            primaries.extend(first.filter(|first| *first != region));
        }
        primaries
    }

    /// Marks regions as secondaries in a list that has not been published yet.
    pub fn with_secondaries(
        mut self,
        secondaries: impl IntoIterator<Item = (RegionId, Secondary)>,
    ) -> Result<Self, RoleError> {
        for (region, secondary) in secondaries {
            if let Some(entry) = self.entries.iter_mut().find(|entry| entry.id == region) {
                entry.secondary = Some(secondary);
            }
        }
        self.check_roles()?;
        Ok(self)
    }

    /// Makes `region` a secondary, or a primary if `secondary` is `None`.
    ///
    /// The voters do not change, so another membership change may be in progress. That change may
    /// be waiting for a lost primary, which cannot be evicted until another primary exists.
    pub fn set_role(&self, region: RegionId, secondary: Option<Secondary>) -> Result<Self, RegionListError> {
        let action = if secondary.is_some() {
            "demoted"
        } else {
            "promoted"
        };
        self.require(region, &[MemberState::Joining, MemberState::Active], action)?;
        if secondary.is_some() {
            self.require_other_primary(region)?;
            if let Some(&RegionEntry {
                id: region, state, ..
            }) = self.predecessor(region)
            {
                return Err(RegionListError::InProgress { region, state });
            }
        }
        let next = self.amend(region, |entry| entry.secondary = secondary)?;
        next.check_roles()?;
        Ok(next)
    }

    pub(super) fn require_other_primary(&self, region: RegionId) -> Result<(), RoleError> {
        let remains = |entry: &RegionEntry| entry.id != region && entry.is_active_primary();
        if self.entries.iter().any(remains) {
            Ok(())
        } else {
            Err(RoleError::LastPrimary(region))
        }
    }

    /// Clears the preferred primary of a fenced region, and all preferences for that region.
    pub(super) fn clear_preferences(&mut self, fenced: RegionId) {
        for entry in &mut self.entries {
            let is_fenced = entry.id == fenced;
            if let Some(secondary) = &mut entry.secondary {
                secondary
                    .primary
                    .take_if(|primary| is_fenced || *primary == fenced);
            }
        }
    }

    fn check_roles(&self) -> Result<(), RoleError> {
        let entries = self.entries.iter();
        for (region, primary) in entries.filter_map(|entry| Some((entry.id, entry.secondary?.primary?))) {
            if !self.is_linked(&primary) {
                return Err(RoleError::UnknownPrimary { region, primary });
            }
            if self.secondary(&primary).is_some() {
                return Err(RoleError::Chain { region, primary });
            }
        }
        if self.entries.iter().any(RegionEntry::is_active_primary) {
            Ok(())
        } else {
            Err(RoleError::NoPrimary)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster::region_list::RegionListComparison;

    #[test]
    fn transitions_keep_a_primary_and_create_no_chains() {
        let [a, b, c, x] = ["a", "b", "c", "x"].map(|id| id.parse::<RegionId>().unwrap());
        let of = |primary| Secondary {
            primary: Some(primary),
            takeover_after_ms: None,
        };
        let first = RegionList::provisional([a, b, c].map(|id| (id, Vec::new()))).recorded();
        let list = first.set_role(c, Some(of(b))).unwrap();
        assert!(list.primaries_for(c).eq([b, a]));
        assert_eq!(
            (list.primaries_for(a).count(), list.choose_successor(b, c)),
            (0, a)
        );
        let other = first.set_role(c, Some(of(a))).unwrap();
        assert_eq!(list.compare(&other), RegionListComparison::Conflicting);

        let leaving = list.decommission(a, b).unwrap();
        let single = list.set_role(a, Some(of(b))).unwrap();
        let placement = RegionList::provisional([c, a].map(|id| (id, Vec::new())));
        for roles in [&list, &single] {
            assert_eq!(roles.primaries_within(&placement, c), [a]);
            assert!(roles.primaries_within(&placement, a).is_empty());
        }
        for (result, text) in [
            (list.set_role(a, Some(of(a))), "cycles"),
            (list.set_role(b, Some(of(c))), "cycles"),
            (list.set_role(b, Some(of(a))), "another primary for c"),
            (list.set_role(a, Some(of(x))), "not in this cluster"),
            (list.decommission(a, c), "is a secondary"),
            (single.set_role(b, Some(Secondary::default())), "last primary"),
            (single.decommission(b, a), "last primary"),
            (leaving.evict(b, c), "last primary"),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
        leaving.set_role(c, None).unwrap().evict(b, c).unwrap();
        assert_eq!(
            list.evict(b, a).unwrap().secondary(&c),
            Some(Secondary::default())
        );
    }
}
