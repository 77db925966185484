//! Adds and removes regions and nodes in the text of a configuration.

use atoll_core::config::ClusterConfig;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{PeerNode, Secondary};
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::error_chain;
use toml::{Table, Value};

pub(super) fn parse(text: &str) -> Result<ClusterConfig, RequestError> {
    ClusterConfig::parse("regions.toml", text).map_err(|error| RequestError::Invalid(error_chain(&error)))
}

pub(super) fn parse_table(text: &str) -> Result<Table, RequestError> {
    text.parse::<Table>()
        .map_err(|error| RequestError::Invalid(error.to_string()))
}

/// Sets the given keys of a node. Creates the node and its region if necessary.
pub(super) fn put_node(text: &str, id: PeerNode, keys: &Table) -> Result<String, RequestError> {
    edit(text, |root| {
        let region = entry(root, "region", id.region.as_str())?;
        let node = entry(region, "node", id.node.as_str())?;
        node.extend(keys.clone().into_iter().filter(|(key, _)| key != "id"));
        Some(())
    })
}

pub(super) fn remove_node(text: &str, id: PeerNode) -> Result<String, RequestError> {
    edit(text, |root| {
        let region = entry(root, "region", id.region.as_str())?;
        entries(region, "node")?.retain(|node| !has_id(node, id.node.as_str()));
        Some(())
    })
}

pub(super) fn remove_region(text: &str, id: RegionId) -> Result<String, RequestError> {
    edit(text, |root| {
        entries(root, "region")?.retain(|region| !has_id(region, id.as_str()));
        Some(())
    })
}

/// Makes a region a secondary, or a primary if `secondary` is `None`.
pub(super) fn set_role(
    text: &str,
    id: RegionId,
    secondary: Option<Secondary>,
) -> Result<String, RequestError> {
    let settings = secondary.unwrap_or_default();
    let keys = [
        ("role", secondary.map(|_| Value::from("secondary"))),
        (
            "primary",
            settings.primary.map(|primary| Value::from(primary.as_str())),
        ),
        (
            "takeover_after_ms",
            settings
                .takeover_after_ms
                .map(|ms| Value::Integer(ms.cast_signed())),
        ),
    ];
    edit(text, |root| {
        let region = entry(root, "region", id.as_str())?;
        for (key, value) in keys {
            match value {
                Some(value) => region.insert(key.to_owned(), value),
                None => region.remove(key),
            };
        }
        Some(())
    })
}

/// Returns the edited text, which is not validated. Comments survive only if nothing changes.
fn edit(text: &str, change: impl FnOnce(&mut Table) -> Option<()>) -> Result<String, RequestError> {
    let before = parse_table(text)?;
    let mut after = before.clone();
    change(&mut after)
        .ok_or_else(|| RequestError::Invalid("the regions or nodes are not tables".to_owned()))?;
    Ok(if after == before {
        text.to_owned()
    } else {
        after.to_string()
    })
}

fn entries<'a>(parent: &'a mut Table, key: &str) -> Option<&'a mut Vec<Value>> {
    parent
        .entry(key)
        .or_insert(Value::Array(Vec::new()))
        .as_array_mut()
}

fn entry<'a>(parent: &'a mut Table, key: &str, id: &str) -> Option<&'a mut Table> {
    let entries = entries(parent, key)?;
    if !entries.iter().any(|entry| has_id(entry, id)) {
        entries.push(Value::Table(Table::from_iter([(
            "id".to_owned(),
            Value::from(id),
        )])));
    }
    entries.iter_mut().find(|entry| has_id(entry, id))?.as_table_mut()
}

fn has_id(entry: &Value, id: &str) -> bool {
    entry.get("id").and_then(Value::as_str) == Some(id)
}
