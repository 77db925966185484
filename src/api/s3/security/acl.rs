//! S3 operations for ACLs, object ownership and public access blocks. ACL semantics are in
//! `core/model/security/policy/acl.rs`.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::limits;
use atoll_core::model::objects::bucket::{self, Bucket};
use atoll_core::model::objects::object::{ACL, ObjectVersion};
use atoll_core::model::request::Operation;
use atoll_core::model::security::policy::{Acl, AclRight, ConditionKey, Grantee, Permission, RequestContext};
use atoll_core::model::security::{AccessKeyId, Principal, Resource, Role};
use axum::http::HeaderMap;
use s3s::dto::{self, ObjectOwnership, Owner};
use s3s::{S3ErrorCode, S3Response};

use crate::s3::buckets::documents::Document;
use crate::s3::objects::tags::{resolve_version, update_version};
use crate::s3::protocol::errors::{
    S3Error, S3Result, error, invalid_argument, invalid_request, malformed_xml,
};
use crate::s3::protocol::headers::header_text;
use crate::s3::request::call::{Call, OpenBucket};

const ALL_USERS_URI: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const AUTHENTICATED_USERS_URI: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";

/// Returns the error for a request that violates the bucket's public access block.
pub(in crate::s3) fn blocked(kind: &str) -> S3Error {
    let detail = format!("the bucket's public access block does not allow public {kind}");
    error(S3ErrorCode::AccessDenied, detail)
}

fn ownership_conflict() -> S3Error {
    let detail = "a bucket cannot have an ACL with BucketOwnerEnforced: set object ownership to \
         ObjectWriter, or remove the ACL";
    error(S3ErrorCode::InvalidBucketAclWithObjectOwnership, detail)
}

/// Parses a stored ACL. Returns a private ACL if the bucket has ACLs disabled.
fn stored(settings: &Bucket, text: Option<&String>) -> Acl {
    Acl::from_stored(text.filter(|_| settings.acls_enabled()).map(String::as_str))
}

pub(in crate::s3) fn bucket_acl(bucket: &OpenBucket) -> Acl {
    stored(&bucket.settings, bucket.settings.documents.get(bucket::ACL))
}

/// Resolves a grantee specified by a client.
fn grantee(settings: &Bucket, kind: &str, name: &str) -> Result<Grantee, S3Error> {
    let found = match (kind, name) {
        ("uri", ALL_USERS_URI) => Some(Grantee::Everybody),
        ("uri", AUTHENTICATED_USERS_URI) => Some(Grantee::KeyHolders),
        ("id", id) if id == settings.owner => Some(Grantee::BucketOwner),
        ("id", id) => AccessKeyId::parse(id).map(Grantee::Key),
        ("emailAddress", _) => {
            let detail = "grants by email address are not supported: specify an access key ID";
            return Err(error(S3ErrorCode::UnresolvableGrantByEmailAddress, detail));
        }
        _ => None,
    };
    found.ok_or_else(|| {
        let detail = format!(
            "unknown grantee {kind}={name}: specify an access key ID, or the group AllUsers or \
             AuthenticatedUsers"
        );
        invalid_argument(detail)
    })
}

fn build_acl(owner: Option<AccessKeyId>, mut grants: Vec<(AclRight, Grantee)>) -> Result<Acl, S3Error> {
    // The limit is inclusive.
    if grants.len() > limits::S3_GRANTS_MAX {
        let detail = "an ACL can have at most 100 grants";
        return Err(error(S3ErrorCode::MalformedACLError, detail));
    }
    grants.sort_by_key(|(_, grantee)| *grantee);
    Ok(Acl { owner, grants })
}

/// Builds a canned ACL from its name.
fn canned(owner: Option<AccessKeyId>, name: &str) -> Result<Acl, S3Error> {
    let owner_grantee = owner.map_or(Grantee::BucketOwner, Grantee::Key);
    let all_users = |right| (right, Grantee::Everybody);
    let others = match name {
        "private" => vec![],
        "public-read" => vec![all_users(AclRight::Read)],
        "public-read-write" => vec![all_users(AclRight::Read), all_users(AclRight::Write)],
        "authenticated-read" => vec![(AclRight::Read, Grantee::KeyHolders)],
        // The bucket owner already owns the resource.
        "bucket-owner-read" | "bucket-owner-full-control" if owner.is_none() => vec![],
        "bucket-owner-read" => vec![(AclRight::Read, Grantee::BucketOwner)],
        "bucket-owner-full-control" => vec![(AclRight::FullControl, Grantee::BucketOwner)],
        _ => {
            return Err(invalid_argument(format!("unknown canned ACL {name:?}")));
        }
    };
    let grants = others.into_iter().chain([(AclRight::FullControl, owner_grantee)]);
    build_acl(owner, grants.collect())
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    header_text(headers, name).unwrap_or_default()
}

/// Parses the ACL in the request headers, or returns `None` if there are no ACL headers.
fn from_headers(
    settings: &Bucket,
    owner: Option<AccessKeyId>,
    headers: &HeaderMap,
) -> Result<Option<Acl>, S3Error> {
    let mut grants = Vec::new();
    for right in AclRight::ALL {
        let name = right.name().to_ascii_lowercase().replace('_', "-");
        let named = text(headers, &format!("x-amz-grant-{name}")).split(',');
        for named in named.map(str::trim).filter(|named| !named.is_empty()) {
            let (kind, name) = named.split_once('=').unwrap_or(("", named));
            grants.push((right, grantee(settings, kind, name.trim_matches('"'))?));
        }
    }
    match text(headers, ACL) {
        "" if grants.is_empty() => Ok(None),
        "" => build_acl(owner, grants).map(Some),
        name if grants.is_empty() => canned(owner, name).map(Some),
        _ => Err(invalid_request(
            "specifying both a canned ACL and grants in headers is not allowed",
        )),
    }
}

fn from_document(
    settings: &Bucket,
    owner: Option<AccessKeyId>,
    document: dto::AccessControlPolicy,
) -> Result<Acl, S3Error> {
    let malformed = || {
        let detail = "the ACL is not well-formed: each grant must have a grantee and a valid permission";
        error(S3ErrorCode::MalformedACLError, detail)
    };
    let mut grants = Vec::new();
    for grant in document.grants.ok_or_else(malformed)? {
        let (permission, recipient) = grant.permission.zip(grant.grantee).ok_or_else(malformed)?;
        let mut rights = AclRight::ALL.into_iter();
        let right = rights.find(|right| right.name() == permission.as_str());
        let named = [
            ("id", recipient.id),
            ("uri", recipient.uri),
            ("emailAddress", recipient.email_address),
        ];
        let named = named.into_iter().find_map(|(kind, name)| Some((kind, name?)));
        let (kind, name) = named.ok_or_else(malformed)?;
        grants.push((right.ok_or_else(malformed)?, grantee(settings, kind, &name)?));
    }
    build_acl(owner, grants)
}

/// Rejects an ACL that the bucket does not allow. A private ACL is always accepted, because it has
/// no effect and many clients send it by default.
fn check(settings: &Bucket, acl: &Acl) -> Result<(), S3Error> {
    if !settings.acls_enabled() && *acl != Acl::default() {
        let detail = "the bucket does not allow ACLs: use a bucket policy, or have an admin set object \
             ownership to ObjectWriter";
        return Err(error(S3ErrorCode::AccessControlListNotSupported, detail));
    }
    check_block(settings, acl)
}

fn check_block(settings: &Bucket, acl: &Acl) -> Result<(), S3Error> {
    if acl.is_public() && settings.has_public_access_block(bucket::BLOCK_PUBLIC_ACLS) {
        Err(blocked("ACLs"))
    } else {
        Ok(())
    }
}

/// Rejects a multipart upload with a public ACL if the bucket has blocked public ACLs since the
/// upload was created.
pub(in crate::s3) fn check_upload(settings: &Bucket, upload: &ObjectVersion) -> Result<(), S3Error> {
    let acl = upload.headers.iter().find(|(name, _)| name == ACL);
    check_block(settings, &stored(settings, acl.map(|(_, acl)| acl)))
}

/// Returns the owner of a multipart upload, who also owns the completed object.
pub(in crate::s3) fn upload_owner(settings: &Bucket, upload: &ObjectVersion) -> Owner {
    let acl = upload.headers.iter().find(|(name, _)| name == ACL);
    let (owner, _) = to_dto(settings, &stored(settings, acl.map(|(_, acl)| acl)));
    owner
}

/// Checks `permission` as if each public grant in `acl` had been requested as the equivalent canned
/// ACL in `x-amz-acl`. Otherwise a client could bypass a policy that denies `public-read` by
/// listing the same grants explicitly.
fn check_as_canned(
    call: &Call,
    acl: &Acl,
    permission: Permission,
    target: (&Namespace, Option<&Key>),
    context: &RequestContext,
) -> Result<(), S3Error> {
    let names = acl.grants.iter().filter_map(|grant| match grant {
        (AclRight::Read | AclRight::ReadAcl, Grantee::Everybody) => Some("public-read"),
        (_, Grantee::Everybody) => Some("public-read-write"),
        (_, Grantee::KeyHolders) => Some("authenticated-read"),
        _ => None,
    });
    // A canned ACL has already been checked under its own name.
    if context.values.iter().any(|(key, _)| *key == ConditionKey::Acl) {
        return Ok(());
    }
    for name in names.collect::<BTreeSet<_>>() {
        let mut context = context.clone();
        context.values.push((ConditionKey::Acl, name.to_owned()));
        call.require(permission, target, &context)?;
    }
    Ok(())
}

/// Parses and authorizes the ACL requested for an existing bucket or object.
fn requested_acl(
    call: &Call,
    (bucket, key): (&OpenBucket, Option<&Key>),
    owner: Option<AccessKeyId>,
    document: Option<dto::AccessControlPolicy>,
) -> Result<Acl, S3Error> {
    let settings = &*bucket.settings;
    let acl = match (from_headers(settings, owner, &call.head.headers)?, document) {
        (Some(acl), None) => acl,
        (None, Some(document)) => from_document(settings, owner, document)?,
        (None, None) => {
            let detail = "the request must specify an ACL in its headers or its body";
            return Err(error(S3ErrorCode::MissingSecurityHeader, detail));
        }
        (Some(_), Some(_)) => {
            let detail = "the request cannot specify an ACL in both its headers and its body";
            return Err(error(S3ErrorCode::UnexpectedContent, detail));
        }
    };
    check(settings, &acl)?;
    let permission = bucket.context.permission.unwrap_or(Permission::PutBucketAcl);
    check_as_canned(call, &acl, permission, (&bucket.name, key), &bucket.context)?;
    Ok(acl)
}

/// Parses and authorizes the ACL of a new object. Returns the header to store with the object, or
/// `None` for the default private ACL.
pub(in crate::s3) fn for_new_object(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    headers: &HeaderMap,
) -> Result<Option<(String, String)>, S3Error> {
    let caller = &call.authorized().caller;
    let settings = &*bucket.settings;
    // A caller whose write access comes only from the bucket's policy or ACL owns the object,
    // unless it transfers ownership to the bucket owner.
    let resource = Resource::Namespace(&bucket.name);
    let is_guest = !caller.grant.allows(Role::Writer, resource);
    let ownership = settings.documents.get(bucket::OWNERSHIP).map(String::as_str);
    let transfers_ownership = ownership == Some(ObjectOwnership::BUCKET_OWNER_PREFERRED)
        && text(headers, ACL) == "bucket-owner-full-control";
    let owner = match caller.principal {
        Principal::Key(id) if is_guest && settings.acls_enabled() && !transfers_ownership => Some(id),
        _ => None,
    };
    let acl = from_headers(settings, owner, headers)?.map_or_else(|| canned(owner, "private"), Ok)?;
    check(settings, &acl)?;
    let is_other =
        |grantee: Grantee| grantee != Grantee::BucketOwner && Some(grantee) != owner.map(Grantee::Key);
    if acl.grants.iter().any(|(_, grantee)| is_other(*grantee)) {
        // A policy can allow writing an object without allowing it to be shared.
        let target = (&bucket.name, Some(key));
        call.require(Permission::PutObjectAcl, target, &bucket.context)?;
        for permission in [Permission::PutObject, Permission::PutObjectAcl] {
            check_as_canned(call, &acl, permission, target, &bucket.context)?;
        }
    }
    Ok((acl != Acl::default()).then(|| (ACL.to_owned(), acl.to_json())))
}

/// Authorizes the requested ownership setting and ACL, and applies them to a new bucket.
pub(in crate::s3) fn init_bucket(
    call: &Call,
    (name, settings): (&Namespace, &mut Bucket),
    ownership: Option<&ObjectOwnership>,
) -> Result<(), S3Error> {
    let target = (name, None);
    let context = &call.authorized().context;
    if ownership.is_some() {
        call.require(Permission::PutBucketOwnershipControls, target, context)?;
    }
    let ownership = match ownership {
        Some(requested) => Some(parse_ownership(requested)?),
        None if call.api.settings.s3_acls => None,
        None => Some(bucket::BUCKET_OWNER_ENFORCED.to_owned()),
    };
    let ownership = ownership.map(|ownership| (bucket::OWNERSHIP.to_owned(), ownership));
    settings.documents.extend(ownership);
    let acl = from_headers(settings, None, &call.head.headers)?.unwrap_or_default();
    if acl != Acl::default() {
        call.require(Permission::PutBucketAcl, target, context)?;
        for permission in [Permission::CreateBucket, Permission::PutBucketAcl] {
            check_as_canned(call, &acl, permission, target, context)?;
        }
        if !settings.acls_enabled() {
            return Err(ownership_conflict());
        }
        settings.documents.insert(bucket::ACL.to_owned(), acl.to_json());
    }
    Ok(())
}

/// Builds the `Owner` element of a response. Some clients require a display name. The owner ID
/// serves as the display name, because access key names are not unique.
pub(in crate::s3) fn owner(id: &str) -> Owner {
    Owner {
        display_name: Some(id.to_owned()),
        id: Some(id.to_owned()),
    }
}

/// Converts an ACL to its response representation.
fn to_dto(settings: &Bucket, acl: &Acl) -> (Owner, Vec<dto::Grant>) {
    let grants = acl.grants.iter().map(|(right, grantee)| {
        let (kind, id, uri) = match grantee {
            Grantee::Everybody => (dto::Type::GROUP, None, Some(ALL_USERS_URI)),
            Grantee::KeyHolders => (dto::Type::GROUP, None, Some(AUTHENTICATED_USERS_URI)),
            Grantee::BucketOwner => (dto::Type::CANONICAL_USER, Some(settings.owner.clone()), None),
            Grantee::Key(id) => (dto::Type::CANONICAL_USER, Some(id.to_string()), None),
        };
        let grantee = dto::Grantee {
            display_name: id.clone(),
            email_address: None,
            id,
            type_: dto::Type::from_static(kind),
            uri: uri.map(str::to_owned),
        };
        dto::Grant {
            grantee: Some(grantee),
            permission: Some(dto::Permission::from_static(right.name())),
        }
    });
    let owner_id = acl.owner.map(|id| id.to_string());
    (
        owner(owner_id.as_ref().unwrap_or(&settings.owner)),
        grants.collect(),
    )
}

pub(in crate::s3) async fn get(call: &Call) -> S3Result<S3Response<dto::GetBucketAclOutput>> {
    let bucket = call.bucket().await?;
    let (owner, grants) = to_dto(&bucket.settings, &bucket_acl(&bucket));
    Ok(S3Response::new(dto::GetBucketAclOutput {
        grants: Some(grants),
        owner: Some(owner),
    }))
}

pub(in crate::s3) async fn set<T: Default>(
    call: &Call,
    document: Option<dto::AccessControlPolicy>,
) -> S3Result<S3Response<T>> {
    let bucket = call.bucket().await?;
    let acl = requested_acl(call, (&bucket, None), None, document)?;
    let text = (acl != Acl::default()).then(|| acl.to_json());
    let documents = BTreeMap::from([(bucket::ACL.to_owned(), text)]);
    call.set_documents(&bucket, documents).await?;
    Ok(S3Response::new(T::default()))
}

pub(in crate::s3) async fn get_object_acl(
    call: &Call,
    input: dto::GetObjectAclInput,
) -> S3Result<S3Response<dto::GetObjectAclOutput>> {
    let bucket = call.bucket().await?;
    let (_, view) = resolve_version(call, &bucket, &input.key, input.version_id.as_deref()).await?;
    let (owner, grants) = to_dto(&bucket.settings, &stored(&bucket.settings, view.acl.as_ref()));
    Ok(S3Response::new(dto::GetObjectAclOutput {
        grants: Some(grants),
        owner: Some(owner),
        request_charged: None,
    }))
}

pub(in crate::s3) async fn set_object_acl(
    call: &Call,
    input: dto::PutObjectAclInput,
) -> S3Result<S3Response<dto::PutObjectAclOutput>> {
    let bucket = call.bucket().await?;
    let (key, view) = resolve_version(call, &bucket, &input.key, input.version_id.as_deref()).await?;
    // Changing the ACL does not change the owner.
    let owner = stored(&bucket.settings, view.acl.as_ref()).owner;
    let acl = requested_acl(call, (&bucket, Some(&key)), owner, input.access_control_policy)?;
    if bucket.settings.acls_enabled() {
        let sharing = Operation::SetObjectAcl {
            id: view.id,
            timestamp: view.written,
            acl: acl.to_json(),
        };
        update_version(call, &bucket, &key, sharing).await?;
    }
    Ok(S3Response::new(dto::PutObjectAclOutput::default()))
}

/// Validates an object ownership setting and returns its stored form.
fn parse_ownership(requested: &ObjectOwnership) -> Result<String, S3Error> {
    let known = [
        ObjectOwnership::BUCKET_OWNER_ENFORCED,
        ObjectOwnership::BUCKET_OWNER_PREFERRED,
        ObjectOwnership::OBJECT_WRITER,
    ];
    if known.contains(&requested.as_str()) {
        Ok(requested.as_str().to_owned())
    } else {
        Err(invalid_argument(
            "object ownership must be BucketOwnerEnforced, BucketOwnerPreferred or ObjectWriter",
        ))
    }
}

pub(in crate::s3) async fn ownership(
    call: &Call,
) -> S3Result<S3Response<dto::GetBucketOwnershipControlsOutput>> {
    let stored = call.document(Document::Ownership).await?;
    let rule = dto::OwnershipControlsRule {
        object_ownership: stored.into(),
    };
    Ok(S3Response::new(dto::GetBucketOwnershipControlsOutput {
        ownership_controls: Some(dto::OwnershipControls { rules: vec![rule] }),
    }))
}

pub(in crate::s3) async fn set_ownership<T: Default>(
    call: &Call,
    controls: &dto::OwnershipControls,
) -> S3Result<S3Response<T>> {
    let bucket = call.bucket().await?;
    let [rule] = &controls.rules[..] else {
        return Err(malformed_xml("ownership controls must have exactly one rule"));
    };
    let ownership = parse_ownership(&rule.object_ownership)?;
    if ownership == bucket::BUCKET_OWNER_ENFORCED && bucket_acl(&bucket) != Acl::default() {
        return Err(ownership_conflict());
    }
    call.set_document(Document::Ownership, Some(ownership)).await?;
    Ok(S3Response::new(T::default()))
}

pub(in crate::s3) async fn public_access_block(
    call: &Call,
) -> S3Result<S3Response<dto::GetPublicAccessBlockOutput>> {
    call.document(Document::PublicAccessBlock).await?;
    let settings = call.bucket().await?.settings;
    let block = dto::PublicAccessBlockConfiguration {
        block_public_acls: Some(settings.has_public_access_block(bucket::BLOCK_PUBLIC_ACLS)),
        block_public_policy: Some(settings.has_public_access_block(bucket::BLOCK_PUBLIC_POLICY)),
        ignore_public_acls: Some(settings.has_public_access_block(bucket::IGNORE_PUBLIC_ACLS)),
        restrict_public_buckets: Some(settings.has_public_access_block(bucket::RESTRICT_PUBLIC_BUCKETS)),
    };
    Ok(S3Response::new(dto::GetPublicAccessBlockOutput {
        public_access_block_configuration: Some(block),
    }))
}

pub(in crate::s3) async fn set_public_access_block<T: Default>(
    call: &Call,
    block: &dto::PublicAccessBlockConfiguration,
) -> S3Result<S3Response<T>> {
    let enabled = [
        (bucket::BLOCK_PUBLIC_ACLS, block.block_public_acls),
        (bucket::BLOCK_PUBLIC_POLICY, block.block_public_policy),
        (bucket::IGNORE_PUBLIC_ACLS, block.ignore_public_acls),
        (bucket::RESTRICT_PUBLIC_BUCKETS, block.restrict_public_buckets),
    ];
    let enabled: Vec<&str> = enabled
        .iter()
        .filter(|(_, is_on)| *is_on == Some(true))
        .map(|(name, _)| *name)
        .collect();
    call.set_document(Document::PublicAccessBlock, Some(enabled.join(" ")))
        .await?;
    Ok(S3Response::new(T::default()))
}
