//! `[cors]`: the web origins whose pages may use the record API.

use serde::Deserialize;
use toml::Spanned;
use url::Url;

use crate::config::error::ConfigError;
use crate::config::source::Source;

/// Unvalidated contents of the `[cors]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawCors {
    #[serde(default)]
    origins: Vec<Spanned<String>>,
}

impl Source<'_> {
    pub(super) fn cors_origins(&self, raw: &RawCors) -> Result<Vec<String>, ConfigError> {
        let parse = |text: &Spanned<String>| {
            parse_origin(text.get_ref()).map_err(|reason| self.invalid("cors.origins", text, reason))
        };
        raw.origins.iter().map(parse).collect()
    }
}

/// Converts an origin to the form that browsers send: lowercase, without a default port or a slash.
fn parse_origin(text: &str) -> Result<String, &'static str> {
    const NOT_AN_ORIGIN: &str = "write an origin such as https://app.example.org, without a path";
    if text == "*" {
        return Ok(text.to_owned());
    }
    let url = Url::parse(text).map_err(|_| NOT_AN_ORIGIN)?;
    let host = url.host_str().ok_or(NOT_AN_ORIGIN)?;
    let origin = format!("{}://{}", url.scheme(), url.authority());
    if origin.contains('@') || url.as_str().trim_end_matches('/') != origin {
        return Err(NOT_AN_ORIGIN);
    }
    let domain = host.strip_prefix("*.").unwrap_or(host);
    if domain.is_empty() || domain.contains('*') {
        return Err("a wildcard must be the first label of a domain, as in https://*.example.org");
    }
    Ok(origin)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_normalized_or_rejected() {
        for (text, expected) in [
            ("*", Some("*")),
            ("HTTPS://App.test:443/", Some("https://app.test")),
            ("http://[::1]:3000", Some("http://[::1]:3000")),
            ("https://*.app.test", Some("https://*.app.test")),
            ("capacitor://localhost", Some("capacitor://localhost")),
            ("null", None),
            ("app.test:3000", None),
            ("https://app.test/shop", None),
            ("https://app.test?a", None),
            ("https://user@app.test", None),
            ("https://*app.test", None),
            ("https://app.*", None),
            ("https://a.test,https://b.test", None),
        ] {
            assert_eq!(parse_origin(text).ok().as_deref(), expected, "{text}");
        }
    }
}
