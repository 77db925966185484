//! `atoll object find`: searches a bucket through the native API.

use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use crate::client::s3::ObjectName;
use crate::client::{ClientError, Request, RequestPath};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::pages::Paginator;
use crate::text;

/// Arguments of `object find`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll object find photos tag.env=prod 'size>=1MiB'
  atoll object find photos/2026/ 'type^=image/' 'meta.owner=\"Ann Lee\"' 'modified<2027-01-01'

The bucket needs a search index: see `atoll bucket search-index`. --json prints one object per line, with its tags and metadata.")]
pub(super) struct FindArgs {
    /// BUCKET, or BUCKET/PREFIX
    place: ObjectName,
    /// Conditions that must all hold: tag.NAME, meta.NAME, type, size or modified, followed by an
    /// operator (=, ^= for a prefix, <, <=, > or >=) and a value
    conditions: Vec<String>,
    /// Maximum number of objects [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
}

#[derive(Deserialize)]
struct ResultsPage {
    objects: Vec<Value>,
    next: Option<String>,
}

/// Runs `object find`.
pub(super) async fn run(args: FindArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let bucket = &args.place.bucket;
    let path = RequestPath::new("/v1/data")
        .segment(bucket)
        .and_then(|path| path.segment("search"))
        .map_err(ClientError::from)?
        .query("q", &args.conditions.join(" "))
        .query("prefix", &args.place.key);
    let mut pages = Paginator::new(None, args.limit);
    while let Some(query) = pages.query() {
        let path = path
            .clone()
            .query_optional("after", query.after)
            .query("limit", &query.limit.to_string());
        let page: ResultsPage = client
            .send_json(Request::get(path), &format!("search {bucket}"))
            .await?;
        for object in &page.objects {
            let [modified, key] =
                ["last_modified", "key"].map(|name| text::escape(object[name].as_str().unwrap_or_default()));
            let size = text::count(object["size"].as_u64().unwrap_or_default());
            context.show(object, &format!("{modified:<20}{size:>16}  {key}"))?;
        }
        // Flush so that a pipe receives each page as it arrives.
        context.output.flush()?;
        pages.advance(page.objects.len(), page.next)?;
    }
    Ok(CommandOutcome::Success)
}
