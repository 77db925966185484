//! Policies in the language of AWS: what a key may do of what its role allows, and who may do what with a bucket.
//!
//! What is denied anywhere is denied. `document` refuses what is not known, so that nothing is looked at here that somebody has meant in another way;
//! a condition that cannot be decided denies and does not allow.

mod acl;
mod condition;
mod document;
#[cfg(test)]
mod document_test;
mod pattern;
mod permission;
#[cfg(test)]
mod policy_test;

use std::borrow::Cow;
use std::cell::Cell;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::access::{AccessKeyId, Grant, Principal, Resource, Role};
use crate::model::bucket::{Bucket, RESTRICT_PUBLIC_BUCKETS};
use crate::model::hlc::WallTime;
use crate::model::ids::{Namespace, Tenant};

use condition::Condition;
use pattern::Pattern;
use permission::PermissionSet;

pub use acl::{Acl, AclRight, Grantee};
pub use condition::{ConditionKey, RequestContext};
pub use document::PolicyError;
pub use permission::Permission;

/// A policy. Copies share what it says.
#[derive(Debug, Clone)]
pub struct Policy {
    text: Arc<str>,
    statements: Arc<[Statement]>,
}

#[derive(Debug)]
struct Statement {
    effect: Decision,
    /// None in the policy of a key, which is about whoever has the key.
    principals: Option<Principals>,
    permissions: PermissionSet,
    resources: Vec<Pattern>,
    /// It is about all but these.
    excludes_resources: bool,
    conditions: Vec<Condition>,
}

#[derive(Debug)]
struct Principals {
    named: Vec<Named>,
    /// All but these are meant.
    is_excluded: bool,
}

/// All who are as it says: with nothing said everybody, strangers among them.
#[derive(Debug)]
struct Named {
    tenant: Option<Tenant>,
    key: Option<AccessKeyId>,
}

/// What a policy says of a request. Of several the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
enum Decision {
    #[serde(skip_deserializing)]
    Silent,
    Allow,
    Deny,
}

/// What somebody wants to do, and with what.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Asked<'a> {
    pub permission: Permission,
    pub resource: Resource<'a>,
    /// The record or object. Of a listing of records what their keys begin with.
    pub key: Option<&'a str>,
}

impl<'a> Asked<'a> {
    /// Something that is done with a namespace or bucket, or with what is in it.
    #[must_use]
    pub fn of(permission: Permission, namespace: &'a Namespace, key: Option<&'a str>) -> Self {
        Self {
            permission,
            resource: Resource::Namespace(namespace),
            key,
        }
    }

    /// The name that it has in a policy whose writer is of this tenant, who does not name his own.
    fn name_for(&self, writer: Option<&str>) -> String {
        let service = if self.permission.is_of_s3() {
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
        // `_`: of the cluster itself, where that is not the writer's.
        let owner = if owner == writer { "" } else { owner.unwrap_or("_") };
        let key = self.key.map(|key| format!("/{key}")).unwrap_or_default();
        format!("{service}::{owner}:{name}{key}")
    }
}

/// Whoever wants to do it.
#[derive(Debug)]
pub struct Asker<'a> {
    pub principal: Principal,
    /// What they may do, whatever buckets say; none is nothing.
    pub grant: Option<&'a Grant>,
    pub context: &'a RequestContext,
    pub now: WallTime,
    /// How much may still be compared for them: [`POLICY_STEPS_MAX`](crate::model::limits::POLICY_STEPS_MAX) at first.
    pub steps: Cell<u32>,
}

impl Asker<'_> {
    /// Whether they may do it: by role and policies of their key, or by the policy of the bucket that it is about.
    #[must_use]
    pub fn may(&self, asked: &Asked<'_>, of_bucket: Option<&Policy>) -> bool {
        self.may_use(asked, &Bucket::default(), of_bucket)
    }

    /// The same where the bucket also has access control lists, which may let them in, and a public access block.
    #[must_use]
    pub fn may_use(&self, asked: &Asked<'_>, bucket: &Bucket, policy: Option<&Policy>) -> bool {
        let by_key = self.by_key(asked);
        let by_bucket = policy.map_or(Decision::Silent, |policy| self.by_bucket(asked, policy));
        if by_key.max(by_bucket) == Decision::Deny {
            return false;
        }
        // How a bucket is configured is for admins, whatever its policy says.
        let is_let_in = by_bucket == Decision::Allow && asked.permission.role() < Role::Admin;
        let is_kept_out = || {
            let is_public = policy.is_some_and(Policy::is_public);
            is_public && bucket.has_block(RESTRICT_PUBLIC_BUCKETS) && self.is_outsider(asked)
        };
        by_key == Decision::Allow || (is_let_in && !is_kept_out()) || self.is_listed(asked.permission, bucket)
    }

    /// Whether the policy of a temporary key lets them do it. No bucket makes up for what that leaves out, as it does for the policy of a key.
    #[must_use]
    pub fn is_within(&self, asked: &Asked<'_>, policy: &Policy) -> bool {
        let tenant = self.grant.and_then(|grant| grant.tenant);
        let question = self.question(asked, tenant.as_ref().map(Tenant::as_str));
        policy.evaluate(&question) == Decision::Allow
    }

    /// Whether they have no key of the tenant whose bucket it is.
    fn is_outsider(&self, asked: &Asked<'_>) -> bool {
        let (Resource::Namespace(bucket), Principal::Key(_)) = (asked.resource, self.principal) else {
            return true;
        };
        let tenant = self.grant.and_then(|grant| grant.tenant);
        tenant.is_some_and(|tenant| bucket.name_in(tenant).is_none())
    }

    /// All must allow it, the role and each policy.
    fn by_key(&self, asked: &Asked<'_>) -> Decision {
        let Some(grant) = self.grant else {
            return Decision::Silent;
        };
        let by_role = match grant.allows(asked.permission.role(), asked.resource) {
            true => Decision::Allow,
            false => Decision::Silent,
        };
        let policies: &[Policy] = match asked.resource {
            // Lists show only what whoever asks may look at.
            Resource::Tenant => &[],
            Resource::Cluster | Resource::Namespace(_) => &grant.policies,
        };
        let writer = grant.tenant.as_ref().map(Tenant::as_str);
        policies.iter().fold(by_role, |decided, policy| {
            match policy.evaluate(&self.question(asked, writer)) {
                Decision::Deny => Decision::Deny,
                decision if decided < Decision::Deny => decided.min(decision),
                _ => decided,
            }
        })
    }

    fn by_bucket(&self, asked: &Asked<'_>, policy: &Policy) -> Decision {
        let is_about_policy = matches!(
            asked.permission,
            Permission::GetBucketPolicy | Permission::PutBucketPolicy | Permission::DeleteBucketPolicy
        );
        let Resource::Namespace(bucket) = asked.resource else {
            return Decision::Silent;
        };
        // Else it could lock out all who can change it.
        if is_about_policy {
            return Decision::Silent;
        }
        let owner = bucket.as_str().split_once('/').map(|(owner, _)| owner);
        policy.evaluate(&self.question(asked, owner))
    }

    fn question(&self, asked: &Asked<'_>, writer: Option<&str>) -> Question<'_> {
        Question {
            principal: self.principal,
            username: match self.principal {
                Principal::Key(id) => Some(id.to_string()),
                Principal::Store | Principal::Stranger | Principal::Operator => None,
            },
            tenant: self.grant.and_then(|grant| grant.tenant),
            permission: asked.permission,
            resource: asked.name_for(writer),
            context: self.context,
            seconds: (self.now.as_millis() / 1000).to_string(),
            steps: &self.steps,
        }
    }
}

/// A request as a policy sees it.
struct Question<'a> {
    principal: Principal,
    /// The id of their key, which is given once. What people call a key is not.
    username: Option<String>,
    /// That of their key, if it has one.
    tenant: Option<Tenant>,
    permission: Permission,
    resource: String,
    context: &'a RequestContext,
    /// Since 1970.
    seconds: String,
    /// See [`Asker::steps`].
    steps: &'a Cell<u32>,
}

impl Question<'_> {
    fn values(&self, key: &ConditionKey) -> Vec<&str> {
        match key {
            ConditionKey::CurrentTime | ConditionKey::EpochTime => vec![self.seconds.as_str()],
            ConditionKey::Username => self.username.iter().map(String::as_str).collect(),
            _ => {
                let values = self.context.values.iter().filter(|(known, _)| known == key);
                values.map(|(_, value)| value.as_str()).collect()
            }
        }
    }
}

impl Policy {
    /// Reads the policy of a key.
    ///
    /// # Errors
    /// [`PolicyError`], also for what is not known.
    pub fn of_key(text: &str) -> Result<Self, PolicyError> {
        document::parse(text, None)
    }

    /// Reads the policy of a bucket, which says whom it means, and is about this bucket alone.
    ///
    /// # Errors
    /// As [`Self::of_key`].
    pub fn of_bucket(text: &str, bucket: &Namespace) -> Result<Self, PolicyError> {
        document::parse(text, Some(bucket))
    }

    /// What stands for the policy of a bucket that cannot be read: nobody may do anything.
    #[must_use]
    pub fn closed() -> Self {
        let everything = Statement {
            effect: Decision::Deny,
            principals: None,
            permissions: PermissionSet::ALL,
            resources: Vec::new(),
            excludes_resources: true,
            conditions: Vec::new(),
        };
        Self {
            text: "".into(),
            statements: Arc::new([everything]),
        }
    }

    /// As somebody has written it.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether it looks at tags that objects have: only then they need to be read before it is asked.
    #[must_use]
    pub fn looks_at_tags(&self) -> bool {
        let mut conditions = self.statements.iter().flat_map(|statement| &statement.conditions);
        conditions.any(Condition::looks_at_tags)
    }

    /// Returns whether a condition checks the tags or the ACL that a write gives an object.
    #[must_use]
    pub fn checks_new_object(&self) -> bool {
        let mut conditions = self.statements.iter().flat_map(|statement| &statement.conditions);
        conditions.any(Condition::checks_new_object)
    }

    /// Whether it lets everybody do something.
    #[must_use]
    pub fn is_public(&self) -> bool {
        let is_everybody = |named: &Named| named.tenant.is_none() && named.key.is_none();
        self.statements.iter().any(|statement| {
            let principals = statement.principals.as_ref();
            statement.effect == Decision::Allow
                && principals.is_some_and(|principals| principals.named.iter().any(is_everybody))
                && !statement.conditions.iter().any(Condition::tells_who)
        })
    }

    fn evaluate(&self, question: &Question<'_>) -> Decision {
        // Accounts for work that grows with the policy but compares no characters, such as
        // matching principals, networks and numbers.
        let overhead = u32::try_from(self.text.len() / 32).unwrap_or(u32::MAX);
        question.steps.set(question.steps.get().saturating_sub(overhead));
        let statements = self.statements.iter().take_while(|_| question.steps.get() > 0);
        let applying = statements.filter(|statement| statement.applies(question));
        let effects = applying.map(|statement| statement.effect);
        let decision = effects.max().unwrap_or(Decision::Silent);
        match question.steps.get() {
            // What was not compared to its end may deny anything.
            0 => Decision::Deny,
            _ => decision,
        }
    }
}

impl Statement {
    fn applies(&self, question: &Question<'_>) -> bool {
        let (resource, username) = (question.resource.chars(), question.username.as_deref());
        let mut resources = self.resources.iter();
        self.permissions.contains(question.permission)
            && self.means(question)
            && resources.any(|pattern| pattern.matches(resource.clone(), username, question.steps))
                != self.excludes_resources
            && self.conditions.iter().all(|condition| {
                let holds = condition.holds(question);
                holds.unwrap_or(self.effect == Decision::Deny)
            })
    }

    /// Whether it is about whoever asks.
    fn means(&self, question: &Question<'_>) -> bool {
        let Some(principals) = &self.principals else {
            return true;
        };
        let is_meant = |named: &Named| {
            named.tenant.is_none_or(|tenant| question.tenant == Some(tenant))
                && named
                    .key
                    .is_none_or(|id| question.principal == Principal::Key(id))
        };
        principals.named.iter().any(is_meant) != principals.is_excluded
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

/// Only those of keys are stored so.
impl<'de> Deserialize<'de> for Policy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Cow::<'de, str>::deserialize(deserializer)?;
        Self::of_key(&text).map_err(serde::de::Error::custom)
    }
}
