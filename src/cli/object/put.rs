//! `atoll object put`: uploads files, directories and pipes. Large objects use resumable multipart
//! uploads.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::{Bytes, BytesMut};
use clap::Args;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::cli::args::note_terminal;
use crate::cli::client::ClientError;
use crate::cli::client::s3::{ObjectName, ObjectOptions, Part, S3Client};
use crate::cli::client_command::Context;
use crate::cli::error::{CliError, Outcome};
use crate::cli::limits;
use crate::cli::object::checksum::{self, CRC64NVME, Checksum};
use crate::cli::object::folder::files_in;
use crate::cli::object::transfer::{Moved, Transfer};
use crate::cli::object::{RequestsArg, below, checksum_of_file};
use crate::model::limits::UPLOAD_PARTS_MAX;

/// Arguments of `object put`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll object put cat.jpg photos/2026/
  atoll object put --recursive holiday photos/2026/holiday
  pg_dump shop | atoll object put - backups/shop.sql
  atoll object put lock.json state/lock --new        fails if the object exists in any region

To resume an interrupted upload, run the command again. Files and parts that were already uploaded are skipped.")]
pub(crate) struct PutArgs {
    /// Source file, or directory with --recursive; `-` reads stdin
    from: PathBuf,
    /// BUCKET/KEY; if it ends with a slash, the file name is appended
    to: ObjectName,
    /// Upload all files in a directory and its subdirectories
    #[arg(long, short)]
    recursive: bool,
    /// Content type to store with the object
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// Fail if the object already exists in any region
    #[arg(long, conflicts_with = "recursive")]
    new: bool,
    #[command(flatten)]
    requests: RequestsArg,
}

/// A local file and its destination object.
pub(super) struct LocalFile {
    pub(super) path: PathBuf,
    pub(super) size: u64,
    pub(super) object: ObjectName,
}

/// Runs `object put`.
pub(super) async fn run(args: PutArgs, s3: &S3Client, context: &mut Context) -> Result<Outcome, CliError> {
    let options = &ObjectOptions {
        content_type: args.content_type,
        is_new: args.new,
    };
    if args.from.as_os_str() == "-" && !args.recursive {
        if args.to.key.is_empty() || args.to.key.ends_with('/') {
            let wrong = "uploading from stdin requires a full object name: specify BUCKET/KEY";
            return Err(CliError::Usage(wrong.to_owned()));
        }
        note_terminal();
        let transfer = &Transfer::new(s3, args.requests.requests, false);
        let putting = Box::pin(transfer.put(tokio::io::stdin(), None, &args.to, options));
        return transfer.run(stream::once(putting), context).await;
    }
    let files = match args.recursive {
        true => files_in(&args.from, &below(args.to))?,
        false => vec![file(&args.from, args.to)?],
    };
    let transfer = &Transfer::new(s3, args.requests.requests, true);
    transfer.progress.expect(files.iter().map(|file| file.size).sum());
    let putting = files.iter().map(|file| transfer.put_file(file, options));
    let putting = stream::iter(putting).buffer_unordered(transfer.requests.into());
    transfer.run(putting, context).await
}

fn file(path: &Path, mut object: ObjectName) -> Result<LocalFile, CliError> {
    let metadata = path.metadata().map_err(|source| CliError::Io {
        action: format!("read {}", path.display()),
        source,
    })?;
    if metadata.is_dir() {
        let folder = path.display();
        return Err(CliError::Usage(format!(
            "{folder} is a directory: pass --recursive to upload all files in it"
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
    ) -> Result<Moved, CliError> {
        let _place = self.place(Some(file.size)).await;
        if !options.is_new && self.is_there(file).await? {
            self.progress.add(file.size);
            return Ok(Moved::unchanged(&file.object, file.size));
        }
        let source = File::open(&file.path).await.map_err(|source| CliError::Io {
            action: format!("open {}", file.path.display()),
            source,
        })?;
        self.put(source, Some(file.size), &file.object, options).await
    }

    /// Returns whether the object already has the same size and checksum as the file.
    async fn is_there(&self, file: &LocalFile) -> Result<bool, CliError> {
        let head = self
            .persist(0, async |_| self.s3.head(&file.object).await)
            .await?;
        let told = head.filter(|head| head.size == file.size);
        let Some((kind, told)) = told.and_then(|head| checksum::told(&head.headers)) else {
            return Ok(false);
        };
        Ok(checksum_of_file(kind, &file.path).await?.text() == told)
    }

    /// Uploads all of `source` as one object. `size` is `None` if the length is not known in
    /// advance.
    async fn put(
        &self,
        mut source: impl AsyncRead + Unpin,
        size: Option<u64>,
        object: &ObjectName,
        options: &ObjectOptions,
    ) -> Result<Moved, CliError> {
        let part_bytes = part_bytes(size.unwrap_or_default());
        let first = read_part(&mut source, part_bytes).await?;
        let bytes = first.len() as u64;
        if first.len() < part_bytes || size == Some(bytes) {
            let checksum = Checksum::new(CRC64NVME, &first).text();
            self.write(options, bytes, async |passed| {
                let (body, passed) = (first.clone(), Some(passed));
                self.s3.put(object, body, &checksum, options, passed).await
            })
            .await?;
            return Ok(Moved::new(object, bytes));
        }
        let upload = Upload::begin(self, object, &first, options).await?;
        let sending = parts_of(source, first, part_bytes).map(|part| upload.send(part));
        let sent = pin!(sending.buffer_unordered(self.requests.into()));
        let mut sent: Vec<(Part, Checksum)> = sent.try_collect().await?;
        sent.sort_unstable_by_key(|(part, _)| part.number);
        let empty = Checksum::new(CRC64NVME, &[]);
        let whole = sent
            .iter()
            .fold(empty, |whole, (_, part)| whole.followed_by(*part));
        let parts: Vec<Part> = sent.into_iter().map(|(part, _)| part).collect();
        let (id, checksum) = (&upload.id, whole.text());
        self.write(options, 0, async |_| {
            self.s3
                .complete_upload(object, id, &parts, &checksum, options)
                .await
        })
        .await?;
        Ok(Moved::new(object, whole.bytes()))
    }

    /// Sends the request that creates the object, with a payload of `bytes` bytes. A create-only
    /// request is not retried, because the retry could conflict with the object that the first
    /// attempt created.
    async fn write<T>(
        &self,
        options: &ObjectOptions,
        bytes: u64,
        attempt: impl AsyncFn(Arc<AtomicU64>) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if !options.is_new {
            return self.persist(bytes, attempt).await;
        }
        let made = attempt(self.progress.request()).await?;
        self.progress.add(bytes);
        Ok(made)
    }
}

/// A multipart upload in progress.
struct Upload<'a> {
    transfer: &'a Transfer<'a>,
    object: &'a ObjectName,
    id: String,
    /// Parts uploaded by an earlier attempt.
    there: Vec<Part>,
}

impl<'a> Upload<'a> {
    /// Resumes an upload with the same first part, or starts a new upload.
    ///
    /// A client that concurrently uploads the same file sends identical parts. A client whose file
    /// only starts the same way gets an error that a part has changed.
    async fn begin(
        transfer: &'a Transfer<'a>,
        object: &'a ObjectName,
        first: &[u8],
        options: &ObjectOptions,
    ) -> Result<Self, CliError> {
        let (s3, first) = (transfer.s3, Checksum::new(CRC64NVME, first).text());
        let upload = |id, there| Self {
            transfer,
            object,
            id,
            there,
        };
        let ids = transfer.persist(0, async |_| s3.uploads(object).await).await;
        // Start a new upload if listing fails, for example because it is not permitted.
        for id in ids.unwrap_or_default() {
            let there = transfer.persist(0, async |_| s3.parts(object, &id).await).await?;
            if there.iter().any(|part| has(part, 1, &first)) {
                return Ok(upload(id, there));
            }
        }
        let begun = transfer.persist(0, async |_| s3.begin_upload(object, options).await);
        Ok(upload(begun.await?, Vec::new()))
    }

    /// Uploads a part unless an earlier attempt already did.
    async fn send(&self, part: Result<(u32, Bytes), CliError>) -> Result<(Part, Checksum), CliError> {
        let ((number, bytes), progress) = (part?, &self.transfer.progress);
        let (checksum, size) = (Checksum::new(CRC64NVME, &bytes), bytes.len() as u64);
        let text = checksum.text();
        if let Some(there) = self.there.iter().find(|part| has(part, number, &text)) {
            progress.add(size);
            return Ok((there.clone(), checksum));
        }
        let sending = self.transfer.persist(size, async |passed| {
            let (part, body) = ((self.id.as_str(), number), bytes.clone());
            let s3 = self.transfer.s3;
            s3.put_part(self.object, part, body, &text, Some(passed)).await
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

fn has(part: &Part, number: u32, checksum: &str) -> bool {
    part.number == number && part.checksum.as_deref() == Some(checksum)
}

/// Returns the part size for an object of `size` bytes. It is a whole number of MiB and is the same
/// on every attempt.
fn part_bytes(size: u64) -> usize {
    const MIB: u64 = 1024 * 1024;
    let least = size.div_ceil(UPLOAD_PARTS_MAX as u64).next_multiple_of(MIB);
    let bytes = usize::try_from(least.max(limits::OBJECT_PART_BYTES));
    bytes.expect("the part size fits in usize")
}

/// Streams `first` and the remaining parts of `source`, with their part numbers.
fn parts_of(
    source: impl AsyncRead + Unpin,
    first: Bytes,
    part_bytes: usize,
) -> impl Stream<Item = Result<(u32, Bytes), CliError>> {
    let begin = (source, 1, Some(first));
    stream::try_unfold(begin, move |(mut source, number, first)| async move {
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
        let read = source.read_buf(&mut part).await.map_err(|source| CliError::Io {
            action: "read the data to upload".to_owned(),
            source,
        })?;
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
    fn parts_are_as_many_as_an_upload_may_have() {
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
    async fn a_source_is_cut_into_parts_in_order() {
        let mut source = &b"abcdefgh"[..];
        let first = read_part(&mut source, 3).await.unwrap();
        let parts: Vec<(u32, Bytes)> = pin!(parts_of(source, first, 3)).try_collect().await.unwrap();
        let expected = [(1_u32, "abc"), (2, "def"), (3, "gh")];
        assert_eq!(parts, expected.map(|(number, part)| (number, Bytes::from(part))));
    }
}
