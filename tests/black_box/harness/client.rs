//! HTTP client for a node. Tests use the `shop` namespace unless they specify another.

use reqwest::Method;
use reqwest::header::HeaderMap;
use serde_json::{Value, json};

use super::cluster::REGIONS;
use super::node::Node;

/// Default server-side request timeout in milliseconds. It is half the test deadline, so it expires
/// before the client timeout. With the node's shorter default, a stalled machine could fail any
/// request with 504.
pub(super) const TIMEOUT_MS: &str = "30000";
const TIMEOUT_HEADER: &str = "atoll-timeout-ms";

/// A fully buffered HTTP response.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl HttpResponse {
    async fn receive(request: reqwest::RequestBuilder) -> Result<Self, reqwest::Error> {
        let response = request.send().await?;
        Ok(Self {
            status: response.status().as_u16(),
            headers: response.headers().clone(),
            body: response.bytes().await?.to_vec(),
        })
    }

    /// Asserts the status code and returns the response.
    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text());
        self
    }

    /// Asserts that the response is a problem document with the given status and code.
    #[track_caller]
    pub(crate) fn problem(self, status: u16, code: &str) -> Self {
        let response = self.expect(status);
        assert_eq!(response.header("content-type"), "application/problem+json");
        assert_eq!(response.json()["code"], code, "{}", response.text());
        response
    }

    /// Returns a header value, or an empty string if the header is absent.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Parses the body as JSON.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    /// Returns the body as text, replacing invalid UTF-8.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// Percent-encodes a path segment.
pub(crate) fn encoded(name: &str) -> String {
    percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC).to_string()
}

impl Node {
    /// Sends a request to the next node behind this handle. Fails only on transport errors.
    pub(crate) async fn try_call(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<HttpResponse, reqwest::Error> {
        self.next_node().try_call_one(method, path, headers, body).await
    }

    pub(super) async fn try_call_one(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<HttpResponse, reqwest::Error> {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let mut request = self
            .client
            .request(method, format!("{}{path}", self.url()))
            .body(body);
        let has_timeout = headers
            .iter()
            .any(|(name, _)| name.eq_ignore_ascii_case(TIMEOUT_HEADER));
        let timeout = [(TIMEOUT_HEADER, TIMEOUT_MS)];
        let timeout = if has_timeout { &[][..] } else { &timeout };
        for (name, value) in headers.iter().chain(timeout) {
            request = request.header(*name, *value);
        }
        let has_authorization = headers.iter().any(|(name, _)| *name == "authorization");
        if let Some(key) = self.key.lock().unwrap().as_ref().filter(|_| !has_authorization) {
            request = request.bearer_auth(key);
        }
        HttpResponse::receive(request).await
    }

    /// Like [`Self::try_call`], but sends an anonymous request to the S3 port.
    pub(crate) async fn try_s3(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> Result<HttpResponse, reqwest::Error> {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let url = format!("{}{path}", self.next_node().s3_url());
        let mut request = self
            .client
            .request(method, url)
            .header("content-length", body.len());
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        HttpResponse::receive(request.body(body)).await
    }

    /// Downloads a URL without credentials.
    pub(crate) async fn fetch(&self, url: &str) -> HttpResponse {
        HttpResponse::receive(self.client.get(url)).await.unwrap()
    }

    /// Sends a request and panics on transport errors.
    #[track_caller]
    pub(crate) fn call(
        &self,
        method: &str,
        path: &str,
        body: impl Into<Vec<u8>>,
    ) -> impl Future<Output = HttpResponse> {
        let caller = std::panic::Location::caller();
        let body = body.into();
        async move {
            match self.try_call(method, path, &[], body).await {
                Ok(response) => response,
                Err(error) => panic!("{} at {caller}: {method} {path}: {error:?}", self.node()),
            }
        }
    }

    /// Writes a register.
    pub(crate) async fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> HttpResponse {
        let path = format!("/v1/data/shop/registers/{}", encoded(key));
        self.call("PUT", &path, value).await.expect(204)
    }

    /// Deletes a register.
    pub(crate) async fn delete(&self, key: &str) -> HttpResponse {
        let path = format!("/v1/data/shop/registers/{}", encoded(key));
        self.call("DELETE", &path, "").await.expect(204)
    }

    /// Reads a register.
    pub(crate) async fn get(&self, key: &str) -> Option<Vec<u8>> {
        let path = format!("/v1/data/shop/registers/{}", encoded(key));
        let response = self.call("GET", &path, "").await;
        match response.status {
            404 => None,
            _ => Some(response.expect(200).body),
        }
    }

    /// Adds to a counter and returns its new value in this region.
    pub(crate) async fn add(&self, key: &str, add: i64) -> i64 {
        let path = format!("/v1/data/shop/counters/{}", encoded(key));
        let response = self.call("POST", &path, json!({ "add": add }).to_string()).await;
        response.expect(200).json()["value"].as_i64().unwrap()
    }

    /// Reads a counter.
    pub(crate) async fn count(&self, key: &str) -> i64 {
        let path = format!("/v1/data/shop/counters/{}", encoded(key));
        let response = self.call("GET", &path, "").await.expect(200);
        response.json()["value"].as_i64().unwrap()
    }

    /// Adds and removes set members.
    pub(crate) async fn change_set(&self, key: &str, add: &[&str], remove: &[&str]) -> Value {
        let path = format!("/v1/data/shop/sets/{}", encoded(key));
        let body = json!({ "add": add, "remove": remove }).to_string();
        self.call("POST", &path, body).await.expect(200).json()
    }

    /// Returns all members of a set, following pagination.
    pub(crate) async fn members(&self, key: &str) -> Vec<String> {
        let mut members = Vec::new();
        let mut after = None;
        loop {
            let page = self
                .page(&format!("/v1/data/shop/sets/{}", encoded(key)), after.as_deref())
                .await;
            let found = page["members"].as_array().unwrap();
            members.extend(found.iter().map(|member| member.as_str().unwrap().to_owned()));
            after = match page["next"].as_str() {
                Some(next) => Some(next.to_owned()),
                None => return members,
            };
        }
    }

    /// Sets and removes map fields.
    pub(crate) async fn change_map(&self, key: &str, set: Value, remove: &[&str]) -> Value {
        let path = format!("/v1/data/shop/maps/{}", encoded(key));
        let body = json!({ "set": set, "remove": remove }).to_string();
        self.call("POST", &path, body).await.expect(200).json()
    }

    /// Returns all fields of a map, following pagination.
    pub(crate) async fn fields(&self, key: &str) -> Value {
        let mut fields = serde_json::Map::new();
        let mut after = None;
        loop {
            let page = self
                .page(&format!("/v1/data/shop/maps/{}", encoded(key)), after.as_deref())
                .await;
            fields.extend(page["fields"].as_object().unwrap().clone());
            after = match page["next"].as_str() {
                Some(next) => Some(next.to_owned()),
                None => return Value::Object(fields),
            };
        }
    }

    /// Returns all register keys in a namespace.
    pub(crate) async fn keys(&self, namespace: &str) -> Vec<String> {
        let mut keys = Vec::new();
        let mut after = None;
        loop {
            let page = self
                .page(&format!("/v1/data/{namespace}/registers"), after.as_deref())
                .await;
            let found = page["keys"].as_array().unwrap();
            keys.extend(found.iter().map(|key| key["key"].as_str().unwrap().to_owned()));
            after = match page["next"].as_str() {
                Some(next) => Some(next.to_owned()),
                None => return keys,
            };
        }
    }

    /// Returns the entire conflict log.
    pub(crate) async fn conflicts(&self) -> Vec<Value> {
        let mut conflicts = Vec::new();
        let mut after = None;
        loop {
            let page = self.page("/v1/cluster/conflicts", after.as_deref()).await;
            conflicts.extend(page["conflicts"].as_array().unwrap().iter().cloned());
            after = match page["next"].as_str() {
                Some(next) => Some(next.to_owned()),
                None => return conflicts,
            };
        }
    }

    async fn page(&self, path: &str, after: Option<&str>) -> Value {
        let query = after.map_or(String::new(), |after| format!("?after={}", encoded(after)));
        self.call("GET", &format!("{path}{query}"), "")
            .await
            .expect(200)
            .json()
    }

    /// Returns the node's status document.
    pub(crate) async fn status(&self) -> Value {
        self.next_node().status_one().await
    }

    pub(super) async fn status_one(&self) -> Value {
        self.get_json_one("/v1/cluster/status").await
    }

    async fn get_json_one(&self, path: &str) -> Value {
        let response = self.try_call_one("GET", path, &[], Vec::new()).await;
        let response = response.unwrap_or_else(|error| panic!("{}: {path}: {error:?}", self.node()));
        response.expect(200).json()
    }

    /// Returns the node's status entry for a peer region.
    pub(crate) async fn peer(&self, region: &str) -> Value {
        self.next_node().peer_one(region).await
    }

    pub(super) async fn peer_one(&self, region: &str) -> Value {
        let status = self.status_one().await;
        let peers = status["peers"].as_array().unwrap();
        peers
            .iter()
            .find(|peer| peer["region"] == region)
            .unwrap()
            .clone()
    }

    /// Returns the digest and version vectors.
    pub(crate) async fn digest(&self) -> Value {
        self.next_node().digest_one().await
    }

    pub(super) async fn digest_one(&self) -> Value {
        self.get_json_one("/v1/cluster/digest").await
    }

    /// Returns the digest, or the error text on 503. A node that has just started may not yet reach
    /// the replicas of partitions that it does not hold.
    pub(super) async fn try_digest(&self) -> Result<Value, String> {
        let path = "/v1/cluster/digest";
        let response = self.try_call_one("GET", path, &[], Vec::new()).await;
        let response = response.unwrap_or_else(|error| panic!("{}: {path}: {error:?}", self.node()));
        match response.status {
            503 => Err(response.text()),
            _ => Ok(response.expect(200).json()),
        }
    }

    /// Pauses the link to another region.
    pub(crate) async fn pause(&self, peer: &str) {
        let path = format!("/v1/cluster/links/{peer}/pause");
        self.call("POST", &path, "").await.expect(204);
    }

    /// Resumes the link to another region.
    pub(crate) async fn resume(&self, peer: &str) {
        let path = format!("/v1/cluster/links/{peer}/resume");
        self.call("POST", &path, "").await.expect(204);
    }

    /// Pauses the links to both other regions.
    pub(crate) async fn pause_all(&self) {
        for peer in REGIONS.into_iter().filter(|peer| *peer != self.id) {
            self.pause(peer).await;
        }
    }

    /// Resumes the links to both other regions.
    pub(crate) async fn resume_all(&self) {
        for peer in REGIONS.into_iter().filter(|peer| *peer != self.id) {
            self.resume(peer).await;
        }
    }
}
