//! `CompleteMultipartUpload`: joins the parts into an object without rereading their data. Writing
//! the object and removing the upload are atomic.
//!
//! An upload is completed by the region that initiated it or, for conditional requests, by the
//! bucket's home region. If both did so concurrently, they would create two versions. The upload is
//! therefore marked before the request goes to the home region, and from then on only the home
//! region can complete it.

use std::sync::Arc;

use s3s::dto::{Checksum, CompleteMultipartUploadInput, CompleteMultipartUploadOutput, CompletedPart, ETag};
use s3s::{S3Error, S3ErrorCode, S3Response, S3Result};

use crate::api::s3::call::{Call, OpenBucket, key};
use crate::api::s3::checksums::{self, Algorithm, COMPOSITE, kept};
use crate::api::s3::conditions::Conditions;
use crate::api::s3::errors::{error, of_region};
use crate::api::s3::multipart::{Begun, all_parts, bucket_of, row, rows, write_parts};
use crate::api::s3::objects::{Written, write_version};
use crate::api::s3::{acl, combined, copy, lifecycle};
use crate::context::errors::RegionError;
use crate::context::views::{ObjectView, UploadPartView};
use crate::model::ids::{Key, SubKey};
use crate::model::limits;
use crate::model::object::{NULL_VERSION, ObjectVersion, UPLOAD, pair_bytes};
use crate::model::request::{Operation, Precondition};

/// Sentinel entity tag for an upload that only the bucket's home region may complete.
const FOR_HOME: &str = "home";

/// Validates the client's part list, which must be in ascending order, and returns the matching
/// uploaded parts.
fn chosen(
    named: &[CompletedPart],
    parts: &[UploadPartView],
    begun: &ObjectVersion,
) -> Result<Vec<Arc<ObjectVersion>>, S3Error> {
    // A composite checksum requires the request to list every part's checksum.
    let needed = checksums::stored(&begun.checksums).filter(|(.., of)| *of == COMPOSITE);
    let mut chosen: Vec<Arc<ObjectVersion>> = Vec::with_capacity(named.len());
    let mut last = 0;
    for part in named {
        let number = part
            .part_number
            .and_then(|number| u32::try_from(number).ok())
            .unwrap_or(0);
        if number <= last {
            let detail = "the list of parts was not in ascending order: parts must be ordered by part number";
            return Err(error(S3ErrorCode::InvalidPartOrder, detail));
        }
        last = number;
        if let Some((algorithm, ..)) = needed
            && algorithm.told_of(part).is_none()
        {
            let detail = format!(
                "the upload was created using a {} checksum: the complete request must include the checksum for each part, and it was missing for part {number}",
                algorithm.name()
            );
            return Err(error(S3ErrorCode::InvalidRequest, detail));
        }
        let found = parts.binary_search_by_key(&number, |part| part.number).ok();
        let found = found.map(|place| &parts[place].part);
        let found = found.filter(|found| is_meant(part, found)).ok_or_else(|| {
            let detail = format!(
                "part {number} could not be found: it may not have been uploaded, or its entity \
                 tag or checksum does not match"
            );
            error(S3ErrorCode::InvalidPart, detail)
        })?;
        chosen.push(Arc::clone(found));
    }
    let (_, all_but_last) = chosen.split_last().unzip();
    let mut large = all_but_last.unwrap_or_default().iter();
    if large.any(|part| part.size < limits::UPLOAD_PART_BYTES_MIN) {
        let detail = "your proposed upload is smaller than the minimum allowed size: every part except \
             the last must be at least 5 MiB";
        return Err(error(S3ErrorCode::EntityTooSmall, detail));
    }
    Ok(chosen)
}

/// Returns whether an uploaded part matches the entity tag and checksums in the request.
fn is_meant(named: &CompletedPart, part: &ObjectVersion) -> bool {
    let has_checksum = |algorithm: Algorithm| {
        let mut stored = part.checksums.iter();
        let listed = algorithm.told_of(named);
        listed.is_none_or(|listed| stored.any(|(name, sum)| name == algorithm.name() && sum == listed))
    };
    named.e_tag.as_ref().is_none_or(|tag| tag.value() == part.etag)
        && Algorithm::ALL.into_iter().all(has_checksum)
}

/// Compares the checksums and the checksum type in the request with those of the finished object.
/// A composite checksum may be sent with or without its `-N` suffix.
fn check_checksums(
    input: &CompleteMultipartUploadInput,
    computed: &[(String, String)],
) -> Result<(), S3Error> {
    let checksum_type = input.checksum_type.as_ref().map(|of| of.as_str().to_owned());
    for (name, supplied) in [
        (Algorithm::Crc32.name(), &input.checksum_crc32),
        (Algorithm::Crc32c.name(), &input.checksum_crc32c),
        (Algorithm::Crc64Nvme.name(), &input.checksum_crc64nvme),
        (Algorithm::Sha1.name(), &input.checksum_sha1),
        (Algorithm::Sha256.name(), &input.checksum_sha256),
        (checksums::TYPE, &checksum_type),
    ] {
        let Some(supplied) = supplied else { continue };
        let is_match =
            |value: &String| value == supplied || value.split('-').next() == Some(supplied.as_str());
        if !computed
            .iter()
            .any(|(known, value)| known == name && is_match(value))
        {
            let detail = format!("x-amz-checksum-{name} does not match the uploaded parts");
            return Err(error(S3ErrorCode::BadDigest, detail));
        }
    }
    Ok(())
}

/// Builds the metadata of the completed object, and checks it against the size and checksums in the
/// request.
fn whole(
    begun: &ObjectVersion,
    chosen: &[Arc<ObjectVersion>],
    input: &CompleteMultipartUploadInput,
) -> Result<ObjectVersion, S3Error> {
    let size: u64 = chosen.iter().map(|part| part.size).sum();
    if input
        .mpu_object_size
        .is_some_and(|expected| u64::try_from(expected) != Ok(size))
    {
        let detail = format!("the parts total {size} bytes, which does not match x-amz-mp-object-size");
        return Err(error(S3ErrorCode::InvalidRequest, detail));
    }
    let sum = checksums::stored(&begun.checksums).and_then(|(algorithm, _, of)| {
        let sum = combined::checksum(algorithm, of, chosen)?;
        let mut sums = kept(algorithm, sum, of);
        let of_parts = chosen
            .iter()
            .filter_map(|part| checksums::stored(&part.checksums));
        let of_parts = of_parts.map(|(_, sum, _)| sum).collect();
        sums.push((checksums::PARTS.to_owned(), of_parts));
        // Drop the part checksums if they exceed the (inclusive) limit.
        if pair_bytes(&sums) > limits::OBJECT_CHECKSUMS_BYTES_MAX {
            sums.pop();
        }
        Some(sums)
    });
    let sum = sum.unwrap_or_default();
    check_checksums(input, &sum)?;
    let etags = chosen.iter().map(|part| part.etag.as_str());
    Ok(ObjectVersion {
        size,
        etag: combined::etag(etags).ok_or_else(|| of_region(RegionError::unexpected()))?,
        checksums: sum,
        part_sizes: chosen.iter().map(|part| part.size).collect(),
        ..begun.clone()
    })
}

pub(super) async fn complete(
    call: &Call,
    mut input: CompleteMultipartUploadInput,
) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
    let id = input.upload_id.clone();
    let (mut bucket, key) = (bucket_of(call, &id).await?, key(&input.key)?);
    let named = input.multipart_upload.take().and_then(|upload| upload.parts);
    let named = named.filter(|named| !named.is_empty());
    let named =
        named.ok_or_else(|| error(S3ErrorCode::MalformedXML, "you must specify at least one part"))?;
    // Only the last part can be small enough to have its data stored inline.
    let last = named.last().and_then(|last| last.part_number);
    let last = last.and_then(|last| u32::try_from(last).ok()).unwrap_or(0);
    let (begun, parts) = match all_parts(call, &bucket, &key, &id, last).await {
        Err(failed) if *failed.code() == S3ErrorCode::NoSuchUpload => {
            return repeated(call, &bucket, &key, &named, input).await?.ok_or(failed);
        }
        found => found?,
    };
    call.check_upload(&bucket, &key, &begun.1)?;
    acl::check_upload(&bucket.settings, &begun.1)?;
    let conditions = Conditions::of_target(call, &call.head.headers);
    let condition = conditions
        .for_write(call, (&call.bucket().await?, &key), None)
        .await?;
    let chosen = chosen(&named, &parts, &begun.1)?;
    let mut version = whole(&begun.1, &chosen, &input)?;
    let joined = call
        .api
        .objects
        .join(&call.destination(&bucket, &key), &chosen, &call.asked().admission)
        .await;
    let stored = joined.map_err(of_region)?;
    version.bytes = stored.bytes.clone();
    let (etag, sums) = (version.etag.clone(), checksums::shown(&version.checksums));
    let object = (key.as_str(), version.size, &version.tags[..]);
    let expiration = lifecycle::told(&bucket, object, copy::now(call));
    let mut rows = rows(&id, &parts)?.into_iter();
    let ending = Ending {
        id: &id,
        begun,
        parts: &parts,
        rows: rows.next().unwrap_or_default(),
    };
    let written = ending.write(call, (&mut bucket, &key), version, condition).await;
    let version_id = match written {
        // A concurrent request completed the upload.
        Err(failed) if *failed.code() == S3ErrorCode::NoSuchKey => {
            return repeated(call, &bucket, &key, &named, input).await?.ok_or(failed);
        }
        written => written?.id,
    };
    // The data must stay pinned until the record refers to it.
    drop(stored);
    for remove in rows {
        // Best effort: any remaining rows are orphans, which a later cleanup removes.
        let _ = write_parts(call, &bucket, &key, Vec::new(), remove).await;
    }
    Ok(completed(call, input, etag, version_id, sums, expiration))
}

/// An upload that is about to be completed or aborted.
pub(super) struct Ending<'a> {
    pub(super) id: &'a str,
    pub(super) begun: Begun,
    pub(super) parts: &'a [UploadPartView],
    /// Rows to remove together with the upload, as many as fit in one write.
    pub(super) rows: Vec<SubKey>,
}

impl Ending<'_> {
    /// Removes the upload in the region that could complete it, so that a completion cannot race.
    pub(super) async fn abort(
        mut self,
        call: &Call,
        bucket: &mut OpenBucket,
        key: &Key,
    ) -> Result<(), S3Error> {
        if self.begun.1.etag == FOR_HOME {
            self.leave_to_home(call, bucket, key).await?;
            bucket.at_home = true;
        }
        let removed = call.write(bucket, key, self.removal()?.into()).await;
        removed.map(drop).map_err(unless_marked)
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
        if condition == Precondition::None && self.begun.1.etag != FOR_HOME {
            let written = write_version(call, bucket, key, version, condition, self.removal()?).await;
            return written.map_err(unless_marked);
        }
        self.leave_to_home(call, bucket, key).await?;
        let condition = match condition {
            // This condition always holds, but routes the write to the home region.
            Precondition::None => Precondition::DiffersFrom(Vec::new()),
            condition => condition,
        };
        write_version(call, bucket, key, version, condition, self.removal()?).await
    }

    /// Hands the upload over to the bucket's home region. Marks the upload unless it was initiated
    /// there, then routes `bucket` to the home region with a session that covers the mark and all
    /// parts.
    async fn leave_to_home(
        &mut self,
        call: &Call,
        bucket: &mut OpenBucket,
        key: &Key,
    ) -> Result<(), S3Error> {
        let home = call.api.region.namespace(&bucket.name).home_region;
        let (written, begun) = &mut self.begun;
        if begun.etag != FOR_HOME && bucket.region != home {
            let unmarked = Precondition::Matches(vec![begun.etag.clone()]);
            Arc::make_mut(begun).etag = FOR_HOME.to_owned();
            let mark = Operation::UpdateUpload {
                set: vec![(row(self.id, 0)?, Arc::clone(begun))],
                remove: Vec::new(),
            };
            let marked = call.write(bucket, key, vec![(unmarked, mark)]).await;
            let marked = marked.map_err(unless_marked)?;
            *written = marked
                .last()
                .and_then(|marked| marked.version)
                .unwrap_or(*written);
        }
        let seen = self.parts.iter().map(|part| part.written).chain([*written]);
        bucket.seen = seen.map(|written| (written.region, written.hlc)).collect();
        bucket.region = home;
        Ok(())
    }

    /// Returns the writes that remove the upload. They fail if the upload was concurrently removed
    /// or marked, so an upload yields at most one object.
    fn removal(&self) -> Result<[(Precondition, Operation); 2], S3Error> {
        let head = row(self.id, 0)?;
        let others = self.rows.iter().filter(|row| **row != head).cloned().collect();
        let is_same = Precondition::Matches(vec![self.begun.1.etag.clone()]);
        let removals = [(is_same, vec![head]), (Precondition::None, others)];
        Ok(removals.map(|(condition, remove)| {
            let set = Vec::new();
            (condition, Operation::UpdateUpload { set, remove })
        }))
    }
}

/// Converts a failed precondition into a retryable error. The client set no condition, so a
/// concurrent request must have marked the upload.
fn unless_marked(failed: S3Error) -> S3Error {
    match *failed.code() == S3ErrorCode::PreconditionFailed {
        true => of_region(RegionError::unavailable(
            "another request is completing this upload: try again",
        )),
        false => failed,
    }
}

fn completed(
    call: &Call,
    input: CompleteMultipartUploadInput,
    etag: String,
    version_id: Option<String>,
    sums: Checksum,
    expiration: Option<String>,
) -> S3Response<CompleteMultipartUploadOutput> {
    S3Response::new(CompleteMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        location: Some(call.url()),
        e_tag: Some(ETag::Strong(etag)),
        version_id,
        expiration,
        checksum_crc32: sums.checksum_crc32,
        checksum_crc32c: sums.checksum_crc32c,
        checksum_crc64nvme: sums.checksum_crc64nvme,
        checksum_sha1: sums.checksum_sha1,
        checksum_sha256: sums.checksum_sha256,
        checksum_type: sums.checksum_type,
        ..CompleteMultipartUploadOutput::default()
    })
}

/// Handles a completion that is retried after a lost response. Returns the response if the current
/// object was created from this upload with the same parts.
async fn repeated(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    named: &[CompletedPart],
    input: CompleteMultipartUploadInput,
) -> Result<Option<S3Response<CompleteMultipartUploadOutput>>, S3Error> {
    let etags: Option<Vec<&str>> = named
        .iter()
        .map(|part| part.e_tag.as_ref().map(ETag::value))
        .collect();
    let Some(etag) = etags.and_then(combined::etag) else {
        return Ok(None);
    };
    let current = call.version(bucket, key, None).await?;
    // The entity tag is not enough, because another upload can produce an identical object.
    let upload = (UPLOAD.to_owned(), input.upload_id.clone());
    let is_its_own =
        |current: &ObjectView| current.version.etag == etag && current.version.headers.contains(&upload);
    let Some(current) = current.filter(is_its_own) else {
        return Ok(None);
    };
    check_checksums(&input, &current.version.checksums)?;
    // The original completion may have run in another region without being acknowledged, and this
    // region may be missing the data.
    let parts = [Arc::clone(&current.version)];
    let (objects, timeout) = (&call.api.objects, call.api.settings.write_timeout);
    let joined = objects
        .join(&call.destination(bucket, key), &parts, &call.asked().admission)
        .await;
    joined.map_err(of_region)?;
    // This write is a no-op, but waits for other regions as the original write did.
    write_parts(call, bucket, key, Vec::new(), vec![row(&input.upload_id, 0)?]).await?;
    let confirming = objects.confirm_bytes(&bucket.name, key, &current.version, timeout);
    Box::pin(confirming).await.map_err(of_region)?;
    let sums = checksums::shown(&current.version.checksums);
    // Omit the null version ID, like `write_version`.
    let id = Some(current.id.to_string()).filter(|id| id != NULL_VERSION);
    let object = (key.as_str(), current.version.size, &current.tags[..]);
    let expiration = lifecycle::told(bucket, object, current.written.hlc.wall());
    Ok(Some(completed(call, input, etag, id, sums, expiration)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::hlc::Hlc;
    use crate::model::record::Version;

    #[test]
    fn the_client_names_parts_that_are_there_in_their_order() {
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
        for (named, code) in [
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
            let named = named.iter().map(|(number, etag)| CompletedPart {
                part_number: Some(*number),
                e_tag: Some(ETag::Strong((*etag).to_owned())),
                ..CompletedPart::default()
            });
            let named: Vec<_> = named.collect();
            let found = chosen(&named, &parts, &ObjectVersion::default());
            let found = found.map_or_else(|error| error.code().as_str().to_owned(), |_| String::new());
            assert_eq!(found, code, "{named:?}");
        }
    }
}
