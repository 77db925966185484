//! Applies flags and environment variables to a configuration file, and records the source of each
//! setting (decision 0138).
//!
//! A setting's key is its dotted path in the file, such as `storage.block_cache_bytes`. An element
//! of a list of tables is selected by name, as in `backup.main.target`. The prefixes `node` and
//! `region` select the entries of the local node and its region.

use std::path::Path;

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::error::ConfigError;
use super::parse::read_text;
use super::source::Source;
use super::types::ClusterConfig;
use crate::model::ids::NodeId;

/// The top-level lists whose elements have a `name`.
const NAMED_LISTS: [&str; 3] = ["backup", "sink", "oidc"];

/// The value of one setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    pub key: String,
    /// A TOML value, or a string without quotes.
    pub value: String,
    /// The file, flag or environment variable that provides the value.
    pub source: String,
}

/// The configuration of a node, with the source of each setting.
#[derive(Debug, Clone)]
pub struct Settings {
    pub config: ClusterConfig,
    /// A configuration file that includes the overrides.
    pub text: String,
    /// The settings that are given explicitly, without the entries of other nodes and regions.
    pub entries: Vec<Setting>,
}

impl Settings {
    /// Reads a file and calls [`Self::parse`].
    pub fn load(path: &Path, node: Option<NodeId>, overrides: &[Setting]) -> Result<Self, ConfigError> {
        Self::parse(&path.display().to_string(), &read_text(path)?, node, overrides)
    }

    /// Parses a file and applies `overrides` in order. `node` is the local node.
    pub fn parse(
        file_name: &str,
        text: &str,
        node: Option<NodeId>,
        overrides: &[Setting],
    ) -> Result<Self, ConfigError> {
        let source = Source { file_name, text };
        let mut table: Table = text.parse().map_err(|error| source.syntax_error(&error))?;
        for setting in overrides {
            setting
                .apply(&mut table, node)
                .map_err(|reason| ConfigError::Override {
                    origin: setting.source.clone(),
                    field: setting.key.clone(),
                    reason: reason.to_owned(),
                })?;
        }
        let merged = if overrides.is_empty() {
            text.to_owned()
        } else {
            table.to_string()
        };
        let config =
            ClusterConfig::parse(file_name, &merged).map_err(|error| attribute(error, &source, overrides))?;
        let entries = local_values(table, node).into_iter().map(|(key, value)| {
            let overriding = overrides.iter().rfind(|setting| is_within(&key, &setting.key));
            let source = overriding
                .map_or(file_name, |setting| setting.source.as_str())
                .to_owned();
            Setting { key, value, source }
        });
        Ok(Self {
            config,
            text: merged,
            entries: entries.collect(),
        })
    }
}

impl Setting {
    /// Writes the value into a parsed configuration file. `node` is the local node.
    ///
    /// # Errors
    /// Returns the reason if the key does not select a field of a table.
    pub fn apply(&self, file: &mut Table, node: Option<NodeId>) -> Result<(), &'static str> {
        const NO_NODE: &str = "the local node is not in the configuration: check --node";
        const NO_TABLE: &str = "only a table has fields: set the whole value instead";
        let path = split_key(&self.key);
        let (mut table, path) = match path.as_slice() {
            ["node", rest @ ..] => (local_node(file, node).ok_or(NO_NODE)?, rest),
            ["region", rest @ ..] => (local_region(file, node).ok_or(NO_NODE)?, rest),
            [list, name, rest @ ..] if NAMED_LISTS.contains(list) => {
                (named_element(file, list, name).ok_or(NO_TABLE)?, rest)
            }
            all => (file, all),
        };
        let (field, parents) = path
            .split_last()
            .ok_or("the key is incomplete: use a key such as node.zone or backup.NAME.target")?;
        for parent in parents {
            let child = table.entry(*parent).or_insert_with(|| Value::Table(Table::new()));
            table = child.as_table_mut().ok_or(NO_TABLE)?;
        }
        let value = match self.value.parse::<Value>() {
            Ok(Value::Datetime(_) | Value::Float(_)) | Err(_) => Value::String(self.value.clone()),
            Ok(value) => value,
        };
        table.insert((*field).to_owned(), value);
        Ok(())
    }

    /// Deletes a key from a parsed configuration file, and returns its value if it was set.
    pub fn remove(key: &str, file: &mut Table, node: Option<NodeId>) -> Option<Value> {
        let path = split_key(key);
        let (mut table, path) = match path.as_slice() {
            ["node", rest @ ..] => (local_node(file, node)?, rest),
            ["region", rest @ ..] => (local_region(file, node)?, rest),
            [list, name, rest @ ..] if NAMED_LISTS.contains(list) => {
                let elements = file.get_mut(*list)?.as_array_mut()?;
                let index = elements.iter().position(|element| has(element, "name", name))?;
                if rest.is_empty() {
                    return Some(elements.remove(index));
                }
                (elements[index].as_table_mut()?, rest)
            }
            all => (file, all),
        };
        let (field, parents) = path.split_last()?;
        for parent in parents {
            table = table.get_mut(*parent)?.as_table_mut()?;
        }
        table.remove(*field)
    }
}

/// Splits a key at its dots, except for those within the name of a website.
fn split_key(key: &str) -> Vec<&str> {
    match key.split_once('.') {
        Some((table @ "website_domains", domain)) => vec![table, domain.trim_matches('"')],
        _ => key.split('.').collect(),
    }
}

fn has(table: &Value, field: &str, value: &str) -> bool {
    table.get(field).and_then(Value::as_str) == Some(value)
}

fn local_region(file: &mut Table, node: Option<NodeId>) -> Option<&mut Table> {
    let node = node?;
    let region = file.get_mut("region")?.as_array_mut()?.iter_mut().find(|region| {
        let nodes = region.get("node").and_then(Value::as_array);
        nodes.is_some_and(|nodes| nodes.iter().any(|entry| has(entry, "id", node.as_str())))
    });
    region?.as_table_mut()
}

fn local_node(file: &mut Table, node: Option<NodeId>) -> Option<&mut Table> {
    let id = node?;
    let nodes = local_region(file, node)?.get_mut("node")?.as_array_mut()?;
    nodes
        .iter_mut()
        .find(|entry| has(entry, "id", id.as_str()))?
        .as_table_mut()
}

/// Returns the element of `list` that has `name`, and creates the element if necessary.
fn named_element<'a>(file: &'a mut Table, list: &str, name: &str) -> Option<&'a mut Table> {
    let elements = file
        .entry(list)
        .or_insert_with(|| Value::Array(Vec::new()))
        .as_array_mut()?;
    if !elements.iter().any(|element| has(element, "name", name)) {
        elements.push(Value::Table(Table::from_iter([(
            "name".to_owned(),
            Value::from(name),
        )])));
    }
    elements
        .iter_mut()
        .find(|element| has(element, "name", name))?
        .as_table_mut()
}

/// Returns whether `key` is `parent` or one of its descendants.
fn is_within(key: &str, parent: &str) -> bool {
    key.strip_prefix(parent)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Replaces the line number in an error about the merged text, which the user never sees, with the
/// line of the file or the names of the overrides.
fn attribute(error: ConfigError, file: &Source<'_>, overrides: &[Setting]) -> ConfigError {
    let ConfigError::Invalid { field, reason, .. } = &error else {
        return error;
    };
    if let Err(original) = ClusterConfig::parse(file.file_name, file.text)
        && matches!(&original, ConfigError::Invalid { field: other, .. } if other == field)
    {
        return original;
    }
    let last = field.rsplit('.').next().unwrap_or_default();
    let is_related = |setting: &Setting| setting.key.split('.').any(|part| part == last);
    let has_related = overrides.iter().any(is_related);
    let suspects = overrides
        .iter()
        .filter(|setting| !has_related || is_related(setting));
    let mut sources: Vec<&str> = suspects.map(|setting| setting.source.as_str()).collect();
    sources.dedup();
    ConfigError::Override {
        origin: sources.join(", "),
        field: field.clone(),
        reason: reason.to_string(),
    }
}

/// Returns the keys and values that apply to `node`.
fn local_values(mut file: Table, node: Option<NodeId>) -> Vec<(String, String)> {
    let node_table = local_node(&mut file, node).cloned().unwrap_or_default();
    let mut region_table = local_region(&mut file, node).cloned().unwrap_or_default();
    region_table.remove("node");
    file.insert("node".to_owned(), Value::Table(node_table));
    file.insert("region".to_owned(), Value::Table(region_table));
    let mut values = Vec::new();
    for (key, value) in file {
        flatten(key, value, &mut values);
    }
    values
}

fn flatten(key: String, value: Value, values: &mut Vec<(String, String)>) {
    match value {
        Value::Table(table) => {
            for (field, value) in table {
                flatten(format!("{key}.{field}"), value, values);
            }
        }
        Value::Array(elements) if NAMED_LISTS.contains(&key.as_str()) => {
            for mut element in elements {
                if let Some(Value::String(name)) =
                    element.as_table_mut().and_then(|table| table.remove("name"))
                {
                    flatten(format!("{key}.{name}"), element, values);
                }
            }
        }
        // The URL of a webhook often contains a secret.
        Value::String(_) if is_within(&key, "sink") && key.ends_with(".url") => {
            values.push((key, "(hidden)".to_owned()));
        }
        Value::String(text) => values.push((key, text)),
        other => values.push((key, other.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "cluster = 'c'\n\
        region = [{ id = 'us', node = [{ id = 'a', http = 'a:1', quic = 'a:1' }, { id = 'b', http = 'b:1', quic = 'b:1' }] }]\n\
        [http]\ndrain_ms = '3s'\nidle_timeout_ms = '2m'\n";

    fn parse(text: &str, overrides: &[(&str, &str)]) -> Result<Settings, ConfigError> {
        let overrides = overrides.iter().enumerate().map(|(index, (key, value))| Setting {
            key: (*key).to_owned(),
            value: (*value).to_owned(),
            source: format!("override {index}"),
        });
        Settings::parse("file", text, "b".parse().ok(), &overrides.collect::<Vec<_>>())
    }

    #[test]
    fn last_override_wins_and_is_named_as_the_source() {
        let overrides = [
            ("http.drain_ms", "1"),
            ("http.drain_ms", "7s"),
            ("node.zone", "z"),
            ("backup.main.target", "/backup"),
            ("backup.main.region", "us"),
            ("storage.block_cache_bytes", "1GiB"),
            ("audit.keep_days", "48h"),
        ];
        let Settings {
            config,
            text,
            entries,
        } = parse(FILE, &overrides).unwrap();
        assert_eq!(config.http.drain.as_secs(), 7);
        assert_eq!(config.http.idle_timeout.as_secs(), 120);
        assert_eq!(config.storage.block_cache_bytes, 1 << 30);
        assert_eq!(config.audit.retention.as_secs(), 48 * 3600);
        let zones: Vec<bool> = config.nodes().map(|(_, node)| node.zone.is_some()).collect();
        assert_eq!(zones, [false, true]);
        assert_eq!(ClusterConfig::parse("merged", &text).unwrap(), config);
        for (key, source) in [
            ("http.drain_ms", "override 1"),
            ("http.idle_timeout_ms", "file"),
            ("node.zone", "override 2"),
            ("backup.main.target", "override 3"),
        ] {
            assert_eq!(
                entries.iter().find(|entry| entry.key == key).unwrap().source,
                source
            );
        }
    }

    #[test]
    fn errors_name_the_override_or_the_line() {
        for (extra, key, value, expected) in [
            ("", "http.drain_ms", "1GiB", "override 1: http.drain_ms: "),
            ("", "http.drian_ms", "1", "override 1: http: unknown field"),
            ("", "audit.keep_days", "36h", "override 1: audit.keep_days: "),
            (
                "",
                "backup.target",
                "/b",
                "override 1: backup.target: the key is incomplete",
            ),
            (
                "max_connections = 1",
                "http.drain_ms",
                "1",
                "file:6: http.max_connections: ",
            ),
        ] {
            let error = parse(&format!("{FILE}{extra}"), &[("node.zone", "z"), (key, value)]).unwrap_err();
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
