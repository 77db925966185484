//! Object tagging operations and tag validation.

use atoll_core::model::ids::Key;
use atoll_core::model::request::{Operation, Precondition};
use atoll_core::model::results::ObjectView;
use atoll_core::model::security::policy::Permission;
use s3s::dto::{
    DeleteObjectTaggingInput, DeleteObjectTaggingOutput, GetObjectTaggingInput, GetObjectTaggingOutput,
    PutObjectTaggingInput, PutObjectTaggingOutput, Tag, TagSet, Tagging,
};
use s3s::xml::{Deserialize as _, Deserializer};
use s3s::{S3ErrorCode, S3Response};

use crate::s3::objects::versions;
use crate::s3::objects::versions::version_id;
use crate::s3::protocol::errors::{S3Error, S3Result, error, malformed_xml};
use crate::s3::protocol::xml;
use crate::s3::request::call::{Call, OpenBucket, key, no_such_key};
use crate::s3::request::retries;
use crate::s3::security::permissions::{AccessAttempt, permission};

/// Maximum number of tags per object, as in S3.
pub(in crate::s3) const OBJECT_TAGS_MAX: usize = 10;
/// Maximum number of tags per bucket, as in S3.
pub(in crate::s3) const BUCKET_TAGS_MAX: usize = 50;
const TAG_CHARACTERS_MAX: usize = 128;
const VALUE_CHARACTERS_MAX: usize = 256;

/// Validates a tag set and sorts it by key.
///
/// # Errors
/// 400 if there are more than `max` tags, or a tag is invalid or duplicated.
pub(in crate::s3) fn validate(tags: TagSet, max: usize) -> Result<Vec<(String, String)>, S3Error> {
    let mut tags: Vec<(String, String)> = tags
        .into_iter()
        .map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()))
        .collect();
    tags.sort();
    let invalid = |detail: &str| error(S3ErrorCode::InvalidTag, detail);
    if tags.len() > max {
        let detail = format!("at most {max} tags are allowed");
        return Err(invalid(&detail));
    }
    for (index, (name, value)) in tags.iter().enumerate() {
        let fits = |text: &str, max| text.chars().count() <= max;
        if name.is_empty() || !fits(name, TAG_CHARACTERS_MAX) {
            return Err(invalid("the TagKey you have provided is invalid"));
        }
        if !fits(value, VALUE_CHARACTERS_MAX) {
            return Err(invalid("the TagValue you have provided is invalid"));
        }
        if tags[..index].iter().any(|(earlier, _)| earlier == name) {
            return Err(invalid("cannot provide multiple Tags with the same key"));
        }
    }
    Ok(tags)
}

/// Returns the tags for a new object, from a form's XML `tagging` field or else from the tagging
/// header.
///
/// # Errors
/// 400 if the tags are invalid.
pub(in crate::s3) fn object_tags(
    call: &Call,
    in_header: Option<&str>,
) -> Result<Vec<(String, String)>, S3Error> {
    let Some(text) = call.form.get().and_then(|form| form.get("tagging")) else {
        return from_header(in_header);
    };
    let readable = xml::normalize_xml(text);
    let text = readable.as_deref().unwrap_or(text);
    let tagging = Tagging::deserialize(&mut Deserializer::new(text.as_bytes()));
    let tagging = tagging.map_err(|_| {
        let detail =
            "the tagging field must contain a document such as <Tagging><TagSet>…</TagSet></Tagging>";
        malformed_xml(detail)
    })?;
    validate(tagging.tag_set, OBJECT_TAGS_MAX)
}

/// Parses the form-encoded tags of an `x-amz-tagging` header.
///
/// # Errors
/// 400 if the tags are invalid.
pub(in crate::s3) fn from_header(text: Option<&str>) -> Result<Vec<(String, String)>, S3Error> {
    let pairs = form_urlencoded::parse(text.unwrap_or_default().as_bytes());
    let tags = pairs.map(|(name, value)| Tag {
        key: Some(name.into_owned()),
        value: Some(value.into_owned()),
    });
    validate(tags.collect(), OBJECT_TAGS_MAX)
}

/// Checks that the caller may set these tags on a new object.
///
/// # Errors
/// 403 if the caller does not have `s3:PutObjectTagging`.
pub(in crate::s3) fn check_new(
    call: &Call,
    (bucket, key): (&OpenBucket, &Key),
    tags: &[(String, String)],
) -> Result<(), S3Error> {
    if tags.is_empty() {
        return Ok(());
    }
    call.require(
        Permission::PutObjectTagging,
        (&bucket.name, Some(key)),
        &bucket.context,
    )
}

/// Checks that the caller may read the tags of an object version. Read access to the version itself
/// must already be authorized.
///
/// # Errors
/// 403 if access is denied.
pub(in crate::s3) fn check_readable(
    call: &Call,
    (bucket, key): (&OpenBucket, &Key),
    view: &ObjectView,
    has_version_id: bool,
) -> Result<(), S3Error> {
    let mut context = bucket.context.clone();
    context.permission = Some(permission("GetObjectTagging", has_version_id));
    call.authorize_version(&context, (&bucket.name, key), view)
}

/// Resolves the object version that a tagging or ACL request targets.
pub(in crate::s3) async fn resolve_version(
    call: &Call,
    bucket: &OpenBucket,
    name: &str,
    id: Option<&str>,
) -> Result<(Key, ObjectView), S3Error> {
    let key = key(name)?;
    let id = version_id(&bucket.settings, id)?;
    let view = call.version(bucket, &key, id.clone()).await?;
    let view = versions::require_present(bucket, view, id.is_some())?;
    Ok((key, view))
}

/// Updates the tags or ACL of an existing version.
///
/// # Errors
/// 404 if the version was concurrently removed.
pub(in crate::s3) async fn update_version(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    change: Operation,
) -> Result<(), S3Error> {
    let applied = call
        .write(bucket, key, vec![(Precondition::None, change)])
        .await?;
    if applied.iter().any(|applied| applied.version.is_some()) {
        Ok(())
    } else {
        Err(no_such_key())
    }
}

async fn set(
    call: &Call,
    bucket: &OpenBucket,
    (name, id): (&str, Option<&str>),
    tags: Vec<(String, String)>,
) -> Result<Option<String>, S3Error> {
    let (key, view) = resolve_version(call, bucket, name, id).await?;
    let tagging = Operation::TagObject {
        id: view.id.clone(),
        timestamp: view.written,
        tags,
    };
    update_version(call, bucket, &key, tagging).await?;
    // An earlier attempt may have tagged a version that is no longer current.
    if call.is_retry()
        && let Ok(Some(earlier)) = Box::pin(retries::earlier_success(call, name)).await
    {
        return Ok(retries::updated_version_id(earlier));
    }
    Ok(versions::visible_version_id(bucket, &view.id))
}

pub(in crate::s3) async fn get(
    call: &Call,
    input: GetObjectTaggingInput,
) -> S3Result<S3Response<GetObjectTaggingOutput>> {
    let bucket = call.bucket().await?;
    let id = input.version_id.as_deref();
    let (_, view) = resolve_version(call, &bucket, &input.key, id).await?;
    let tags = view.tags.into_iter().map(|(name, value)| Tag {
        key: Some(name),
        value: Some(value),
    });
    Ok(S3Response::new(GetObjectTaggingOutput {
        tag_set: tags.collect(),
        version_id: versions::visible_version_id(&bucket, &view.id),
    }))
}

pub(in crate::s3) async fn put(
    call: &Call,
    input: PutObjectTaggingInput,
) -> S3Result<S3Response<PutObjectTaggingOutput>> {
    let tags = validate(input.tagging.tag_set, OBJECT_TAGS_MAX)?;
    let id = input.version_id.as_deref();
    let attempt = AccessAttempt {
        version: id,
        tags: &tags,
        ..AccessAttempt::new("PutObjectTagging", call.bucket_name()?, Some(&input.key))
    };
    let bucket = call.bucket_for(&attempt).await?;
    let version_id = set(call, &bucket, (&input.key, id), tags).await?;
    Ok(S3Response::new(PutObjectTaggingOutput { version_id }))
}

pub(in crate::s3) async fn delete(
    call: &Call,
    input: DeleteObjectTaggingInput,
) -> S3Result<S3Response<DeleteObjectTaggingOutput>> {
    let bucket = call.bucket().await?;
    let id = input.version_id.as_deref();
    let version_id = set(call, &bucket, (&input.key, id), Vec::new()).await?;
    Ok(S3Response::new(DeleteObjectTaggingOutput { version_id }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_tags_are_form_encoded() {
        let tags = from_header(Some("d&a=1&b+c=%C3%A9%3D")).unwrap();
        let expected = [("a", "1"), ("b c", "é="), ("d", "")];
        assert_eq!(
            tags,
            expected.map(|(name, value)| (name.to_owned(), value.to_owned()))
        );
        assert!(from_header(None).unwrap().is_empty());
        for invalid in [
            "a=1&a=2",
            "=1",
            &"a".repeat(129),
            &format!("a={}", "b".repeat(257)),
        ] {
            assert_eq!(
                from_header(Some(invalid)).unwrap_err().code(),
                &S3ErrorCode::InvalidTag
            );
        }
        let many: Vec<String> = (0..11).map(|number| number.to_string()).collect();
        assert!(from_header(Some(&many.join("&"))).is_err());
    }
}
