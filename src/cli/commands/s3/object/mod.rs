//! `atoll object`: transfers and manages objects over S3, for interactive use. Applications should
//! use an S3 SDK; see docs/reference/s3.md.

mod checksum;
mod directory;
mod find;
mod get;
#[cfg(test)]
mod object_test;
mod progress;
mod put;
mod transfer;

use std::path::Path;

use clap::{Args, Subcommand};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Map, Value};

use self::progress::TransferSize;
use crate::client::ClientError;
use crate::client::credentials::{ca_for, key_for};
use crate::client::options::BearerKey;
use crate::client::s3::{ObjectHead, ObjectName, ObjectsPage, S3Client};
use crate::client_command::Context;
use crate::commands::s3::lock::ObjectLockArgs;
use crate::connection::ConnectionArgs;
use crate::endpoints::BaseUrl;
use crate::error::{CliError, CommandOutcome, note};
use crate::{limits, text, units};
use checksum::{Checksum, ChecksumKind};
use transfer::{Transfer, TransferredObject};

/// S3 connection options.
#[derive(Debug, Args)]
pub(crate) struct S3Args {
    /// S3 address of a node or load balancer [default: the address advertised by the --endpoint
    /// node]
    #[arg(
        long = "s3-endpoint",
        env = "ATOLL_S3_ENDPOINT",
        value_name = "URL",
        global = true,
        help_heading = "Connection"
    )]
    endpoint: Option<BaseUrl>,
}

impl S3Args {
    /// Creates an S3 client that uses the same credentials as the other commands.
    pub(crate) async fn client(&self, connection: &ConnectionArgs) -> Result<S3Client, CliError> {
        let node = connection.nodes().swap_remove(0);
        let key = key_for(std::slice::from_ref(&node), &connection.options)?;
        if key.as_ref().is_some_and(|key| !key.can_sign()) {
            return Ok(S3Client::through_gateway(connection.client()?));
        }
        let endpoint = match &self.endpoint {
            Some(endpoint) => endpoint.clone(),
            None => {
                let advertised = connection.client()?.s3_url().await?;
                let advertised = advertised.ok_or_else(|| {
                    CliError::Usage(format!(
                        "{node} does not serve S3: set s3 = \"HOST:PORT\" for it in \
                         regions.toml, or pass --s3-endpoint"
                    ))
                })?;
                let parsed = advertised.parse::<BaseUrl>();
                parsed.map_err(|error| {
                    CliError::Input(format!("{node} advertises an invalid S3 address: {error}"))
                })?
            }
        };
        let key = key.unwrap_or_else(BearerKey::anonymous);
        // Logins are saved for the node's HTTP endpoint, but apply to its S3 endpoint as well.
        let mut options = connection.options.clone();
        options.ca = ca_for(&node, &options).map(Into::into);
        Ok(S3Client::new(endpoint, &options, key)?)
    }
}

/// Request concurrency option.
#[derive(Debug, Args)]
struct RequestsArg {
    /// Number of concurrent requests of 8 MiB each
    #[arg(
        long, value_name = "N", default_value_t = limits::OBJECT_REQUESTS_DEFAULT,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(limits::OBJECT_REQUESTS_MAX))
    )]
    requests: u16,
}

/// Arguments of `object`.
#[derive(Debug, Args)]
pub(crate) struct ObjectArgs {
    #[command(flatten)]
    s3: S3Args,
    #[command(subcommand)]
    command: ObjectCommand,
}

/// Subcommands of `object`.
#[derive(Debug, Subcommand)]
enum ObjectCommand {
    #[command(flatten)]
    S3(S3Command),
    /// Search a bucket by tags, metadata, content type, size or modification time
    Find(find::FindArgs),
}

// The subcommands that use the S3 API.
#[derive(Debug, Subcommand)]
enum S3Command {
    /// Upload a file, a directory or stdin
    Put(put::ObjectPutArgs),
    /// Download objects to a file, a directory or stdout
    Get(get::ObjectGetArgs),
    /// List objects
    #[command(alias = "ls")]
    List {
        /// BUCKET, or BUCKET/PREFIX
        place: ObjectName,
        /// List all nested objects instead of grouping them at the next slash
        #[arg(long, short)]
        recursive: bool,
    },
    /// Show an object's metadata
    Stat {
        /// BUCKET/KEY
        object: ObjectName,
    },
    /// Change the retention or legal hold of an object; `stat` shows them
    Lock(ObjectLockArgs),
    /// Make an object of the class GLACIER or DEEP_ARCHIVE readable for a limited time
    Restore {
        /// BUCKET/KEY
        object: ObjectName,
        /// Number of days for which the object stays readable
        #[arg(long, value_name = "DAYS", default_value_t = 1, value_parser = units::days::<u32>)]
        days: u32,
    },
    /// Delete objects
    #[command(alias = "rm")]
    Delete {
        /// BUCKET/KEY
        object: ObjectName,
        /// Delete all objects under KEY/, or all objects in the bucket if no key is given
        #[arg(long, short)]
        recursive: bool,
    },
    /// Copy objects on the server without downloading them
    Cp {
        /// BUCKET/KEY
        #[arg(value_parser = parse_copy_argument)]
        from: ObjectName,
        /// BUCKET/KEY; if it ends with a slash, the source's base name is appended
        #[arg(value_parser = parse_copy_argument)]
        to: ObjectName,
        /// Copy all objects under KEY/
        #[arg(long, short)]
        recursive: bool,
    },
}

const COPY_ADVICE: &str = "`object cp` copies between buckets; upload with `atoll object put FILE \
     BUCKET/KEY`, and download with `atoll object get BUCKET/KEY FILE`";

/// Parses an object name, and rejects text that can only be a local path.
fn parse_copy_argument(text: &str) -> Result<ObjectName, String> {
    if text.starts_with(['/', '.', '~', '-']) {
        return Err(format!("this is a local path\nhint: {COPY_ADVICE}"));
    }
    text.parse::<ObjectName>().map_err(|error| error.to_string())
}

/// Adds advice to the error of a copy whose bucket may have been meant as a relative path.
fn explain_copy_error(error: CliError) -> CliError {
    match &error {
        CliError::Client(ClientError::Rejected { problem, .. })
            if matches!(
                problem.code.as_str(),
                "NoSuchBucket" | "InvalidBucketName" | "InvalidArgument"
            ) =>
        {
            CliError::Input(format!("{error}\nhint: {COPY_ADVICE}"))
        }
        _ => error,
    }
}

/// Runs `object`.
pub(crate) async fn run(args: ObjectArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let command = match args.command {
        ObjectCommand::Find(args) => return Box::pin(find::run(args, context)).await,
        ObjectCommand::S3(command) => command,
    };
    let s3 = &args.s3.client(&context.connection).await?;
    match command {
        S3Command::Put(args) => Box::pin(put::run(args, s3, context)).await,
        S3Command::Get(args) => Box::pin(get::run(args, s3, context)).await,
        S3Command::List { place, recursive } => list(&place, recursive, s3, context).await,
        S3Command::Stat { object } => {
            let object = require_key(&object)?;
            let Some(head) = s3.head(object).await? else {
                return Ok(report_not_found(object));
            };
            let metadata = describe(&head);
            let lines = metadata.iter().map(|(name, value)| {
                let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                format!("{name:<28}  {value}")
            });
            context.show(&metadata, &lines.collect::<Vec<_>>().join("\n"))?;
            Ok(CommandOutcome::Success)
        }
        S3Command::Lock(args) => {
            require_key(&args.object)?;
            args.run(s3).await.map(|()| CommandOutcome::Success)
        }
        S3Command::Restore { object, days } => {
            s3.restore(require_key(&object)?, days).await?;
            Ok(CommandOutcome::Success)
        }
        S3Command::Delete { object, recursive } => {
            if !recursive {
                s3.delete(require_key(&object)?).await?;
                return Ok(CommandOutcome::Success);
            }
            let prefix = into_prefix(object);
            let deleting = delete_all(&prefix, s3, context);
            // Deleting is idempotent, so an empty prefix is a success.
            Box::pin(deleting).await.map(|_| CommandOutcome::Success)
        }
        S3Command::Cp { from, to, recursive } => {
            if !recursive {
                if from.key.is_empty() && Path::new(&from.bucket).exists() {
                    let message = format!("{} is a local path\nhint: {COPY_ADVICE}", from.bucket);
                    return Err(CliError::Usage(message));
                }
                let from = require_key(&from)?;
                let copied = s3.copy(from, &copy_destination(to, from)).await;
                copied.map_err(|error| explain_copy_error(error.into()))?;
                return Ok(CommandOutcome::Success);
            }
            let from = into_prefix(from);
            let to = into_prefix(to);
            let copying = for_each_object(&from, s3, context, async |object| {
                let copied = ObjectName {
                    bucket: to.bucket.clone(),
                    key: format!("{}{}", to.key, &object.key[from.key.len()..]),
                };
                s3.copy(object, &copied).await
            });
            Box::pin(copying).await.map_err(explain_copy_error)
        }
    }
}

async fn list(
    prefix: &ObjectName,
    is_recursive: bool,
    s3: &S3Client,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let mut pages = std::pin::pin!(pages(s3, prefix, (!is_recursive).then_some("/")));
    while let Some(page) = pages.next().await {
        let page = page?;
        let output = &mut context.output;
        for common in &page.common_prefixes {
            if context.connection.json {
                output.json(&serde_json::json!({ "prefix": common.prefix }))?;
            } else {
                output.line(&format!("{:>36}  {}", "", text::escape(&common.prefix)))?;
            }
        }
        for object in &page.contents {
            if context.connection.json {
                output.json(object)?;
                continue;
            }
            let modified = &object.last_modified;
            let size = text::count(object.size);
            output.line(&format!(
                "{modified:<20}{size:>16}  {}",
                text::escape(&object.key)
            ))?;
        }
        // Flush so that a pipe receives each page as it arrives.
        output.flush()?;
    }
    Ok(CommandOutcome::Success)
}

/// Deletes every object under a prefix, with one request per page of the listing.
async fn delete_all(
    prefix: &ObjectName,
    s3: &S3Client,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let deleted = pages(s3, prefix, None).and_then(|page| async move {
        s3.delete_page(&prefix.bucket, &page).await?;
        let mut objects: Vec<Result<TransferredObject, CliError>> = Vec::new();
        for object in page.contents {
            let name = ObjectName {
                bucket: prefix.bucket.clone(),
                key: object.key,
            };
            objects.push(Ok(TransferredObject::new(&name, object.size)));
        }
        Ok::<_, CliError>(stream::iter(objects))
    });
    let transfer = Transfer::new(s3, 1, TransferSize::Known);
    Box::pin(transfer.run(deleted.try_flatten(), context)).await
}

/// Applies an action to every object under a prefix.
async fn for_each_object(
    prefix: &ObjectName,
    s3: &S3Client,
    context: &mut Context,
    action: impl AsyncFn(&ObjectName) -> Result<(), ClientError>,
) -> Result<CommandOutcome, CliError> {
    let transfer = &Transfer::new(s3, limits::OBJECT_REQUESTS_DEFAULT, TransferSize::Known);
    let listed =
        pages(s3, prefix, None).map_ok(|page| stream::iter(page.contents.into_iter().map(Ok::<_, CliError>)));
    let action = &action;
    let operations = listed.try_flatten().map(move |object| async move {
        let object = object?;
        let name = ObjectName {
            bucket: prefix.bucket.clone(),
            key: object.key,
        };
        action(&name).await?;
        Ok::<_, CliError>(TransferredObject::new(&name, object.size))
    });
    let operations = operations.buffer_unordered(transfer.requests.into());
    transfer.run(operations, context).await
}

/// Streams the pages of a listing.
fn pages<'a>(
    s3: &'a S3Client,
    prefix: &'a ObjectName,
    delimiter: Option<&'a str>,
) -> impl Stream<Item = Result<ObjectsPage, CliError>> + 'a {
    // The state is the cursor for the next page, or `None` after the last page.
    let initial: Option<Option<String>> = Some(None);
    stream::try_unfold(initial, move |after| async move {
        let Some(after) = after else { return Ok(None) };
        let page = s3.objects_page(prefix, delimiter, after.as_deref()).await?;
        let next = page.next().map(|next| Some(next.to_owned()));
        Ok::<_, CliError>(Some((page, next)))
    })
}

/// Checks that `name` includes a key. Without one, the request would operate on the bucket itself.
fn require_key(name: &ObjectName) -> Result<&ObjectName, CliError> {
    if name.key.is_empty() {
        let bucket = &name.bucket;
        return Err(CliError::Usage(format!(
            "{bucket} is a bucket: specify {bucket}/KEY, or pass --recursive if the command supports it"
        )));
    }
    Ok(name)
}

/// Converts an object name to a directory prefix. Appends a slash to the key unless the key is
/// empty or already ends with one.
fn into_prefix(mut name: ObjectName) -> ObjectName {
    if !name.key.is_empty() && !name.key.ends_with('/') {
        name.key.push('/');
    }
    name
}

/// Returns the destination of a copy. If `to` is a bucket or ends with a slash, the base name of
/// `from` is appended.
fn copy_destination(mut to: ObjectName, from: &ObjectName) -> ObjectName {
    if to.key.is_empty() || to.key.ends_with('/') {
        to.key.push_str(from.key.rsplit('/').next().unwrap_or_default());
    }
    to
}

fn report_not_found(object: &ObjectName) -> CommandOutcome {
    note(&format!("error: no object {}", text::escape(&object.to_string())));
    CommandOutcome::Negative
}

/// Returns an object's size and headers, excluding headers that only describe the HTTP response.
fn describe(head: &ObjectHead) -> Map<String, Value> {
    let transport_headers = ["connection", "date", "accept-ranges", "server", "content-length"];
    let headers = head
        .headers
        .iter()
        .filter(|(name, _)| !transport_headers.contains(&name.as_str()))
        .map(|(name, value)| {
            let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
            (name.to_string(), Value::from(value))
        });
    let size = [("size".to_owned(), Value::from(head.size))];
    size.into_iter().chain(headers).collect()
}

/// Computes a file's checksum on the blocking thread pool.
async fn checksum_of_file(kind: ChecksumKind, path: &Path) -> Result<Checksum, CliError> {
    let file = path.to_owned();
    let reading = tokio::task::spawn_blocking(move || Checksum::from_file(kind, &file));
    let read = reading.await.expect("reading a file does not panic");
    read.map_err(|source| CliError::file("read", path, source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_prefixes_end_with_slash() {
        let name = |text: &str| text.parse::<ObjectName>().unwrap();
        for (input, expected) in [("b", "b/"), ("b/a", "b/a/"), ("b/a/", "b/a/")] {
            assert_eq!(into_prefix(name(input)).to_string(), expected);
        }
        for (to, expected) in [("c", "c/x"), ("c/d/", "c/d/x"), ("c/d", "c/d")] {
            assert_eq!(copy_destination(name(to), &name("b/a/x")).to_string(), expected);
        }
        assert!(require_key(&name("b")).is_err() && require_key(&name("b/a")).is_ok());
    }
}
