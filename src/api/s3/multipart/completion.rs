//! Completes and aborts multipart uploads. Completion joins the parts into an object without
//! rereading their data. One atomic write creates the object and removes the upload.
//!
//! Normally the region that initiated an upload completes it, but conditional requests go to the
//! bucket's home region. If both regions completed the upload concurrently, they would create two
//! versions. The upload is therefore marked as home-only before a request goes to the home region.
//! From then on, no other region can complete it.

use std::sync::Arc;

use atoll_core::inject_bug;
use atoll_core::model::ids::{Key, SubKey};
use atoll_core::model::objects::object::{NULL_VERSION, ObjectVersion, UPLOAD, pair_bytes};
use atoll_core::model::request::{Operation, Precondition};
use atoll_core::model::results::{ObjectView, UploadPartView};
use atoll_core::model::{RequestError, limits, mutation};
use s3s::dto::{
    AbortMultipartUploadInput, AbortMultipartUploadOutput, Checksum, CompleteMultipartUploadInput,
    CompleteMultipartUploadOutput, CompletedPart, ETag,
};
use s3s::{S3ErrorCode, S3Response};

use crate::s3::buckets::lifecycle;
use crate::s3::multipart::combined;
use crate::s3::multipart::uploads::{
    HEAD_ROW, NO_PART, UploadHead, all_parts, map_missing_upload, remove_rows, row, rows, upload_bucket,
    write_parts,
};
use crate::s3::objects::conditions::RequestPreconditions;
use crate::s3::objects::encryption::{Protection, Purpose, customer_key_required};
use crate::s3::objects::lock;
use crate::s3::objects::writing::{Written, write_version};
use crate::s3::protocol::checksums::{self, Algorithm, COMPOSITE, to_stored};
use crate::s3::protocol::errors::{S3Error, S3Result, error, invalid_request, malformed_xml};
use crate::s3::request::call::{Call, OpenBucket, key};
use crate::s3::security::acl;

/// Sentinel entity tag for an upload that only the bucket's home region may complete.
const HOME_ONLY_ETAG: &str = "home";

/// Returns the minimum size of every part except the last. A simulation accepts any part that is
/// stored in chunks, because hashing full-sized parts would dominate its CPU time.
fn part_bytes_min() -> u64 {
    if mutation::is_simulating() {
        limits::OBJECT_INLINE_BYTES_MAX as u64 + 1
    } else {
        limits::UPLOAD_PART_BYTES_MIN
    }
}

/// Validates the client's part list, which must be in ascending order, and returns the matching
/// uploaded parts.
fn select_parts(
    requested: &[CompletedPart],
    parts: &[UploadPartView],
) -> Result<Vec<Arc<ObjectVersion>>, S3Error> {
    let mut selected: Vec<Arc<ObjectVersion>> = Vec::with_capacity(requested.len());
    let mut last = 0;
    for part in requested {
        let number = part
            .part_number
            .and_then(|number| u32::try_from(number).ok())
            .unwrap_or(0);
        if number <= last {
            let detail = "the list of parts was not in ascending order: parts must be ordered by part number";
            return Err(error(S3ErrorCode::InvalidPartOrder, detail));
        }
        last = number;
        let found = parts
            .binary_search_by_key(&number, |part| part.number)
            .ok()
            .map(|index| &parts[index].part);
        let found = found.filter(|found| part_matches(part, found)).ok_or_else(|| {
            let detail = format!(
                "part {number} could not be found: it may not have been uploaded, or its entity \
                 tag or checksum does not match"
            );
            error(S3ErrorCode::InvalidPart, detail)
        })?;
        selected.push(Arc::clone(found));
    }
    let (_, all_but_last) = selected.split_last().unzip();
    let mut large = all_but_last.unwrap_or_default().iter();
    if large.any(|part| part.size < part_bytes_min()) {
        let detail = "your proposed upload is smaller than the minimum allowed size: every part except \
             the last must be at least 5 MiB";
        return Err(error(S3ErrorCode::EntityTooSmall, detail));
    }
    Ok(selected)
}

/// Checks that the request lists the checksum of every part if the upload has a composite checksum.
fn require_part_checksums(upload: &ObjectVersion, requested: &[CompletedPart]) -> Result<(), S3Error> {
    if let Some((algorithm, _, COMPOSITE)) = checksums::stored(&upload.checksums)
        && let Some(part) = requested
            .iter()
            .find(|part| algorithm.supplied_for_part(part).is_none())
    {
        return Err(invalid_request(format!(
            "the upload was created using a {} checksum: the complete request must include the checksum \
             for each part, and it was missing for part {}",
            algorithm.name(),
            part.part_number.unwrap_or_default()
        )));
    }
    Ok(())
}

/// Returns whether an uploaded part matches the entity tag and checksums in the request.
fn part_matches(requested: &CompletedPart, part: &ObjectVersion) -> bool {
    let has_checksum = |algorithm: Algorithm| {
        let mut stored = part.checksums.iter();
        let listed = algorithm.supplied_for_part(requested);
        listed.is_none_or(|listed| stored.any(|(name, sum)| name == algorithm.name() && sum == listed))
    };
    requested
        .e_tag
        .as_ref()
        .is_none_or(|tag| tag.value() == part.etag)
        && Algorithm::ALL.into_iter().all(has_checksum)
}

/// Compares the checksums and the checksum type in the request with those of the finished object.
/// A composite checksum may be sent with or without its `-N` suffix.
fn check_checksums(call: &Call, computed: &[(String, String)]) -> Result<(), S3Error> {
    for name in Algorithm::ALL
        .map(Algorithm::name)
        .into_iter()
        .chain([checksums::TYPE])
    {
        let supplied = call.head.headers.get(format!("x-amz-checksum-{name}"));
        let Some(supplied) = supplied.filter(|supplied| !supplied.is_empty()) else {
            continue;
        };
        let supplied = supplied.to_str().unwrap_or_default();
        let is_match = |value: &str| value == supplied || value.split('-').next() == Some(supplied);
        if !computed
            .iter()
            .any(|(known, value)| known == name && is_match(value.as_str()))
        {
            let detail = format!("x-amz-checksum-{name} does not match the uploaded parts");
            return Err(error(S3ErrorCode::BadDigest, detail));
        }
    }
    Ok(())
}

/// Builds the metadata of the completed object, and checks it against the size in the request.
fn build_version(
    upload: &ObjectVersion,
    selected: &[Arc<ObjectVersion>],
    input: &CompleteMultipartUploadInput,
) -> Result<ObjectVersion, S3Error> {
    let size: u64 = selected.iter().map(|part| part.size).sum();
    if input
        .mpu_object_size
        .is_some_and(|expected| u64::try_from(expected) != Ok(size))
    {
        let detail = format!("the parts total {size} bytes, which does not match x-amz-mp-object-size");
        return Err(invalid_request(detail));
    }
    let sum = checksums::stored(&upload.checksums).and_then(|(algorithm, _, kind)| {
        let sum = combined::checksum(algorithm, kind, selected)?;
        let mut sums = to_stored(algorithm, sum, kind);
        let part_checksums = selected
            .iter()
            .filter_map(|part| checksums::stored(&part.checksums))
            .map(|(_, sum, _)| sum)
            .collect();
        sums.push((checksums::PARTS.to_owned(), part_checksums));
        // Drop the part checksums if they exceed the (inclusive) limit.
        if pair_bytes(&sums) > limits::OBJECT_CHECKSUMS_BYTES_MAX {
            sums.pop();
        }
        Some(sums)
    });
    let sum = sum.unwrap_or_default();
    let etags = selected.iter().map(|part| part.etag.as_str());
    Ok(ObjectVersion {
        size,
        etag: combined::etag(etags).ok_or_else(|| RequestError::internal("a part has an invalid ETag"))?,
        checksums: sum,
        part_sizes: selected.iter().map(|part| part.size).collect(),
        ..upload.clone()
    })
}

/// Requires the customer's key for completing an SSE-C upload that uses checksums, as S3 does.
fn check_key_for_checksums(
    call: &Call,
    protection: &Protection,
    upload: &ObjectVersion,
    requested: &[CompletedPart],
) -> Result<(), S3Error> {
    if !protection.is_sealed() || protection.data_key.is_some() {
        return Ok(());
    }
    let has_checksum = |part| {
        Algorithm::ALL
            .iter()
            .any(|algorithm| algorithm.supplied_for_part(part).is_some())
    };
    let uses_checksums = requested.iter().any(has_checksum)
        || checksums::stored(&upload.checksums)
            .is_some_and(|(algorithm, ..)| algorithm != Algorithm::Crc64Nvme)
        || call
            .head
            .headers
            .keys()
            .any(|name| name.as_str().starts_with("x-amz-checksum-"));
    if uses_checksums {
        Err(customer_key_required())
    } else {
        Ok(())
    }
}

pub(in crate::s3) async fn complete(
    call: &Call,
    mut input: CompleteMultipartUploadInput,
) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
    let id = input.upload_id.clone();
    let mut bucket = upload_bucket(call, &id).await?;
    let key = key(&input.key)?;
    let requested = input.multipart_upload.take().and_then(|upload| upload.parts);
    let requested = requested
        .filter(|requested| !requested.is_empty())
        .ok_or_else(|| malformed_xml("you must specify at least one part"))?;
    // Only the last part can be small enough to have its data stored inline.
    let last = requested.last().and_then(|last| last.part_number);
    let last = last.and_then(|last| u32::try_from(last).ok()).unwrap_or(NO_PART);
    let (initiated, mut parts) = match all_parts(call, &bucket, &key, &id, last).await {
        Err(err) if *err.code() == S3ErrorCode::NoSuchUpload => {
            return replay_completion(call, &bucket, &key, &requested, input)
                .await?
                .ok_or(err);
        }
        found => found?,
    };
    call.check_upload(&bucket, &key, &initiated.object)?;
    acl::check_upload(&bucket.settings, &initiated.object)?;
    lock::check_upload(call, &bucket, initiated.object.lock())?;
    let conditions = RequestPreconditions::for_target(call, &call.head.headers);
    let target = call.bucket().await?;
    let condition = conditions.for_write(call, (&target, &key), None).await?;
    let protection = Protection::unlock_parts(call, &bucket, &initiated.object, &mut parts).await?;
    check_key_for_checksums(call, &protection, &initiated.object, &requested)?;
    let selected = match select_parts(&requested, &parts) {
        // The initiating region accepts new parts until it receives the home region's completion.
        Err(err) if initiated.object.etag == HOME_ONLY_ETAG => {
            bucket.region = call.api.namespaces.get(&bucket.name).home_region;
            return replay_completion(call, &bucket, &key, &requested, input)
                .await?
                .ok_or(err);
        }
        selected => selected?,
    };
    let mut version = build_version(&initiated.object, &selected, &input)?;
    check_checksums(call, &version.checksums)?;
    require_part_checksums(&initiated.object, &requested)?;
    let destination = call.destination(&bucket, &key);
    let admission = &call.authorized().admission;
    let stored = call.api.objects.join(&destination, &selected, admission).await?;
    version.bytes = stored.bytes.clone();
    let object = (key.as_str(), version.size, &version.tags[..]);
    let expiration = lifecycle::expiration_header(&bucket, object, call.now());
    let mut response = completion_response(call, &version, &protection, expiration);
    let segments = selected.iter().flat_map(|part| part.segments());
    protection.seal(&mut version, segments.map(|(segment, _)| segment).collect());
    let (finalizer, rows) = UploadFinalizer::new(&id, initiated, &parts)?;
    let requires_object = matches!(
        condition,
        Precondition::Exists | Precondition::Matches(_) | Precondition::CurrentIs(_)
    );
    let written = finalizer
        .write(call, (&mut bucket, &key), version, condition)
        .await;
    response.output.version_id = match written {
        // A concurrent request completed or aborted the upload.
        Err(err) if *err.code() == S3ErrorCode::NoSuchKey => {
            let err = if requires_object {
                err
            } else {
                map_missing_upload(err)
            };
            return replay_completion(call, &bucket, &key, &requested, input)
                .await?
                .ok_or(err);
        }
        written => written?.id,
    };
    // The data must stay pinned until the record refers to it.
    drop(stored);
    remove_rows(call, &bucket, &key, rows).await;
    Ok(response)
}

pub(in crate::s3) async fn abort(
    call: &Call,
    input: AbortMultipartUploadInput,
) -> S3Result<S3Response<AbortMultipartUploadOutput>> {
    let id = input.upload_id.as_str();
    let mut bucket = upload_bucket(call, id).await?;
    let key = key(&input.key)?;
    let (upload, parts) = all_parts(call, &bucket, &key, id, NO_PART).await?;
    let (finalizer, rows) = UploadFinalizer::new(id, upload, &parts)?;
    finalizer
        .abort(call, &mut bucket, &key)
        .await
        .map_err(map_missing_upload)?;
    remove_rows(call, &bucket, &key, rows).await;
    Ok(S3Response::new(AbortMultipartUploadOutput::default()))
}

/// An upload that is about to be completed or aborted.
struct UploadFinalizer<'a> {
    id: &'a str,
    upload: UploadHead,
    parts: &'a [UploadPartView],
    /// Rows to remove together with the upload, as many as fit in one write.
    rows: Vec<SubKey>,
}

impl<'a> UploadFinalizer<'a> {
    /// Also returns the batches of rows that must be removed by later writes.
    fn new(
        id: &'a str,
        upload: UploadHead,
        parts: &'a [UploadPartView],
    ) -> Result<(Self, Vec<Vec<SubKey>>), S3Error> {
        let mut batches = rows(id, parts)?.into_iter();
        let rows = batches.next().unwrap_or_default();
        Ok((
            Self {
                id,
                upload,
                parts,
                rows,
            },
            batches.collect(),
        ))
    }

    /// Aborts the upload. The removal runs in the region responsible for completing the upload,
    /// which prevents a race with a concurrent completion.
    async fn abort(mut self, call: &Call, bucket: &mut OpenBucket, key: &Key) -> Result<(), S3Error> {
        if self.upload.object.etag == HOME_ONLY_ETAG {
            self.hand_over_to_home(call, bucket, key).await?;
            bucket.at_home = true;
        }
        let removed = call.write(bucket, key, self.removal()?.into()).await;
        removed.map(drop).map_err(map_concurrent_mark)
    }

    /// Atomically writes the object and removes the upload, in the region responsible for
    /// completing it.
    async fn write(
        mut self,
        call: &Call,
        (bucket, key): (&mut OpenBucket, &Key),
        version: ObjectVersion,
        condition: Precondition,
    ) -> Result<Written, S3Error> {
        if condition == Precondition::None && self.upload.object.etag != HOME_ONLY_ETAG {
            let written = write_version(call, bucket, key, version, condition, self.removal()?).await;
            return written.map_err(map_concurrent_mark);
        }
        self.hand_over_to_home(call, bucket, key).await?;
        let condition = match condition {
            // This condition always holds, but routes the write to the home region.
            Precondition::None => Precondition::DiffersFrom(Vec::new()),
            condition => condition,
        };
        write_version(call, bucket, key, version, condition, self.removal()?).await
    }

    /// Makes the bucket's home region responsible for completing the upload.
    ///
    /// If another region initiated the upload, marks it as home-only. Then routes requests on
    /// `bucket` to the home region, with a session token that makes them wait until the mark and
    /// all parts have replicated there.
    async fn hand_over_to_home(
        &mut self,
        call: &Call,
        bucket: &mut OpenBucket,
        key: &Key,
    ) -> Result<(), S3Error> {
        let home = call.api.namespaces.get(&bucket.name).home_region;
        let UploadHead {
            written,
            object: upload,
        } = &mut self.upload;
        if upload.etag != HOME_ONLY_ETAG && bucket.region != home {
            let unmarked = Precondition::Matches(vec![upload.etag.clone()]);
            Arc::make_mut(upload).etag = HOME_ONLY_ETAG.to_owned();
            let mark = Operation::UpdateUpload {
                set: vec![(row(self.id, HEAD_ROW)?, Arc::clone(upload))],
                remove: Vec::new(),
            };
            let marked = call.write(bucket, key, vec![(unmarked, mark)]).await;
            let marked = marked.map_err(map_concurrent_mark)?;
            *written = marked
                .last()
                .and_then(|marked| marked.version)
                .unwrap_or(*written);
        }
        let seen = self.parts.iter().map(|part| part.written).chain([*written]);
        bucket.session = seen.map(|written| (written.region, written.hlc)).collect();
        bucket.region = home;
        Ok(())
    }

    /// Returns the writes that remove the upload. They fail if a concurrent request removed the
    /// upload or handed it over to the home region. This ensures that an upload yields at most one
    /// object.
    fn removal(&self) -> Result<[(Precondition, Operation); 2], S3Error> {
        let head = row(self.id, HEAD_ROW)?;
        let others = self.rows.iter().filter(|row| **row != head).cloned().collect();
        let mut is_same = Precondition::Matches(vec![self.upload.object.etag.clone()]);
        inject_bug!(FinishUploadTwice, is_same = Precondition::None);
        let removals = [(is_same, vec![head]), (Precondition::None, others)];
        Ok(removals.map(|(condition, remove)| {
            let set = Vec::new();
            (condition, Operation::UpdateUpload { set, remove })
        }))
    }
}

/// Converts a failed precondition into a retryable error. The precondition is internal, and its
/// failure means that a concurrent request handed the upload over to the home region.
fn map_concurrent_mark(err: S3Error) -> S3Error {
    if *err.code() == S3ErrorCode::PreconditionFailed {
        S3Error::from(RequestError::unavailable(
            "another request is completing this upload: try again",
        ))
    } else {
        err
    }
}

/// Describes a completed object, except for its version ID and expiration.
pub(in crate::s3) fn completion_output(
    call: &Call,
    etag: String,
    sums: Checksum,
) -> CompleteMultipartUploadOutput {
    let (bucket, key) = call.bucket_and_key();
    checksums::with_checksums!(
        sums,
        CompleteMultipartUploadOutput {
            bucket: Some(bucket),
            key: Some(key),
            location: Some(call.url()),
            e_tag: Some(ETag::Strong(etag)),
            checksum_type: sums.checksum_type,
            ..CompleteMultipartUploadOutput::default()
        }
    )
}

fn completion_response(
    call: &Call,
    version: &ObjectVersion,
    protection: &Protection,
    expiration: Option<String>,
) -> S3Response<CompleteMultipartUploadOutput> {
    let sums = checksums::to_dto(&version.checksums);
    let output = CompleteMultipartUploadOutput {
        expiration,
        ..completion_output(call, version.etag.clone(), sums)
    };
    S3Response::with_headers(output, protection.headers())
}

/// Handles a retry of a `CompleteMultipartUpload` request whose response was lost. Returns a
/// success response if the current object was created from this upload with the same parts, and
/// `None` otherwise.
async fn replay_completion(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    requested: &[CompletedPart],
    input: CompleteMultipartUploadInput,
) -> Result<Option<S3Response<CompleteMultipartUploadOutput>>, S3Error> {
    inject_bug!(ForgetCompletion, return Ok(None));
    let etags: Option<Vec<&str>> = requested
        .iter()
        .map(|part| part.e_tag.as_ref().map(ETag::value))
        .collect();
    let Some(etag) = etags.and_then(combined::etag) else {
        return Ok(None);
    };
    let current = call.version(bucket, key, None).await?;
    // The entity tag is not enough, because another upload can produce an identical object.
    let upload = (UPLOAD.to_owned(), input.upload_id.clone());
    let is_from_upload =
        |current: &ObjectView| current.version.etag == etag && current.version.headers.contains(&upload);
    let Some(mut current) = current.filter(is_from_upload) else {
        return Ok(None);
    };
    let protection = Protection::unlock(call, bucket, &current.version, Purpose::Parts).await?;
    protection.reveal(&mut current.version)?;
    check_checksums(call, &current.version.checksums)?;
    // The original completion may have run in another region without being acknowledged, and this
    // region may be missing the data.
    let parts = [Arc::clone(&current.version)];
    let objects = &call.api.objects;
    let timeout = call.api.settings.write_timeout;
    let destination = call.destination(bucket, key);
    let admission = &call.authorized().admission;
    objects.join(&destination, &parts, admission).await?;
    // This write is a no-op, but waits for other regions as the original write did.
    write_parts(
        call,
        bucket,
        key,
        Vec::new(),
        vec![row(&input.upload_id, HEAD_ROW)?],
    )
    .await?;
    let level = call.durability_level();
    let confirming = objects.confirm_replication(&bucket.name, key, &current.version, level, timeout);
    Box::pin(confirming).await?;
    let object = (key.as_str(), current.version.size, &current.tags[..]);
    let expiration = lifecycle::expiration_header(bucket, object, current.written.hlc.wall());
    let mut response = completion_response(call, &current.version, &protection, expiration);
    // Omit the null version ID, like `write_version`.
    response.output.version_id = Some(current.id.to_string()).filter(|id| id != NULL_VERSION);
    Ok(Some(response))
}

#[cfg(test)]
mod tests {
    use atoll_core::model::records::Version;
    use atoll_core::model::time::Hlc;

    use super::*;

    #[test]
    fn listed_parts_must_exist_and_be_ordered() {
        let large = limits::UPLOAD_PART_BYTES_MIN;
        let parts = [(1, large), (3, large - 1), (4, 1)].map(|(number, size)| UploadPartView {
            number,
            written: Version {
                hlc: Hlc(1),
                region: "us".parse().unwrap(),
            },
            part: Arc::new(ObjectVersion {
                size,
                etag: number.to_string(),
                ..ObjectVersion::default()
            }),
        });
        for (requested, code) in [
            (&[(1, "1"), (3, "3")][..], ""),
            (&[(1, "1"), (4, "4")], ""),
            (&[(3, "3")], ""),
            (&[(3, "3"), (4, "4")], "EntityTooSmall"),
            (&[(3, "3"), (1, "1")], "InvalidPartOrder"),
            (&[(1, "1"), (1, "1")], "InvalidPartOrder"),
            (&[(0, "1")], "InvalidPartOrder"),
            (&[(1, "2")], "InvalidPart"),
            (&[(2, "2")], "InvalidPart"),
        ] {
            let requested: Vec<_> = requested
                .iter()
                .map(|(number, etag)| CompletedPart {
                    part_number: Some(*number),
                    e_tag: Some(ETag::Strong((*etag).to_owned())),
                    ..CompletedPart::default()
                })
                .collect();
            let found = select_parts(&requested, &parts)
                .map_or_else(|error| error.code().as_str().to_owned(), |_| String::new());
            assert_eq!(found, code, "{requested:?}");
        }
    }
}
