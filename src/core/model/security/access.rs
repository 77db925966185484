//! The authorization model: roles, grants, access keys and principals.

mod chosen_id;
mod key;
mod revocation;
mod user;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::ids::{NameError, Namespace, Tenant};
use crate::model::security::policy::Policy;

pub use chosen_id::{ChosenKeyError, ChosenKeyId};
pub use key::{AccessKeyId, AccessKeyRecord, KeySecret, LimitLocked, SealedSecret};
pub use revocation::{Revocation, RevocationScope, RevokedSessions, SessionOwner, SessionSelector};
pub use user::{RuleId, UserId, UserPrincipal};

/// A privilege level. Each role includes the permissions of the roles before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// Read data.
    Reader,
    /// Write data.
    Writer,
    /// Configure namespaces, operate the cluster and create access keys.
    Admin,
}

impl Role {
    /// All roles, from least to most privileged.
    pub const ALL: [Self; 3] = [Self::Reader, Self::Writer, Self::Admin];

    /// Returns the role's user-facing name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Reader => "reader",
            Self::Writer => "writer",
            Self::Admin => "admin",
        }
    }

    /// Parses a role name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}

/// The target of a request, for authorization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    /// Nodes, links and disks. These are shared, so no tenant may view or change them.
    Cluster,
    /// Listings of namespaces, keys and conflicts. Tenant keys see only their tenant's entries,
    /// while cluster keys see all.
    Tenant,
    /// A namespace and its data.
    Namespace(&'a Namespace),
}

/// A role and the scope in which it applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub role: Role,
    /// Restricts the grant to one tenant. `None` covers the cluster and all tenants.
    pub tenant: Option<Tenant>,
    /// Restricts the grant to the data in these namespaces. `None` covers all namespaces.
    pub namespaces: Option<BTreeSet<Namespace>>,
    /// Policies that must all allow an action. A grant has more than one policy if different
    /// regions updated its access key concurrently, or if the key has a permissions boundary.
    ///
    /// [`Self::allows`] ignores policies. They are evaluated by
    /// [`Requester`](crate::model::security::policy::Requester).
    pub policies: Vec<Policy>,
    /// The ID of an imported key, which is its `aws:username`. Encoded separately, by
    /// [`encode`](crate::format::access_key::encode).
    #[serde(skip)]
    pub chosen_id: Option<ChosenKeyId>,
}

impl Grant {
    /// Creates an unrestricted grant for a role.
    #[must_use]
    pub fn for_role(role: Role) -> Self {
        Self {
            role,
            tenant: None,
            namespaces: None,
            policies: Vec::new(),
            chosen_id: None,
        }
    }

    /// Returns the ID that `holder` uses to authenticate.
    #[must_use]
    pub fn username(&self, holder: Principal) -> Option<String> {
        let chosen = self.chosen_id.as_ref().map(ToString::to_string);
        chosen.or_else(|| holder.username())
    }

    /// Returns whether the grant provides at least the role `needed` on `resource`.
    #[must_use]
    pub fn allows(&self, needed: Role, resource: Resource<'_>) -> bool {
        let is_in_scope = match resource {
            Resource::Cluster => self.tenant.is_none(),
            Resource::Tenant => true,
            // Only cluster admins may set a tenant's limits.
            Resource::Namespace(namespace) if namespace.is_whole_tenant() && needed == Role::Admin => {
                self.tenant.is_none()
            }
            Resource::Namespace(namespace) => self.name_of(namespace).is_some(),
        };
        // A grant restricted to specific namespaces never confers admin rights, even on those
        // namespaces.
        let scope_permits_role = needed < Role::Admin || self.namespaces.is_none();
        self.role >= needed && scope_permits_role && is_in_scope
    }

    /// Resolves a namespace name relative to the grant's tenant, for any protocol. A tenant cannot
    /// address another tenant's namespaces.
    ///
    /// # Errors
    /// Returns [`NameError`] if the name is invalid.
    pub fn namespace(&self, name: &str) -> Result<Namespace, NameError> {
        match self.tenant {
            Some(_) => Namespace::new(self.tenant, name),
            None => name.parse(),
        }
    }

    /// Resolves the name in a settings request, which refers to either a namespace or a whole
    /// tenant. Cluster-level access keys write a tenant as `acme/`, and a tenant's own keys write
    /// `/`.
    ///
    /// # Errors
    /// Returns [`NameError`] if the name is invalid.
    pub fn configurable(&self, name: &str) -> Result<Namespace, NameError> {
        match (self.tenant, name) {
            (Some(tenant), "/") => Ok(Namespace::for_tenant(tenant)),
            (None, _) if name.ends_with('/') => Namespace::from_stored(name),
            _ => self.namespace(name),
        }
    }

    /// Returns a namespace's name relative to the grant's tenant. Returns `None` if the namespace
    /// is outside the grant and must not be revealed to its holder.
    #[must_use]
    pub fn name_of<'a>(&self, namespace: &'a Namespace) -> Option<&'a str> {
        let namespaces = self.namespaces.as_ref();
        let is_covered = namespaces.is_none_or(|namespaces| namespaces.contains(namespace));
        let name = match self.tenant {
            Some(tenant) => namespace.name_in(tenant),
            None => Some(namespace.as_str()),
        };
        name.filter(|_| is_covered)
    }

    /// Returns whether an admin who holds this grant may view and change an access key whose grant
    /// is `other`.
    #[must_use]
    pub fn manages(&self, other: &Self) -> bool {
        self.tenant.is_none() || self.tenant == other.tenant
    }

    /// Returns the intersection of two grants.
    fn intersect(self, other: &Self) -> Self {
        let tenant = self.tenant.or(other.tenant);
        let namespaces = match (self.namespaces, &other.namespaces) {
            // Grants for different tenants are disjoint.
            _ if other.tenant.is_some_and(|other| Some(other) != tenant) => Some(BTreeSet::new()),
            (Some(ours), Some(theirs)) => Some(ours.intersection(theirs).cloned().collect()),
            (ours, theirs) => ours.or_else(|| theirs.clone()),
        };
        let mut policies = self.policies;
        for policy in &other.policies {
            if !policies.contains(policy) {
                policies.push(policy.clone());
            }
        }
        Self {
            role: self.role.min(other.role),
            tenant,
            namespaces,
            policies,
            chosen_id: self.chosen_id,
        }
    }
}

/// The identity on whose behalf a request runs. Included in forwarded requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Principal {
    /// An internal request of the store.
    #[default]
    Store,
    /// A client without credentials.
    Anonymous,
    /// A holder of the cluster's `auth.key`.
    Operator,
    /// The holder of an access key.
    Key(AccessKeyId),
    /// A user of an identity provider.
    User(UserPrincipal),
}

impl Principal {
    /// Returns the ID of the access key or user, which policies refer to as `aws:username`.
    #[must_use]
    pub fn username(self) -> Option<String> {
        match self {
            Self::Key(id) => Some(id.to_string()),
            Self::User(user) => Some(user.id.to_string()),
            Self::Store | Self::Anonymous | Self::Operator => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn limited(role: Role, namespaces: &[&str]) -> Grant {
        let namespaces = namespaces.iter().map(|name| name.parse().unwrap());
        Grant {
            namespaces: Some(namespaces.collect()),
            ..Grant::for_role(role)
        }
    }

    pub(super) fn tenant_grant(role: Role, tenant: &str) -> Grant {
        Grant {
            tenant: Some(tenant.parse().unwrap()),
            ..Grant::for_role(role)
        }
    }

    #[test]
    fn role_includes_weaker_roles_within_its_scope() {
        let [shop, bank, acme_shop] = ["shop", "bank", "acme/shop"].map(|name| name.parse().unwrap());
        let [shop, bank, acme_shop] = [&shop, &bank, &acme_shop].map(Resource::Namespace);
        let acme_tenant = Namespace::for_tenant("acme".parse().unwrap());
        let acme_tenant = Resource::Namespace(&acme_tenant);
        let limited_to_shop = |role| limited(role, &["shop"]);
        let acme = |role| tenant_grant(role, "acme");
        for (grant, needed, resource, is_allowed) in [
            (Grant::for_role(Role::Admin), Role::Admin, Resource::Cluster, true),
            (Grant::for_role(Role::Admin), Role::Reader, shop, true),
            (Grant::for_role(Role::Admin), Role::Admin, acme_shop, true),
            (Grant::for_role(Role::Writer), Role::Reader, shop, true),
            (Grant::for_role(Role::Reader), Role::Writer, shop, false),
            (
                Grant::for_role(Role::Writer),
                Role::Admin,
                Resource::Cluster,
                false,
            ),
            (limited_to_shop(Role::Writer), Role::Writer, shop, true),
            (limited_to_shop(Role::Writer), Role::Writer, bank, false),
            (limited_to_shop(Role::Writer), Role::Writer, acme_shop, false),
            // Listing is allowed, and the results are filtered separately.
            (
                limited_to_shop(Role::Reader),
                Role::Reader,
                Resource::Tenant,
                true,
            ),
            // Such a key is never created, and would have no admin rights.
            (limited_to_shop(Role::Admin), Role::Admin, Resource::Tenant, false),
            (limited_to_shop(Role::Admin), Role::Admin, shop, false),
            (limited(Role::Reader, &[]), Role::Reader, shop, false),
            (acme(Role::Admin), Role::Admin, acme_shop, true),
            (acme(Role::Admin), Role::Admin, Resource::Tenant, true),
            (acme(Role::Admin), Role::Admin, Resource::Cluster, false),
            (acme(Role::Admin), Role::Reader, Resource::Cluster, false),
            (acme(Role::Admin), Role::Reader, shop, false),
            (acme(Role::Reader), Role::Reader, acme_tenant, true),
            (acme(Role::Admin), Role::Admin, acme_tenant, false),
            (Grant::for_role(Role::Admin), Role::Admin, acme_tenant, true),
            (tenant_grant(Role::Admin, "acm"), Role::Reader, acme_tenant, false),
            (tenant_grant(Role::Admin, "acm"), Role::Reader, acme_shop, false),
            (tenant_grant(Role::Admin, "shop"), Role::Reader, acme_shop, false),
        ] {
            assert_eq!(
                grant.allows(needed, resource),
                is_allowed,
                "{grant:?} {needed:?} {resource:?}"
            );
        }
    }

    #[test]
    fn names_resolve_relative_to_tenant() {
        let cluster = Grant::for_role(Role::Reader);
        let acme = tenant_grant(Role::Reader, "acme");
        let namespace = acme.namespace("shop").unwrap();
        assert_eq!(cluster.namespace("acme/shop").as_ref(), Ok(&namespace));
        assert_eq!(acme.name_of(&namespace), Some("shop"));
        assert_eq!(cluster.name_of(&namespace), Some("acme/shop"));
        assert_eq!(tenant_grant(Role::Reader, "other").name_of(&namespace), None);
        assert_eq!(acme.name_of(&cluster.namespace("shop").unwrap()), None);
        for bad in ["other/shop", "acme/shop", "other/", "/shop", "../shop", "_iam"] {
            assert!(acme.configurable(bad).is_err(), "{bad}");
        }
        let whole = acme.configurable("/").unwrap();
        assert_eq!(cluster.configurable("acme/").as_ref(), Ok(&whole));
        // The tenant-wide name cannot hold records.
        assert!(acme.namespace("/").is_err() && cluster.namespace("acme/").is_err());
    }
}
