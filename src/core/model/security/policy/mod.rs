//! Policies in the AWS IAM policy language. Access key policies narrow what a key's role allows,
//! and bucket policies control access to a bucket.
//!
//! An explicit deny in any policy wins. The `document` parser rejects unknown elements, so
//! evaluation cannot misinterpret a policy. A condition that cannot be evaluated fails closed: it
//! matches in `Deny` statements and not in `Allow` statements.

mod acl;
mod condition;
mod document;
#[cfg(test)]
mod document_test;
mod pattern;
mod permission;
#[cfg(test)]
mod policy_test;
mod service;

use std::borrow::Cow;
use std::cell::Cell;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::ids::{Namespace, Tenant};
use crate::model::objects::bucket::{Bucket, RESTRICT_PUBLIC_BUCKETS};
use crate::model::security::access::{AccessKeyId, Grant, Principal, Resource, Role};
use crate::model::time::WallTime;
use condition::PolicyCondition;
use pattern::Patterns;
use permission::PermissionSet;

pub use acl::{Acl, AclRight, Grantee};
pub use condition::{ConditionKey, RequestContext};
pub use document::PolicyError;
pub use permission::Permission;
pub use service::LOG_SERVICE;

/// Evaluating a policy costs one step for this many bytes of its text.
const TEXT_BYTES_PER_STEP: usize = 32;

/// A parsed policy. Clones share the underlying data.
#[derive(Debug, Clone)]
pub struct Policy {
    text: Arc<str>,
    statements: Arc<[Statement]>,
}

#[derive(Debug)]
struct Statement {
    effect: Decision,
    /// `None` in an access key policy, which applies to the key's holder.
    principals: Option<Principals>,
    permissions: PermissionSet,
    resources: Patterns,
    /// Whether the statement applies to all resources except those listed (`NotResource`).
    excludes_resources: bool,
    conditions: Box<[PolicyCondition]>,
}

#[derive(Debug)]
struct Principals {
    named: Box<[PrincipalPattern]>,
    /// Whether [`LOG_SERVICE`] is listed.
    has_log_service: bool,
    /// Whether the statement applies to all principals except those listed (`NotPrincipal`).
    is_excluded: bool,
}

/// Matches principals by tenant and access key. With neither set, it matches all clients, including
/// anonymous clients.
#[derive(Debug)]
struct PrincipalPattern {
    tenant: Option<Tenant>,
    key: Option<AccessKeyId>,
    /// Whether the policy names the key by a chosen ID.
    is_chosen: bool,
}

/// The result of evaluating a policy. When results are combined, `Deny` overrides `Allow`, which
/// overrides `NotApplicable`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
enum Decision {
    #[serde(skip_deserializing)]
    NotApplicable,
    Allow,
    Deny,
}

/// An action and the resource on which it is to be authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessRequest<'a> {
    pub permission: Permission,
    pub resource: Resource<'a>,
    /// Key of the record or object, or the key prefix for a record listing.
    pub key: Option<&'a str>,
}

impl<'a> AccessRequest<'a> {
    /// Creates a request for an action on a namespace or bucket, or on a key within it.
    #[must_use]
    pub fn for_namespace(permission: Permission, namespace: &'a Namespace, key: Option<&'a str>) -> Self {
        Self {
            permission,
            resource: Resource::Namespace(namespace),
            key,
        }
    }

    /// Returns the resource's ARN as it would appear in a policy owned by `policy_tenant`. The
    /// ARN's tenant field is empty if the resource belongs to that tenant.
    fn arn_for(&self, policy_tenant: Option<&str>) -> String {
        let service = if self.permission.is_s3() {
            "arn:aws:s3"
        } else {
            "arn:atoll"
        };
        let namespace = match self.resource {
            Resource::Namespace(namespace) => namespace.as_str(),
            Resource::Cluster | Resource::Tenant => "",
        };
        let (owner, name) = match namespace.split_once('/') {
            Some((owner, name)) => (Some(owner), name),
            None => (None, namespace),
        };
        // `_` denotes a cluster-level resource in a tenant's policy.
        let owner = if owner == policy_tenant {
            ""
        } else {
            owner.unwrap_or("_")
        };
        let key = self.key.map(|key| format!("/{key}")).unwrap_or_default();
        format!("{service}::{owner}:{name}{key}")
    }
}

/// The principal and context for which requests are authorized.
#[derive(Debug)]
pub struct Requester<'a> {
    pub principal: Principal,
    /// The requester's permissions, independent of bucket policies and ACLs. `None` grants nothing.
    pub grant: Option<&'a Grant>,
    pub context: &'a RequestContext,
    pub now: WallTime,
    /// Number of policy evaluation steps left for this request, initially
    /// [`POLICY_STEPS_MAX`](crate::model::limits::POLICY_STEPS_MAX).
    pub steps: Cell<u32>,
}

impl Requester<'_> {
    /// Returns whether the request is allowed by the access key's role and policies, or by the
    /// bucket policy.
    #[must_use]
    pub fn is_allowed(&self, request: &AccessRequest<'_>, bucket_policy: Option<&Policy>) -> bool {
        self.is_allowed_on_bucket(request, &Bucket::default(), bucket_policy)
    }

    /// Returns whether the request is allowed, considering the access key and the bucket's policy,
    /// ACLs and Block Public Access settings.
    #[must_use]
    pub fn is_allowed_on_bucket(
        &self,
        request: &AccessRequest<'_>,
        bucket: &Bucket,
        policy: Option<&Policy>,
    ) -> bool {
        let by_key = self.key_decision(request);
        let by_bucket = policy.map_or(Decision::NotApplicable, |policy| {
            self.bucket_decision(request, policy)
        });
        if by_key.max(by_bucket) == Decision::Deny {
            return false;
        }
        // A bucket policy cannot grant admin actions such as configuring the bucket.
        let is_granted = by_bucket == Decision::Allow && request.permission.role() < Role::Admin;
        let is_restricted = || {
            let is_public = policy.is_some_and(Policy::is_public);
            is_public
                && bucket.has_public_access_block(RESTRICT_PUBLIC_BUCKETS)
                && self.is_outside_tenant(request)
        };
        by_key == Decision::Allow
            || (is_granted && !is_restricted())
            || self.is_allowed_by_acl(request.permission, bucket)
    }

    /// Returns whether the request would also be allowed if the bucket policy did not name the
    /// requester's tenant.
    #[must_use]
    pub fn is_allowed_unnamed(&self, request: &AccessRequest<'_>, bucket: &Bucket, policy: &Policy) -> bool {
        if !self.is_outside_tenant(request) {
            return true;
        }
        let unnamed = Requester {
            principal: self.principal,
            grant: None,
            context: self.context,
            now: self.now,
            steps: self.steps.clone(),
        };
        let is_allowed = unnamed.is_allowed_on_bucket(request, bucket, Some(policy));
        self.steps.set(unnamed.steps.get());
        is_allowed
    }

    /// Returns whether the session policy of temporary credentials allows the request. Unlike an
    /// access key policy, a session policy is a strict upper bound: a bucket policy or ACL cannot
    /// grant actions beyond it.
    #[must_use]
    pub fn is_allowed_by_session_policy(&self, request: &AccessRequest<'_>, policy: &Policy) -> bool {
        let tenant = self.grant.and_then(|grant| grant.tenant);
        let input = self.policy_input(request, tenant.as_ref().map(Tenant::as_str));
        policy.evaluate(&input) == Decision::Allow
    }

    /// Returns whether the requester is anonymous, or belongs to a tenant that does not own
    /// the bucket.
    fn is_outside_tenant(&self, request: &AccessRequest<'_>) -> bool {
        let (Resource::Namespace(bucket), Principal::Key(_) | Principal::User(_)) =
            (request.resource, self.principal)
        else {
            return true;
        };
        let tenant = self.grant.and_then(|grant| grant.tenant);
        tenant.is_some_and(|tenant| bucket.name_in(tenant).is_none())
    }

    /// Evaluates the access key's permissions. The role and every policy must allow the request.
    fn key_decision(&self, request: &AccessRequest<'_>) -> Decision {
        let Some(grant) = self.grant else {
            return Decision::NotApplicable;
        };
        let by_role = if grant.allows(request.permission.role(), request.resource) {
            Decision::Allow
        } else {
            Decision::NotApplicable
        };
        let policies: &[Policy] = match request.resource {
            // Tenant-wide listings are filtered to the entries that the requester may access.
            Resource::Tenant => &[],
            Resource::Cluster | Resource::Namespace(_) => &grant.policies,
        };
        let policy_tenant = grant.tenant.as_ref().map(Tenant::as_str);
        policies.iter().fold(by_role, |combined, policy| {
            match policy.evaluate(&self.policy_input(request, policy_tenant)) {
                Decision::Deny => Decision::Deny,
                decision if combined < Decision::Deny => combined.min(decision),
                _ => combined,
            }
        })
    }

    fn bucket_decision(&self, request: &AccessRequest<'_>, policy: &Policy) -> Decision {
        let is_policy_action = matches!(
            request.permission,
            Permission::GetBucketPolicy | Permission::PutBucketPolicy | Permission::DeleteBucketPolicy
        );
        let Resource::Namespace(bucket) = request.resource else {
            return Decision::NotApplicable;
        };
        // Otherwise a bucket policy could lock out everyone who can change it.
        if is_policy_action {
            return Decision::NotApplicable;
        }
        let owner = bucket.as_str().split_once('/').map(|(owner, _)| owner);
        policy.evaluate(&self.policy_input(request, owner))
    }

    fn policy_input(&self, request: &AccessRequest<'_>, policy_tenant: Option<&str>) -> PolicyInput<'_> {
        PolicyInput {
            principal: self.principal,
            is_log_service: false,
            username: self.grant.map_or_else(
                || self.principal.username(),
                |grant| grant.username(self.principal),
            ),
            tenant: self.grant.and_then(|grant| grant.tenant),
            permission: request.permission,
            resource: request.arn_for(policy_tenant),
            context: self.context,
            epoch_seconds: (self.now.as_millis() / 1000).to_string(),
            steps: &self.steps,
        }
    }
}

/// The inputs for evaluating one policy against one request.
struct PolicyInput<'a> {
    principal: Principal,
    /// Whether the requester is [`LOG_SERVICE`].
    is_log_service: bool,
    /// The value of `aws:username`: the requester's access key ID. The key's display name is not
    /// used, because it is not unique.
    username: Option<String>,
    /// The tenant of the requester's access key, if any.
    tenant: Option<Tenant>,
    permission: Permission,
    resource: String,
    context: &'a RequestContext,
    /// Current time in seconds since the Unix epoch.
    epoch_seconds: String,
    /// Number of policy evaluation steps left for this request, shared with [`Requester::steps`].
    steps: &'a Cell<u32>,
}

impl PolicyInput<'_> {
    fn values(&self, key: &ConditionKey) -> Vec<&str> {
        match key {
            ConditionKey::CurrentTime | ConditionKey::EpochTime => vec![self.epoch_seconds.as_str()],
            ConditionKey::Username => self.username.iter().map(String::as_str).collect(),
            _ => {
                let values = self
                    .context
                    .values
                    .iter()
                    .filter(|(candidate, _)| candidate == key);
                values.map(|(_, value)| value.as_str()).collect()
            }
        }
    }
}

impl Policy {
    /// Parses an access key policy.
    ///
    /// # Errors
    /// Returns [`PolicyError`] if the document is invalid or contains unknown elements.
    pub fn for_key(text: &str) -> Result<Self, PolicyError> {
        document::parse(text, None)
    }

    /// Parses a bucket policy, which must specify principals and may only refer to `bucket`.
    ///
    /// # Errors
    /// Returns `PolicyError` if the document is invalid or contains unknown elements.
    pub fn for_bucket(text: &str, bucket: &Namespace) -> Result<Self, PolicyError> {
        document::parse(text, Some(bucket))
    }

    /// Returns a policy that denies everything. Used in place of a bucket policy that cannot be
    /// parsed.
    #[must_use]
    pub fn deny_all() -> Self {
        let everything = Statement {
            effect: Decision::Deny,
            principals: None,
            permissions: PermissionSet::ALL,
            resources: Patterns::default(),
            excludes_resources: true,
            conditions: Box::default(),
        };
        Self {
            text: "".into(),
            statements: Arc::new([everything]),
        }
    }

    /// Returns the original policy document.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns whether a condition tests the tags of an existing object. The tags only need to be
    /// read before evaluation in that case.
    #[must_use]
    pub fn checks_existing_tags(&self) -> bool {
        let mut conditions = self.statements.iter().flat_map(|statement| &statement.conditions);
        conditions.any(PolicyCondition::checks_existing_tags)
    }

    /// Returns whether any condition tests the tags or ACL that a request sets on an object.
    #[must_use]
    pub fn checks_new_object(&self) -> bool {
        let mut conditions = self.statements.iter().flat_map(|statement| &statement.conditions);
        conditions.any(PolicyCondition::checks_new_object)
    }

    /// Returns whether a condition tests how the request is signed. Nodes below feature level 3
    /// cannot parse such a policy.
    #[must_use]
    pub fn checks_signature(&self) -> bool {
        let mut conditions = self.statements.iter().flat_map(|statement| &statement.conditions);
        conditions.any(PolicyCondition::checks_signature)
    }

    /// Returns the tenants that the policy names as principals.
    pub fn tenants(&self) -> impl Iterator<Item = Tenant> + '_ {
        self.principals().filter_map(|pattern| pattern.tenant)
    }

    /// Returns the keys that the policy names by a chosen ID.
    pub fn chosen_keys(&self) -> impl Iterator<Item = AccessKeyId> + '_ {
        self.principals()
            .filter_map(|pattern| pattern.key.filter(|_| pattern.is_chosen))
    }

    fn principals(&self) -> impl Iterator<Item = &PrincipalPattern> {
        let principals = self
            .statements
            .iter()
            .filter_map(|statement| statement.principals.as_ref());
        principals.flat_map(|principals| &principals.named)
    }

    /// Returns whether the policy is public, meaning that it allows at least one action for all
    /// clients.
    #[must_use]
    pub fn is_public(&self) -> bool {
        let is_wildcard = |pattern: &PrincipalPattern| pattern.tenant.is_none() && pattern.key.is_none();
        self.statements.iter().any(|statement| {
            let principals = statement.principals.as_ref();
            statement.effect == Decision::Allow
                && principals.is_some_and(|principals| principals.named.iter().any(is_wildcard))
                && !statement
                    .conditions
                    .iter()
                    .any(PolicyCondition::restricts_clients)
        })
    }

    fn evaluate(&self, input: &PolicyInput<'_>) -> Decision {
        // Accounts for work that grows with the policy but compares no characters, such as
        // matching principals, networks and numbers.
        let overhead = u32::try_from(self.text.len() / TEXT_BYTES_PER_STEP).unwrap_or(u32::MAX);
        input.steps.set(input.steps.get().saturating_sub(overhead));
        let statements = self.statements.iter().take_while(|_| input.steps.get() > 0);
        let applying = statements.filter(|statement| statement.applies(input));
        let effects = applying.map(|statement| statement.effect);
        let decision = effects.max().unwrap_or(Decision::NotApplicable);
        match input.steps.get() {
            // The budget is exhausted, and an unevaluated statement could be a deny.
            0 => Decision::Deny,
            _ => decision,
        }
    }
}

impl Statement {
    fn applies(&self, input: &PolicyInput<'_>) -> bool {
        let resource = input.resource.chars();
        let username = input.username.as_deref();
        let mut resources = self.resources.iter();
        self.permissions.contains(input.permission)
            && self.matches_principal(input)
            && resources.any(|pattern| pattern.matches(resource.clone(), username, input.steps))
                != self.excludes_resources
            && self.conditions.iter().all(|condition| {
                let holds = condition.evaluate(input);
                holds.unwrap_or(self.effect == Decision::Deny)
            })
    }

    /// Returns whether the statement applies to the requesting principal.
    fn matches_principal(&self, input: &PolicyInput<'_>) -> bool {
        let Some(principals) = &self.principals else {
            return true;
        };
        let is_match = |pattern: &PrincipalPattern| {
            pattern.tenant.is_none_or(|tenant| input.tenant == Some(tenant))
                && pattern.key.is_none_or(|id| input.principal == Principal::Key(id))
        };
        let is_named = principals.named.iter().any(is_match);
        let is_listed = if input.is_log_service {
            // A wildcard can deny the service, but a public bucket does not accept logs.
            principals.has_log_service || (is_named && self.effect == Decision::Deny)
        } else {
            is_named
        };
        is_listed != principals.is_excluded
    }
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Policy {}

impl Serialize for Policy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

/// Deserializes an access key policy. Bucket policies are not stored in this form.
impl<'de> Deserialize<'de> for Policy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Cow::<'de, str>::deserialize(deserializer)?;
        Self::for_key(&text).map_err(serde::de::Error::custom)
    }
}
