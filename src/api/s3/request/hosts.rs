//! Determines from `Host` whether a request is path-style, virtual-hosted or for a website
//! (decisions 0141 and 0142).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use atoll_core::config::{Api, ClusterConfig};
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::objects::bucket::WEBSITE;
use axum::http::HeaderMap;

use crate::public_url;
use crate::s3::protocol::errors::{S3Result, invalid_request};
use crate::s3::request::call::Call;
use crate::s3::state::S3Api;

/// The base domain of websites that needs no setup. Browsers resolve it to the local machine.
pub(crate) const LOCAL_WEBSITE_DOMAIN: &str = "web.localhost";

/// The meaning of a request's host name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Addressing {
    PathStyle,
    /// A domain name that the configuration does not list. See [`Call::check_addressing`].
    Unlisted(String),
    /// A virtual-hosted request for the bucket with this name.
    VirtualHosted(String),
    /// The website of a bucket, which may not exist. `None` if the name is invalid.
    Website(Option<Namespace>),
}

/// The host names in the configuration.
#[derive(Debug)]
pub(crate) struct HostNames {
    api_hosts: BTreeSet<String>,
    base_domains: BTreeMap<String, Api>,
    custom_domains: BTreeMap<String, Namespace>,
}

impl HostNames {
    pub(crate) fn new(config: &ClusterConfig) -> Self {
        let mut base_domains = BTreeMap::from([(LOCAL_WEBSITE_DOMAIN.to_owned(), Api::Website)]);
        for url in config.all_public_urls(Api::Website) {
            base_domains.insert(url.host().to_owned(), Api::Website);
        }
        base_domains.extend(config.s3_domains().into_iter().map(|domain| (domain, Api::S3)));
        Self {
            api_hosts: config.api_hosts().into_iter().collect(),
            base_domains,
            custom_domains: config.website_domains.clone(),
        }
    }
}

/// Returns `Host` in lowercase, without its port and trailing dot.
fn host_name(headers: &HeaderMap) -> String {
    let name = public_url::host(headers).split(':').next().unwrap_or_default();
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Returns the request's host name, unless it is an IP address or a single label.
pub(crate) fn domain_name(headers: &HeaderMap) -> Option<String> {
    Some(host_name(headers)).filter(|name| name.contains('.') && name.parse::<Ipv4Addr>().is_err())
}

/// Splits a name at each of its dots, from left to right.
fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    name.match_indices('.')
        .map(move |(dot, _)| (&name[..dot], &name[dot + 1..]))
}

impl Addressing {
    pub(crate) fn of(api: &S3Api, headers: &HeaderMap) -> Self {
        let names = &api.settings.host_names;
        if let Some(bucket) = names.custom_domains.get(&host_name(headers)) {
            return Self::Website(Some(bucket.clone()));
        }
        let Some(host) = domain_name(headers).filter(|host| !names.api_hosts.contains(host)) else {
            return Self::PathStyle;
        };
        for (name, domain) in splits(&host) {
            match names.base_domains.get(domain) {
                Some(Api::Website) => return Self::Website(website_bucket(api, name)),
                Some(_) => return Self::VirtualHosted(name.to_owned()),
                None => {}
            }
        }
        // Tenants are excluded, because they could take over any name that points to the cluster.
        match Namespace::bucket(None, &host) {
            Ok(bucket) if may_be_website(api, &bucket) => Self::Website(Some(bucket)),
            _ => Self::Unlisted(host),
        }
    }

    pub(crate) fn is_website(&self) -> bool {
        matches!(self, Self::Website(_))
    }
}

/// Resolves `BUCKET` or `BUCKET.TENANT`. A bucket without a tenant takes precedence.
fn website_bucket(api: &S3Api, name: &str) -> Option<Namespace> {
    let plain = Namespace::bucket(None, name).ok();
    if api.settings.s3_global_names || plain.as_ref().is_some_and(|bucket| api.scope.has_bucket(bucket)) {
        return plain;
    }
    let qualified = name.rsplit_once('.').and_then(|(bucket, tenant)| {
        let tenant = tenant.parse::<Tenant>().ok()?;
        Namespace::bucket(Some(tenant), bucket).ok()
    });
    qualified.or(plain)
}

/// Returns whether a bucket has a website configuration, or only other regions have its settings.
fn may_be_website(api: &S3Api, bucket: &Namespace) -> bool {
    api.scope.has_bucket(bucket)
        && api.engines.authorizer_of(bucket).is_none_or(|local| {
            let settings = local.namespaces.read(bucket, |config| config.bucket.clone());
            settings.is_some_and(|settings| settings.documents.contains_key(WEBSITE))
        })
}

/// Returns the bucket and base domain that an unlisted host would have in a virtual-hosted request.
fn implied_bucket(host: &str, is_plausible: impl Fn(&str, &str) -> bool) -> Option<(&str, &str)> {
    // `SERVICE.NAMESPACE.svc` is the complete name of a Kubernetes service.
    if host.split('.').nth(2) == Some("svc") {
        return None;
    }
    splits(host).find(|(bucket, domain)| is_plausible(bucket, domain))
}

impl Call {
    /// Returns the bucket name of a virtual-hosted or website request.
    pub(in crate::s3) fn bucket_in_host(&self) -> Option<&str> {
        match &self.addressing {
            Addressing::VirtualHosted(name) => Some(name.as_str()),
            Addressing::Website(bucket) => bucket.as_ref().map(Namespace::unqualified_name),
            Addressing::PathStyle | Addressing::Unlisted(_) => None,
        }
    }

    /// Returns the bucket of a website request.
    pub(in crate::s3) fn website_bucket(&self) -> Option<Namespace> {
        let Addressing::Website(Some(bucket)) = &self.addressing else {
            return None;
        };
        if self.api.settings.s3_global_names && bucket.tenant().is_none() {
            return Some(self.api.scope.resolve_bucket(bucket.clone()));
        }
        Some(bucket.clone())
    }

    /// Resolves a bucket name to a namespace, normally `tenant_bucket`. If that bucket does not
    /// exist and bucket names are cluster-wide, returns another tenant's bucket with this name, if
    /// any.
    pub(in crate::s3) fn resolve_bucket(&self, tenant_bucket: Namespace, name: &str) -> Namespace {
        if let Some(bucket) = self.website_bucket() {
            bucket
        } else if self.api.settings.s3_global_names && tenant_bucket.unqualified_name() == name {
            self.api.scope.resolve_bucket(tenant_bucket)
        } else {
            tenant_bucket
        }
    }

    /// Rejects a request whose unlisted host starts with the name of one of the tenant's buckets, or
    /// is a subdomain of a listed host. Both addressing styles produce identical requests, so a guess
    /// could write to the wrong bucket or key.
    pub(in crate::s3) fn check_addressing(&self, tenant: Option<Tenant>) -> S3Result {
        let Addressing::Unlisted(host) = &self.addressing else {
            return Ok(());
        };
        let is_plausible = |name: &str, domain: &str| {
            // A single label can also be the namespace of a Kubernetes service.
            let is_endpoint = domain.contains('.') && self.api.settings.host_names.api_hosts.contains(domain);
            Namespace::bucket(tenant, name)
                .is_ok_and(|bucket| is_endpoint || self.api.scope.has_bucket(&bucket))
        };
        let Some((bucket, domain)) = implied_bucket(host, is_plausible) else {
            return Ok(());
        };
        Err(invalid_request(format!(
            "the host {host} could select the bucket {bucket}, but {domain} is not \
             configured for virtual-hosted requests: nothing was changed; set public_url.s3 on the \
             server to the endpoint URL that the client is configured with"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_that_start_with_a_bucket_are_ambiguous() {
        let exists = |name: &str, _: &str| ["minio", "my.photos"].contains(&name);
        for (host, expected) in [
            ("My.Photos.S3.example.org.:9101", Some("my.photos")),
            ("minio.minio:9000", Some("minio")),
            ("minio.minio.default.svc", Some("minio")),
            ("minio:9000", None),
            ("minio.default.svc.cluster.local", None),
            ("storage.example.org", None),
            ("127.0.0.1:9101", None),
            ("[::ffff:10.0.0.1]:9101", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("host", host.parse().unwrap());
            let name = domain_name(&headers).unwrap_or_default();
            assert_eq!(
                implied_bucket(&name, exists).map(|(bucket, _)| bucket),
                expected,
                "{host}"
            );
        }
    }
}
