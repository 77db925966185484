//! The tenant data that an endpoint can reveal, and the authorization that follows from it
//! (decision record 0119).
//!
//! [`authorize`] runs before every handler of the native API. A handler that finds keys by itself
//! also passes each result through a [`Viewer`].

use atoll_cluster::metadata::{Authorizer, PolicyBudget};
use atoll_core::model::ids::Namespace;
use atoll_core::model::limits;
use atoll_core::model::objects::bucket::Versioning;
use atoll_core::model::objects::object::NULL_VERSION;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::security::policy::{AccessRequest, ConditionKey, Permission, RequestContext};
use atoll_core::model::security::{Grant, Principal};

use crate::http_request::HttpRequest;
use crate::problem::{Code, Problem};

/// Default page size of [`Reveals::Objects`] endpoints, which policies test as `s3:max-keys`. Each
/// result costs several row reads, so pages are smaller than in a listing.
pub(crate) const OBJECT_PAGE_DEFAULT: usize = 100;

/// The tenant data that an endpoint can return, or cause to be sent elsewhere. Every variant after
/// `Settings` can also include settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reveals {
    /// No tenant data, apart from the caller's own identity.
    Nothing,
    /// Names, settings and usage of tenants, namespaces, access keys and similar resources.
    Settings,
    /// The content of the records or objects whose keys are in the request.
    Addressed,
    /// Keys that are not in the request.
    Names,
    /// Keys and metadata of current objects that are not in the request.
    Objects,
    /// Keys and content of records and object versions that are not in the request.
    Values,
}

impl Reveals {
    /// Returns whether the endpoint reveals keys that are not in the request.
    pub(crate) fn lists_keys(self) -> bool {
        matches!(self, Self::Names | Self::Objects | Self::Values)
    }
}

/// Checks the policies that apply to the data that a request for a namespace can reveal.
///
/// # Errors
/// 403 if a key policy or bucket policy withholds the data.
pub(super) fn authorize(authorizer: &Authorizer, http: &HttpRequest<'_>) -> Result<(), Problem> {
    // Without a context, no policy applies.
    let Some(namespace) = http.namespace.filter(|_| http.context.is_some()) else {
        return Ok(());
    };
    let mut viewer = Viewer::new(authorizer, http);
    if viewer.reveals.lists_keys() {
        viewer.prefix = http.query.key_text("prefix")?.unwrap_or_default();
    }
    match viewer.reveals {
        // Keys can be in the body, so `HttpRequest::request` authorizes them after parsing.
        Reveals::Nothing | Reveals::Addressed => Ok(()),
        // A write omits the settings from its response if the caller may not read them.
        Reveals::Settings if http.verb.writes() => Ok(()),
        Reveals::Settings => viewer.require(Permission::GetNamespace, namespace, None),
        Reveals::Names | Reveals::Values => viewer.require_listing(namespace, None),
        Reveals::Objects => {
            let limit = http
                .query
                .limit(OBJECT_PAGE_DEFAULT, limits::OBJECT_LISTING_MAX)?;
            viewer.require_object_listing(namespace, vec![(ConditionKey::MaxKeys, limit.to_string())])
        }
    }
}

/// Condition values in addition to those of the request.
type Conditions = Vec<(ConditionKey, String)>;

/// Decides which results a caller may receive: those that it could obtain with ordinary listings
/// and reads.
pub(crate) struct Viewer<'a> {
    pub(crate) authorizer: &'a Authorizer,
    pub(crate) reveals: Reveals,
    pub(crate) principal: Principal,
    pub(crate) grant: &'a Grant,
    pub(crate) context: Option<&'a RequestContext>,
    /// The prefix to which the request restricts its results.
    pub(crate) prefix: &'a str,
    /// Whether the endpoint spans namespaces, like the audit log.
    pub(crate) is_administrative: bool,
}

impl<'a> Viewer<'a> {
    pub(crate) fn new(authorizer: &'a Authorizer, http: &HttpRequest<'a>) -> Self {
        Self {
            authorizer,
            reveals: http.endpoint.reveals,
            principal: http.caller.principal,
            grant: &http.caller.grant,
            context: http.context,
            prefix: "",
            is_administrative: !http.endpoint.is_in_namespace(),
        }
    }

    /// Fails with 403 unless the caller has `permission`.
    pub(crate) fn require(
        &self,
        permission: Permission,
        namespace: &Namespace,
        key: Option<&str>,
    ) -> Result<(), Problem> {
        let access = AccessRequest::for_namespace(permission, namespace, key);
        if self.allows(&access, Vec::new())? {
            return Ok(());
        }
        let detail = format!(
            "the access key does not allow {permission} on this resource: request another key from an admin"
        );
        Err(Problem::new(Code::Forbidden, detail))
    }

    /// Fails with 403 unless the caller may list the prefix. Without a `record_type`, objects are
    /// left to [`Self::may_see`], so that a caller without access to objects still receives records.
    pub(crate) fn require_listing(
        &self,
        namespace: &Namespace,
        record_type: Option<RecordType>,
    ) -> Result<(), Problem> {
        if record_type == Some(RecordType::Object) {
            self.require_object_listing(namespace, Vec::new())?;
        }
        self.require(Permission::ListRecords, namespace, Some(self.prefix))
    }

    fn require_object_listing(&self, bucket: &Namespace, conditions: Conditions) -> Result<(), Problem> {
        if self.allows_listing(Permission::ListBucket, bucket, conditions)? {
            return Ok(());
        }
        let detail =
            "the policies do not allow s3:ListBucket for this prefix: pass a prefix that you may list";
        Err(Problem::new(Code::Forbidden, detail))
    }

    /// Returns whether the caller may receive the keys of a bucket's objects.
    pub(crate) fn may_list(&self, bucket: &Namespace) -> Result<bool, Problem> {
        Ok(self.reveals.lists_keys()
            && (self.is_unrestricted(bucket)
                || self.allows_listing(Permission::ListBucket, bucket, Vec::new())?))
    }

    /// Returns whether the caller may receive the key and content of a record. `version` and `tags`
    /// apply only to objects.
    pub(crate) fn may_see(
        &self,
        record: &RecordId,
        version: Option<&str>,
        tags: &[(String, String)],
    ) -> Result<bool, Problem> {
        let namespace = &record.namespace;
        if self.reveals != Reveals::Values {
            return Ok(false);
        }
        if self.is_unrestricted(namespace) {
            return Ok(true);
        }
        let access =
            |permission| AccessRequest::for_namespace(permission, namespace, Some(record.key.as_str()));
        if !matches!(record.record_type, RecordType::Object | RecordType::Upload) {
            return self.allows(&access(Permission::GetRecord), Vec::new());
        }
        let mut conditions: Conditions = tags
            .iter()
            .map(|(name, value)| (ConditionKey::ExistingObjectTag(name.clone()), value.clone()))
            .collect();
        if !self.may_list(namespace)? || !self.allows(&access(Permission::GetObject), conditions.clone())? {
            return Ok(false);
        }
        // Once a bucket has versions, even the null version can be noncurrent.
        let has_versions = self.authorizer.namespaces.read(namespace, |config| {
            config
                .bucket
                .as_ref()
                .is_some_and(|bucket| bucket.versioning != Versioning::Off)
        });
        if version == Some(NULL_VERSION) && !has_versions {
            return Ok(true);
        }
        conditions.extend(version.map(|id| (ConditionKey::VersionId, id.to_owned())));
        Ok(
            self.allows_listing(Permission::ListBucketVersions, namespace, Vec::new())?
                && self.allows(&access(Permission::GetObjectVersion), conditions)?,
        )
    }

    /// Returns whether the caller is exempt from a bucket's policy. A tenant must not be able to
    /// hide entries from the cluster's administrators.
    pub(crate) fn is_exempt(&self, bucket: &Namespace) -> bool {
        self.is_administrative
            && (self.principal == Principal::Operator || self.grant.tenant != bucket.tenant())
    }

    /// Returns whether the grant covers the namespace and no policy applies.
    fn is_unrestricted(&self, namespace: &Namespace) -> bool {
        self.grant.name_of(namespace).is_some()
            && self.grant.policies.is_empty()
            && (self.is_exempt(namespace) || self.authorizer.namespaces.policy(namespace).is_none())
    }

    fn allows_listing(
        &self,
        permission: Permission,
        bucket: &Namespace,
        mut conditions: Conditions,
    ) -> Result<bool, Problem> {
        conditions.push((ConditionKey::Prefix, self.prefix.to_owned()));
        self.allows(
            &AccessRequest::for_namespace(permission, bucket, None),
            conditions,
        )
    }

    fn allows(&self, access: &AccessRequest<'_>, conditions: Conditions) -> Result<bool, Problem> {
        let mut context = self.context.cloned().unwrap_or_default();
        context.values.extend(conditions);
        let identity = (self.principal, Some(self.grant));
        let allowed = self
            .authorizer
            .evaluate(&PolicyBudget::default(), identity, &context, |requester| {
                self.authorizer.is_allowed(requester, access)
            });
        Ok(allowed?)
    }
}
