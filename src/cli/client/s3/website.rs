//! The requests that configure a static website.

use hyper::Method;
use quick_xml::escape::escape;
use serde::{Deserialize, Serialize};

use super::{ClientError, Request, RequestPath, S3Client, parse};

/// The website configuration of a bucket.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Website {
    /// Address of the site, as reported by the server.
    pub(crate) url: Option<String>,
    pub(crate) index: Option<String>,
    pub(crate) error: Option<String>,
    /// Target of all requests, as `HOST` or `SCHEME://HOST`.
    pub(crate) redirect_to: Option<String>,
    /// The XML content of `RoutingRules`, which the CLI only preserves.
    pub(crate) routing_rules: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Configuration {
    index_document: Section,
    error_document: Section,
    redirect_all_requests_to: Section,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Section {
    suffix: Option<String>,
    key: Option<String>,
    host_name: Option<String>,
    protocol: Option<String>,
}

impl Website {
    fn to_xml(&self) -> String {
        let element = |name: &str, content: &str| format!("<{name}>{content}</{name}>");
        let leaf = |name: &str, text: &str| element(name, &escape(text));
        let target = self
            .redirect_to
            .as_deref()
            .map(|target| match target.split_once("://") {
                Some((scheme, host)) => [leaf("HostName", host), leaf("Protocol", scheme)].concat(),
                None => leaf("HostName", target),
            });
        let sections = [
            (
                "IndexDocument",
                self.index.as_deref().map(|index| leaf("Suffix", index)),
            ),
            ("ErrorDocument", self.error.as_deref().map(|key| leaf("Key", key))),
            ("RedirectAllRequestsTo", target),
            ("RoutingRules", self.routing_rules.clone()),
        ];
        let present = sections
            .into_iter()
            .filter_map(|(name, content)| Some(element(name, content.as_deref()?)));
        element("WebsiteConfiguration", &present.collect::<String>())
    }
}

impl S3Client {
    /// Returns the website configuration of a bucket, or `None` if the bucket has none.
    pub(crate) async fn website(&self, bucket: &str) -> Result<Option<Website>, ClientError> {
        let request = Request::get(RequestPath::for_object(bucket, "").query("website", ""));
        let operation = || format!("get the website configuration of {bucket}");
        let response = match self.send(request, &operation).await {
            Err(ClientError::Rejected { problem, .. }) if problem.code == "NoSuchWebsiteConfiguration" => {
                return Ok(None);
            }
            result => result?,
        };
        let stored: Configuration =
            parse(&response.body).map_err(|error| self.client.invalid_response(error, &operation))?;
        let text = String::from_utf8_lossy(&response.body);
        let rules = text
            .split_once("<RoutingRules>")
            .and_then(|(_, rest)| rest.split_once("</RoutingRules>"));
        let target = stored.redirect_all_requests_to;
        let scheme = target
            .protocol
            .map_or_else(String::new, |scheme| format!("{scheme}://"));
        Ok(Some(Website {
            url: response.header("atoll-website-url"),
            index: stored.index_document.suffix,
            error: stored.error_document.key,
            redirect_to: target.host_name.map(|host| format!("{scheme}{host}")),
            routing_rules: rules.map(|(rules, _)| rules.to_owned()),
        }))
    }

    /// Replaces or deletes the website configuration of a bucket, and returns the site's address.
    pub(crate) async fn set_website(
        &self,
        bucket: &str,
        website: Option<&Website>,
    ) -> Result<Option<String>, ClientError> {
        let path = RequestPath::for_object(bucket, "").query("website", "");
        let mut request = Request::new(website.map_or(Method::DELETE, |_| Method::PUT), path);
        request.body = website.map(Website::to_xml).unwrap_or_default().into();
        let operation = || format!("set the website configuration of {bucket}");
        Ok(self.send(request, &operation).await?.header("atoll-website-url"))
    }

    /// Returns whether the policy or the ACL of a bucket grants any public access.
    pub(crate) async fn is_public(&self, bucket: &str) -> Result<bool, ClientError> {
        let request = Request::get(RequestPath::for_object(bucket, "").query("policyStatus", ""));
        let operation = || format!("get the policy status of {bucket}");
        let response = self.send(request, &operation).await?;
        Ok(String::from_utf8_lossy(&response.body).contains("<IsPublic>true"))
    }
}
