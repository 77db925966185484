//! `atoll object put`: uploads files, directories and pipes. Large objects use resumable multipart
//! uploads.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use atoll_core::model::limits::UPLOAD_PARTS_MAX;
use atoll_core::model::objects::object::DATA_HEADER;
use atoll_core::model::objects::{CLASS_HEADER, StorageClass};
use bytes::{Bytes, BytesMut};
use clap::Args;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::progress::TransferSize;
use crate::args::hint_if_terminal;
use crate::client::ClientError;
use crate::client::s3::{ObjectHead, ObjectName, ObjectOptions, Part, S3Client};
use crate::client_command::Context;
use crate::commands::s3::object::checksum::{self, CRC64NVME, Checksum};
use crate::commands::s3::object::directory::{LocalFile, files_in};
use crate::commands::s3::object::transfer::{Transfer, TransferredObject};
use crate::commands::s3::object::{RequestsArg, checksum_of_file, into_prefix};
use crate::error::{CliError, CommandOutcome};
use crate::limits;

/// Arguments of `object put`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll object put cat.jpg photos/2026/
  atoll object put --recursive holiday photos/2026/holiday
  pg_dump shop | atoll object put - backups/shop.sql
  atoll object put lock.json state/lock --new        fails if the object exists in any region

To resume an interrupted upload, run the command again. Parts that were already uploaded are skipped, and so are unchanged files with --recursive.")]
pub(crate) struct ObjectPutArgs {
    /// Source file, or directory with --recursive; `-` reads stdin
    from: PathBuf,
    /// BUCKET/KEY; if it ends with a slash, the file name is appended
    to: ObjectName,
    /// Upload all files in a directory and its subdirectories
    #[arg(long, short)]
    recursive: bool,
    /// Content type to store with the object [default: derived from the file name]
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// STANDARD, STANDARD_IA, ONEZONE_IA, INTELLIGENT_TIERING, GLACIER_IR, GLACIER or DEEP_ARCHIVE
    #[arg(long, value_name = "CLASS", value_parser = parse_class)]
    storage_class: Option<StorageClass>,
    /// Fail if the object already exists in any region
    #[arg(long, conflicts_with = "recursive")]
    new: bool,
    #[command(flatten)]
    requests: RequestsArg,
}

fn parse_class(text: &str) -> Result<StorageClass, &'static str> {
    text.to_uppercase()
        .parse()
        .map_err(|_| "unknown storage class: --help lists the classes")
}

/// Runs `object put`.
pub(super) async fn run(
    args: ObjectPutArgs,
    s3: &S3Client,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let options = &ObjectOptions {
        content_type: args.content_type,
        storage_class: args.storage_class.map(|class| class.to_string()),
        if_absent: args.new,
    };
    if args.from.as_os_str() == "-" && !args.recursive {
        if args.to.key.is_empty() || args.to.key.ends_with('/') {
            let message = "uploading from stdin requires a full object name: specify BUCKET/KEY";
            return Err(CliError::Usage(message.to_owned()));
        }
        hint_if_terminal();
        let transfer = &Transfer::new(s3, args.requests.requests, TransferSize::Unknown);
        let uploading = Box::pin(transfer.put(tokio::io::stdin(), None, &args.to, options));
        return transfer.run(stream::once(uploading), context).await;
    }
    if !args.recursive {
        // Uploading a file again also repairs data whose corruption no read has found yet.
        let local = file(&args.from, args.to)?;
        let transfer = &Transfer::new(s3, args.requests.requests, TransferSize::Known);
        transfer.progress.add_expected(local.size);
        let uploading = Box::pin(transfer.send_file(&local, options));
        return transfer.run(stream::once(uploading), context).await;
    }
    let files = files_in(&args.from, &into_prefix(args.to))?;
    let transfer = &Transfer::new(s3, args.requests.requests, TransferSize::Known);
    transfer
        .progress
        .add_expected(files.iter().map(|file| file.size).sum());
    let uploading = files.iter().map(|file| transfer.put_file(file, options));
    let uploading = stream::iter(uploading).buffer_unordered(transfer.requests.into());
    transfer.run(uploading, context).await
}

fn file(path: &Path, mut object: ObjectName) -> Result<LocalFile, CliError> {
    let metadata = path
        .metadata()
        .map_err(|source| CliError::file("read", path, source))?;
    if metadata.is_dir() {
        let dir = path.display();
        return Err(CliError::Usage(format!(
            "{dir} is a directory: pass --recursive to upload all files in it"
        )));
    }
    if object.key.is_empty() || object.key.ends_with('/') {
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| {
            CliError::Usage("cannot derive a key from the file name: specify BUCKET/KEY".to_owned())
        })?;
        object.key.push_str(name);
    }
    Ok(LocalFile {
        path: path.to_owned(),
        size: metadata.len(),
        object,
    })
}

impl Transfer<'_> {
    /// Uploads a file unless an identical object already exists.
    pub(super) async fn put_file(
        &self,
        file: &LocalFile,
        options: &ObjectOptions,
    ) -> Result<TransferredObject, CliError> {
        let _permit = self.acquire_permit(file.size).await;
        if !options.if_absent && self.is_uploaded(file, options).await? {
            self.progress.add(file.size);
            return Ok(TransferredObject::unchanged(&file.object, file.size));
        }
        self.send_file(file, options).await
    }

    async fn send_file(
        &self,
        file: &LocalFile,
        options: &ObjectOptions,
    ) -> Result<TransferredObject, CliError> {
        let source = File::open(&file.path)
            .await
            .map_err(|source| CliError::file("open", &file.path, source))?;
        let derived = || mime_guess::from_path(&file.path).first_raw().map(str::to_owned);
        let options = ObjectOptions {
            content_type: options.content_type.clone().or_else(derived),
            ..options.clone()
        };
        self.put(source, Some(file.size), &file.object, &options).await
    }

    /// Returns whether the object already has the size and checksum of the file, and the requested
    /// storage class and content type. An object whose data is missing does not count.
    async fn is_uploaded(&self, file: &LocalFile, options: &ObjectOptions) -> Result<bool, CliError> {
        let head = self
            .with_retries(0, async |s3, _| s3.checking_data()?.head(&file.object).await)
            .await?;
        let head = head.filter(|head| head.headers.get(DATA_HEADER).is_none_or(|data| data != "missing"));
        let has_class = |head: &ObjectHead| {
            let class = head
                .headers
                .get(CLASS_HEADER)
                .map_or(&b"STANDARD"[..], |class| class.as_bytes());
            options
                .storage_class
                .as_ref()
                .is_none_or(|wanted| wanted.as_bytes() == class)
        };
        let has_type = |head: &ObjectHead| {
            let stored = head
                .headers
                .get("content-type")
                .and_then(|value| value.to_str().ok());
            options.content_type.is_none() || options.content_type.as_deref() == stored
        };
        let remote = head.filter(|head| head.size == file.size && has_class(head) && has_type(head));
        let Some((kind, remote)) = remote.and_then(|head| checksum::from_headers(&head.headers)) else {
            return Ok(false);
        };
        Ok(checksum_of_file(kind, &file.path).await?.to_base64() == remote)
    }

    /// Uploads all of `source` as one object. `size` is `None` if the length is not known in
    /// advance.
    async fn put(
        &self,
        mut source: impl AsyncRead + Unpin,
        size: Option<u64>,
        object: &ObjectName,
        options: &ObjectOptions,
    ) -> Result<TransferredObject, CliError> {
        let part_bytes = part_bytes(size.unwrap_or_default());
        let first = read_part(&mut source, part_bytes).await?;
        let bytes = first.len() as u64;
        if first.len() < part_bytes || size == Some(bytes) {
            let checksum = Checksum::new(CRC64NVME, &first).to_base64();
            self.write(options, bytes, async |s3, transferred| {
                s3.put(object, first.clone(), &checksum, options, Some(transferred))
                    .await
            })
            .await?;
            return Ok(TransferredObject::new(object, bytes));
        }
        let upload = Upload::start_or_resume(self, object, &first, options).await?;
        let sending = read_parts(source, first, part_bytes).map(|part| upload.send(part));
        let sent = pin!(sending.buffer_unordered(self.requests.into()));
        let mut sent: Vec<(Part, Checksum)> = sent.try_collect().await?;
        sent.sort_unstable_by_key(|(part, _)| part.number);
        let empty = Checksum::new(CRC64NVME, &[]);
        let whole = sent.iter().fold(empty, |whole, (_, part)| whole.combine(*part));
        let parts: Vec<Part> = sent.into_iter().map(|(part, _)| part).collect();
        let id = &upload.id;
        let checksum = whole.to_base64();
        self.write(options, 0, async |s3, _| {
            s3.complete_upload(object, id, &parts, &checksum, options).await
        })
        .await?;
        Ok(TransferredObject::new(object, whole.bytes()))
    }

    /// Sends the request that creates the object, with a payload of `bytes` bytes. A create-only
    /// request is not retried, because below feature level 3 the retry could conflict with the
    /// object that the first attempt created.
    async fn write<T>(
        &self,
        options: &ObjectOptions,
        bytes: u64,
        attempt: impl AsyncFn(S3Client, Arc<AtomicU64>) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if !options.if_absent {
            return self.with_retries(bytes, attempt).await;
        }
        let response = attempt(self.s3.clone(), self.progress.track_request()).await?;
        self.progress.add(bytes);
        Ok(response)
    }
}

/// A multipart upload in progress.
struct Upload<'a> {
    transfer: &'a Transfer<'a>,
    object: &'a ObjectName,
    id: String,
    /// Parts uploaded by an earlier attempt.
    existing_parts: Vec<Part>,
}

impl<'a> Upload<'a> {
    /// Resumes an incomplete multipart upload of the object if its first part matches `first`.
    /// Otherwise starts a new upload.
    ///
    /// Two concurrent clients can therefore share an upload. If their files are identical, they
    /// send identical parts. If the files differ after the first part, a client gets an error
    /// reporting that a part has changed.
    async fn start_or_resume(
        transfer: &'a Transfer<'a>,
        object: &'a ObjectName,
        first: &[u8],
        options: &ObjectOptions,
    ) -> Result<Self, CliError> {
        let first = Checksum::new(CRC64NVME, first).to_base64();
        let upload = |id, existing_parts| Self {
            transfer,
            object,
            id,
            existing_parts,
        };
        let ids = transfer
            .with_retries(0, async |s3, _| s3.uploads(object).await)
            .await;
        // Start a new upload if listing fails, for example because it is not permitted.
        for id in ids.unwrap_or_default() {
            let existing_parts = transfer
                .with_retries(0, async |s3, _| s3.parts(object, &id).await)
                .await?;
            if existing_parts.iter().any(|part| part_matches(part, 1, &first)) {
                return Ok(upload(id, existing_parts));
            }
        }
        let created = transfer.with_retries(0, async |s3, _| s3.create_upload(object, options).await);
        Ok(upload(created.await?, Vec::new()))
    }

    /// Uploads a part unless an earlier attempt already did.
    async fn send(&self, part: Result<(u32, Bytes), CliError>) -> Result<(Part, Checksum), CliError> {
        let (number, bytes) = part?;
        let progress = &self.transfer.progress;
        let checksum = Checksum::new(CRC64NVME, &bytes);
        let size = bytes.len() as u64;
        let text = checksum.to_base64();
        if let Some(existing) = self
            .existing_parts
            .iter()
            .find(|part| part_matches(part, number, &text))
        {
            progress.add(size);
            return Ok((existing.clone(), checksum));
        }
        let sending = self.transfer.with_retries(size, async |s3, transferred| {
            s3.put_part(
                self.object,
                &self.id,
                number,
                bytes.clone(),
                &text,
                Some(transferred),
            )
            .await
        });
        let etag = sending.await?;
        let part = Part {
            number,
            etag,
            checksum: Some(text),
        };
        Ok((part, checksum))
    }
}

fn part_matches(part: &Part, number: u32, checksum: &str) -> bool {
    part.number == number && part.checksum.as_deref() == Some(checksum)
}

/// Returns the multipart upload part size for an object of `size` bytes. The part size is a whole
/// number of MiB and does not change when an upload is resumed.
fn part_bytes(size: u64) -> usize {
    const MIB: u64 = 1024 * 1024;
    let min_bytes = size.div_ceil(UPLOAD_PARTS_MAX as u64).next_multiple_of(MIB);
    let bytes = usize::try_from(min_bytes.max(limits::OBJECT_PART_BYTES));
    bytes.expect("the part size fits in usize")
}

/// Streams `first` and the remaining parts of `source`, with their part numbers.
fn read_parts(
    source: impl AsyncRead + Unpin,
    first: Bytes,
    part_bytes: usize,
) -> impl Stream<Item = Result<(u32, Bytes), CliError>> {
    let initial = (source, 1, Some(first));
    stream::try_unfold(initial, move |(mut source, number, first)| async move {
        let part = match first {
            Some(first) => first,
            None => read_part(&mut source, part_bytes).await?,
        };
        let next = (source, number + 1, None);
        Ok::<_, CliError>((!part.is_empty()).then_some(((number, part), next)))
    })
}

/// Reads one part. The last part may be shorter than `part_bytes`.
async fn read_part(source: &mut (impl AsyncRead + Unpin), part_bytes: usize) -> Result<Bytes, CliError> {
    // Allocate the full size up front to avoid copying on growth. Untouched pages use no memory.
    let mut part = BytesMut::with_capacity(part_bytes);
    let mut source = source.take(part_bytes as u64);
    while part.len() < part_bytes {
        let read = source
            .read_buf(&mut part)
            .await
            .map_err(|source| CliError::io("read the data to upload", source))?;
        if read == 0 {
            break;
        }
    }
    Ok(part.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_size_grows_to_respect_part_limit() {
        const MIB: u64 = 1024 * 1024;
        for (size, expected) in [
            (0, 8),
            (80_000 * MIB, 8),
            (80_000 * MIB + 1, 9),
            (1024 * 1024 * MIB, 105),
        ] {
            assert_eq!(part_bytes(size) as u64, expected * MIB, "{size}");
        }
    }

    #[tokio::test]
    async fn source_is_split_into_ordered_parts() {
        let mut source = &b"abcdefgh"[..];
        let first = read_part(&mut source, 3).await.unwrap();
        let parts: Vec<(u32, Bytes)> = pin!(read_parts(source, first, 3)).try_collect().await.unwrap();
        let expected = [(1_u32, "abc"), (2, "def"), (3, "gh")];
        assert_eq!(parts, expected.map(|(number, part)| (number, Bytes::from(part))));
    }
}
