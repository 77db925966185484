//! Formats requests as access log records, with the 26 fields of S3.
//!
//! Clients control several fields. These are truncated and percent-encoded, so that a request
//! cannot add fields or lines.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::PolicyBudget;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::Namespace;
use atoll_core::model::objects::bucket::{Bucket, LOCATION};
use atoll_core::model::security::policy::{AccessRequest, ConditionKey};
use atoll_core::model::security::{AccessKeyId, Principal};
use atoll_runtime::env::format_wall_time;
use axum::body::{Body, HttpBody as _};
use axum::http::{HeaderMap, Method, Response, StatusCode, header};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use tokio::time::Instant;

use crate::s3::access_log::buffer::AccessLogStream;
use crate::s3::access_log::configuration::{AccessLogConfig, AccessLogSource, KeyFormat};
use crate::s3::buckets::locations::LOCATION_DEFAULT;
use crate::s3::buckets::management::owner_of;
use crate::s3::protocol::errors::S3Error;
use crate::s3::protocol::headers::{NAME_ENCODE_SET, header_text};
use crate::s3::request::call::Call;
use crate::s3::security::guard;
use crate::s3::security::signature::SignatureKind;
use crate::s3::state::S3Api;

/// Characters to encode within quotes, in addition to all non-ASCII bytes.
const QUOTED: &AsciiSet = &CONTROLS.add(b'"').add(b'\\');
/// Characters to encode in a field without quotes.
const BARE: &AsciiSet = &QUOTED.add(b' ').add(b'\'');
/// Length at which a field is truncated before encoding. Fits a URI with any valid key.
const FIELD_BYTES_MAX: usize = 4096;
/// The `x-amz-*` query parameters whose values are logged. The others can contain signatures,
/// session tokens, encryption keys, or the key of a copy source in another placement.
const PUBLIC_PARAMETERS: [&str; 5] = ["algorithm", "credential", "date", "expires", "signedheaders"];

/// The S3 log names of resources, by the suffix of the operation name. The first match applies.
const RESOURCES: &str = "CreateMultipartUpload=UPLOADS Uploads=UPLOADS Upload=UPLOAD Parts=UPLOAD Part=PART \
    PartCopy=PART DeleteObjects=MULTI_OBJECT_DELETE Versions=BUCKETVERSIONS Acl=ACL \
    ObjectTagging=OBJECT_TAGGING Tagging=TAGGING Attributes=OBJECT_ATTRIBUTES Policy=BUCKETPOLICY \
    PolicyStatus=POLICY_STATUS Logging=LOGGING_STATUS Versioning=VERSIONING Location=LOCATION Cors=CORS \
    Lifecycle=LIFECYCLE LifecycleConfiguration=LIFECYCLE NotificationConfiguration=NOTIFICATION \
    OwnershipControls=OWNERSHIP_CONTROLS PublicAccessBlock=PUBLIC_ACCESS_BLOCK Encryption=ENCRYPTION \
    LockConfiguration=OBJECT_LOCK_CONFIGURATION Retention=RETENTION LegalHold=LEGAL_HOLD \
    RestoreObject=RESTORE Website=WEBSITE";

/// The fields that differ between the records of one request. Empty fields are logged as `-`.
#[derive(Default)]
struct Record<'a> {
    principal: Option<Principal>,
    operation: String,
    key: &'a str,
    version: Option<&'a str>,
    uri: String,
    status: Option<StatusCode>,
    code: Option<&'a str>,
    bytes_sent: Option<u64>,
    object_size: Option<u64>,
    elapsed: Option<Duration>,
    referer: &'a [u8],
    is_acl_required: bool,
}

/// A bucket that has logging enabled.
struct LoggedBucket<'a> {
    api: &'a S3Api,
    name: Namespace,
    settings: Arc<Bucket>,
    logging: AccessLogConfig,
}

impl<'a> LoggedBucket<'a> {
    fn find(api: &'a S3Api, name: &Namespace) -> Option<Self> {
        let settings = api.namespaces.read(name, |config| config.bucket.clone())?;
        Some(Self {
            api,
            logging: AccessLogConfig::of(&settings)?,
            name: name.clone(),
            settings,
        })
    }

    fn log(self, call: &Call, record: &Record<'_>) {
        let time = format_wall_time(call.now().minus(record.elapsed.unwrap_or_default()));
        let owner = &self.settings.owner;
        let name = self.name.unqualified_name();
        let line = format!("{owner} {name} [{}] {}\n", log_time(&time), record.fields(call));
        let format = self.logging.format.unwrap_or(KeyFormat::Simple);
        let region = self
            .settings
            .documents
            .get(LOCATION)
            .map_or(LOCATION_DEFAULT, String::as_str);
        let stream = AccessLogStream {
            target: self.logging.target,
            partition: (format != KeyFormat::Simple).then(|| format!("{owner}/{region}/{name}/")),
            date: (format == KeyFormat::EventTime).then(|| time[..10].to_owned()),
        };
        let source = AccessLogSource {
            bucket: self.name,
            owner: owner.clone(),
        };
        let api = self.api;
        let new_id = || (api.peers.levels.active() >= FeatureLevel::V3).then(|| api.entropy.next_u64());
        api.access_logs.push(&stream, source, &line, new_id);
    }
}

impl Record<'_> {
    fn set_response(&mut self, call: &Call, operation: &str, response: &Response<Body>) {
        let status = response.status();
        let headers = response.headers();
        let request = &call.head.headers;
        let length = number(headers, "content-length").or_else(|| response.body().size_hint().exact());
        let is_partial = status == StatusCode::OK && headers.contains_key(header::CONTENT_RANGE);
        let has_body = call.head.method != Method::HEAD && status != StatusCode::NOT_MODIFIED;
        self.status = Some(if is_partial {
            StatusCode::PARTIAL_CONTENT
        } else {
            status
        });
        self.bytes_sent = length.filter(|_| has_body);
        self.object_size = match operation {
            _ if !status.is_success() => None,
            "GetObject" | "HeadObject" => number(headers, "content-range").or(length),
            "PutObject" | "UploadPart" => {
                number(request, "x-amz-decoded-content-length").or_else(|| number(request, "content-length"))
            }
            _ => None,
        };
    }

    /// Formats the fields that follow the time.
    fn fields(&self, call: &Call) -> String {
        let head = &call.head;
        let header = |name: &str| head.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        let (signature, auth_type) = match SignatureKind::of(head) {
            Some(SignatureKind::V2Header) => ("SigV2", "AuthHeader"),
            Some(SignatureKind::V2Query) => ("SigV2", "QueryString"),
            Some(SignatureKind::V4Header) => ("SigV4", "AuthHeader"),
            Some(SignatureKind::V4Query) => ("SigV4", "QueryString"),
            None => ("-", "-"),
        };
        let requester = self
            .principal
            .filter(|principal| *principal != Principal::Anonymous);
        [
            optional(head.extensions.get::<IpAddr>()),
            optional(requester.map(owner_of)),
            call.id.clone(),
            encode(self.operation.as_bytes(), BARE),
            encode(self.key.as_bytes(), NAME_ENCODE_SET),
            quoted(self.uri.as_bytes()),
            optional(self.status.map(|status| status.as_u16())),
            optional(self.code),
            optional(self.bytes_sent.filter(|bytes| *bytes > 0)),
            optional(self.object_size),
            optional(self.elapsed.map(|elapsed| elapsed.as_millis())),
            // Turn-around time.
            "-".to_owned(),
            quoted(self.referer),
            quoted(header("user-agent")),
            encode(self.version.unwrap_or_default().as_bytes(), BARE),
            call.api.identity.node.to_string(),
            // The cipher suite is between these two fields.
            format!("{signature} - {auth_type}"),
            encode(header("host"), BARE),
            // TLS version and access point.
            "- -".to_owned(),
            optional(self.is_acl_required.then_some("Yes")),
        ]
        .join(" ")
    }
}

fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

fn encode(value: &[u8], set: &'static AsciiSet) -> String {
    match value {
        b"" => "-".to_owned(),
        b"-" => "%2D".to_owned(),
        _ => percent_encode(&value[..value.len().min(FIELD_BYTES_MAX)], set).to_string(),
    }
}

fn quoted(value: &[u8]) -> String {
    format!("\"{}\"", encode(value, QUOTED))
}

/// Converts an RFC 3339 time to the form `06/Feb/2019:00:00:38 +0000`.
fn log_time(time: &str) -> String {
    let month = time[5..7].parse::<usize>().unwrap_or(1) - 1;
    let month = &"JanFebMarAprMayJunJulAugSepOctNovDec"[month * 3..][..3];
    format!("{}/{month}/{}:{} +0000", &time[8..10], &time[..4], &time[11..19])
}

/// Replaces the values of the query parameters that can contain secrets.
fn redact(target: &str) -> String {
    let Some((path, query)) = target.split_once('?') else {
        return target.to_owned();
    };
    let pairs = query.split('&').map(|pair| {
        let name = pair.split('=').next().unwrap_or_default();
        let decoded = guard::form_decode(name).to_ascii_lowercase();
        // A URL that was copied from HTML has `amp;` before each name.
        let decoded = decoded.rsplit(';').next().unwrap_or_default();
        let is_secret = match decoded.strip_prefix("x-amz-") {
            Some(rest) => !PUBLIC_PARAMETERS.contains(&rest),
            None => matches!(decoded, "signature" | "webidentitytoken"),
        };
        if is_secret {
            format!("{name}=XXXX")
        } else {
            pair.to_owned()
        }
    });
    format!("{path}?{}", pairs.collect::<Vec<_>>().join("&"))
}

/// Returns the log name of a request, such as `REST.GET.OBJECT`. `operation` is the name in the S3
/// API, or empty if the request was rejected before its operation was determined.
fn operation_name(method: &Method, operation: &str, has_key: bool) -> String {
    let mut resources = RESOURCES.split(' ').filter_map(|entry| entry.split_once('='));
    let resource = resources
        .find(|(suffix, _)| operation.ends_with(suffix))
        .map_or(if has_key { "OBJECT" } else { "BUCKET" }, |(_, name)| name);
    match operation {
        "CopyObject" | "UploadPartCopy" => format!("REST.COPY.{resource}"),
        _ => format!("REST.{method}.{resource}"),
    }
}

fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    // The size of the whole object follows the slash in `Content-Range`.
    header_text(headers, name)?.rsplit('/').next()?.parse().ok()
}

/// Logs a request exactly once: with its response, or without a status if the client disconnects.
pub(in crate::s3) struct PendingRecord<'a> {
    call: Option<&'a Call>,
    started: Instant,
}

impl<'a> PendingRecord<'a> {
    pub(in crate::s3) fn new(call: &'a Call) -> Self {
        Self {
            call: Some(call),
            started: Instant::now(),
        }
    }

    /// Skips a request that another engine or region has executed and logged.
    pub(in crate::s3) fn discard(&mut self) {
        self.call = None;
    }

    /// Logs the request. `code` is the S3 error code. Must precede [`Call::end_audit`], which clears
    /// the caller's identity.
    pub(in crate::s3) fn finish(&mut self, response: Option<&Response<Body>>, code: Option<&str>) {
        let Some(call) = self.call.take() else { return };
        let Some(bucket) = call.logged_bucket() else {
            return;
        };
        let head = &call.head;
        let identified = call.trail.lock().identified.clone();
        let operation = identified
            .as_ref()
            .map_or("", |(requested, _)| &requested.operation);
        let (_, key) = call.bucket_and_key();
        let form_key = call.form.get().and_then(|form| form.get("key"));
        let key = form_key.filter(|_| operation == "PostObject").unwrap_or(&key);
        let target = redact(head.uri.path_and_query().map_or("/", |target| target.as_str()));
        let version = guard::parameter(head, "versionId");
        let referer = head
            .headers
            .get(header::REFERER)
            .map(|referer| referer.as_bytes());
        let mut record = Record {
            principal: identified.as_ref().map(|(_, identity)| identity.principal),
            operation: operation_name(&head.method, operation, !key.is_empty()),
            key,
            version: version.as_deref(),
            uri: format!("{} {target} {:?}", head.method, head.version),
            code,
            elapsed: Some(self.started.elapsed()),
            // The query of a referring page can be a presigned URL.
            referer: referer
                .and_then(|url| url.split(|byte| *byte == b'?').next())
                .unwrap_or_default(),
            is_acl_required: bucket.settings.acls_enabled() && call.is_acl_required(&bucket.name, key),
            ..Record::default()
        };
        if call.addressing.is_website() {
            record.operation = format!("WEBSITE.{}.OBJECT", head.method);
        }
        if let Some(response) = response {
            record.set_response(call, operation, response);
        }
        bucket.log(call, &record);
    }
}

impl Drop for PendingRecord<'_> {
    fn drop(&mut self) {
        self.finish(None, None);
    }
}

impl Call {
    /// Returns the request's bucket if it has logging enabled. A request whose tenant is unknown is
    /// not logged, because another tenant can have a bucket with the same name.
    fn logged_bucket(&self) -> Option<LoggedBucket<'_>> {
        if let Some(authorized) = self.authorized.get() {
            return LoggedBucket::find(&self.api, authorized.bucket.as_ref()?);
        }
        let verified = self
            .trail
            .lock()
            .identified
            .as_ref()
            .map(|(_, identity)| identity.principal);
        let claimed = || AccessKeyId::resolve(&self.key_in_head()?).map(Principal::Key);
        let tenant = match verified.or_else(claimed)? {
            Principal::Key(id) => self.api.access.grant_of(id)?.tenant,
            Principal::User(user) => self.api.security.providers().grant_of(user)?.tenant,
            Principal::Anonymous | Principal::Operator | Principal::Store => None,
        };
        let (name, _) = self.bucket_and_key();
        let own = Namespace::new(tenant, &name).ok()?;
        LoggedBucket::find(&self.api, &self.resolve_bucket(own, &name))
    }

    /// Returns whether the request was authorized, but would have been denied without ACLs.
    fn is_acl_required(&self, bucket: &Namespace, key: &str) -> bool {
        let Some(authorized) = self.authorized.get() else {
            return false;
        };
        let mut context = authorized.context.clone();
        context.values.retain(|(key, _)| *key != ConditionKey::ObjectAcl);
        context.permission.is_some_and(|permission| {
            let request =
                AccessRequest::for_namespace(permission, bucket, Some(key).filter(|key| !key.is_empty()));
            let caller = &authorized.caller;
            let policy = self.api.namespaces.policy(bucket);
            let budget = PolicyBudget::default();
            let identity = (caller.principal, Some(&caller.grant));
            let authorizer = &self.api.authorizer;
            let is_denied = authorizer.evaluate(&budget, identity, &context, |requester| {
                !requester.is_allowed(&request, policy.as_ref())
            });
            is_denied.unwrap_or(false)
        })
    }

    /// Logs the read of a copy source, which the engine `api` stores. The record omits the request's
    /// URI, because the destination can be in another placement.
    pub(in crate::s3) fn log_copy_source(
        &self,
        api: &S3Api,
        (bucket, key, version): (&Namespace, &str, Option<&str>),
        size: u64,
    ) {
        let Some(bucket) = LoggedBucket::find(api, bucket) else {
            return;
        };
        let resource = guard::parameter(&self.head, "uploadId").map_or("OBJECT", |_| "PART");
        let record = Record {
            principal: Some(self.authorized().caller.principal),
            operation: format!("REST.COPY.{resource}_GET"),
            key,
            version,
            status: Some(StatusCode::OK),
            object_size: Some(size),
            ..Record::default()
        };
        bucket.log(self, &record);
    }

    /// Logs one key of a `DeleteObjects` request.
    pub(in crate::s3) fn log_batch_delete(&self, key: &str, version: Option<&str>, error: Option<&S3Error>) {
        let Some(bucket) = self.logged_bucket() else {
            return;
        };
        let record = Record {
            principal: Some(self.authorized().caller.principal),
            operation: "BATCH.DELETE.OBJECT".to_owned(),
            key,
            version,
            status: error.map_or(Some(StatusCode::NO_CONTENT), |error| error.status_code()),
            code: error.map(|error| error.code().as_str()),
            ..Record::default()
        };
        bucket.log(self, &record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_text_cannot_add_fields_or_lines() {
        assert_eq!(quoted("a\" \\\né".as_bytes()), "\"a%22 %5C%0A%C3%A9\"");
        assert_eq!(quoted(b""), "\"-\"");
        assert_eq!(encode(b"a 'b\r", BARE), "a%20%27b%0D");
        assert_eq!(encode(b"-", BARE), "%2D");
        assert_eq!(encode(&[b'a'; 5000], BARE).len(), FIELD_BYTES_MAX);
    }

    #[test]
    fn secrets_are_redacted_in_any_spelling() {
        let target = "/b/k?X-Amz-Date=1&X-Amz-Signature=s&%58-amz-security-token=t&Signature=s&acl";
        let expected =
            "/b/k?X-Amz-Date=1&X-Amz-Signature=XXXX&%58-amz-security-token=XXXX&Signature=XXXX&acl";
        assert_eq!(redact(target), expected);
        assert_eq!(
            redact("/?a&amp;X-Amz-Signature=s"),
            "/?a&amp;X-Amz-Signature=XXXX"
        );
    }

    #[test]
    fn names_and_times_match_s3() {
        assert_eq!(log_time("2019-12-06T01:02:38.000Z"), "06/Dec/2019:01:02:38 +0000");
        for (method, operation, has_key, expected) in [
            (Method::GET, "ListObjectsV2", false, "REST.GET.BUCKET"),
            (Method::GET, "", true, "REST.GET.OBJECT"),
            (Method::PUT, "UploadPartCopy", true, "REST.COPY.PART"),
            (Method::POST, "CreateMultipartUpload", true, "REST.POST.UPLOADS"),
            (Method::POST, "CompleteMultipartUpload", true, "REST.POST.UPLOAD"),
            (Method::PUT, "PutObjectTagging", true, "REST.PUT.OBJECT_TAGGING"),
        ] {
            assert_eq!(operation_name(&method, operation, has_key), expected);
        }
    }
}
