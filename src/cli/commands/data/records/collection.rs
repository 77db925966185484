//! Operations that sets, maps and sorted sets have in common.

use std::collections::BTreeMap;

use atoll_client::node::types::{PageQuery, RecordKind};
use atoll_core::model::ids::SubKey;
use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::args::{self, IdempotencyArgs, RecordArgs};
use crate::client::Client;
use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome, note};
use crate::pages::Paginator;
use crate::{text, units};

/// Subcommands of every collection type.
#[derive(Debug, Subcommand)]
pub(crate) enum CollectionCommand {
    /// Print the number of entries; --json also shows when the whole collection expires
    Size(RecordArgs),
    /// Delete the whole collection; entries written concurrently in other regions remain
    #[command(alias = "drop")]
    Delete(RecordArgs),
}

impl CollectionCommand {
    pub(super) async fn run(
        self,
        kind: RecordKind,
        context: &mut Context,
    ) -> Result<CommandOutcome, CliError> {
        let client = context.connection.client()?;
        match self {
            Self::Size(record) => {
                let size = client.collection_size(kind, record.name()).await?;
                if size.size == 0 {
                    missing::explain_record(&client, record.name(), kind).await;
                }
                context.show(&size, &size.size.to_string())?;
            }
            Self::Delete(record) => {
                let receipt = client.write_record("delete", kind, record.name(), None).await?;
                context.show_if_json(&receipt)?;
            }
        }
        Ok(CommandOutcome::Success)
    }
}

/// Arguments of `map increment` and `sorted-set increment` that follow the field or member.
#[derive(Debug, Args)]
pub(crate) struct IncrementArgs {
    /// Amount to add; may be negative or fractional
    #[arg(default_value = "1", value_parser = parse_number, allow_hyphen_values = true)]
    amount: Box<RawValue>,
    /// If the increment creates the entry, expire the entry after this time, such as 90s or 7d
    #[arg(long = "ttl", value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
    ttl_seconds: Option<u64>,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
}

/// Parses a finite number for clap, and converts it to JSON. Integers of up to 128 bits stay exact.
pub(super) fn parse_number(text: &str) -> Result<Box<RawValue>, &'static str> {
    let number = text.parse::<f64>().ok().filter(|number| number.is_finite());
    let number = number.ok_or("expected a finite number, such as 10, -0.5 or 1e6")?;
    let json = match text.parse::<i128>() {
        Ok(integer) => to_raw_value(&integer),
        Err(_) => to_raw_value(&number),
    };
    Ok(json.expect("numbers always serialize"))
}

/// An update of a map or a sorted set.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Update<'a> {
    Set(BTreeMap<&'a str, &'a RawValue>),
    Increment(BTreeMap<&'a str, &'a RawValue>),
    Remove(&'a [SubKey]),
}

/// The result of an [`Update`]. The fields are absent if the access key is not allowed to read the
/// record.
#[derive(Debug, Serialize, Deserialize)]
struct Updated {
    /// Number of fields or members written.
    set: Option<u64>,
    /// Number of existing fields or members that were removed.
    removed: Option<u64>,
    /// The results of increments.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    values: BTreeMap<String, Box<RawValue>>,
}

/// A set, map or sorted set.
pub(super) struct Collection<'a> {
    client: Client,
    kind: RecordKind,
    record: &'a RecordArgs,
}

impl<'a> Collection<'a> {
    pub(super) fn new(kind: RecordKind, record: &'a RecordArgs, context: &Context) -> Result<Self, CliError> {
        let client = context.connection.client()?;
        Ok(Self { client, kind, record })
    }

    /// Reads a field or member. Prints an error and returns `None` if it does not exist.
    pub(super) async fn get<T: DeserializeOwned>(&self, name: &SubKey) -> Result<Option<T>, CliError> {
        let record = self.record.name();
        let action = format!("get a {} of", self.kind.part_name());
        let value = self
            .client
            .read_record(&action, self.kind, record, Some(name.as_str()))
            .await?;
        if value.is_none() {
            note(&missing::describe(record, self.kind, Some(name.as_str())));
            missing::explain_record(&self.client, record, self.kind).await;
        }
        Ok(value)
    }

    /// Assigns the value of a field or the score of a member.
    pub(super) async fn set(
        &self,
        name: &SubKey,
        value: &RawValue,
        ttl_seconds: Option<u64>,
        context: &mut Context,
    ) -> Result<CommandOutcome, CliError> {
        let update = Update::Set(BTreeMap::from([(name.as_str(), value)]));
        let updated = self.update(&update, ttl_seconds, None).await?;
        context.show_if_json(&updated)?;
        Ok(CommandOutcome::Success)
    }

    /// Increments a field or score, and prints the result.
    pub(super) async fn increment(
        &self,
        name: &SubKey,
        args: IncrementArgs,
        context: &mut Context,
    ) -> Result<CommandOutcome, CliError> {
        let update = Update::Increment(BTreeMap::from([(name.as_str(), &*args.amount)]));
        let key = args.idempotency.key();
        let updated = self.update(&update, args.ttl_seconds, Some(&key)).await?;
        match updated.values.get(name.as_str()) {
            Some(value) => context.show(&updated, value.get())?,
            None => context.show_if_json(&updated)?,
        }
        Ok(CommandOutcome::Success)
    }

    /// Removes fields or members, and prints how many of them existed.
    pub(super) async fn remove(
        &self,
        names: &[SubKey],
        context: &mut Context,
    ) -> Result<CommandOutcome, CliError> {
        let updated = self.update(&Update::Remove(names), None, None).await?;
        match updated.removed {
            Some(removed) => {
                let count = text::plural(removed, self.kind.part_name());
                context.show(&updated, &format!("{count} removed"))?;
            }
            None => context.show_if_json(&updated)?,
        }
        Ok(CommandOutcome::Success)
    }

    async fn update(
        &self,
        update: &Update<'_>,
        ttl_seconds: Option<u64>,
        idempotency_key: Option<&str>,
    ) -> Result<Updated, CliError> {
        let record = self.record.name();
        let updating = self.client.change_record(
            "change",
            self.kind,
            record,
            (update, ttl_seconds),
            idempotency_key,
        );
        updating.await.map_err(|error| match idempotency_key {
            Some(key) => args::with_retry_hint(error, key),
            None => error.into(),
        })
    }

    /// Fetches the members or fields that `filter` selects. `print` prints the contents of one
    /// page, and returns the number of entries.
    pub(super) async fn list<T: DeserializeOwned>(
        &self,
        mut pages: Paginator,
        filter: PageQuery<'_>,
        context: &mut Context,
        print: impl Fn(T, &mut Context) -> Result<usize, CliError>,
    ) -> Result<CommandOutcome, CliError> {
        #[derive(Deserialize)]
        struct Page<T> {
            #[serde(alias = "members", alias = "fields")]
            entries: T,
            next: Option<String>,
        }
        let record = self.record.name();
        let action = format!("list the {}s of", self.kind.part_name());
        while let Some(PageQuery { after, limit, .. }) = pages.query() {
            let query = PageQuery {
                after,
                limit,
                ..filter
            };
            let page: Page<T> = self.client.parts_page(&action, self.kind, record, &query).await?;
            let count = print(page.entries, context)?;
            if count == 0 && after.is_none() {
                missing::explain_record(&self.client, record, self.kind).await;
            }
            context.output.flush()?;
            pages.advance(count, page.next)?;
        }
        Ok(CommandOutcome::Success)
    }
}
