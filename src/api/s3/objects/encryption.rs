//! Server-side encryption: request headers, bucket defaults and data keys (decision 0088).

use std::net::IpAddr;
use std::sync::Arc;

use atoll_auth::{Secret, random};
use atoll_core::format::codec;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{KmsKeyName, Namespace};
use atoll_core::model::objects::bucket::{self, Bucket};
use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::objects::sse::{DEFAULT_KEY, Encryption, Envelope, HEADER, Segment, key_name};
use atoll_core::model::results::UploadPartView;
use atoll_core::model::security::Principal;
use atoll_core::model::security::policy::ConditionKey;
use atoll_objects::{Sealer, Stored};
use atoll_runtime::admission::Admission;
use atoll_services::access::KmsError;
use axum::http::{HeaderMap, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::HEXLOWER;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{
    EncryptionType, GetBucketEncryptionOutput, ServerSideEncryptionByDefault,
    ServerSideEncryptionConfiguration,
};
use s3s::{S3ErrorCode, S3Response};

use crate::s3::buckets::documents::Document;
use crate::s3::protocol::errors::{
    S3Error, S3Result, custom_error, error, invalid_argument, invalid_request, malformed_xml, not_implemented,
};
use crate::s3::protocol::headers::add_header;
use crate::s3::protocol::xml::{from_xml, to_xml, with_client_text};
use crate::s3::request::call::{Call, OpenBucket};
use crate::s3::state::S3Api;
use crate::server::Encrypted;

const CUSTOMER_KEY_BYTES: usize = 32;
/// Length of a random entity tag, which equals the length of an MD5.
const ETAG_BYTES: usize = 16;

const KMS_KEY_HEADER: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CUSTOMER_ALGORITHM_HEADER: &str = "x-amz-server-side-encryption-customer-algorithm";
const CUSTOMER_MD5_HEADER: &str = "x-amz-server-side-encryption-customer-key-md5";
/// Prefix of the headers with the customer's key for the source of a copy.
const COPY_SOURCE_HEADER: &str = "x-amz-copy-source-server-side-encryption";

const AES256: &str = "AES256";
const KMS: &str = "aws:kms";
/// Key derivation label for an object's checksums.
const CHECKSUMS: &str = "checksums";

/// The headers that policies can test.
const CONDITIONS: [(&str, ConditionKey); 3] = [
    (HEADER, ConditionKey::ServerSideEncryption),
    (KMS_KEY_HEADER, ConditionKey::KmsKeyId),
    (CUSTOMER_ALGORITHM_HEADER, ConditionKey::CustomerAlgorithm),
];

/// Returns a header that is not empty. A value that is not ASCII is returned too, because ignoring
/// it would store an object without encryption.
fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let value = std::str::from_utf8(headers.get(name)?.as_bytes()).unwrap_or("\u{fffd}");
    Some(value).filter(|value| !value.is_empty())
}

/// Returns the encryption headers that policies can test. They contain no secrets. A multipart
/// upload stores them, so that its parts are authorized with the same values.
pub(in crate::s3) fn policy_headers(headers: &HeaderMap) -> Vec<(String, String)> {
    let pair = |(name, _): (&str, _)| Some((name.to_owned(), header(headers, name)?.to_owned()));
    CONDITIONS.into_iter().filter_map(pair).collect()
}

/// Converts the result of [`policy_headers`] to condition values. Ignores all other headers.
pub(in crate::s3) fn condition_values(
    headers: &[(String, String)],
) -> impl Iterator<Item = (ConditionKey, String)> {
    CONDITIONS.into_iter().filter_map(move |(wanted, key)| {
        let (_, value) = headers.iter().find(|(name, _)| name == wanted)?;
        let value = if wanted == KMS_KEY_HEADER {
            key_name(value)
        } else {
            value.as_str()
        };
        Some((key, value.to_owned()))
    })
}

/// A key that the client sent with an SSE-C request.
struct CustomerKey {
    secret: Secret,
    /// The key's MD5 in base64, which is returned to the client but never stored.
    md5: String,
}

impl CustomerKey {
    /// Parses the SSE-C headers that start with `prefix`. Returns `None` if there are none.
    fn parse(call: &Call, headers: &HeaderMap, prefix: &str) -> Result<Option<Self>, S3Error> {
        let values =
            ["algorithm", "key", "key-md5"].map(|name| header(headers, &format!("{prefix}-customer-{name}")));
        let (algorithm, key, md5) = match values {
            [None, None, None] => return Ok(None),
            [Some(algorithm), Some(key), Some(md5)] => (algorithm, key, md5),
            _ => {
                return Err(invalid_argument(format!(
                    "SSE-C requires all of {prefix}-customer-algorithm, -key and -key-MD5"
                )));
            }
        };
        let extensions = &call.head.extensions;
        let is_loopback = extensions.get::<IpAddr>().is_some_and(IpAddr::is_loopback);
        if extensions.get::<Encrypted>().is_none() && !is_loopback {
            let detail = "requests with a customer-provided key must use HTTPS: enable HTTPS on the node or \
                          on a trusted proxy, and replace the key that was just sent unencrypted";
            return Err(invalid_argument(detail));
        }
        if algorithm != AES256 {
            let detail = "the encryption algorithm for a customer-provided key must be AES256";
            return Err(custom_error(
                "InvalidEncryptionAlgorithmError",
                StatusCode::BAD_REQUEST,
                detail,
            ));
        }
        let key = STANDARD
            .decode(key)
            .ok()
            .filter(|key| key.len() == CUSTOMER_KEY_BYTES);
        let key =
            key.ok_or_else(|| invalid_argument("the customer-provided key must be 32 bytes in base64"))?;
        if STANDARD.encode(Md5::checksum(&key)) != md5 {
            return Err(invalid_argument(
                "the MD5 of the customer-provided key does not match the key",
            ));
        }
        let secret = Secret::new(key);
        let md5 = md5.to_owned();
        Ok(Some(Self { secret, md5 }))
    }
}

/// Validates an algorithm and a key ID. Returns the name of the KMS key, or `None` for SSE-S3.
fn managed_mode(api: &S3Api, algorithm: &str, key_id: Option<&str>) -> Result<Option<KmsKeyName>, S3Error> {
    let name = match (algorithm, key_id.filter(|id| !id.is_empty())) {
        (AES256, None) => None,
        (KMS, id) => Some(id.map_or(DEFAULT_KEY, key_name).parse().map_err(|error| {
            let detail = format!("the KMS key ID is not a key name, alias or ARN: {error}");
            custom_error("KMS.NotFoundException", StatusCode::BAD_REQUEST, detail)
        })?),
        ("aws:kms:dsse", _) => {
            return Err(not_implemented(
                "dual-layer encryption is not supported: use aws:kms",
            ));
        }
        (_, Some(_)) => {
            return Err(invalid_argument(
                "a KMS key ID requires the encryption algorithm aws:kms",
            ));
        }
        (_, None) => {
            return Err(invalid_argument(
                "unknown encryption algorithm: use AES256 or aws:kms",
            ));
        }
    };
    if api.security.encrypts_at_rest {
        Ok(name)
    } else {
        Err(not_implemented(
            "SSE-S3 and SSE-KMS require encryption at rest: add an [encryption] table to regions.toml \
             (see docs/operations/encryption.md), or use SSE-C",
        ))
    }
}

/// Denies the use of KMS keys to clients that have only public access, as S3 does.
fn check_kms_access(call: &Call) -> Result<(), S3Error> {
    let caller = &call.authorized().caller;
    let has_no_role = caller
        .grant
        .namespaces
        .as_ref()
        .is_some_and(|names| names.is_empty());
    if caller.principal == Principal::Anonymous && has_no_role {
        Err(error(
            S3ErrorCode::AccessDenied,
            "SSE-KMS requires a signed request",
        ))
    } else {
        Ok(())
    }
}

/// Converts the reason that a KMS key is unusable to an S3 error, and counts the rejection.
fn kms_error(call: &Call, cause: KmsError) -> S3Error {
    let code = match cause {
        KmsError::Region(cause) => return cause.into(),
        KmsError::NotFound(_) => "KMS.NotFoundException",
        KmsError::Disabled(_) => "KMS.DisabledException",
        KmsError::Destroyed(_) => "KMS.KMSInvalidStateException",
    };
    call.api.kms_keys.count_rejection();
    custom_error(code, StatusCode::BAD_REQUEST, cause.to_string())
}

fn corrupt(subject: &str) -> S3Error {
    RequestError::Unreadable(format!(
        "the {subject} of an encrypted object failed authentication"
    ))
    .into()
}

/// Returns the error for a request that cannot proceed without the customer's key.
pub(in crate::s3) fn customer_key_required() -> S3Error {
    invalid_request(
        "the object is encrypted with a customer-provided key: send that key in the SSE-C headers",
    )
}

/// The reason that a request accesses an existing object or upload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::s3) enum Purpose {
    /// Reads or writes data or checksums.
    Data,
    /// Reads the source of a copy, for which the customer's key is in separate headers.
    CopySource,
    /// Reads other metadata, which requires the customer's key but no KMS key.
    Metadata,
    /// Lists or combines parts, which requires the customer's key only for checksums.
    Parts,
}

/// The encryption of one object or multipart upload, with its data key if the request has unlocked
/// that key.
#[derive(Default)]
pub(in crate::s3) struct Protection {
    /// Has no segments and no checksums.
    pub(in crate::s3) encryption: Encryption,
    pub(in crate::s3) data_key: Option<Arc<Secret>>,
    customer_md5: Option<String>,
}

impl Protection {
    /// Selects the encryption of a new object from `headers` or the bucket's default, and generates
    /// its data key.
    pub(in crate::s3) async fn create(
        call: &Call,
        bucket: &OpenBucket,
        headers: &HeaderMap,
    ) -> Result<Self, S3Error> {
        let requested = (header(headers, HEADER), header(headers, KMS_KEY_HEADER));
        let name = match (CustomerKey::parse(call, headers, HEADER)?, requested) {
            (Some(key), (None, None)) => {
                inject_bug!(IgnoreCustomerKey, return Ok(Self::default()));
                return Ok(Self::generate(&key.secret, Envelope::default(), Some(key.md5)));
            }
            (Some(_), _) => {
                return Err(invalid_argument(
                    "SSE-C cannot be combined with SSE-S3 or SSE-KMS",
                ));
            }
            (None, (None, None)) => {
                inject_bug!(IgnoreBucketEncryption, return Ok(Self::default()));
                let Some(document) = bucket.settings.documents.get(bucket::ENCRYPTION) else {
                    return Ok(Self::default());
                };
                default_mode(&call.api, &from_xml(document)?)?
            }
            (None, (algorithm, key_id)) => managed_mode(&call.api, algorithm.unwrap_or_default(), key_id)?,
        };
        if name.is_some() {
            check_kms_access(call)?;
        }
        let creating = Self::managed(&call.api, &bucket.name, name, &call.authorized().admission);
        creating.await.map_err(|cause| kms_error(call, cause))
    }

    /// Like [`Self::create`] for an object that the server writes, such as an access log.
    pub(in crate::s3) async fn from_bucket_default(
        api: &S3Api,
        (bucket, settings): (&Namespace, &Bucket),
        admission: &Admission,
    ) -> Result<Self, RequestError> {
        let Some(document) = settings.documents.get(bucket::ENCRYPTION) else {
            return Ok(Self::default());
        };
        let unusable = |reason: &str| {
            RequestError::unavailable(format!(
                "cannot apply the default encryption of {bucket}: {reason}"
            ))
        };
        let name = from_xml(document)
            .and_then(|configuration| default_mode(api, &configuration))
            .map_err(|error| unusable(error.message().unwrap_or_default()))?;
        let created = Self::managed(api, bucket, name, admission).await;
        created.map_err(|cause| unusable(&cause.to_string()))
    }

    /// Selects SSE-KMS with the key `name`, or SSE-S3 if there is no name.
    async fn managed(
        api: &S3Api,
        bucket: &Namespace,
        name: Option<KmsKeyName>,
        admission: &Admission,
    ) -> Result<Self, KmsError> {
        let Some(name) = name else {
            return Ok(Self {
                encryption: Encryption::AtRest,
                ..Self::default()
            });
        };
        let (id, secret) = Box::pin(api.kms_keys.for_writing(bucket.tenant(), name, admission)).await?;
        let envelope = Envelope {
            kms_key: Some((name, id)),
            ..Envelope::default()
        };
        Ok(Self::generate(&secret, envelope, None))
    }

    fn generate(wrapping_key: &Secret, mut envelope: Envelope, customer_md5: Option<String>) -> Self {
        let data_key = Secret::generate();
        envelope.wrapped_key = wrapping_key.wrap(&data_key);
        Self {
            encryption: Encryption::Sealed(Box::new(envelope)),
            data_key: Some(Arc::new(data_key)),
            customer_md5,
        }
    }

    /// Decrypts the data key of an existing object or upload, if it has one and `purpose` needs it.
    ///
    /// # Errors
    /// 400 if the customer's key is missing, wrong or not applicable, or the KMS key is unusable.
    pub(in crate::s3) async fn unlock(
        call: &Call,
        bucket: &OpenBucket,
        version: &ObjectVersion,
        purpose: Purpose,
    ) -> Result<Self, S3Error> {
        let prefix = if purpose == Purpose::CopySource {
            COPY_SOURCE_HEADER
        } else {
            HEADER
        };
        let supplied = CustomerKey::parse(call, &call.head.headers, prefix)?;
        let envelope = version.encryption.envelope();
        if supplied.is_some() && envelope.is_none_or(|envelope| envelope.kms_key.is_some()) {
            inject_bug!(IgnoreCustomerKey, return Ok(Self::default()));
            let detail = "the object is not encrypted with a customer-provided key: remove the SSE-C headers";
            return Err(invalid_request(detail));
        }
        let Some(envelope) = envelope else {
            return Ok(Self {
                encryption: version.encryption.clone(),
                ..Self::default()
            });
        };
        let data_key = match (envelope.kms_key, &supplied) {
            (Some(kms_key), _) => {
                check_kms_access(call)?;
                if purpose == Purpose::Metadata {
                    None
                } else {
                    // A node that was unreachable may have missed the destruction of the key.
                    if call.may_need_other_nodes(&bucket.name) {
                        Box::pin(call.api.kms_keys.settings_store.catch_up()).await?;
                    }
                    let found = Box::pin(call.api.kms_keys.for_reading(bucket.name.tenant(), kms_key)).await;
                    let secret = found.map_err(|cause| kms_error(call, cause))?;
                    Some(
                        secret
                            .unwrap_key(&envelope.wrapped_key)
                            .ok_or_else(|| corrupt("data key"))?,
                    )
                }
            }
            (None, Some(key)) => Some(key.secret.unwrap_key(&envelope.wrapped_key).ok_or_else(|| {
                call.api.kms_keys.count_rejection();
                invalid_argument(
                    "the customer-provided key is not the key that the object was encrypted with",
                )
            })?),
            (None, None) if purpose == Purpose::Parts => None,
            (None, None) => return Err(customer_key_required()),
        };
        let envelope = Envelope {
            kms_key: envelope.kms_key,
            wrapped_key: envelope.wrapped_key.clone(),
            ..Envelope::default()
        };
        Ok(Self {
            encryption: Encryption::Sealed(Box::new(envelope)),
            data_key: data_key.map(Arc::new),
            customer_md5: supplied.map(|key| key.md5),
        })
    }

    /// Returns whether the mode is SSE-C or SSE-KMS.
    pub(in crate::s3) fn is_sealed(&self) -> bool {
        self.encryption.envelope().is_some()
    }

    /// Returns the sealer for an object without parts.
    pub(in crate::s3) fn object_sealer(&self) -> Option<Sealer> {
        self.sealer(0)
    }

    /// Returns the sealer for part `number`.
    pub(in crate::s3) fn sealer(&self, number: u16) -> Option<Sealer> {
        self.data_key.as_ref().map(|key| Sealer::new(key, number))
    }

    /// Records the encryption and the segments in a new version, and encrypts its checksums.
    pub(in crate::s3) fn seal(&self, version: &mut ObjectVersion, segments: Vec<Segment>) {
        version.encryption = self.encryption.clone();
        if let Encryption::Sealed(envelope) = &mut version.encryption {
            let checksums = codec::encode(&std::mem::take(&mut version.checksums));
            envelope.checksums = self
                .data_key
                .as_ref()
                .map(|key| key.seal(CHECKSUMS, checksums))
                .unwrap_or_default();
            envelope.segments = segments;
        }
    }

    /// Like [`Self::seal`] for an object without parts. Also replaces the MD5 in the entity tag of a
    /// sealed object. The suffix stops clients from comparing the entity tag with their own MD5.
    pub(in crate::s3) fn seal_object(&self, version: &mut ObjectVersion, stored: &Stored) {
        self.seal(version, Vec::from_iter(stored.segment));
        if self.is_sealed() {
            version.etag = format!("{}-1", HEXLOWER.encode(&random::<ETAG_BYTES>()));
        }
    }

    /// Like [`Self::seal_object`] for an upload part.
    pub(in crate::s3) fn seal_part(&self, part: &mut ObjectVersion, stored: &Stored) {
        self.seal(part, Vec::from_iter(stored.segment));
        if let Encryption::Sealed(envelope) = &mut part.encryption {
            envelope.kms_key = None;
            envelope.wrapped_key = Vec::new();
            part.etag = HEXLOWER.encode(&random::<ETAG_BYTES>());
        }
    }

    /// Decrypts the checksums of a version, if the data key is unlocked. The result must not be
    /// stored without calling [`Self::seal`].
    pub(in crate::s3) fn reveal(&self, version: &mut Arc<ObjectVersion>) -> Result<(), S3Error> {
        if let (Some(key), Some(envelope)) = (&self.data_key, version.encryption.envelope())
            && !envelope.checksums.is_empty()
        {
            let encoded = key.open(CHECKSUMS, &envelope.checksums);
            let checksums = encoded.and_then(|encoded| codec::decode(CHECKSUMS, &encoded).ok());
            Arc::make_mut(version).checksums = checksums.ok_or_else(|| corrupt("checksum"))?;
        }
        Ok(())
    }

    /// Unlocks a multipart upload, and decrypts the checksums of its parts if possible.
    pub(in crate::s3) async fn unlock_parts(
        call: &Call,
        bucket: &OpenBucket,
        upload: &ObjectVersion,
        parts: &mut [UploadPartView],
    ) -> Result<Self, S3Error> {
        let protection = Self::unlock(call, bucket, upload, Purpose::Parts).await?;
        parts
            .iter_mut()
            .try_for_each(|view| protection.reveal(&mut view.part))?;
        Ok(protection)
    }

    /// Returns the response headers that report the encryption.
    pub(in crate::s3) fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let kms_key = self.encryption.envelope().and_then(|envelope| envelope.kms_key);
        if let Some((name, _)) = kms_key {
            add_header(&mut headers, HEADER, KMS);
            add_header(&mut headers, KMS_KEY_HEADER, name.as_str());
        } else if let Some(md5) = &self.customer_md5 {
            add_header(&mut headers, CUSTOMER_ALGORITHM_HEADER, AES256);
            add_header(&mut headers, CUSTOMER_MD5_HEADER, md5);
        } else if self.encryption == Encryption::AtRest {
            add_header(&mut headers, HEADER, AES256);
        }
        headers
    }
}

/// Unlocks an object for `GetObject`, `HeadObject` or `GetObjectAttributes`, and decrypts its
/// checksums.
pub(in crate::s3) async fn unlock_for_read(
    call: &Call,
    bucket: &OpenBucket,
    version: &mut Arc<ObjectVersion>,
    purpose: Purpose,
) -> Result<Protection, S3Error> {
    if [HEADER, KMS_KEY_HEADER]
        .iter()
        .any(|name| header(&call.head.headers, name).is_some())
    {
        return Err(invalid_argument(format!(
            "{HEADER} applies only to writes: remove the header"
        )));
    }
    let protection = Protection::unlock(call, bucket, version, purpose).await?;
    protection.reveal(version)?;
    Ok(protection)
}

/// Like [`managed_mode`] for the default encryption of a bucket.
fn default_mode(
    api: &S3Api,
    configuration: &ServerSideEncryptionConfiguration,
) -> Result<Option<KmsKeyName>, S3Error> {
    let default: Option<&ServerSideEncryptionByDefault> = match &configuration.rules[..] {
        [rule] => rule.apply_server_side_encryption_by_default.as_ref(),
        _ => None,
    };
    let default = default.ok_or_else(|| {
        malformed_xml("the configuration must have one rule with ApplyServerSideEncryptionByDefault")
    })?;
    managed_mode(
        api,
        default.sse_algorithm.as_str(),
        default.kms_master_key_id.as_deref(),
    )
}

pub(in crate::s3) async fn bucket_default(call: &Call) -> S3Result<S3Response<GetBucketEncryptionOutput>> {
    let stored: ServerSideEncryptionConfiguration = from_xml(&call.document(Document::Encryption).await?)?;
    let response = with_client_text(S3Response::new(stored), |stored| stored.rules.clear())?;
    Ok(response.map_output(|stored| GetBucketEncryptionOutput {
        server_side_encryption_configuration: Some(stored),
    }))
}

pub(in crate::s3) async fn set_bucket_default<T: Default>(
    call: &Call,
    mut configuration: ServerSideEncryptionConfiguration,
) -> S3Result<S3Response<T>> {
    for rule in &mut configuration.rules {
        // The element is not stored, because version 1.0 cannot parse it.
        let blocked = rule.blocked_encryption_types.take().unwrap_or_default();
        let mut types = blocked.encryption_type.iter().flatten();
        if types.any(|blocked| blocked.as_str() != EncryptionType::NONE) {
            return Err(not_implemented(
                "BlockedEncryptionTypes supports only NONE: block SSE-C with a bucket policy that tests \
                 s3:x-amz-server-side-encryption-customer-algorithm",
            ));
        }
    }
    default_mode(&call.api, &configuration)?;
    call.set_document(Document::Encryption, Some(to_xml(&configuration)?))
        .await?;
    Ok(S3Response::new(T::default()))
}
