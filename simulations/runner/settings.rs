//! The options of a generated configuration file.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};

type Table = BTreeMap<String, String>;

/// Configuration options. Values use TOML syntax, so strings need quotes. The last value set wins.
#[derive(Default)]
pub struct Settings {
    /// The names of the regions in the file.
    pub regions: Vec<String>,
    tables: BTreeMap<String, Table>,
    region_tables: BTreeMap<String, Table>,
    appended: String,
}

impl Settings {
    pub fn new(regions: Vec<String>) -> Self {
        Self {
            regions,
            ..Self::default()
        }
    }

    /// Sets an option in a table such as `storage`. The top-level table has an empty name.
    pub fn set(&mut self, table: &str, key: &str, value: impl Display) {
        let table = self.tables.entry(table.to_owned()).or_default();
        table.insert(key.to_owned(), value.to_string());
    }

    /// Sets an option of one region. Dotted keys select nested tables.
    pub fn set_in_region(&mut self, region: &str, key: &str, value: impl Display) {
        let table = self.region_tables.entry(region.to_owned()).or_default();
        table.insert(key.to_owned(), value.to_string());
    }

    /// Takes over the options that `other` has for one region.
    pub fn copy_region(&mut self, other: &Self, region: &str) {
        let table = other.region_tables.get(region).cloned().unwrap_or_default();
        self.region_tables.insert(region.to_owned(), table);
    }

    /// Adds complete tables, such as a `[[backup]]` entry.
    pub fn append(&mut self, tables: &str) {
        let _ = writeln!(self.appended, "{tables}");
    }

    /// Returns the part of the file that precedes the regions.
    pub fn global_text(&self) -> String {
        let mut text = String::new();
        for (name, table) in &self.tables {
            if !name.is_empty() {
                let _ = writeln!(text, "[{name}]");
            }
            text.push_str(&lines(table));
        }
        text.push_str(&self.appended);
        text
    }

    /// Returns the options of one region.
    pub fn region_text(&self, region: &str) -> String {
        self.region_tables.get(region).map(lines).unwrap_or_default()
    }
}

fn lines(table: &Table) -> String {
    table
        .iter()
        .map(|(key, value)| format!("{key} = {value}\n"))
        .collect()
}
