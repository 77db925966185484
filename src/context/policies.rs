//! Whether somebody may do something, by what this node knows: the roles and policies of keys, the policies of buckets, and access control
//! lists. Knows no protocol.

use std::cell::Cell;

use crate::context::node::NodeContext;
use crate::model::access::{Grant, Principal, Resource};
use crate::model::limits;
use crate::model::policy::{Asked, Asker, RequestContext};
use crate::model::request::Request;
use crate::ports::clock::Clock as _;

impl NodeContext {
    /// Whether somebody may do it. `grant` is that of their key, or that of strangers; without one they may do what a bucket lets everybody do.
    pub fn allows(
        &self,
        principal: Principal,
        grant: Option<&Grant>,
        asked: &Asked<'_>,
        context: &RequestContext,
    ) -> bool {
        self.may(&self.asker(principal, grant, context), asked)
    }

    /// Somebody as policies see them now.
    pub fn asker<'a>(
        &self,
        principal: Principal,
        grant: Option<&'a Grant>,
        context: &'a RequestContext,
    ) -> Asker<'a> {
        Asker {
            principal,
            grant,
            context,
            now: self.clock.now(),
            steps: Cell::new(limits::POLICY_STEPS_MAX),
        }
    }

    fn may(&self, asker: &Asker<'_>, asked: &Asked<'_>) -> bool {
        let bucket = match asked.resource {
            Resource::Namespace(bucket) if asked.permission.is_of_s3() => bucket,
            _ => return asker.may(asked, None),
        };
        let settings = self.namespaces.read(bucket, |known| known.bucket.clone());
        let policy = self.namespaces.policy(bucket);
        asker.may_use(asked, &settings.unwrap_or_default(), policy.as_ref())
    }

    /// Why this node does not do for somebody what it is asked, also by another node for its client; none if it does. What is not known here is
    /// believed: a key may be new. So this authenticates nobody: whoever takes the request from the client must have done that.
    pub fn objection(&self, request: &Request) -> Option<String> {
        let principal = request.principal;
        let grant = match principal {
            Principal::Store | Principal::Operator => return None,
            Principal::Stranger => self.access.strangers().map(Grant::of),
            Principal::Key(id) if self.access.is_revoked(id) => {
                return Some(format!("the key {id} was revoked: use another one"));
            }
            Principal::Key(id) => Some(self.access.grant_of(id)?),
        };
        let nothing = RequestContext::default();
        let context = request.context.as_deref().unwrap_or(&nothing);
        // All records of a batch are looked at in the time that one request may take.
        let asker = self.asker(principal, grant.as_ref(), context);
        let refused = |asked: &Asked<'_>| !self.may(&asker, asked);
        let permission = request.needs().find(refused)?.permission;
        let role = permission.role().name();
        Some(match principal {
            Principal::Key(id) => format!(
                "the key {id} does not allow {permission} here, which takes the role {role}, and a policy that says so where the key has one"
            ),
            _ => format!("this takes the role {role}, which nobody has here without a key"),
        })
    }
}
