//! Generates benchmark requests from precomputed parts.

use std::io::Write as _;
use std::time::SystemTime;

use atoll_auth::sigv4::{UNSIGNED, sign};
use atoll_core::model::ids::Namespace;
use atoll_runtime::env::{Entropy as _, SeededEntropy};
use clap::ValueEnum;
use hyper::header::{HOST, HeaderMap, HeaderValue};

use super::keys::{Distribution, KeyGenerator, below};
use super::request::{BenchRequest, Pool};
use crate::client::options::{BearerKey, Consistency};

/// The operations that a benchmark performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Mix {
    /// Write registers
    Put,
    /// Read registers, counting missing keys separately
    Get,
    /// Read and write registers in equal proportion
    Mixed,
    /// Add 1 to counters
    Counter,
    /// Add members to one set; --keys sets the number of members
    Set,
    /// List 1000 registers, starting after a key
    List,
    /// Write 100 registers atomically per request; the fastest way to populate a store
    Batch,
    /// Write objects over S3 to the bucket named by --namespace
    PutObject,
    /// Read existing objects over S3
    GetObject,
    /// List 1000 objects over S3, starting after a key
    ListObjects,
}

impl Mix {
    pub(super) fn uses_s3(self) -> bool {
        matches!(self, Self::PutObject | Self::GetObject | Self::ListObjects)
    }

    /// Returns whether 404 is an expected response for this workload. If it is not, a 404 indicates
    /// an error such as a missing bucket or a wrong address.
    pub(super) fn may_miss(self) -> bool {
        matches!(self, Self::Get | Self::Mixed)
    }
}

/// Registers per [`Mix::Batch`] request. This size gives most of the benefit of batching while
/// keeping latency within milliseconds.
const BATCH_WRITES: u64 = 100;
/// Alphabet for batch values, which are embedded in JSON without escaping.
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

#[derive(Debug, Clone)]
pub(super) struct WorkloadConfig {
    pub(super) mix: Mix,
    pub(super) namespace: Namespace,
    pub(super) value_bytes: usize,
    pub(super) keys: u64,
    pub(super) distribution: Distribution,
    pub(super) consistency: Option<Consistency>,
    pub(super) key: Option<BearerKey>,
    pub(super) seed: u64,
}

/// Value of the `Host` header.
const HOST_NAME: &str = "localhost";

/// Returns the headers sent with every request.
pub(super) fn common_headers(key: Option<&BearerKey>) -> String {
    let authorization = key.map(|key| format!("Authorization: {}\r\n", key.authorization()));
    format!("Host: {HOST_NAME}\r\n{}", authorization.unwrap_or_default())
}

/// Percent-encodes a namespace for use in a URL path.
pub(super) fn encode_namespace(namespace: &Namespace) -> String {
    namespace.as_str().replace('/', "%2F")
}

/// Generates the requests of a benchmark.
#[derive(Debug)]
pub(super) struct Workload {
    config: WorkloadConfig,
    /// The namespace, percent-encoded for URL paths.
    namespace: String,
    keys: KeyGenerator,
    random: SeededEntropy,
    /// The HTTP version and the fixed headers that follow the path.
    headers: String,
    pub(super) pool: Pool,
    /// Buffer for JSON request bodies. Other bodies are sent directly from the random byte pool.
    body: Vec<u8>,
}

impl Workload {
    pub(super) fn new(config: WorkloadConfig) -> Self {
        let random = SeededEntropy::new(config.seed);
        let is_text = config.mix == Mix::Batch;
        let byte = || {
            let [byte, ..] = random.next_u64().to_le_bytes();
            if is_text {
                ALPHABET[usize::from(byte % 64)]
            } else {
                byte
            }
        };
        let pool = Pool::new(config.value_bytes, byte);
        let bearer_key = config.key.as_ref().filter(|_| !config.mix.uses_s3());
        let mut headers = format!(" HTTP/1.1\r\n{}", common_headers(bearer_key));
        if let Some(level) = config.consistency {
            headers.push_str(&format!("Atoll-Consistency: {}\r\n", level.as_str()));
        }
        Self {
            keys: KeyGenerator::new(config.keys, config.distribution),
            random,
            headers,
            pool,
            body: Vec::new(),
            namespace: encode_namespace(&config.namespace),
            config,
        }
    }

    pub(super) fn may_miss(&self) -> bool {
        self.config.mix.may_miss()
    }

    /// Overwrites `request` with the next request.
    pub(super) fn write_next(&mut self, request: &mut BenchRequest) {
        request.clear();
        let key = self.keys.next(&self.random);
        let is_read = match self.config.mix {
            Mix::Get | Mix::List | Mix::GetObject | Mix::ListObjects => true,
            Mix::Mixed => below(&self.random, 2) == 0,
            Mix::Put | Mix::Counter | Mix::Set | Mix::Batch | Mix::PutObject => false,
        };
        self.write_target(&mut request.text, is_read, key);
        let signature = self.signature(&request.text);
        request.text.extend_from_slice(self.headers.as_bytes());
        request.text.extend_from_slice(&signature);
        if is_read {
            request.text.extend_from_slice(b"\r\n");
            return;
        }
        self.body.clear();
        match self.config.mix {
            Mix::Counter => self.body.extend_from_slice(br#"{"add":1}"#),
            Mix::Set => {}
            Mix::Batch => self.write_batch(key),
            _ => request.value = self.pool.draw(&self.random),
        }
        let content_type = match self.config.mix {
            Mix::Counter | Mix::Batch => "Content-Type: application/json\r\n",
            _ => "",
        };
        // Writing to a `Vec` cannot fail.
        let _ = write!(
            request.text,
            "{content_type}Content-Length: {}\r\n\r\n",
            self.body.len() + request.value.bytes
        );
        request.text.extend_from_slice(&self.body);
    }

    /// Returns the S3 signature headers for the HTTP method and URL path in `line`. The payload is
    /// left unsigned, which matches what most S3 clients do over HTTPS.
    fn signature(&self, line: &[u8]) -> Vec<u8> {
        let Some(key) = self.config.key.as_ref().filter(|_| self.config.mix.uses_s3()) else {
            return Vec::new();
        };
        let line = String::from_utf8_lossy(line);
        let request = line
            .split_once(' ')
            .expect("the request line has a method and a target");
        let mut headers = HeaderMap::from_iter([(HOST, HeaderValue::from_static(HOST_NAME))]);
        sign(request, &mut headers, key.parts(), UNSIGNED, SystemTime::now());
        let added = headers.iter().filter(|(name, _)| **name != HOST);
        let lines = added.flat_map(|(name, value)| [name.as_ref(), &b": "[..], value.as_bytes(), b"\r\n"]);
        lines.collect::<Vec<_>>().concat()
    }

    fn write_target(&self, text: &mut Vec<u8>, is_read: bool, key: u64) {
        let namespace = &self.namespace;
        let verb = if is_read { "GET" } else { "PUT" };
        let _ = match self.config.mix {
            Mix::Put | Mix::Get | Mix::Mixed => {
                write!(text, "{verb} /v1/data/{namespace}/registers/key-{key:010}")
            }
            Mix::Counter => write!(text, "POST /v1/data/{namespace}/counters/key-{key:010}"),
            Mix::Set => write!(text, "PUT /v1/data/{namespace}/sets/all/member-{key:010}"),
            Mix::List => write!(
                text,
                "GET /v1/data/{namespace}/registers?limit=1000&after=key-{key:010}"
            ),
            Mix::Batch => write!(text, "POST /v1/data/{namespace}/batch"),
            Mix::PutObject | Mix::GetObject => write!(text, "{verb} /{namespace}/key-{key:010}"),
            Mix::ListObjects => write!(
                text,
                "GET /{namespace}?list-type=2&max-keys=1000&start-after=key-{key:010}"
            ),
        };
    }

    /// Writes a batch body. All keys use `group` as their hash tag, so they can be written
    /// atomically.
    fn write_batch(&mut self, group: u64) {
        self.body.extend_from_slice(br#"{"operations":["#);
        for number in 0..BATCH_WRITES {
            let value = self.pool.draw(&self.random);
            let comma = if number == 0 { "" } else { "," };
            let _ = write!(
                self.body,
                r#"{comma}{{"type":"register","op":"put","key":"key-{{{group:010}}}-{number:02}","value":""#
            );
            self.body.extend_from_slice(self.pool.piece(value, 0));
            self.body.extend_from_slice(br#""}"#);
        }
        self.body.extend_from_slice(b"]}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(mix: Mix) -> String {
        let mut workload = Workload::new(WorkloadConfig {
            mix,
            namespace: "bench".parse().unwrap(),
            value_bytes: 5,
            keys: 10,
            distribution: Distribution::Sequence,
            consistency: Some(Consistency::Eventual),
            key: BearerKey::parse("id.secret"),
            seed: 1,
        });
        let mut request = BenchRequest::default();
        workload.write_next(&mut request);
        String::from_utf8_lossy(&request.unsent(&workload.pool).concat()).into_owned()
    }

    #[test]
    fn requests_are_well_formed() {
        let put = request(Mix::Put);
        let (head, _) = put.split_once("\r\n\r\n").unwrap();
        assert_eq!(
            head,
            "PUT /v1/data/bench/registers/key-0000000000 HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer id.secret\r\nAtoll-Consistency: eventual\r\nContent-Length: 5"
        );
        assert!(request(Mix::Get).ends_with("eventual\r\n\r\n"));
    }

    #[test]
    fn s3_reads_and_writes_use_same_object_paths() {
        let path = |mix| request(mix).split(' ').nth(1).unwrap().to_owned();
        assert_eq!(path(Mix::PutObject), "/bench/key-0000000000");
        assert_eq!(path(Mix::GetObject), "/bench/key-0000000000");
        assert!(path(Mix::ListObjects).starts_with("/bench?list-type=2&"));
        let get = request(Mix::GetObject);
        assert!(
            get.contains("\r\nauthorization: AWS4-HMAC-SHA256 Credential=id/") && !get.contains("secret")
        );
    }

    #[test]
    fn batch_is_json_with_shared_hash_tag() {
        let batch = request(Mix::Batch);
        let (head, body) = batch.split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("Content-Length: {}", body.len())));
        let body: serde_json::Value = serde_json::from_str(body).unwrap();
        let operations = body["operations"].as_array().unwrap();
        assert_eq!(operations.len(), 100);
        assert_eq!(operations[7]["key"], "key-{0000000000}-07");
        assert_eq!(operations[7]["value"].as_str().unwrap().len(), 5);
    }
}
