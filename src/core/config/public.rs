//! The names under which clients reach the cluster: `[public_url]` and `[website_domains]`
//! (decisions 0141 and 0142).

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use toml::Spanned;
use url::{Position, Url};

use crate::config::error::ConfigError;
use crate::config::source::Source;
use crate::config::types::ClusterConfig;
use crate::model::ids::{Namespace, RegionId};

/// First path segments of the HTTP port. A prefix with such a name would be ambiguous.
const RESERVED_SEGMENTS: [&str; 5] = ["v1", "console", "health", "metrics", "openapi.json"];

/// A client-facing interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// The native API and the console.
    Http,
    S3,
    /// Static websites, whose host names are subdomains of the URL's host.
    Website,
}

/// An HTTP or HTTPS URL without credentials, query or fragment. Displays without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicUrl(Url);

impl PublicUrl {
    fn parse(text: &str, api: Api) -> Result<Self, &'static str> {
        let is_plain = |url: &Url| {
            matches!(url.scheme(), "http" | "https")
                && !url.authority().contains(['@', '*'])
                && url[Position::AfterPath..].is_empty()
        };
        let url =
            Url::parse(text).ok().filter(is_plain).map(Self).ok_or(
                "write a URL such as https://example.org, without credentials, wildcards or a query",
            )?;
        let prefix = url.prefix();
        let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte);
        let first_segment = prefix.split('/').nth(1).unwrap_or_default();
        if api != Api::Http && !prefix.is_empty() {
            return Err("S3 and websites cannot be served under a path: use a separate host name");
        }
        if prefix.contains("//") || !prefix.bytes().all(is_unreserved) {
            return Err("the path may contain only letters, digits, single slashes and -._~");
        }
        if RESERVED_SEGMENTS.contains(&first_segment) {
            return Err("the API itself uses this path: omit the path, or use one such as /atoll");
        }
        if api == Api::Website && url.0.domain().is_none() {
            return Err("each website is a subdomain: use a domain instead of an IP address");
        }
        Ok(url)
    }

    /// Returns the URL without its path.
    pub fn origin(&self) -> &str {
        &self.0[..Position::BeforePath]
    }

    /// Returns the value of a browser's `Host` header, which omits a default port.
    pub fn authority(&self) -> &str {
        self.0.authority()
    }

    /// Returns the host in lowercase, without a trailing dot.
    pub fn host(&self) -> &str {
        self.0.host_str().unwrap_or_default().trim_end_matches('.')
    }

    /// Returns the path, such as `/atoll`, or an empty string.
    pub fn prefix(&self) -> &str {
        self.0.path().trim_end_matches('/')
    }
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.origin(), self.prefix())
    }
}

/// The `public_url` table of the cluster or of a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PublicUrls(Vec<(Api, PublicUrl)>);

impl PublicUrls {
    fn get(&self, api: Api) -> Option<&PublicUrl> {
        self.0.iter().find(|(found, _)| *found == api).map(|(_, url)| url)
    }
}

impl ClusterConfig {
    /// Returns the URL that `region` puts in links: its own, or else the cluster's.
    pub fn public_url(&self, region: RegionId, api: Api) -> Option<&PublicUrl> {
        self.regional_url(region, api)
            .or_else(|| self.public_urls.get(api))
    }

    /// Returns the public URL that leads only to `region`. A redirect to the URL of a multi-region
    /// cluster could return to the region that sent the redirect.
    pub fn regional_url(&self, region: RegionId, api: Api) -> Option<&PublicUrl> {
        let shared = self.public_urls.get(api).filter(|_| self.regions.len() == 1);
        self.region(&region).ok()?.public_urls.get(api).or(shared)
    }

    /// Returns the public URLs of the cluster and of all regions.
    pub fn all_public_urls(&self, api: Api) -> impl Iterator<Item = &PublicUrl> {
        let regional = self.regions.iter().map(|region| &region.public_urls);
        regional
            .chain([&self.public_urls])
            .filter_map(move |urls| urls.get(api))
    }

    /// Returns the base domains of virtual-hosted buckets.
    pub fn s3_domains(&self) -> Vec<String> {
        let mut domains = Vec::from_iter(self.objects.domain.clone());
        domains.extend(self.dns.iter().flat_map(|dns| dns.s3_domains()));
        domains.extend(self.all_public_urls(Api::S3).map(|url| url.host().to_owned()));
        domains
    }

    /// Returns the host names of the native and S3 APIs. These names never select a bucket.
    pub fn api_hosts(&self) -> Vec<String> {
        let mut hosts = self.s3_domains();
        hosts.extend(self.all_public_urls(Api::Http).map(|url| url.host().to_owned()));
        for (_, node) in self.nodes() {
            let addresses = node.s3.iter().chain([&node.http]);
            hosts.extend(addresses.map(|address| address.host().to_owned()));
        }
        if let Some(dns) = &self.dns {
            hosts.push(dns.zone.clone());
            for region in &dns.regions {
                hosts.push(format!("{}.{}", region.id, dns.zone));
                hosts.extend(region.endpoints.iter().map(|address| address.host().to_owned()));
            }
        }
        hosts
    }
}

/// Unvalidated contents of a `public_url` table.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with the keys http, s3 or website")]
pub(super) struct RawPublicUrls {
    http: Option<Spanned<String>>,
    s3: Option<Spanned<String>>,
    website: Option<Spanned<String>>,
}

/// Unvalidated contents of `[website_domains]`.
pub(super) type RawWebsiteDomains = BTreeMap<Spanned<String>, Spanned<String>>;

impl Source<'_> {
    pub(super) fn public_urls(&self, raw: &RawPublicUrls) -> Result<PublicUrls, ConfigError> {
        let mut urls = Vec::new();
        for (api, field, text) in [
            (Api::Http, "public_url.http", &raw.http),
            (Api::S3, "public_url.s3", &raw.s3),
            (Api::Website, "public_url.website", &raw.website),
        ] {
            let Some(text) = text else { continue };
            let url = PublicUrl::parse(text.get_ref(), api);
            urls.push((api, url.map_err(|reason| self.invalid(field, text, reason))?));
        }
        Ok(PublicUrls(urls))
    }

    /// Rejects a base domain under which a name could be either a bucket or its website.
    pub(super) fn check_website_url(
        &self,
        raw: &RawPublicUrls,
        config: &ClusterConfig,
    ) -> Result<(), ConfigError> {
        if let Some(text) = &raw.website
            && let Ok(url) = PublicUrl::parse(text.get_ref(), Api::Website)
            && config.s3_domains().iter().any(|domain| domain == url.host())
        {
            let reason = "the S3 API already uses this domain: give websites a separate domain";
            return Err(self.invalid("public_url.website", text, reason));
        }
        Ok(())
    }

    pub(super) fn website_domains(
        &self,
        raw: &RawWebsiteDomains,
        config: &ClusterConfig,
    ) -> Result<BTreeMap<String, Namespace>, ConfigError> {
        let field = "website_domains";
        let api_hosts = config.api_hosts();
        let mut domains = BTreeMap::new();
        for (name, bucket) in raw {
            let domain = self.dns_name(field, name)?;
            if domain == "localhost" || api_hosts.contains(&domain) {
                let reason = "an API already uses this host name: give the website a separate name";
                return Err(self.invalid(field, name, reason));
            }
            let parsed = bucket.get_ref().parse::<Namespace>().ok();
            let parsed = parsed.filter(|name| Namespace::bucket(None, name.unqualified_name()).is_ok());
            let invalid = || self.invalid(field, bucket, "write BUCKET or TENANT/BUCKET");
            domains.insert(domain, parsed.ok_or_else(invalid)?);
        }
        Ok(domains)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "cluster = 'c'
        public_url = {http = 'https://A.test:443/atoll/', s3 = 'https://s3.test', website = 'http://web.test'}
        website_domains = {'www.test' = 'acme/site'}
        region = [
          {id = 'us', node = [{id = 'us-1', http = 'a:1', quic = 'a:2'}]},
          {id = 'eu', node = [{id = 'eu-1', http = 'b:1', quic = 'b:2'}], public_url = {s3 = 'http://eu.test'}},
        ]";

    #[test]
    fn redirects_never_use_the_url_of_a_multi_region_cluster() {
        let config = ClusterConfig::parse("f", VALID).unwrap();
        let us: RegionId = "us".parse().unwrap();
        let eu: RegionId = "eu".parse().unwrap();
        let url = |region, api| config.public_url(region, api).unwrap().to_string();
        assert_eq!(url(eu, Api::Http), "https://a.test/atoll");
        assert_eq!(url(eu, Api::S3), "http://eu.test");
        assert_eq!(url(us, Api::S3), "https://s3.test");
        assert_eq!(config.regional_url(us, Api::S3), None);
    }

    #[test]
    fn invalid_names_are_explained() {
        for (from, to, expected) in [
            ("https://s3.test", "s3.test:9000", "write a URL"),
            ("https://s3.test", "https://user@s3.test", "write a URL"),
            ("https://s3.test", "https://s3.test/s3", "under a path"),
            ("/atoll/", "/console", "itself uses this path"),
            ("/atoll/", "/a;b", "only letters"),
            ("web.test", "10.0.0.1", "use a domain"),
            ("web.test", "eu.test", "already uses this domain"),
            ("www.test", "a.test", "already uses this host"),
            ("acme/site", "acme/", "TENANT/BUCKET"),
        ] {
            let error = ClusterConfig::parse("f", &VALID.replace(from, to)).unwrap_err();
            assert!(error.to_string().contains(expected), "{to}: {error}");
        }
    }
}
