//! Protocol-independent authorization, based on this node's cached roles, key policies, bucket
//! policies and access control lists.

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::context::errors::RegionError;
use crate::context::node::NodeContext;
use crate::model::access::{Grant, Principal, Resource};
use crate::model::limits;
use crate::model::policy::{AccessRequest, RequestContext, Requester};
use crate::model::request::Request;
use crate::ports::clock::Clock as _;

/// Policy evaluation steps that one request has used. All checks of a request share one budget of
/// [`limits::POLICY_STEPS_MAX`], and policies deny everything once it is used up.
#[derive(Debug, Default)]
pub struct PolicyBudget(AtomicU32);

impl NodeContext {
    /// Runs policy checks for a principal within the budget of a request. `check` may run twice.
    ///
    /// `grant` is the grant of the access key or of anonymous clients. Without one, only the policy
    /// of a bucket can allow anything.
    ///
    /// # Errors
    /// [`RegionError::Overloaded`] if the checks are expensive and the client has used up its share
    /// of CPU time for policies.
    pub fn evaluate<T>(
        &self,
        budget: &PolicyBudget,
        (principal, grant): (Principal, Option<&Grant>),
        context: &RequestContext,
        check: impl Fn(&Requester<'_>) -> T,
    ) -> Result<T, RegionError> {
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
            budget
                .0
                .store(used + allowed - requester.steps.get(), Ordering::Relaxed);
            result
        };
        let total = || budget.0.load(Ordering::Relaxed);
        if used < limits::POLICY_FREE_STEPS {
            let result = run(limits::POLICY_FREE_STEPS);
            if total() < limits::POLICY_FREE_STEPS {
                return Ok(result);
            }
        }
        let usage = self.access.usage(principal);
        let share = usage.as_ref().and_then(|usage| usage.share());
        if share.is_some_and(|share| !share.has_policy_credit(self.clock.tick())) {
            return Err(RegionError::Overloaded(
                "your requests have used up their share of CPU time for policies; retry in a second, \
                 or simplify the policies"
                    .to_owned(),
            ));
        }
        let result = run(limits::POLICY_STEPS_MAX);
        if let Some(share) = share {
            share.charge_policy_steps(total() - used, self.clock.tick());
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
        requester.is_allowed_on_bucket(access, &settings.unwrap_or_default(), policy.as_ref())
    }

    /// Checks that the principal of a local or forwarded request is allowed to make it.
    ///
    /// A key that this node does not know is accepted, because it may be new. The node that
    /// received the request from the client must therefore have authenticated it.
    ///
    /// # Errors
    /// [`RegionError::NotAllowed`] or [`RegionError::KeyRequired`] if the request is denied, and
    /// the errors of [`Self::evaluate`].
    pub fn authorize(&self, request: &Request, budget: &PolicyBudget) -> Result<(), RegionError> {
        let principal = request.principal;
        let grant = match principal {
            Principal::Store | Principal::Operator => return Ok(()),
            Principal::Anonymous => self.access.anonymous_role().map(Grant::for_role),
            Principal::Key(id) if self.access.is_revoked(id) => {
                return Err(RegionError::NotAllowed(format!(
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
        Err(match principal {
            Principal::Key(id) => RegionError::NotAllowed(format!(
                "access key {id} does not allow {permission} on this resource: it requires the \
                 role {role} and, if the key has a policy, a statement that allows it"
            )),
            _ => RegionError::KeyRequired(format!(
                "this request requires the role {role}, which anonymous clients do not have"
            )),
        })
    }
}
