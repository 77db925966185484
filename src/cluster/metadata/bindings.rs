//! This node's cache of bindings, and the checks that keep data in its placement (decision 0086).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::namespaces::{
    Assignment, Binding, BindingState, Location, format_locations, location_name,
};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use parking_lot::RwLock;
use tokio::time::Instant;

/// Maximum duration of a change, which ends with its request.
const CHANGE_TIME_MAX: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_MAX);

/// The bindings of namespaces and the restrictions of tenants. Empty in a placement engine.
#[derive(Debug, Default)]
pub struct BindingCatalog {
    is_used: AtomicBool,
    entries: RwLock<Entries>,
}

#[derive(Debug, Default)]
struct Entries {
    states: BTreeMap<Namespace, BindingState>,
    /// The claims of placed buckets, indexed by name without the tenant prefix.
    claims: BTreeMap<Box<str>, BTreeMap<Namespace, WallTime>>,
    /// The names that have an unfinished change, and the time at which this node loaded the change.
    pending: BTreeMap<Namespace, Instant>,
    /// The number of entries in `states` for each name without its tenant prefix.
    unqualified_counts: BTreeMap<Box<str>, usize>,
}

impl Entries {
    /// Returns the entries of a tenant, or all entries.
    fn within(&self, tenant: Option<Tenant>) -> impl Iterator<Item = (&Namespace, &BindingState)> {
        let tenant = tenant.map(Namespace::for_tenant);
        let range = match tenant.clone() {
            Some(tenant) => self.states.range(tenant..),
            None => self.states.range::<Namespace, _>(..),
        };
        range.take_while(move |(name, _)| tenant.as_ref().is_none_or(|tenant| tenant.covers(name)))
    }

    fn remove(&mut self, namespace: &Namespace) {
        if self.states.remove(namespace).is_some()
            && let Entry::Occupied(mut count) =
                self.unqualified_counts.entry(namespace.unqualified_name().into())
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        self.pending.remove(namespace);
        if let Some(claims) = self.claims.get_mut(namespace.unqualified_name()) {
            claims.remove(namespace);
            if claims.is_empty() {
                self.claims.remove(namespace.unqualified_name());
            }
        }
    }
}

impl BindingCatalog {
    /// Returns whether any binding was ever loaded. Takes no lock.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Calls `read` with the state of a namespace or tenant, under the read lock.
    pub fn read<T>(&self, namespace: &Namespace, read: impl FnOnce(&BindingState) -> T) -> T {
        if self.is_used()
            && let Some(state) = self.entries.read().states.get(&namespace.without_generation())
        {
            return read(state);
        }
        read(&BindingState::default())
    }

    /// Returns whether any tenant has a binding for `name`, which has no tenant prefix.
    pub fn is_bound_in_any_tenant(&self, name: &str) -> bool {
        self.is_used() && self.entries.read().unqualified_counts.contains_key(name)
    }

    /// Returns the locations to which a namespace's tenant is restricted, with the default first.
    /// The result is empty if there is no restriction.
    pub fn allowed(&self, namespace: &Namespace) -> Vec<Location> {
        let locations = |tenant| self.read(&tenant, |state| state.current.locations.clone());
        namespace.whole_tenant().map(locations).unwrap_or_default()
    }

    /// Returns the namespaces and tenants that refer to a placement, including unfinished changes.
    pub fn bound_to(&self, placement: PlacementName) -> Vec<Namespace> {
        let refers = |assignment: &Assignment| assignment.locations.contains(&Some(placement));
        let entries = self.entries.read();
        let bound = entries.states.iter().filter(|(_, state)| {
            refers(&state.current) || state.pending.as_ref().is_some_and(|(next, _)| refers(next))
        });
        bound.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the placed namespaces of a tenant, or of the whole cluster.
    pub fn placed(&self, tenant: Option<Tenant>) -> Vec<(Namespace, PlacementName)> {
        let entries = self.entries.read();
        let namespaces = entries.within(tenant).filter(|(name, _)| !name.is_whole_tenant());
        namespaces
            .filter_map(|(name, state)| Some((name.clone(), state.current.location()?)))
            .collect()
    }

    /// Returns the placements of the namespaces that [`Self::placed`] returns.
    pub fn placements(&self, tenant: Option<Tenant>) -> BTreeSet<PlacementName> {
        self.placed(tenant)
            .into_iter()
            .map(|(_, placement)| placement)
            .collect()
    }

    /// Returns all placed namespaces and restricted tenants.
    pub fn all(&self) -> Vec<(Namespace, Assignment)> {
        let entries = self.entries.read();
        let assigned = entries
            .states
            .iter()
            .filter(|(_, state)| !state.current.locations.is_empty());
        assigned
            .map(|(name, state)| (name.clone(), state.current.clone()))
            .collect()
    }

    /// Returns the unfinished changes whose requests have timed out. A deadline may stem from a fast
    /// clock, so monotonic time also limits a change.
    pub fn abandoned(&self, now: WallTime) -> Vec<(Namespace, BindingState)> {
        let entries = self.entries.read();
        let mut abandoned = Vec::new();
        for (name, since) in &entries.pending {
            let state = &entries.states[name];
            if state.is_overdue(now) || since.elapsed() >= CHANGE_TIME_MAX {
                abandoned.push((name.clone(), state.clone()));
            }
        }
        abandoned
    }

    /// Returns the oldest claim of a placed namespace to a bucket name.
    pub fn claim(&self, name: &str) -> Option<(WallTime, Namespace)> {
        let entries = self.is_used().then(|| self.entries.read())?;
        let claims = entries.claims.get(name)?.iter();
        claims.map(|(holder, at)| (*at, holder.clone())).min()
    }

    /// Returns whether a binding for `namespace` fits within its tenant's limit.
    pub fn has_room_for(&self, namespace: &Namespace) -> bool {
        let entries = self.entries.read();
        entries.states.contains_key(namespace)
            || entries.within(namespace.tenant()).count() < limits::TENANT_BINDINGS_MAX
    }

    /// Checks that a namespace is stored in `location`.
    pub fn check_read(&self, location: Location, namespace: &Namespace) -> Result<(), RequestError> {
        match self.read(namespace, BindingState::binding) {
            binding if binding.location() == location => Ok(()),
            Binding::Changing { .. } => Err(changing_error()),
            binding => Err(RequestError::unavailable(format!(
                "the namespace has the placement {}, but the request was routed to {}: nothing was \
                 changed; try again",
                location_name(&binding.location()),
                location_name(&location)
            ))),
        }
    }

    /// Checks that a namespace is stored in `location`, and that its binding is not changing.
    pub fn check_settled(&self, location: Location, namespace: &Namespace) -> Result<(), RequestError> {
        if self.read(namespace, |state| state.pending.is_some()) {
            return Err(changing_error());
        }
        self.check_read(location, namespace)
    }

    /// Checks that a namespace's tenant may write to `location`.
    pub fn check_allowed(&self, location: Location, namespace: &Namespace) -> Result<(), RequestError> {
        let Some(tenant) = namespace.whole_tenant() else {
            return Ok(());
        };
        self.read(&tenant, |state| match &state.pending {
            _ if !state.current.allows(location) => Err(RequestError::Conflict(format!(
                "the tenant may store data only in these placements: {}; nothing was changed; \
                 create the namespace in one of them with `atoll namespace put`, or with PUT \
                 /v1/data/NAMESPACE and {{\"placement\": \"{}\"}}",
                format_locations(&state.current.locations),
                location_name(&state.current.location())
            ))),
            Some((next, _)) if !next.allows(location) => Err(changing_error()),
            _ => Ok(()),
        })
    }

    pub(super) fn insert(&self, namespace: Namespace, state: BindingState) {
        let mut entries = self.entries.write();
        self.is_used.store(true, Ordering::Release);
        if entries.states.get(&namespace) == Some(&state) {
            return;
        }
        entries.remove(&namespace);
        if let Some(at) = state.current.bucket {
            let claims = entries.claims.entry(namespace.unqualified_name().into());
            claims.or_default().insert(namespace.clone(), at);
        }
        if state.pending.is_some() {
            entries.pending.insert(namespace.clone(), Instant::now());
        }
        *entries
            .unqualified_counts
            .entry(namespace.unqualified_name().into())
            .or_default() += 1;
        entries.states.insert(namespace, state);
    }

    /// Discards the restriction and the bindings of a dropped tenant.
    pub(super) fn remove_tenant(&self, tenant: Tenant) {
        let mut entries = self.entries.write();
        let names: Vec<Namespace> = entries
            .within(Some(tenant))
            .map(|(name, _)| name.clone())
            .collect();
        for name in &names {
            entries.remove(name);
        }
    }
}

pub(super) fn changing_error() -> RequestError {
    RequestError::unavailable(
        "the placement of the namespace or of its tenant is being changed: nothing was changed; try \
         again in a few seconds",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn change_with_a_distant_deadline_lasts_as_long_as_a_request() {
        let catalog = BindingCatalog::default();
        let state = BindingState {
            current: Assignment::default(),
            pending: Some((Assignment::default(), WallTime::from_millis(3_600_000))),
        };
        for expected in [0, 0, 1] {
            catalog.insert("shop".parse().unwrap(), state.clone());
            assert_eq!(catalog.abandoned(WallTime::default()).len(), expected);
            tokio::time::advance(CHANGE_TIME_MAX / 2).await;
        }
    }

    #[test]
    fn name_is_bound_until_its_last_tenant_is_dropped() {
        let catalog = BindingCatalog::default();
        for name in ["acme/shop", "acme/shop", "other/shop"] {
            catalog.insert(name.parse().unwrap(), BindingState::default());
        }
        assert!(!catalog.is_bound_in_any_tenant("bank"));
        for (tenant, remains_bound) in [("acme", true), ("other", false)] {
            catalog.remove_tenant(tenant.parse().unwrap());
            assert_eq!(catalog.is_bound_in_any_tenant("shop"), remains_bound, "{tenant}");
        }
    }

    #[test]
    fn bindings_are_limited_per_tenant() {
        let catalog = BindingCatalog::default();
        let name = |name: &str| name.parse::<Namespace>().unwrap();
        let names = (0..limits::TENANT_BINDINGS_MAX).map(|index| name(&format!("acme/n{index}")));
        catalog.entries.write().states = names.map(|name| (name, BindingState::default())).collect();
        for (namespace, fits) in [("acme/new", false), ("acme/n7", true), ("acme2/new", true)] {
            assert_eq!(catalog.has_room_for(&name(namespace)), fits, "{namespace}");
        }
    }
}
