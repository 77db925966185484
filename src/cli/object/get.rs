//! `atoll object get`: downloads objects to files. Data is written to a partial file next to the
//! destination and renamed once it is complete and verified. A later attempt resumes from the
//! partial file.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::pin::pin;

use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::cli::client::s3::{ObjectHead, ObjectName, S3Client};
use crate::cli::client_command::Context;
use crate::cli::error::{CliError, Outcome, note};
use crate::cli::limits;
use crate::cli::object::checksum::{self, CRC64NVME, Checksum, Kind};
use crate::cli::object::folder::place_in;
use crate::cli::object::transfer::{Moved, Transfer};
use crate::cli::object::{RequestsArg, absent, below, checksum_of_file, named, pages};
use crate::cli::output::replacing;
use crate::cli::text;

/// Arguments of `object get`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll object get photos/2026/cat.jpg
  atoll object get --recursive photos/2026 holiday
  atoll object get backups/shop.sql - | psql shop

To resume an interrupted download, run the command again.")]
pub(crate) struct GetArgs {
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
pub(super) async fn run(args: GetArgs, s3: &S3Client, context: &mut Context) -> Result<Outcome, CliError> {
    let transfer = &Transfer::new(s3, args.requests.requests, true);
    if args.recursive {
        return get_all(transfer, &below(args.from), &args.to, context).await;
    }
    let from = named(&args.from)?;
    let Some(head) = s3.head(from).await? else {
        return Ok(absent(from));
    };
    transfer.progress.expect(head.size);
    if args.to.as_os_str() == "-" {
        let writing = async {
            let empty = Checksum::new(kind_of(&head), &[]);
            let write = |bytes: &[u8]| context.output.value(bytes);
            transfer.fetch(from, &head, empty, write).await
        };
        tokio::select! {
            written = writing => written?,
            () = transfer.progress.follow() => {}
        }
        transfer.progress.finish();
        return Ok(Outcome::Success);
    }
    let path = match args.to.is_dir() {
        true => place_in(&args.to, "", from.key.rsplit('/').next().unwrap_or_default()),
        false => Some(args.to),
    };
    let wrong = || {
        CliError::Usage(format!(
            "cannot derive a file name from {from}: specify the destination file"
        ))
    };
    let path = path.ok_or_else(wrong)?;
    let getting = Box::pin(transfer.get_file(from, &head, &path));
    transfer.run(stream::once(getting), context).await
}

async fn get_all(
    transfer: &Transfer<'_>,
    below: &ObjectName,
    folder: &Path,
    context: &mut Context,
) -> Result<Outcome, CliError> {
    let listed = pages(transfer.s3, below, None).map_ok(|page| {
        // The expected total grows with each page of up to 1,000 objects.
        transfer
            .progress
            .expect(page.contents.iter().map(|object| object.size).sum());
        stream::iter(page.contents.into_iter().map(Ok::<_, CliError>))
    });
    let getting = listed.try_flatten().map(move |object| async move {
        let object = object?;
        let from = &ObjectName {
            bucket: below.bucket.clone(),
            key: object.key,
        };
        let Some(path) = place_in(folder, &below.key, &from.key) else {
            // Other tools create empty objects as directory markers. Skip these silently.
            if object.size > 0 || !from.key.ends_with('/') {
                let shown = text::escape(&from.key);
                note(&format!(
                    "skipping {shown}: the key does not map to a safe file path"
                ));
            }
            return Ok(Moved::unchanged(from, object.size));
        };
        let head = transfer
            .persist(0, async |_| transfer.s3.head(from).await)
            .await?;
        match head {
            Some(head) => transfer.get_file(from, &head, &path).await,
            // The object was deleted after it was listed.
            None => Ok(Moved::unchanged(from, object.size)),
        }
    });
    let getting = getting.buffer_unordered(transfer.requests.into());
    transfer.run(getting, context).await
}

impl Transfer<'_> {
    /// Writes an object to a file.
    pub(super) async fn get_file(
        &self,
        from: &ObjectName,
        head: &ObjectHead,
        path: &Path,
    ) -> Result<Moved, CliError> {
        let _place = self.place(Some(head.size)).await;
        let before = path.metadata();
        if before.as_ref().is_ok_and(|before| !before.is_file()) {
            // The final rename would replace a special file such as a device.
            let path = path.display();
            return Err(CliError::Usage(format!(
                "{path} is not a regular file: use - to write to stdout"
            )));
        }
        let failed = |source| CliError::Io {
            action: format!("write {}", path.display()),
            source,
        };
        let (told, kind) = (checksum::told(&head.headers), kind_of(head));
        let is_as_large = before.is_ok_and(|before| before.len() == head.size);
        if let Some((_, told)) = told.filter(|_| is_as_large)
            && checksum_of_file(kind, path).await?.text() == told
        {
            self.progress.add(head.size);
            return Ok(Moved::unchanged(from, head.size));
        }
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder).map_err(failed)?;
        }
        let partial = partial(path, &head.etag);
        let there = match partial.exists() {
            true => checksum_of_file(kind, &partial).await?,
            false => Checksum::new(kind, &[]),
        };
        self.progress.add(there.bytes());
        let file = replacing(path).create(true).append(true).open(&partial);
        let mut file = file.map_err(failed)?;
        let write = |bytes: &[u8]| file.write_all(bytes).map_err(failed);
        if let Err(error) = self.fetch(from, head, there, write).await {
            if matches!(error, CliError::Input(_)) {
                // Resuming from a corrupt partial file could never succeed.
                let _ = std::fs::remove_file(&partial);
            }
            return Err(error);
        }
        std::fs::rename(&partial, path).map_err(failed)?;
        Ok(Moved::new(from, head.size))
    }

    /// Passes the rest of an object to `write` in order and verifies the whole object. `there` is
    /// the checksum of the prefix that was already downloaded.
    async fn fetch(
        &self,
        from: &ObjectName,
        head: &ObjectHead,
        there: Checksum,
        mut write: impl FnMut(&[u8]) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let (kind, mut all) = (kind_of(head), there);
        let begins = (there.bytes()..head.size).step_by(PART_BYTES);
        let fetching = begins.map(move |begin| async move {
            let end = head.size.min(begin + limits::OBJECT_PART_BYTES);
            self.persist(end - begin, async |passed| {
                self.s3
                    .get_range(from, &head.etag, begin..end, Some(passed))
                    .await
            })
            .await
        });
        let mut fetched = pin!(stream::iter(fetching).buffered(self.requests.into()));
        while let Some(part) = fetched.next().await {
            let part = part?;
            all = all.followed_by(Checksum::new(kind, &part));
            write(&part)?;
        }
        let told = checksum::told(&head.headers);
        if all.bytes() != head.size || told.is_some_and(|(_, told)| told != all.text()) {
            return Err(CliError::Input(format!(
                "the downloaded data of {from} does not match its checksum: try again"
            )));
        }
        Ok(())
    }
}

const PART_BYTES: usize = limits::OBJECT_PART_BYTES as usize;

fn kind_of(head: &ObjectHead) -> Kind {
    checksum::told(&head.headers).map_or(CRC64NVME, |(kind, _)| kind)
}

/// Returns the path of the partial file. The name includes the ETag, so a download never resumes
/// from another object's data.
fn partial(path: &Path, etag: &str) -> PathBuf {
    let etag: String = etag.chars().filter(char::is_ascii_alphanumeric).collect();
    let mut name = path.file_name().map(ToOwned::to_owned).unwrap_or_default();
    name.push(format!(".{etag}.part"));
    path.with_file_name(name)
}
