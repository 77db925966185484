//! Hints for reads that found nothing because of a misspelled namespace or the wrong record type.
//!
//! Every namespace exists implicitly, and each type has its own keys, so a node cannot reject either
//! mistake. The lookups are best-effort and never change the result of a command.

use std::time::Duration;

use atoll_client::admin::namespaces::NamespaceNames;
use atoll_client::node::types::{PageQuery, RecordKind, RecordName};
use clap::ValueEnum as _;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::client::Client;
use crate::commands::data::keys::KeyEntry;
use crate::error::note;
use crate::text;

/// Maximum delay that each lookup adds to a command.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of edits between a misspelled name and the suggested name.
const EDITS_MAX: usize = 2;

/// Returns the error message for a record, member or field that does not exist.
pub(crate) fn describe(record: RecordName<'_>, kind: RecordKind, part: Option<&str>) -> String {
    let name = kind.singular().replace('_', " ");
    let key = text::escape(record.key);
    let namespace = record.namespace;
    match part.map(text::escape) {
        Some(part) => format!(
            "error: no {} \"{part}\" in {name} \"{key}\" of {namespace}",
            kind.part_name()
        ),
        None => format!("error: no {name} \"{key}\" in {namespace}"),
    }
}

/// Returns the type of the key if the key exists only with other types than `kind`. Prints a hint
/// if the namespace is unused.
async fn other_type(client: &Client, record: RecordName<'_>, kind: RecordKind) -> Option<RecordKind> {
    let mut found = first_keys(client, record.namespace, Some(record.key)).await;
    found.retain(|(_, key)| key == record.key);
    if found.iter().any(|(other, _)| *other == kind) {
        return None;
    }
    if found.is_empty() {
        explain_container(client, record.namespace).await;
    }
    found.first().map(|(other, _)| *other)
}

/// Like [`explain_record`], but for commands that have a `--type` option.
pub(crate) async fn explain_type(client: &Client, record: RecordName<'_>, kind: RecordKind) {
    if let Some(other) = other_type(client, record, kind).await {
        let key = text::escape(record.key);
        let name = type_name(other);
        note(&format!("hint: \"{key}\" is a {name}; use --type {name}"));
    }
}

/// Prints a hint if the key exists only with other types than `kind`, or if the namespace is unused.
pub(crate) async fn explain_record(client: &Client, record: RecordName<'_>, kind: RecordKind) {
    let Some(other) = other_type(client, record, kind).await else {
        return;
    };
    let command = match other {
        RecordKind::Registers => "get",
        RecordKind::Counters => "counter get",
        RecordKind::Sets => "set members",
        RecordKind::Maps => "map fields",
        RecordKind::SortedSets => "sorted-set members",
        RecordKind::Flags => "flag get",
        RecordKind::BoundedCounters => "bounded-counter get",
    };
    let key = text::escape(record.key);
    let name = type_name(other);
    note(&format!(
        "hint: \"{key}\" is a {name}; read it with `atoll {command}`"
    ));
}

/// Prints a hint after an empty listing if other types have keys, or if the namespace is unused.
pub(crate) async fn explain_listing(
    client: &Client,
    namespace: &str,
    kind: RecordKind,
    prefix: Option<&str>,
) {
    let found = first_keys(client, namespace, prefix).await;
    if found.iter().any(|(other, _)| *other == kind) {
        return;
    }
    if found.is_empty() {
        return explain_container(client, namespace).await;
    }
    let flags = found
        .iter()
        .map(|(kind, _)| format!("--type {}", type_name(*kind)));
    let flags = flags.collect::<Vec<_>>().join(" or ");
    note(&format!(
        "hint: {namespace} has other types of records; list them with {flags}"
    ));
}

/// Prints a hint if the namespace is unused, with the most similar name that is in use.
pub(crate) async fn explain_namespace(client: &Client, namespace: &str) {
    if let Some(list) = namespaces(client).await {
        suggest_namespace(&list, namespace);
    }
}

/// Like [`explain_namespace`], but also prints a hint if records were expected in a bucket.
pub(crate) async fn explain_container(client: &Client, namespace: &str) {
    let Some(list) = namespaces(client).await else {
        return;
    };
    if list
        .usage
        .iter()
        .any(|row| row.is_bucket && row.namespace == namespace)
    {
        note(&format!(
            "hint: {namespace} is a bucket; use `atoll object list` and `atoll object get`"
        ));
    }
    suggest_namespace(&list, namespace);
}

async fn namespaces(client: &Client) -> Option<NamespaceNames> {
    timeout(LOOKUP_TIMEOUT, Box::pin(client.namespaces()))
        .await
        .ok()?
        .ok()
}

fn suggest_namespace(list: &NamespaceNames, namespace: &str) {
    if namespace.ends_with('/') || list.namespaces.iter().any(|name| name == namespace) {
        return;
    }
    let distances = list
        .namespaces
        .iter()
        .map(|name| (strsim::osa_distance(name, namespace), name));
    let advice = match distances.min() {
        // The alias `keys` makes `atoll keys list` a listing of the namespace `list`.
        _ if namespace == "list" => "to list access keys, use `atoll key list`".to_owned(),
        Some((edits, name)) if edits <= EDITS_MAX => format!("did you mean {}?", text::escape(name)),
        _ => "see `atoll namespace list`".to_owned(),
    };
    note(&format!("hint: found no namespace named {namespace}; {advice}"));
}

/// Returns the first key with `prefix` of each type that has one.
async fn first_keys(client: &Client, namespace: &str, prefix: Option<&str>) -> Vec<(RecordKind, String)> {
    let query = &PageQuery {
        prefix,
        limit: 1,
        ..PageQuery::default()
    };
    let lookups = RecordKind::value_variants().iter().map(|&kind| async move {
        let page = client.keys_page(namespace, kind, query).await.ok()?;
        let entry: KeyEntry = serde_json::from_str(page.keys.first()?.get()).ok()?;
        Some((kind, entry.key))
    });
    let found = timeout(LOOKUP_TIMEOUT, join_all(lookups)).await;
    found.unwrap_or_default().into_iter().flatten().collect()
}

/// Returns the value of `--type` that selects `kind`.
fn type_name(kind: RecordKind) -> String {
    kind.singular().replace('_', "-")
}
