//! Finds the serializable types and the format numbers in the server's source code.

use std::fs;
use std::path::Path;

/// Modules that store nothing and send nothing to other nodes.
const SKIPPED_MODULES: [&str; 5] = [
    "atoll_bin",
    "atoll_cli",
    "atoll_clients",
    "atoll_core::config",
    "atoll_core::model::samples",
];

pub(super) struct Source {
    module: String,
    /// The file's text, without its inline test module.
    text: String,
}

pub(super) fn read() -> Vec<Source> {
    let mut sources = Vec::new();
    read_directory(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src"),
        "atoll",
        &mut sources,
    );
    sources
}

fn read_directory(directory: &Path, parent: &str, sources: &mut Vec<Source>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let module = match name {
            "lib" | "mod" => parent.to_owned(),
            _ if parent == "atoll" => format!("atoll_{name}"),
            _ => format!("{parent}::{name}"),
        };
        let is_test = name.split('_').any(|word| word == "test");
        if is_test || SKIPPED_MODULES.contains(&module.as_str()) {
            continue;
        }
        if path.is_dir() {
            read_directory(&path, &module, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let mut text = fs::read_to_string(&path).unwrap();
            text.truncate(text.find("\nmod tests {").unwrap_or(text.len()));
            sources.push(Source { module, text });
        }
    }
}

impl Source {
    /// Returns the paths of the types that can be both encoded and decoded, except for the bodies of
    /// the HTTP API, which the OpenAPI document describes.
    pub(super) fn encoded_types(&self) -> Vec<String> {
        let derived = self.text.split("#[derive(").skip(1).filter_map(|item| {
            let (traits, item) = item.split_once(")]")?;
            let is_http_body = self.module.starts_with("atoll_api") && traits.contains("ToSchema");
            if !traits.contains("Serialize") || !traits.contains("Deserialize") || is_http_body {
                return None;
            }
            let mut words = item.split_whitespace();
            words.find(|word| ["struct", "enum"].contains(word))?;
            words.next()
        });
        let identifier =
            |text: &str| -> String { text.chars().take_while(char::is_ascii_alphanumeric).collect() };
        let derived = derived.map(|item| format!("{}::{}", self.module, identifier(item)));
        // A manual implementation can be in another module than its type.
        let implemented = self.text.split("\nimpl Serialize for ").skip(1);
        derived
            .chain(implemented.map(|item| format!("::{}", identifier(item))))
            .filter(|path| !path.ends_with(':'))
            .collect()
    }

    /// Returns a line for each constant that defines a format number, a key tag or a file signature.
    pub(super) fn format_constants(&self) -> Vec<String> {
        let constants = self.text.lines().filter_map(|line| {
            let (name, rest) = line.split_once("const ")?.1.split_once(": ")?;
            let (constant_type, value) = rest.strip_suffix(';')?.split_once(" = ")?;
            let is_format = name.ends_with("FORMAT")
                || name.ends_with("MAGIC")
                || self.module.starts_with("atoll_core::format");
            let is_literal = value.starts_with(|c: char| c.is_ascii_digit() || "b*".contains(c));
            (is_format && is_literal && constant_type.contains("u8"))
                .then(|| format!("const {}::{name} = {value}", self.module))
        });
        constants.collect()
    }
}
