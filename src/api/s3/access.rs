//! Authorization of S3 requests.
//!
//! Each request is authorized once, after its signature is verified and before its body is read.
//! Roles and policies apply as for every protocol (`context/policies.rs`). Session policies of
//! temporary credentials are evaluated only here, because other nodes see only the parent key.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use axum::http::{HeaderMap, Method};
use bytes::Bytes;
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3Error, S3ErrorCode, S3Result};

use crate::api::access::{self, Caller};
use crate::api::problem::Code;
use crate::api::s3::body::decode_chunks;
use crate::api::s3::call::{Asked, Call, OpenBucket, key, no_such_bucket, no_such_key, version_id};
use crate::api::s3::checksums::{Expected, Sums, check_length};
use crate::api::s3::errors::{error, of_name, of_problem, of_region};
use crate::api::s3::headers::header_text;
use crate::api::s3::permissions::{Attempt, permission, set_upload_values};
use crate::api::s3::{documents, guard, rewriting, tags};
use crate::api::server;
use crate::auth::audit::Call as AuditedCall;
use crate::context::admissions::Admission;
use crate::context::errors::RegionError;
use crate::context::key_usage::{KeyUsage, count_request};
use crate::context::views::{Answer, ObjectView};
use crate::model::access::{Grant, Principal, Role};
use crate::model::bucket::ObjectQuery;
use crate::model::ids::{Key, Namespace};
use crate::model::limits;
use crate::model::object::{ObjectVersion, UPLOAD};
use crate::model::policy::{self, ConditionKey, Permission, Policy, RequestContext};
use crate::model::request::{Action, Query, Request};
use crate::model::session::Consistency;

/// Operations that can be authorized only after more of the request is parsed. Their handlers call
/// [`Call::bucket_for`].
const ASKED_LATER: [&str; 4] = ["CopyObject", "DeleteObjects", "PostObject", "PutObjectTagging"];

impl Call {
    /// Returns the session policy of the temporary credentials that signed the request.
    pub(super) fn session_policy(&self) -> Option<&Policy> {
        self.temporary.get()?.policy.as_ref()
    }

    fn allows(
        &self,
        caller: &Caller,
        asked: &policy::Asked<'_>,
        context: &RequestContext,
    ) -> Result<bool, S3Error> {
        let (node, who) = (self.api.region.context(), (caller.principal, Some(&caller.grant)));
        let allowed = node.evaluate(&self.policy_budget, who, context, |asker| {
            let is_within = |policy| asker.is_within(asked, policy);
            node.may(asker, asked) && self.session_policy().is_none_or(is_within)
        });
        allowed.map_err(of_region)
    }

    fn denied(&self, caller: &Caller, what: &str) -> S3Error {
        self.trail.lock().has_denial = true;
        // Report a cross-site or proxy rejection if that is the cause. Anonymous clients that have
        // a role already passed those checks, and repeating them would count the request twice.
        if caller.principal == Principal::Stranger
            && caller.grant.namespaces.is_some()
            && let Err(refused) = access::stranger(&self.api, &self.head.headers)
            && refused.code() == Code::Forbidden
        {
            return of_problem(&refused);
        }
        let detail = match self.session_policy() {
            Some(_) => format!(
                "access denied: both the session policy and the parent key of the temporary \
                 credentials must allow {what}"
            ),
            None => format!("access denied: neither the access key nor the bucket policy allows {what}"),
        };
        error(S3ErrorCode::AccessDenied, detail)
    }

    /// Authorizes an action for the caller. Returns the policy context, which other nodes use to
    /// re-evaluate the policies available to them.
    ///
    /// # Errors
    /// 403 if access is denied, even if the bucket does not exist.
    pub(super) async fn allow(&self, attempt: &Attempt<'_>) -> Result<RequestContext, S3Error> {
        let Asked {
            caller, admission, ..
        } = self.asked();
        self.look_at_policies(attempt, caller, admission).await
    }

    /// Requires permission to read an object before a write may compare its entity tag, size or
    /// modification time. The entity tag is a hash of the content, so a comparison tests a guess.
    pub(super) async fn allow_comparison(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: Option<&str>,
    ) -> Result<(), S3Error> {
        let reading = Attempt {
            version,
            ..Attempt::new("GetObject", bucket, Some(key.as_str()))
        };
        Box::pin(self.allow(&reading)).await.map(drop)
    }

    async fn look_at_policies(
        &self,
        attempt: &Attempt<'_>,
        caller: &Caller,
        admission: &Admission,
    ) -> Result<RequestContext, S3Error> {
        let node = self.api.region.context();
        let mut context = attempt.context(&self.head);
        let asked = policy::Asked::of(attempt.permission(), attempt.bucket, attempt.key);
        let is_allowed = |context: &RequestContext| self.allows(caller, &asked, context);
        let of_bucket = node.namespaces.policy(attempt.bucket);
        let mut policies = of_bucket
            .iter()
            .chain(&caller.grant.policies)
            .chain(self.session_policy());
        if attempt.upload.is_some()
            && policies.clone().any(Policy::checks_new_object)
            && let Some(upload) = self.upload_now(attempt, admission).await?
        {
            set_upload_values(&mut context, &upload);
        }
        let has_acls = node.namespaces.read(attempt.bucket, |known| {
            let bucket = known.bucket.as_ref();
            bucket.is_some_and(|bucket| bucket.takes_acls())
        });
        let may_be_listed = has_acls && asked.permission.is_given_by_objects();
        if let Some(name) = attempt.key
            && (policies.any(Policy::looks_at_tags) || may_be_listed && !is_allowed(&context)?)
            && let Some(found) = self.object_now(attempt, name, admission).await?
        {
            context.values.extend(said_of(&found));
        }
        match is_allowed(&context)? {
            true => Ok(context),
            false => Err(self.refusal(attempt, caller, admission).await),
        }
    }

    /// Authorizes access to the object version that was actually read. A concurrent write may have
    /// replaced the version that the policies were first evaluated against.
    ///
    /// # Errors
    /// 403 if access is denied.
    pub(super) fn check_found(
        &self,
        context: &RequestContext,
        (bucket, key): (&Namespace, &Key),
        found: &ObjectView,
    ) -> Result<(), S3Error> {
        let permission = context.permission.unwrap_or(Permission::GetObject);
        let mut context = context.clone();
        let is_of_object =
            |key: &ConditionKey| matches!(key, ConditionKey::ExistingObjectTag(_) | ConditionKey::ObjectAcl);
        context.values.retain(|(key, _)| !is_of_object(key));
        context.values.extend(said_of(found));
        self.require(permission, (bucket, Some(key)), &context)
    }

    /// Rejects a write to a multipart upload whose tags or ACL the caller may not set. The first
    /// check can miss an upload that has not been replicated to this region yet.
    ///
    /// # Errors
    /// 403.
    pub(super) fn check_upload(
        &self,
        bucket: &OpenBucket,
        key: &Key,
        upload: &ObjectVersion,
    ) -> Result<(), S3Error> {
        let mut context = bucket.context.clone();
        set_upload_values(&mut context, upload);
        self.require(Permission::PutObject, (&bucket.name, Some(key)), &context)
    }

    /// Checks a permission against condition values that have already been collected.
    ///
    /// # Errors
    /// 403.
    pub(super) fn require(
        &self,
        permission: Permission,
        (bucket, key): (&Namespace, Option<&Key>),
        context: &RequestContext,
    ) -> Result<(), S3Error> {
        let caller = &self.asked().caller;
        let asked = policy::Asked::of(permission, bucket, key.map(Key::as_str));
        match self.allows(caller, &asked, context)? {
            true => Ok(()),
            false => Err(self.denied(caller, &permission.to_string())),
        }
    }

    /// Builds the error for a denied request. As in S3, a missing resource is reported as such only
    /// if the caller may learn that: for a bucket if names are cluster-wide, and for an object if
    /// the caller can list it.
    async fn refusal(&self, attempt: &Attempt<'_>, caller: &Caller, admission: &Admission) -> S3Error {
        let node = self.api.region.context();
        let is_there = node
            .namespaces
            .read(attempt.bucket, |known| known.bucket.is_some());
        if self.api.settings.s3_global_names && !is_there && attempt.operation != "CreateBucket" {
            return no_such_bucket();
        }
        if let Some(name) = attempt.key
            && matches!(attempt.operation, "GetObject" | "HeadObject")
        {
            let mut context = access::policy_context(&self.head.headers, &self.head.extensions);
            context.values.push((ConditionKey::Prefix, name.to_owned()));
            let listing = policy::Asked::of(Permission::ListBucket, attempt.bucket, None);
            if self.allows(caller, &listing, &context).unwrap_or(false)
                && let Ok(None) = self.object_now(attempt, name, admission).await
            {
                return no_such_key();
            }
        }
        self.denied(caller, &attempt.permission().to_string())
    }

    /// Reads an object for policy evaluation. Returns `None` if the object is missing or deleted,
    /// or if the key or version ID is invalid. Validation errors are reported only after
    /// authorization.
    async fn object_now(
        &self,
        attempt: &Attempt<'_>,
        name: &str,
        admission: &Admission,
    ) -> Result<Option<ObjectView>, S3Error> {
        let (Ok(key), Ok(id)) = (key(name), version_id(attempt.version)) else {
            return Ok(None);
        };
        let query = ObjectQuery::Version {
            bucket: attempt.bucket.clone(),
            key,
            id,
        };
        match self.read_for_policy(query, admission).await? {
            Answer::Object(found) => Ok(found.filter(|found| !found.version.is_delete_marker)),
            _ => Err(of_region(RegionError::unexpected())),
        }
    }

    /// Returns the attributes that the upload of an attempt was created with. They come from the
    /// finished object if the client retries a completion.
    async fn upload_now(
        &self,
        attempt: &Attempt<'_>,
        admission: &Admission,
    ) -> Result<Option<Arc<ObjectVersion>>, S3Error> {
        let (Some(id), Some(Ok(key))) = (attempt.upload, attempt.key.map(key)) else {
            return Ok(None);
        };
        let query = ObjectQuery::Upload {
            bucket: attempt.bucket.clone(),
            key: key.clone(),
            id: id.to_owned(),
            after: 0,
            limit: 1,
            whole: 0,
        };
        if query.is_bounded()
            && let Answer::Upload(view) = self.read_for_policy(query, admission).await?
            && let Some((_, upload)) = view.begun
        {
            return Ok(Some(upload));
        }
        let current = self.object_now(attempt, key.as_str(), admission).await?;
        let origin = (UPLOAD.to_owned(), id.to_owned());
        Ok(current
            .map(|current| current.version)
            .filter(|version| version.headers.contains(&origin)))
    }

    /// Reads from this region with system privileges, before the caller is authorized.
    async fn read_for_policy(&self, query: ObjectQuery, admission: &Admission) -> Result<Answer, S3Error> {
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            timeout: self.api.settings.write_timeout,
            ..Request::new(query.bucket().clone(), Action::Read(Query::Objects(query)))
        };
        let answer = Box::pin(self.api.objects.execute(request, admission)).await;
        answer.map_err(of_region)
    }

    /// Identifies the caller and its permissions. Sets `asker` even if the request is rejected.
    pub(super) fn caller(&self, asker: &mut Principal) -> Result<Caller, S3Error> {
        let caller = self.identify(asker)?;
        self.claim_connection(caller.principal, caller.usage.as_ref())?;
        Ok(caller)
    }

    /// Counts the connection for the client. Fails with 503 if it is above the connection limit.
    pub(super) fn claim_connection(
        &self,
        principal: Principal,
        usage: Option<&Arc<KeyUsage>>,
    ) -> Result<(), S3Error> {
        let owner = access::connection_owner(principal, usage);
        server::claim_connection(&self.head.extensions, owner).map_err(|full| of_problem(&full))
    }

    fn identify(&self, asker: &mut Principal) -> Result<Caller, S3Error> {
        let shown = self.signer.lock().holder.take();
        let Some((id, holder)) = shown else {
            return self.stranger();
        };
        *asker = Principal::Key(id);
        let counted = count_request(self.api.region.context(), holder.limit, &holder.usage);
        counted.map_err(|refused| of_problem(&access::too_many(refused)))?;
        Ok(Caller {
            principal: *asker,
            grant: holder.grant,
            usage: Some(holder.usage),
        })
    }

    /// Admits an unsigned request. If anonymous clients have no role, or the request is cross-site
    /// or proxied, the caller gets only the access that buckets grant publicly.
    fn stranger(&self) -> Result<Caller, S3Error> {
        match access::stranger(&self.api, &self.head.headers) {
            Ok(caller) => return Ok(caller),
            Err(refused) if refused.code() == Code::TooManyRequests => return Err(of_problem(&refused)),
            Err(_) => {}
        }
        let context = self.api.region.context();
        let strangers = &context.access;
        let counted = count_request(
            context,
            strangers.rules.strangers_limit,
            &strangers.strangers_usage,
        );
        counted.map_err(|refused| of_problem(&access::too_many(refused)))?;
        Ok(Caller {
            principal: Principal::Stranger,
            grant: Grant {
                namespaces: Some(BTreeSet::new()),
                ..Grant::of(Role::Reader)
            },
            usage: Some(Arc::clone(&strangers.strangers_usage)),
        })
    }

    /// Authorizes and admits a request.
    async fn decide(&self, question: &Question, asker: &mut Principal) -> Result<Asked, S3Error> {
        let caller = self.caller(asker)?;
        let operation = question.operation.as_str();
        let bucket = match &question.bucket {
            Some(name) => {
                let own = caller.grant.namespace(name).map_err(|wrong| of_name(&wrong))?;
                // A new bucket always belongs to the caller's tenant.
                Some(match operation {
                    "CreateBucket" => own,
                    _ => self.meant(own, name),
                })
            }
            None => None,
        };
        let admission = match self.body.form_admission() {
            Some(admission) => admission,
            None => self
                .api
                .region
                .admit(0, caller.usage.as_ref())
                .map_err(of_region)?,
        };
        let context = match &bucket {
            Some(_) if ASKED_LATER.contains(&operation) => RequestContext::default(),
            Some(bucket) => {
                let version = guard::parameter(&self.head, "versionId");
                // Operations without version support act on the current version and ignore
                // `versionId`.
                let knows_versions = permission(operation, true) != permission(operation, false);
                let version = version.filter(|_| knows_versions);
                let sets_tags = matches!(operation, "PutObject" | "CreateMultipartUpload");
                let tags = header_text(&self.head.headers, "x-amz-tagging").filter(|_| sets_tags);
                let tags = tags::in_header(tags)?;
                let writes_upload = matches!(
                    operation,
                    "UploadPart" | "UploadPartCopy" | "CompleteMultipartUpload"
                );
                let upload = guard::parameter(&self.head, "uploadId").filter(|_| writes_upload);
                let attempt = Attempt {
                    version: version.as_deref(),
                    tags: &tags,
                    upload: upload.as_deref(),
                    ..Attempt::new(operation, bucket, question.key.as_deref())
                };
                self.look_at_policies(&attempt, &caller, &admission).await?
            }
            // ListBuckets shows only readable buckets. Deny callers that cannot read any.
            None if caller.grant.namespaces.as_ref().is_some_and(BTreeSet::is_empty) => {
                return Err(self.denied(&caller, "listing buckets"));
            }
            None => access::policy_context(&self.head.headers, &self.head.extensions),
        };
        Ok(Asked {
            caller,
            admission,
            bucket,
            context,
        })
    }

    /// Returns the audit log fields common to all S3 requests.
    pub(super) fn audited_call(&self, action: String) -> AuditedCall {
        AuditedCall {
            action,
            session: self.temporary.get().map(|key| key.session.clone()),
            request: self.id.clone(),
            ..AuditedCall::default()
        }
    }

    /// Returns the query parameters for the audit log, without the `x-amz-*` signature parameters.
    fn parameters(&self) -> Vec<(String, String)> {
        let query = self.head.uri.query().unwrap_or_default();
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let pairs = pairs.map(|(name, value)| (guard::decoded(name).into_owned(), value.to_owned()));
        pairs
            .filter(|(name, _)| !name.to_ascii_lowercase().starts_with("x-amz-"))
            .collect()
    }
}

/// Returns an object's tags and ACL as condition values for authorization.
fn said_of(object: &ObjectView) -> impl Iterator<Item = (ConditionKey, String)> {
    let tags = object.tags.iter().cloned();
    let tags = tags.map(|(name, value)| (ConditionKey::ExistingObjectTag(name), value));
    tags.chain(object.acl.clone().map(|acl| (ConditionKey::ObjectAcl, acl)))
}

/// The operation, bucket and key of a request to authorize.
#[derive(Clone)]
pub(super) struct Question {
    pub(super) operation: String,
    pub(super) bucket: Option<String>,
    pub(super) key: Option<String>,
}

/// The authorization hook for s3s.
pub(super) struct Access(pub(super) Arc<Call>);

#[async_trait]
impl S3Access for Access {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        if self.0.document.get().is_some() {
            // Second pass with a rewritten document. The request is already authorized.
            return Ok(());
        }
        let path = cx.s3_path();
        let question = Question {
            operation: cx.s3_op().name().to_owned(),
            bucket: path.get_bucket_name().map(str::to_owned),
            key: path.get_object_key().map(str::to_owned),
        };
        let call = &self.0;
        let mut asker = Principal::Stranger;
        let decided = call.decide(&question, &mut asker).await;
        let mut audited = call.audited(&question, asker, false);
        call.trail.lock().identified = Some((question.clone(), asker));
        let mut begun = Ok(());
        if let Some(audited) = audited.as_mut().filter(|_| decided.is_ok()) {
            let parameters = call.parameters();
            let parameters = parameters
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str()));
            let parameters: Vec<_> = parameters.collect();
            begun = audited.begin(&call.api, &parameters).await;
        }
        call.trail.lock().audited = audited;
        begun.map_err(|problem| of_problem(&problem))?;
        // First, so that a policy that requires encryption does not hide that it is unsupported.
        guard::check_features(&call.head.headers)?;
        let asked = decided?;
        guard::check_subresource(&question.operation, &call.head)?;
        let mut rewritten = None;
        // Object data is streamed to storage. Every other body is a document.
        if !matches!(
            question.operation.as_str(),
            "PutObject" | "UploadPart" | "PostObject"
        ) {
            rewritten = check_document(call, &asked.admission, &question.operation).await?;
        }
        call.body.count_for(asked.admission.clone());
        // Authorization runs once per request, so the cell is empty.
        let _ = call.asked.set(asked);
        match rewritten {
            None => Ok(()),
            Some(document) => {
                let _ = call.document.set(document);
                // The client never sees this error. The request is dispatched again.
                Err(error(S3ErrorCode::MalformedXML, "the document was rewritten"))
            }
        }
    }
}

/// Reads a document body and verifies its integrity. Returns a replacement body if s3s cannot parse
/// the original.
async fn check_document(
    call: &Call,
    admission: &Admission,
    operation: &str,
) -> Result<Option<Bytes>, S3Error> {
    let body = call.body.read(admission, limits::S3_DOCUMENT_BYTES_MAX).await?;
    let (decoded, trailers) = decode_chunks(&call.head.headers, &body)?.unzip();
    let body = decoded.clone().unwrap_or(body);
    verify_document(call, operation, &body, trailers.as_ref())?;
    // The limit is inclusive.
    let tags = body.iter().filter(|byte| **byte == b'<').count();
    if tags > limits::S3_DOCUMENT_TAGS_MAX {
        let detail = "the XML document has too many elements";
        return Err(error(S3ErrorCode::MalformedXML, detail));
    }
    let document = std::str::from_utf8(&body).ok();
    let readable = document.and_then(rewriting::readable).unwrap_or_default();
    // Escaping can grow text fivefold, and only the received bytes have been counted so far. The
    // limit is inclusive.
    if readable.len() > limits::S3_DOCUMENT_BYTES_MAX {
        let detail =
            "the XML document is too large after expanding CDATA sections: split it into several requests";
        return Err(error(S3ErrorCode::EntityTooLarge, detail));
    }
    if tags > limits::S3_THROTTLED_TAGS_MIN {
        admission.throttle().await;
    }
    // The parsed document stays in memory while the request runs. Empty elements have one tag.
    let elements = tags - body.windows(2).filter(|pair| pair == b"</").count();
    let parsed_bytes =
        readable.len() + decoded.as_ref().map_or(0, Bytes::len) + elements * limits::S3_ELEMENT_BYTES;
    if parsed_bytes > 0 {
        admission.count_body(parsed_bytes).map_err(of_region)?;
    }
    if operation == "CreateBucket" {
        let text = if readable.is_empty() {
            document.unwrap_or_default()
        } else {
            readable.as_str()
        };
        documents::read_initial_tags(call, text)?;
    }
    // s3s cannot parse a framed document. It verifies the chunk signatures in `rewriting`.
    Ok((!readable.is_empty()).then(|| Bytes::from(readable)).or(decoded))
}

/// Verifies every digest that a request supplies for its document. s3s verifies only the payload
/// hash, and reports a mismatch as an internal error.
fn verify_document(
    call: &Call,
    operation: &str,
    body: &[u8],
    trailers: Option<&HeaderMap>,
) -> Result<(), S3Error> {
    let headers = &call.head.headers;
    let expected = match operation {
        "CompleteMultipartUpload" => Expected::without_checksum(headers)?,
        _ => Expected::of(headers)?,
    };
    // If the operation takes a document, an empty body may be the result of tampering.
    let takes_document = matches!(call.head.method, Method::PUT | Method::POST)
        && !matches!(
            operation,
            "CopyObject" | "UploadPartCopy" | "CreateMultipartUpload"
        );
    if body.is_empty() && !takes_document {
        return Ok(());
    }
    check_length(headers, None, body.len() as u64)?;
    let expected = expected.with_payload_hash(headers);
    let mut sums = Sums::new(expected.algorithms());
    sums.update(body);
    expected.check(&mut sums.finish(), trailers)
}
