//! Settings from `--set` and the environment, which take precedence over `regions.toml`.

use atoll_core::config::Setting;
use clap::Args;

use crate::error::{CliError, note};

/// Separates the parts of a key in a variable's name. A single underscore would be ambiguous, and
/// would match the variables that Kubernetes defines for services, such as `ATOLL_DNS_PORT`.
const SEPARATOR: &str = "__";

/// The tables whose names are recognized in a variable that is missing the separator.
const TABLES: [&str; 13] = [
    "AUDIT",
    "AUTH",
    "BACKUP",
    "CLOCK",
    "ENCRYPTION",
    "HEALTH",
    "HTTP",
    "HTTPS",
    "OBJECTS",
    "PROXY",
    "PUBLIC_URL",
    "REPLICATION",
    "STORAGE",
];

/// The `--set` option.
#[derive(Debug, Clone, Args)]
pub(crate) struct OverrideArgs {
    /// Override a setting of regions.toml for this run; can be repeated
    ///
    /// Examples of keys are `storage.block_cache_bytes`, `node.zone` and `backup.NAME.target`.
    /// Variables such as `ATOLL_STORAGE__BLOCK_CACHE_BYTES` have the same effect.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_assignment)]
    set: Vec<Setting>,
}

pub(crate) fn parse_assignment(text: &str) -> Result<Setting, &'static str> {
    let (key, value) = text
        .split_once('=')
        .ok_or("use KEY=VALUE, such as http.drain_ms=5s")?;
    Ok(Setting {
        key: key.trim().to_owned(),
        value: value.trim().to_owned(),
        source: "--set".to_owned(),
    })
}

fn warn_if_misspelled(variable: &str) {
    if variable == "ATOLL_AUTH_KEY" || variable.contains("_PORT") || variable.contains("_SERVICE_") {
        return;
    }
    if TABLES
        .iter()
        .any(|table| variable.starts_with(&format!("ATOLL_{table}_")))
    {
        note(&format!(
            "warning: {variable} has no effect: separate the parts of a setting with two underscores, \
             as in ATOLL_HTTP__DRAIN_MS"
        ));
    }
}

impl OverrideArgs {
    /// Returns the overrides in order of increasing precedence. Empty variables count as unset.
    pub(crate) fn collect(&self) -> Result<Vec<Setting>, CliError> {
        let mut overrides = Vec::new();
        for (name, value) in std::env::vars_os() {
            let source = name.to_string_lossy().into_owned();
            let Some(path) = source
                .strip_prefix("ATOLL_")
                .filter(|path| path.contains(SEPARATOR))
            else {
                warn_if_misspelled(&source);
                continue;
            };
            let key = path.to_ascii_lowercase().replace(SEPARATOR, ".");
            let value = value
                .into_string()
                .map_err(|_| CliError::Usage(format!("{source} is not valid UTF-8: correct its value")))?;
            if !value.is_empty() {
                overrides.push(Setting { key, value, source });
            }
        }
        overrides.sort_by(|left, right| left.key.cmp(&right.key));
        overrides.extend(self.set.iter().cloned());
        Ok(overrides)
    }
}
