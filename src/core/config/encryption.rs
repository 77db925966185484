//! The `[encryption]` table, which enables encryption at rest and selects the root key
//! (decision 0087).

use std::path::PathBuf;

use serde::Deserialize;
use toml::Spanned;

use crate::config::error::{ConfigError, FieldError};
use crate::config::oidc::secure_url;
use crate::config::source::Source;

/// The root keys of a node. Relative paths are resolved against the node's certificate directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptionConfig {
    pub root_key: RootKeyConfig,
    /// A root key that is being replaced. It only unwraps the data key.
    pub previous: Option<RootKeyConfig>,
}

/// The source of a root key. File names, URLs and key names may contain the placeholder `{region}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RootKeyConfig {
    /// A file with one key per line, starting with the current key.
    File(String),
    Vault(VaultConfig),
}

/// A key in Vault's transit engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultConfig {
    pub url: String,
    /// Path at which the transit engine is mounted.
    pub mount: String,
    /// Name of the transit key.
    pub key: String,
    /// File with the token. It is read for every request, so that Vault Agent can replace it.
    pub token_file: String,
    pub namespace: Option<String>,
    /// CA certificates to trust instead of those of the system.
    pub ca_file: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawEncryption {
    key_file: Option<String>,
    vault_url: Option<Spanned<String>>,
    vault_mount: Option<String>,
    vault_key: Option<String>,
    vault_token_file: Option<String>,
    vault_namespace: Option<String>,
    vault_ca_file: Option<PathBuf>,
    previous: Option<Box<Spanned<RawEncryption>>>,
}

impl Source<'_> {
    pub(super) fn encryption(&self, table: &Spanned<RawEncryption>) -> Result<EncryptionConfig, ConfigError> {
        let previous = table.get_ref().previous.as_deref();
        if let Some(nested) = previous.and_then(|previous| previous.get_ref().previous.as_ref()) {
            let reason = FieldError::Schema("only one previous root key is supported".to_owned());
            return Err(self.field_error("encryption.previous", nested.span(), reason));
        }
        Ok(EncryptionConfig {
            root_key: self.root_key("encryption", table)?,
            previous: previous
                .map(|table| self.root_key("encryption.previous", table))
                .transpose()?,
        })
    }

    fn root_key(&self, field: &str, table: &Spanned<RawEncryption>) -> Result<RootKeyConfig, ConfigError> {
        let raw = table.get_ref();
        let or_default =
            |value: &Option<String>, default: &str| value.as_deref().unwrap_or(default).to_owned();
        match (&raw.key_file, &raw.vault_url) {
            (Some(file), None) => Ok(RootKeyConfig::File(file.clone())),
            (None, Some(url)) if secure_url(&url.get_ref().replace("{region}", "region")).is_none() => {
                let reason = "use https://HOST:PORT, or http:// with a loopback address";
                Err(self.invalid(&format!("{field}.vault_url"), url, reason))
            }
            (None, Some(url)) => Ok(RootKeyConfig::Vault(VaultConfig {
                url: url.get_ref().clone(),
                mount: or_default(&raw.vault_mount, "transit"),
                key: or_default(&raw.vault_key, "atoll"),
                token_file: or_default(&raw.vault_token_file, "vault.token"),
                namespace: raw.vault_namespace.clone(),
                ca_file: raw.vault_ca_file.clone(),
            })),
            _ => {
                let reason = FieldError::Schema("set exactly one of key_file and vault_url".to_owned());
                Err(self.field_error(field, table.span(), reason))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::config::ClusterConfig;

    #[test]
    fn invalid_encryption_settings_are_explained() {
        const REGION: &str =
            "cluster = 'c'\n[[region]]\nid = 'us'\nnode = [{id = 'us-1', http = 'a:1', quic = 'a:2'}]";
        for (tables, expected) in [
            ("encryption = {}", "exactly one"),
            (
                "encryption = {key_file = 'k', vault_url = 'https://v'}",
                "exactly one",
            ),
            (
                "encryption = {key_file = 'k', previous = {}}",
                "encryption.previous",
            ),
            ("encryption = {vault_url = 'http://vault:8200'}", "loopback"),
            (
                "encryption = {key_file = 'k'}\nbackup = [{name = 'b', target = '/b', region = 'us'}]",
                "encrypted backups",
            ),
        ] {
            let error = ClusterConfig::parse("f", &format!("{tables}\n{REGION}")).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
