//! `atoll object get`: downloads objects to files. Data is written to a partial file next to the
//! destination and renamed once it is complete and verified. A later attempt resumes from the
//! partial file.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::progress::TransferSize;
use crate::client::s3::{ObjectHead, ObjectName, S3Client};
use crate::client_command::Context;
use crate::commands::s3::object::checksum::{self, CRC64NVME, Checksum, ChecksumKind};
use crate::commands::s3::object::directory::path_for_key;
use crate::commands::s3::object::transfer::{Transfer, TransferredObject};
use crate::commands::s3::object::{
    RequestsArg, checksum_of_file, into_prefix, pages, report_not_found, require_key,
};
use crate::error::{CliError, CommandOutcome, note};
use crate::output::replacement_options;
use crate::{limits, text};

/// Arguments of `object get`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll object get photos/2026/cat.jpg
  atoll object get --recursive photos/2026 holiday
  atoll object get backups/shop.sql - | psql shop

To resume an interrupted download, run the command again.")]
pub(crate) struct ObjectGetArgs {
    /// BUCKET/KEY
    from: ObjectName,
    /// Destination file or directory; `-` writes to stdout [default: the object's name in the
    /// current directory]
    #[arg(default_value = ".")]
    to: PathBuf,
    /// Download all objects under KEY/ into a directory
    #[arg(long, short)]
    recursive: bool,
    #[command(flatten)]
    requests: RequestsArg,
}

/// Runs `object get`.
pub(super) async fn run(
    args: ObjectGetArgs,
    s3: &S3Client,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let transfer = &Transfer::new(s3, args.requests.requests, TransferSize::Known);
    if args.recursive {
        return get_all(transfer, &into_prefix(args.from), &args.to, context).await;
    }
    let from = require_key(&args.from)?;
    let Some(head) = s3.head(from).await? else {
        return Ok(report_not_found(from));
    };
    transfer.progress.add_expected(head.size);
    if args.to.as_os_str() == "-" {
        let writing = async {
            let empty = Checksum::new(checksum_kind(&head), &[]);
            let write = |bytes: &[u8]| context.output.value(bytes);
            transfer.fetch(from, &head, empty, write).await
        };
        tokio::select! {
            written = writing => written?,
            () = transfer.progress.report_periodically() => {}
        }
        transfer.progress.finish();
        return Ok(CommandOutcome::Success);
    }
    let path = if args.to.is_dir() {
        path_for_key(&args.to, "", from.key.rsplit('/').next().unwrap_or_default())
    } else {
        Some(args.to)
    };
    let invalid_name = || {
        CliError::Usage(format!(
            "cannot derive a file name from {from}: specify the destination file"
        ))
    };
    let path = path.ok_or_else(invalid_name)?;
    let download = Box::pin(transfer.get_file(from, &head, &path));
    transfer.run(stream::once(download), context).await
}

async fn get_all(
    transfer: &Transfer<'_>,
    prefix: &ObjectName,
    dir: &Path,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let listed = pages(transfer.s3, prefix, None).map_ok(|page| {
        // The expected total grows with each page of up to 1,000 objects.
        transfer
            .progress
            .add_expected(page.contents.iter().map(|object| object.size).sum());
        stream::iter(page.contents.into_iter().map(Ok::<_, CliError>))
    });
    let has_skipped = &AtomicBool::new(false);
    let downloads = listed.try_flatten().map(move |object| async move {
        let object = object?;
        let from = &ObjectName {
            bucket: prefix.bucket.clone(),
            key: object.key,
        };
        let Some(path) = path_for_key(dir, &prefix.key, &from.key) else {
            // Other tools create empty objects as directory markers. Skip these silently.
            if object.size > 0 || !from.key.ends_with('/') {
                has_skipped.store(true, Ordering::Relaxed);
                let escaped_key = text::escape(&from.key);
                note(&format!(
                    "skipping {escaped_key}: the key does not map to a safe file path"
                ));
            }
            return Ok(TransferredObject::unchanged(from, object.size));
        };
        let head = transfer
            .with_retries(0, async |s3, _| s3.head(from).await)
            .await?;
        match head {
            Some(head) => transfer.get_file(from, &head, &path).await,
            // The object was deleted after it was listed.
            None => Ok(TransferredObject::unchanged(from, object.size)),
        }
    });
    let downloads = downloads.buffer_unordered(transfer.requests.into());
    let outcome = transfer.run(downloads, context).await?;
    if has_skipped.load(Ordering::Relaxed) {
        return Ok(CommandOutcome::Negative);
    }
    Ok(outcome)
}

impl Transfer<'_> {
    /// Writes an object to a file.
    pub(super) async fn get_file(
        &self,
        from: &ObjectName,
        head: &ObjectHead,
        path: &Path,
    ) -> Result<TransferredObject, CliError> {
        let _permit = self.acquire_permit(head.size).await;
        let existing = path.metadata();
        if existing.as_ref().is_ok_and(|existing| !existing.is_file()) {
            // The final rename would replace a special file such as a device.
            let path = path.display();
            return Err(CliError::Usage(format!(
                "{path} is not a regular file: use - to write to stdout"
            )));
        }
        let failed = |source| CliError::file("write", path, source);
        let expected = checksum::from_headers(&head.headers);
        let kind = checksum_kind(head);
        let has_same_size = existing.is_ok_and(|existing| existing.len() == head.size);
        if let Some((_, expected)) = expected.filter(|_| has_same_size)
            && checksum_of_file(kind, path).await?.to_base64() == expected
        {
            self.progress.add(head.size);
            return Ok(TransferredObject::unchanged(from, head.size));
        }
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).map_err(failed)?;
        }
        let partial = partial_path(path, &head.etag);
        let downloaded = if partial.exists() {
            checksum_of_file(kind, &partial).await?
        } else {
            Checksum::new(kind, &[])
        };
        self.progress.add(downloaded.bytes());
        let mut file = replacement_options(path)
            .create(true)
            .append(true)
            .open(&partial)
            .map_err(failed)?;
        let write = |bytes: &[u8]| file.write_all(bytes).map_err(failed);
        if let Err(error) = self.fetch(from, head, downloaded, write).await {
            if matches!(error, CliError::Input(_)) {
                // Resuming from a corrupt partial file could never succeed.
                let _ = std::fs::remove_file(&partial);
            }
            return Err(error);
        }
        std::fs::rename(&partial, path).map_err(failed)?;
        Ok(TransferredObject::new(from, head.size))
    }

    /// Downloads the remaining bytes of an object and passes them to `write` in order. Then
    /// verifies the checksum of the whole object. `downloaded` holds the checksum and length of the
    /// data from earlier attempts.
    async fn fetch(
        &self,
        from: &ObjectName,
        head: &ObjectHead,
        downloaded: Checksum,
        mut write: impl FnMut(&[u8]) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let kind = checksum_kind(head);
        let mut total = downloaded;
        let offsets = (downloaded.bytes()..head.size).step_by(PART_BYTES);
        let fetching = offsets.map(move |start| async move {
            let end = head.size.min(start + limits::OBJECT_PART_BYTES);
            self.with_retries(end - start, async |s3, transferred| {
                s3.get_range(from, &head.etag, start..end, Some(transferred))
                    .await
            })
            .await
        });
        let mut fetched = pin!(stream::iter(fetching).buffered(self.requests.into()));
        while let Some(part) = fetched.next().await {
            let part = part?;
            total = total.combine(Checksum::new(kind, &part));
            write(&part)?;
        }
        let expected = checksum::from_headers(&head.headers);
        if total.bytes() != head.size || expected.is_some_and(|(_, expected)| expected != total.to_base64()) {
            return Err(CliError::Input(format!(
                "the downloaded data of {from} does not match its checksum: try again"
            )));
        }
        Ok(())
    }
}

const PART_BYTES: usize = limits::OBJECT_PART_BYTES as usize;

fn checksum_kind(head: &ObjectHead) -> ChecksumKind {
    checksum::from_headers(&head.headers).map_or(CRC64NVME, |(kind, _)| kind)
}

/// Returns the path of the temporary file that holds an incomplete download. The name includes the
/// ETag, so a download never resumes from another object's data.
fn partial_path(path: &Path, etag: &str) -> PathBuf {
    let etag: String = etag.chars().filter(char::is_ascii_alphanumeric).collect();
    let mut name = path.file_name().map(ToOwned::to_owned).unwrap_or_default();
    name.push(format!(".{etag}.part"));
    path.with_file_name(name)
}
