//! Browser-based uploads (`PostObject`).
//!
//! s3s converts a form into a PUT whose headers are the form fields. This module preprocesses the
//! form and handles the fields that s3s ignores.
//!
//! This module and s3s both parse the fields, but only s3s checks them against the POST policy. A
//! field that the two parsers read differently could bypass the policy, so s3s receives the fields
//! in canonical form, with a random boundary that the client cannot put in a value.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::model::limits;
use atoll_core::model::security::Principal;
use atoll_runtime::admission::Admission;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use memchr::memmem;
use s3s::S3ErrorCode;
use s3s::post_policy::{PostPolicy, PostPolicyCondition};
use serde_json::Value;
use url::Url;

use crate::parsing::{self, ParsedSize};
use crate::s3::protocol::errors::{S3Error, S3Result, error, invalid_argument, invalid_request};
use crate::s3::protocol::headers::{STORED_HEADERS, add_header, header_text};
use crate::s3::protocol::xml::is_forbidden_in_xml;
use crate::s3::request::call::Call;
use crate::s3::security::guard;
use crate::s3::security::signature::SignatureKind;
use crate::server::HttpConnection;

/// Placeholder that is replaced with the file name in every field.
const FILE_NAME: &str = "${filename}";
/// Maximum length of a multipart boundary, which bounds the work for each piece of the body.
/// RFC 2046 allows 70 bytes, but some clients send more.
const BOUNDARY_BYTES_MAX: usize = 256;

/// Returns whether s3s treats the request as a form. Like s3s, matches the media type
/// case-insensitively.
pub(in crate::s3) fn is_form(head: &Parts) -> bool {
    const KIND: &[u8] = b"multipart/form-data";
    let content_type = head.headers.get(header::CONTENT_TYPE);
    let kind = content_type.and_then(|value| value.as_bytes().get(..KIND.len()));
    head.method == Method::POST && kind.is_some_and(|kind| kind.eq_ignore_ascii_case(KIND))
}

/// Rejects a form upload that uses `aws-chunked` encoding or is signed in its headers or query. A
/// form must carry its signature in its fields. Otherwise a header or query signature would gain
/// the longer lifetime that is allowed for form signatures.
fn check_head(head: &Parts) -> Result<(), S3Error> {
    let headers = [
        "authorization",
        "x-amz-content-sha256",
        "x-amz-decoded-content-length",
    ];
    let mut headers = headers.into_iter();
    let in_headers = headers.find(|name| head.headers.contains_key(*name));
    let in_query = SignatureKind::in_query(head).map(|_| "the signature in the query");
    in_headers.or(in_query).map_or(Ok(()), |name| {
        let detail = format!(
            "a form must be signed in its fields and sent without aws-chunked encoding: remove {name}"
        );
        Err(invalid_request(detail))
    })
}

fn malformed() -> S3Error {
    let detail = "the body of your POST request is not well-formed multipart/form-data with a field \"file\"";
    error(S3ErrorCode::MalformedPOSTRequest, detail)
}

/// Reads the fields of a form. The file is read later, after s3s has verified the signature.
///
/// Like request headers, the fields are charged to the connection and not to any client's admission
/// limits. Signed forms therefore still work when anonymous clients have reached their limits.
pub(in crate::s3) async fn read(call: &Call) -> S3Result<()> {
    check_head(&call.head)?;
    let length = header_text(&call.head.headers, header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.parse::<usize>().ok());
    if length.is_some_and(|length| length > limits::S3_FORM_BYTES_MAX + limits::S3_FORM_FIELDS_BYTES_MAX) {
        let detail = format!(
            "form uploads are limited to {} bytes: use PUT",
            limits::S3_FORM_BYTES_MAX
        );
        return Err(error(S3ErrorCode::EntityTooLarge, detail));
    }
    let mut connection = call.head.extensions.get::<Arc<HttpConnection>>();
    let mut start = BytesMut::new();
    let mut parsed_bytes = 0;
    loop {
        let piece = call.body.next().await?;
        start.extend_from_slice(piece.as_deref().unwrap_or_default());
        let is_last = piece.is_none() || start.len() >= limits::S3_FORM_FIELDS_BYTES_MAX;
        // Parsing only when the size has doubled keeps the work linear for tiny pieces.
        if is_last || start.len() > 2 * parsed_bytes {
            parsed_bytes = start.len();
            if let Some(fields) = Fields::parse(&start) {
                if let Some(connection) = connection.filter(|_| fields.len > limits::CONNECTION_FREE_BYTES) {
                    connection.hold_large_head();
                }
                let sizes = fields.values.iter().map(|(name, value)| field_bytes(name, value));
                call.charge_unidentified(sizes.sum())?;
                fields.prepare(call)?;
                let file = start.split_off(fields.len);
                call.body.put_back(start.freeze(), file.freeze());
                return Ok(());
            }
            if is_last {
                return Err(malformed());
            }
        }
        if parsed_bytes > limits::CONNECTION_FREE_BYTES / 2
            && let Some(connection) = connection.take()
        {
            connection.hold_large_head();
        }
    }
}

/// Acquires an admission permit for the file in a form upload. s3s buffers the file before it
/// checks access.
///
/// s3s verifies the signature before it reads the file, so any access key in `call.signer` has been
/// authenticated by this point.
pub(in crate::s3) fn admit_file(call: &Call) -> S3Result<Admission> {
    let signer = call.signer.lock();
    let (principal, usage) = match &signer.holder {
        Some(verified) => (verified.caller.principal, verified.caller.usage.as_ref()),
        None => (Principal::Anonymous, Some(&call.api.access.anonymous_usage)),
    };
    call.claim_connection(principal, usage)?;
    call.admit(usage)
}

/// The fields of a form upload, normalized to match what s3s checks against the POST policy. Names
/// are in lowercase and `${filename}` is expanded. If a field is repeated, the last value wins.
pub(in crate::s3) struct FormFields {
    values: BTreeMap<String, String>,
    /// The client's boundary line, which is `--` followed by its boundary.
    boundary_line: String,
    /// The random boundary of the form that s3s receives.
    canonical_boundary: String,
}

impl FormFields {
    /// Estimates the memory that this module and s3s need to parse the fields.
    pub(in crate::s3) fn parsed_bytes(&self) -> usize {
        self.values
            .iter()
            .map(|(name, value)| field_bytes(name, value))
            .sum()
    }

    /// Returns the value of a field, or `None` if it is missing or empty.
    pub(in crate::s3) fn get(&self, name: &str) -> Option<&str> {
        self.values
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Encodes the form for s3s, up to the start of the file content.
    pub(in crate::s3) fn encode(&self) -> Bytes {
        let start = format!("--{}\r\nContent-Disposition: form-data", self.canonical_boundary);
        let mut form = String::new();
        for (name, value) in &self.values {
            form += &format!("{start}; name=\"{name}\"\r\n\r\n{value}\r\n");
        }
        // s3s expands the placeholder in the key again. With this file name, that has no effect.
        form += &format!("{start}; name=\"file\"; filename=\"{FILE_NAME}\"\r\n\r\n");
        form.into()
    }

    /// Makes the request headers describe the form that s3s receives.
    pub(in crate::s3) fn describe(&self, headers: &mut HeaderMap) {
        let content_type = format!("multipart/form-data; boundary={}", self.canonical_boundary);
        add_header(headers, header::CONTENT_TYPE, &content_type);
        headers.remove(header::CONTENT_LENGTH);
    }

    /// Performs the POST policy checks that s3s omits.
    fn check_policy(&self) -> Result<(), S3Error> {
        // s3s has already rejected a policy that cannot be parsed.
        let Some(Ok(policy)) = self.get("policy").map(PostPolicy::from_base64) else {
            return Ok(());
        };
        let denied = |detail: String| Err(error(S3ErrorCode::AccessDenied, detail));
        let mut has_bucket_condition = false;
        for condition in &policy.conditions {
            match condition {
                // A browser uses the last type in a list.
                PostPolicyCondition::StartsWith { field, prefix } if field == "content-type" => {
                    let mut types = self.get(field).unwrap_or_default().split(',');
                    if !types.all(|listed| listed.trim_start().starts_with(prefix.as_str())) {
                        return denied(format!("every type in Content-Type must start with {prefix:?}"));
                    }
                }
                PostPolicyCondition::Eq { field, .. } | PostPolicyCondition::StartsWith { field, .. } => {
                    has_bucket_condition |= field == "bucket";
                }
                PostPolicyCondition::ContentLengthRange { .. } => {}
            }
        }
        if has_bucket_condition {
            Ok(())
        } else {
            denied("the POST policy must have a condition on the bucket".to_owned())
        }
    }

    /// Checks that s3s can build the requested response. Otherwise the request would fail after the
    /// object is stored.
    fn check_success_action(&self) -> Result<(), S3Error> {
        // Unlike `Self::get`, s3s does not ignore an empty field.
        let redirect = ["success_action_redirect", "redirect"]
            .into_iter()
            .find_map(|name| self.values.get_key_value(name));
        if let Some((name, url)) = redirect {
            if url.contains(char::is_control) || Url::parse(url).is_err() {
                let detail = format!("the field {name} is not an absolute URL: correct or remove the field");
                return Err(invalid_argument(detail));
            }
            return Ok(());
        }
        let status = self.get("success_action_status").unwrap_or_default();
        let has_xml_response = status.parse() == Ok(StatusCode::CREATED.as_u16());
        let key = self.get("key").unwrap_or_default();
        if has_xml_response && key.contains(is_forbidden_in_xml) {
            let detail = "the key has a control character, which an XML response cannot contain: set \
                 success_action_status to 200 or 204";
            return Err(invalid_argument(detail));
        }
        Ok(())
    }

    /// Checks the fields and returns the headers of the equivalent PUT request.
    ///
    /// # Errors
    /// 403 if the policy is not met, 400 for an invalid field, and 501 for an unsupported feature.
    pub(in crate::s3) fn headers(&self) -> Result<HeaderMap, S3Error> {
        self.check_policy()?;
        self.check_success_action()?;
        for (name, alias) in [("acl", "x-amz-acl"), ("tagging", "x-amz-tagging")] {
            if self.get(name).is_some() && self.get(alias).is_some() {
                return Err(invalid_argument(format!(
                    "the form has both {name} and {alias}: send only one"
                )));
            }
        }
        let is_header = |name: &HeaderName| match name.as_str() {
            "content-md5" | "if-match" | "if-none-match" => true,
            // s3s forwards these fields itself, and they may contain any text.
            other if other == "x-amz-tagging" || other.starts_with("x-amz-meta-") => false,
            other => other.starts_with("x-amz-") || STORED_HEADERS.contains(name),
        };
        let mut headers = HeaderMap::new();
        for (field, value) in self.values.iter().filter(|(_, value)| !value.is_empty()) {
            let name = if field == "acl" { "x-amz-acl" } else { field };
            let Some(name) = name.parse::<HeaderName>().ok().filter(is_header) else {
                continue;
            };
            let is_valid = value.is_ascii() || name == header::CONTENT_DISPOSITION;
            let value = HeaderValue::from_bytes(value.as_bytes())
                .ok()
                .filter(|_| is_valid)
                .ok_or_else(|| {
                    invalid_argument(format!(
                        "the field {field} contains characters that are not allowed in a header"
                    ))
                })?;
            headers.insert(name, value);
        }
        guard::check_features(&headers)?;
        Ok(headers)
    }
}

/// The parsed fields that precede a form's file.
struct Fields<'a> {
    /// The multipart boundary line.
    boundary: &'a str,
    /// Field names, in lowercase, and their values.
    values: Vec<(String, &'a str)>,
    file_name: &'a str,
    /// Offset at which the file content starts.
    len: usize,
}

impl<'a> Fields<'a> {
    /// Parses the start of a form. Returns `None` if the fields are incomplete or s3s would reject
    /// them.
    fn parse(form: &'a [u8]) -> Option<Self> {
        let text = &form[..form.len().min(limits::S3_FORM_FIELDS_BYTES_MAX)];
        // The buffer may extend into the file, which can be binary.
        let text = text.utf8_chunks().next()?.valid();
        let first = text.strip_prefix("\r\n").unwrap_or(text).split("\r\n").next()?;
        let delimiter = format!("\r\n{first}\r\n");
        let mut offset = text.find(first)? + first.len() + "\r\n".len();
        let mut values = Vec::new();
        for part in text.get(offset..)?.split(&delimiter) {
            let (head, value) = part.split_once("\r\n\r\n")?;
            let (name, file_name) = parse_disposition(head)?;
            if name.eq_ignore_ascii_case("file") {
                return Some(Self {
                    boundary: first,
                    values,
                    file_name,
                    len: offset + head.len() + "\r\n\r\n".len(),
                });
            }
            values.push((name.to_ascii_lowercase(), value));
            offset += part.len() + delimiter.len();
        }
        None
    }

    /// Returns the last value of a field.
    fn value(&self, name: &str) -> Option<&'a str> {
        let mut values = self.values.iter().rev();
        values.find(|(field, _)| field == name).map(|(_, value)| *value)
    }

    /// Applies the checks that s3s omits, and stores the fields in [`Call::form`].
    fn prepare(&self, call: &Call) -> Result<(), S3Error> {
        let content_type = header_text(&call.head.headers, header::CONTENT_TYPE).unwrap_or_default();
        let boundary = self.boundary.strip_prefix("--").unwrap_or_default();
        if boundary.is_empty() || !content_type.contains(boundary) {
            return Err(malformed());
        }
        if boundary.len() > BOUNDARY_BYTES_MAX {
            let detail =
                format!("the multipart boundary is too long: use at most {BOUNDARY_BYTES_MAX} bytes");
            return Err(error(S3ErrorCode::MalformedPOSTRequest, detail));
        }
        let is_signed = ["signature", "x-amz-signature"]
            .iter()
            .any(|name| self.value(name).is_some());
        if self.value("policy").is_some() && !is_signed {
            let detail = "a form with a policy must also have a signature before the file";
            return Err(invalid_argument(detail));
        }
        if self.value("policy").is_some_and(has_invalid_expiration) {
            // Use the same prefix as s3s. `corrections` treats any other message as a policy
            // violation.
            let detail = "failed to parse the policy: expiration must be a time such as 2030-12-31T12:00:00Z";
            return Err(error(S3ErrorCode::InvalidPolicyDocument, detail));
        }
        let values = self.values.iter();
        let uses: usize = values.map(|(_, value)| value.matches(FILE_NAME).count()).sum();
        // The limit is inclusive.
        if self.len + uses * self.file_name.len() > limits::S3_FORM_FIELDS_BYTES_MAX {
            let detail = "the fields before the file are too large after substituting the file name";
            return Err(error(S3ErrorCode::MaxPostPreDataLengthExceededError, detail));
        }
        let values = self
            .values
            .iter()
            .map(|(name, value)| (name.clone(), value.replace(FILE_NAME, self.file_name)));
        let entropy = &call.api.entropy;
        // A form is parsed only once, so the cell is empty.
        let _ = call.form.set(FormFields {
            values: values.collect(),
            boundary_line: self.boundary.to_owned(),
            canonical_boundary: format!("{:016x}{:016x}", entropy.next_u64(), entropy.next_u64()),
        });
        Ok(())
    }
}

/// Passes the file of a form to s3s, followed by the canonical boundary. Drops the fields after the
/// file, such as a submit button, which S3 ignores and s3s rejects.
pub(in crate::s3) struct FileReader {
    /// A line break followed by the client's boundary line.
    delimiter: Vec<u8>,
    /// The end of the form that s3s receives.
    closing: String,
    /// The most recent input, which is withheld because a delimiter can start in it.
    pending: Vec<u8>,
    is_complete: bool,
}

impl FileReader {
    pub(in crate::s3) fn new(form: &FormFields) -> Self {
        Self {
            delimiter: format!("\r\n{}", form.boundary_line).into_bytes(),
            closing: format!("\r\n--{}--\r\n", form.canonical_boundary),
            pending: Vec::new(),
            is_complete: false,
        }
    }

    /// Consumes the next piece of the body after the fields, and returns the bytes for s3s.
    pub(in crate::s3) fn feed(&mut self, piece: &[u8]) -> Bytes {
        if self.is_complete {
            return Bytes::new();
        }
        let mut bytes = [&self.pending, piece].concat();
        let is_complete_line = |start: &usize| {
            let rest = &bytes[start + self.delimiter.len()..];
            rest.starts_with(b"--") || rest.starts_with(b"\r\n")
        };
        let file_end = memmem::find_iter(&bytes, &self.delimiter).find(is_complete_line);
        if let Some(file_end) = file_end {
            self.is_complete = true;
            bytes.truncate(file_end);
            bytes.extend_from_slice(self.closing.as_bytes());
        } else {
            let withheld = bytes.len().min(self.delimiter.len() + 1);
            self.pending = bytes.split_off(bytes.len() - withheld);
        }
        // Admission control counts only the length of the pieces that s3s buffers.
        bytes.into_boxed_slice().into()
    }
}

/// Estimates the parsed size of one form field.
fn field_bytes(name: &str, value: &str) -> usize {
    let document = match name {
        "policy" => ParsedSize::of_json(&STANDARD.decode(value).unwrap_or_default()),
        "tagging" => ParsedSize::of_s3_document(value.as_bytes(), value.matches('<').count()),
        _ => ParsedSize::default(),
    };
    parsing::text_bytes(name.as_bytes()) + parsing::text_bytes(value.as_bytes()) + document.total()
}

/// Returns whether a POST policy's expiration has no `T` between the date and the time. s3s accepts
/// a space there, but S3 does not. All other policy validation is left to s3s.
fn has_invalid_expiration(policy: &str) -> bool {
    let policy = STANDARD.decode(policy).unwrap_or_default();
    let policy: Value = serde_json::from_slice(&policy).unwrap_or_default();
    let expiration = policy.get("expiration").and_then(Value::as_str);
    expiration.is_some_and(|expiration| !expiration.contains('T'))
}

/// Returns the field name and the file's base name from a part's headers.
fn parse_disposition(head: &str) -> Option<(&str, &str)> {
    // If the header is repeated, the last one wins.
    let disposition = head.rsplit("\r\n").find_map(|line| {
        let (name, value) = line.split_once(':')?;
        let is_disposition = name.eq_ignore_ascii_case("content-disposition");
        is_disposition.then(|| value.trim())
    })?;
    let mut rest = disposition.strip_prefix("form-data")?;
    let mut name = None;
    let mut file = "";
    while let Some((parameter, value, after)) = next_parameter(rest) {
        if parameter.eq_ignore_ascii_case("name") {
            name = Some(value);
        } else if parameter.eq_ignore_ascii_case("filename") {
            file = value;
        }
        rest = after;
    }
    // In a name from `FormFields::encode`, s3s would read these characters as the end of the quoted
    // name, as an escape or as the start of another header.
    let is_special = |character: char| matches!(character, '"' | '\\') || character.is_control();
    let name = name.filter(|name| !name.contains(is_special))?;
    Some((name, file.rsplit(['/', '\\']).next().unwrap_or_default()))
}

/// Parses a leading `; name=value` or `; name="value"`. Returns the name, the value and the rest.
fn next_parameter(text: &str) -> Option<(&str, &str, &str)> {
    let (name, rest) = text.trim_start().strip_prefix(';')?.split_once('=')?;
    let (value, rest) = match rest.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"')?,
        None => rest.split_at(rest.find(';').unwrap_or(rest.len())),
    };
    Some((name.trim(), value, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a `multipart/form-data` body with the boundary `x`.
    fn form(fields: &[(&str, &str)], file: &str) -> String {
        let part_header = |name: &str| format!("--x\r\nContent-Disposition: form-data; name=\"{name}\"");
        let fields = fields
            .iter()
            .map(|(name, value)| format!("{}\r\n\r\n{value}\r\n", part_header(name)));
        let file = format!(
            "{}; filename=\"a\"\r\n\r\n{file}\r\n--x--\r\n",
            part_header("file")
        );
        fields.chain([file]).collect()
    }

    #[test]
    fn fields_before_the_file_are_parsed() {
        let hidden = "a\r\nx--x\r\nContent-Disposition: form-data; name=\"tagging\"\r\n\r\nb";
        let text = form(
            &[("Key", "a"), ("empty", ""), ("x-ignore-a", hidden), ("kEy", "b")],
            "file",
        );
        let fields = Fields::parse(text.as_bytes()).unwrap();
        let values = ["key", "empty", "tagging", "file"].map(|name| fields.value(name));
        assert_eq!(values, [Some("b"), Some(""), None, None]);
        assert_eq!(fields.file_name, "a");
        assert!(text[fields.len..].starts_with("file\r\n--x--"));
        assert!(Fields::parse(b"").is_none() && Fields::parse(b"--x\r\n\xff").is_none());
    }

    #[test]
    fn form_ends_after_the_file() {
        let fields = FormFields {
            values: BTreeMap::new(),
            boundary_line: "--x".to_owned(),
            canonical_boundary: "c".to_owned(),
        };
        let file = "a\r\n--xy\r\n-";
        for rest in ["--", "--\r\n", "--\r\nepilogue", "\r\nsubmit\r\n--x--\r\n"] {
            let body = format!("{file}\r\n--x{rest}");
            for piece_bytes in 1..=body.len() {
                let mut reader = FileReader::new(&fields);
                let pieces = body.as_bytes().chunks(piece_bytes);
                let output: Vec<u8> = pieces.flat_map(|piece| reader.feed(piece)).collect();
                assert_eq!(output, format!("{file}\r\n--c--\r\n").as_bytes(), "{rest:?}");
            }
        }
    }

    #[test]
    fn policy_expiration_must_use_s3_format() {
        for (policy, expected) in [
            (r#"{"expiration": "2030-12-31T12:00:00.000Z"}"#, false),
            (r#"{"expiration": "2030-12-31 12:00:00+00:00"}"#, true),
            ("no policy", false),
        ] {
            assert_eq!(
                has_invalid_expiration(&STANDARD.encode(policy)),
                expected,
                "{policy}"
            );
        }
    }

    #[test]
    fn parameters_may_be_unquoted_and_in_any_order() {
        for (parameters, expected) in [
            ("; name=key", Some(("key", ""))),
            ("; name=file; filename=a; filename*=utf-8''a", Some(("file", "a"))),
            (r#";filename="a;name=b";name="file""#, Some(("file", "a;name=b"))),
            (r#"; name=key"x"#, None),
            ("; name=\"a\nb\"", None),
            (r#"; name="a\b""#, None),
            ("; filename=a", None),
        ] {
            let head = format!("Content-Disposition: form-data{parameters}");
            assert_eq!(parse_disposition(&head), expected, "{head}");
        }
    }

    #[test]
    fn file_name_excludes_directories() {
        for (named, expected) in [
            ("; filename=\"C:\\photos\\a b.jpg\"", "a b.jpg"),
            ("; filename=\"photos/a.jpg\"", "a.jpg"),
            ("", ""),
        ] {
            let head = format!("Content-Type: a/b\r\ncontent-disposition: form-data; name=\"file\"{named}");
            assert_eq!(parse_disposition(&head), Some(("file", expected)));
        }
        assert_eq!(parse_disposition("Content-Type: a/b"), None);
    }
}
