//! Protocol-independent authorization, based on this node's cached roles, key policies, bucket
//! policies and access control lists.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::request::Request;
use atoll_core::model::security::policy::{AccessRequest, RequestContext, Requester};
use atoll_core::model::security::{Grant, Principal, Resource};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{Clock as _, ClusterClock};

use crate::metadata::access::AccessCatalog;
use crate::metadata::namespaces::NamespaceCatalog;
use crate::state::{GroupTable, PartitionTable, PeerRegions};

/// Counts the policy evaluation steps used by one request. All checks for the request share a limit
/// of [`limits::POLICY_STEPS_MAX`] steps. Once the limit is reached, policies deny every action.
#[derive(Debug, Default)]
pub struct PolicyBudget(AtomicU32);

/// Decides whether a request is allowed, and whether the cached access keys are recent enough to
/// use.
pub struct Authorizer {
    pub namespaces: Arc<NamespaceCatalog>,
    pub access: Arc<AccessCatalog>,
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
}

impl Authorizer {
    /// Runs the policy checks in `check` for a principal, and counts the evaluation steps against
    /// the request's `budget`. An expensive `check` may run twice.
    ///
    /// `grant` holds the permissions of the access key or of anonymous clients. If it is `None`,
    /// only a bucket policy can allow access.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if the checks are expensive and the client has used up its share
    /// of CPU time for policies.
    pub fn evaluate<T>(
        &self,
        budget: &PolicyBudget,
        (principal, grant): (Principal, Option<&Grant>),
        context: &RequestContext,
        check: impl Fn(&Requester<'_>) -> T,
    ) -> Result<T, RequestError> {
        let used = budget.0.load(Ordering::Relaxed);
        let run = |limit: u32| {
            let allowed = limit.saturating_sub(used);
            let requester = Requester {
                principal,
                grant,
                context,
                now: self.clock.now(),
                steps: Cell::new(allowed),
            };
            let result = check(&requester);
            (result, allowed - requester.steps.get())
        };
        // The keys of a bulk delete use one budget from several threads.
        let charge = |steps: u32| budget.0.fetch_add(steps, Ordering::Relaxed);
        if used < limits::POLICY_FREE_STEPS {
            let (result, steps) = run(limits::POLICY_FREE_STEPS);
            charge(steps);
            if used + steps < limits::POLICY_FREE_STEPS {
                return Ok(result);
            }
        }
        let usage = self.access.usage(principal);
        let share = usage.as_ref().and_then(|usage| usage.share());
        if share.is_some_and(|share| !share.has_policy_credit(self.clock.tick())) {
            return Err(RequestError::Overloaded(
                "your requests have used up their share of CPU time for policies; retry in a second, \
                 or simplify the policies"
                    .to_owned(),
            ));
        }
        let (result, steps) = run(limits::POLICY_STEPS_MAX);
        charge(steps);
        if let Some(share) = share {
            share.charge_policy_steps(steps, self.clock.tick());
        }
        Ok(result)
    }

    /// Returns whether the role, the policies and the access control lists allow an action.
    pub fn is_allowed(&self, requester: &Requester<'_>, access: &AccessRequest<'_>) -> bool {
        let bucket = match access.resource {
            Resource::Namespace(bucket) if access.permission.is_s3() => bucket,
            _ => return requester.is_allowed(access, None),
        };
        let settings = self.namespaces.read(bucket, |config| config.bucket.clone());
        let policy = self.namespaces.policy(bucket);
        let settings = settings.unwrap_or_default();
        // A tenant does not inherit the grants to a dropped tenant of the same name.
        if let Some(policy) = &policy
            && let Some(tenant) = requester.grant.and_then(|grant| grant.tenant)
            && settings.policy_predates(self.namespaces.tenant_generation(tenant))
            && !requester.is_allowed_unnamed(access, &settings, policy)
        {
            return false;
        }
        requester.is_allowed_on_bucket(access, &settings, policy.as_ref())
    }

    /// Checks that the principal of a local or forwarded request is allowed to make it.
    ///
    /// An unknown access key is accepted, because a new key may not have reached this node yet. The
    /// node that received the request from the client must therefore have authenticated the key.
    /// In contrast, a user whose rule is missing from this node's configuration is denied.
    ///
    /// # Errors
    /// Returns [`RequestError::NotAllowed`] or [`RequestError::KeyRequired`] if the request is
    /// denied. Also propagates errors from [`Self::evaluate`].
    pub fn authorize(&self, request: &Request, budget: &PolicyBudget) -> Result<(), RequestError> {
        let principal = request.principal;
        let grant = match principal {
            Principal::Store | Principal::Operator => return Ok(()),
            Principal::Anonymous => self.access.anonymous_role().map(Grant::for_role),
            Principal::User(user) => Some(self.access.rules.providers.grant_of(user).ok_or_else(|| {
                RequestError::NotAllowed(format!(
                    "the node that executes this request has no [[oidc.rule]] for user {}: apply \
                     the same regions.toml on all nodes",
                    user.id
                ))
            })?),
            Principal::Key(id) if self.access.is_revoked(id) => {
                return Err(RequestError::NotAllowed(format!(
                    "access key {id} was revoked: use another key"
                )));
            }
            Principal::Key(id) => match self.access.grant_of(id) {
                None => return Ok(()),
                grant => grant,
            },
        };
        let empty_context = RequestContext::default();
        let context = request.context.as_deref().unwrap_or(&empty_context);
        let denied = self.evaluate(budget, (principal, grant.as_ref()), context, |requester| {
            request
                .required_permissions()
                .find(|access| !self.is_allowed(requester, access))
        })?;
        let Some(AccessRequest { permission, .. }) = denied else {
            return Ok(());
        };
        let role = permission.role().name();
        let id = grant
            .and_then(|grant| grant.username(principal))
            .unwrap_or_default();
        Err(match principal {
            Principal::Key(_) => RequestError::NotAllowed(format!(
                "access key {id} does not allow {permission} on this resource: it requires the \
                 role {role} and, if the key has a policy, a statement that allows it"
            )),
            Principal::User(user) => RequestError::NotAllowed(format!(
                "user {} is not allowed {permission} on this resource: it requires the role {role} \
                 and, if the user has a policy, a statement that allows it",
                user.id
            )),
            _ => RequestError::KeyRequired(format!(
                "this request requires the role {role}, which anonymous clients do not have"
            )),
        })
    }

    /// Returns whether this node can validate access keys. The node must have a replica of all key
    /// records. If `max_iam_age_ms` is set, it must also have caught up with another region within
    /// that time, because keys may have been revoked there.
    pub fn can_validate_keys(&self) -> bool {
        self.groups.holds(SYSTEM_PARTITION) && self.keys_valid_for() != Some(Duration::ZERO)
    }

    /// Returns how long access keys remain usable without further updates from other regions, or
    /// `None` if there is no limit. A link that is up but delivers nothing does not extend this
    /// time.
    pub fn keys_valid_for(&self) -> Option<Duration> {
        let mut max_age = self.access.rules.max_iam_age;
        inject_bug!(RejectKeysWhenIsolated, max_age = Duration::from_secs(24 * 3600));
        if max_age.is_zero() {
            return None;
        }
        Some(max_age.saturating_sub(self.keys_age()?))
    }

    /// Returns whether this node uses access keys, but rejects them because of `max_iam_age_ms`.
    pub(crate) fn rejects_stale_keys(&self) -> bool {
        self.access.rules.auth_key.is_some() && self.keys_valid_for() == Some(Duration::ZERO)
    }

    /// Returns the time since this node last had all key changes of another region, or `None` in a
    /// single-region cluster.
    pub fn keys_age(&self) -> Option<Duration> {
        if self.peers.voters().is_empty() {
            return None;
        }
        let synced_at = self.partitions.read(SYSTEM_PARTITION, |view| {
            let synced_at = self
                .peers
                .voters()
                .iter()
                .filter_map(|peer| view.coverage.as_of(peer.region()));
            // Count from startup if no peer has reported yet.
            synced_at.fold(self.access.started_at, Ord::max)
        });
        Some(self.clock.tick().duration_since(synced_at))
    }
}
