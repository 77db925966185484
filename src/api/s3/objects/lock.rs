//! Object Lock: the bucket configuration, and the retention and legal hold of versions. Locks are
//! enforced by the partition, not by this module (decision 0089).

use std::time::{Duration, UNIX_EPOCH};

use atoll_core::model::ids::{Key, Namespace, SubKey};
use atoll_core::model::limits;
use atoll_core::model::objects::bucket::{Bucket, OBJECT_LOCK, Versioning};
use atoll_core::model::objects::lock::{DAY, DefaultRetention, Lock, LockChange, Mode, Retention};
use atoll_core::model::request::{Operation, Precondition};
use atoll_core::model::results::ObjectView;
use atoll_core::model::security::policy::{ConditionKey, Permission};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::format_wall_time;
use axum::http::{HeaderMap, StatusCode};
use s3s::dto::{
    self, GetObjectLegalHoldOutput, GetObjectLockConfigurationOutput, GetObjectRetentionOutput,
    ObjectLockConfiguration, ObjectLockEnabled, ObjectLockLegalHold, ObjectLockRetention, ObjectLockRule,
    Timestamp, TimestampFormat,
};
use s3s::{S3ErrorCode, S3Response};

use crate::s3::objects::versions::{require_present, version_id};
use crate::s3::protocol::errors::{
    S3Error, S3Result, custom_error, error, invalid_argument, invalid_request, malformed_xml,
};
use crate::s3::protocol::headers::{add_header, format_time, header_text};
use crate::s3::request::call::{Call, LAST_SECOND, OpenBucket, key};
use crate::s3::security::permissions::AccessAttempt;

const HOLD_ON: &str = "ON";
const HOLD_OFF: &str = "OFF";

/// The latest retain-until date, in Unix milliseconds.
const LAST_MILLISECOND: u64 = LAST_SECOND * 1000 + 999;

const MODE_HEADER: &str = "x-amz-object-lock-mode";
const DATE_HEADER: &str = "x-amz-object-lock-retain-until-date";
const HOLD_HEADER: &str = "x-amz-object-lock-legal-hold";
pub(in crate::s3) const BYPASS_HEADER: &str = "x-amz-bypass-governance-retention";
/// Tolerance for a client that computes the longest allowed retention from its own clock. Equals
/// the skew that request signatures allow.
const CLIENT_SKEW_MAX: Duration = Duration::from_secs(15 * 60);

/// Enables Object Lock, and therefore versioning, on a bucket that is being created.
pub(in crate::s3) fn init_bucket(call: &Call, name: &Namespace, bucket: &mut Bucket) -> Result<(), S3Error> {
    for permission in [
        Permission::PutBucketObjectLockConfiguration,
        Permission::PutBucketVersioning,
    ] {
        call.require(permission, (name, None), &call.authorized().context)?;
    }
    check_tenant_limit(call, name, None)?;
    bucket.versioning = Versioning::Enabled;
    bucket.documents.insert(OBJECT_LOCK.to_owned(), String::new());
    Ok(())
}

pub(in crate::s3) async fn configuration(
    call: &Call,
) -> S3Result<S3Response<GetObjectLockConfigurationOutput>> {
    let bucket = call.bucket().await?.settings;
    if !bucket.has_object_lock() {
        let detail = "the bucket has no Object Lock configuration";
        return Err(error(S3ErrorCode::ObjectLockConfigurationNotFoundError, detail));
    }
    let rule = bucket.default_retention().map(|default| ObjectLockRule {
        default_retention: Some(dto::DefaultRetention {
            mode: Some(default.mode.name().to_owned().into()),
            days: (!default.is_in_years).then_some(default.count.into()),
            years: default.is_in_years.then_some(default.count.into()),
        }),
    });
    let object_lock_enabled = Some(ObjectLockEnabled::from_static(ObjectLockEnabled::ENABLED));
    Ok(S3Response::new(GetObjectLockConfigurationOutput {
        object_lock_configuration: Some(ObjectLockConfiguration {
            object_lock_enabled,
            rule,
        }),
    }))
}

fn parse_rule(rule: ObjectLockRule) -> Result<DefaultRetention, S3Error> {
    let malformed = || {
        malformed_xml("DefaultRetention needs the Mode GOVERNANCE or COMPLIANCE, and either Days or Years")
    };
    let default = rule.default_retention.ok_or_else(malformed)?;
    let mode = default
        .mode
        .and_then(|mode| Mode::parse(mode.as_str()))
        .ok_or_else(malformed)?;
    let (count, max) = match (default.days, default.years) {
        (Some(days), None) => (days, limits::DEFAULT_RETENTION_YEARS_MAX * 365),
        (None, Some(years)) => (years, limits::DEFAULT_RETENTION_YEARS_MAX),
        _ => return Err(malformed()),
    };
    let count = u16::try_from(count)
        .ok()
        .filter(|count| (1..=max).contains(count))
        .ok_or_else(|| {
            let detail = format!("the default retention period must be between 1 and {max}");
            custom_error("InvalidRetentionPeriod", StatusCode::BAD_REQUEST, detail)
        })?;
    Ok(DefaultRetention {
        mode,
        count,
        is_in_years: default.years.is_some(),
    })
}

pub(in crate::s3) async fn set_configuration<T: Default>(
    call: &Call,
    configuration: Option<ObjectLockConfiguration>,
) -> S3Result<S3Response<T>> {
    let bucket = call.bucket().await?;
    let configuration = configuration.filter(|configuration| {
        matches!(&configuration.object_lock_enabled, Some(state) if state.as_str() == ObjectLockEnabled::ENABLED)
    })
        .ok_or_else(|| malformed_xml("ObjectLockEnabled must be Enabled: Object Lock cannot be disabled"))?;
    let default = configuration.rule.map(parse_rule).transpose()?;
    if bucket.settings.versioning != Versioning::Enabled {
        let detail = "Object Lock requires versioning: enable versioning on the bucket first";
        return Err(error(S3ErrorCode::InvalidBucketState, detail));
    }
    // A default retention can always be removed.
    if default.is_some() || !bucket.settings.has_object_lock() {
        let days = default.map_or(0, DefaultRetention::days);
        call.api.namespaces.check_retention(&bucket.name, days.into())?;
    }
    let text = default.map(|default| default.to_string()).unwrap_or_default();
    call.set_documents(&bucket, [(OBJECT_LOCK.to_owned(), Some(text))].into())
        .await?;
    Ok(S3Response::new(T::default()))
}

fn require_enabled(bucket: &OpenBucket) -> Result<(), S3Error> {
    if bucket.settings.has_object_lock() {
        Ok(())
    } else {
        Err(invalid_request(
            "the bucket has no Object Lock configuration: enable Object Lock first",
        ))
    }
}

/// Parses a mode and a date, which must be both present or both absent. Dates have millisecond
/// precision.
fn parse_retention(mode: Option<&str>, date: Option<&Timestamp>) -> Result<Option<Retention>, &'static str> {
    let (mode, date) = match (mode, date) {
        (None, None) => return Ok(None),
        (Some(mode), Some(date)) => (mode, date),
        _ => return Err("the retention mode and the retain-until date must be specified together"),
    };
    let mode = Mode::parse(mode).ok_or("the retention mode must be GOVERNANCE or COMPLIANCE")?;
    let seconds = format_time(date, TimestampFormat::EpochSeconds).and_then(|text| text.parse::<f64>().ok());
    let since_epoch = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let since_epoch = since_epoch
        .filter(|since_epoch| since_epoch.as_secs() <= LAST_SECOND)
        .ok_or("the retain-until date must be between the years 1970 and 9999")?;
    // Rounds to the nearest millisecond, because the conversion to a float is inexact.
    let millis = WallTime::from_micros(500).plus(since_epoch).as_millis();
    let until = WallTime::from_millis(millis.min(LAST_MILLISECOND));
    Ok(Some(Retention { mode, until }))
}

fn check_future(call: &Call, retention: Option<Retention>) -> Result<(), S3Error> {
    if retention.is_some_and(|retention| retention.until <= call.now()) {
        Err(invalid_argument("the retain-until date must be in the future"))
    } else {
        Ok(())
    }
}

/// Checks that the bucket's tenant may use Object Lock, and may lock a version for `retention`.
fn check_tenant_limit(call: &Call, bucket: &Namespace, retention: Option<Retention>) -> Result<(), S3Error> {
    let start = call.now().plus(CLIENT_SKEW_MAX);
    let millis = retention.map_or(0, |retention| retention.until.millis_since(start));
    let days = millis.div_ceil(DAY.as_secs() * 1000);
    Ok(call.api.namespaces.check_retention(bucket, days)?)
}

/// Checks the lock of a multipart upload again, because the tenant's limit may have been lowered.
pub(in crate::s3) fn check_upload(call: &Call, bucket: &OpenBucket, lock: Lock) -> Result<(), S3Error> {
    if lock.retention.is_some() || lock.has_legal_hold {
        check_tenant_limit(call, &bucket.name, lock.retention)?;
    }
    Ok(())
}

fn parse_hold(status: &str) -> Result<bool, &'static str> {
    match status {
        HOLD_ON => Ok(true),
        HOLD_OFF => Ok(false),
        _ => Err("the legal hold status must be ON or OFF"),
    }
}

fn hold_status(is_on: bool) -> &'static str {
    if is_on { HOLD_ON } else { HOLD_OFF }
}

/// Parses the lock that an upload requests.
pub(in crate::s3) fn from_headers(headers: &HeaderMap) -> Result<Lock, S3Error> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let date = text(DATE_HEADER).map(|date| Timestamp::parse(TimestampFormat::DateTime, date));
    let date = date
        .transpose()
        .map_err(|_| invalid_argument(format!("{DATE_HEADER} must be an ISO 8601 date")))?;
    Ok(Lock {
        retention: parse_retention(text(MODE_HEADER), date.as_ref()).map_err(invalid_argument)?,
        has_legal_hold: text(HOLD_HEADER)
            .map_or(Ok(false), parse_hold)
            .map_err(invalid_argument)?,
    })
}

/// Returns the values of the `s3:object-lock-*` condition keys for a requested lock.
pub(in crate::s3) fn condition_values(lock: Lock, now: WallTime) -> Vec<(ConditionKey, String)> {
    let mut values = Vec::new();
    if let Some(Retention { mode, until }) = lock.retention {
        let days = u128::from(until.millis_since(now)).div_ceil(DAY.as_millis());
        values.extend([
            (ConditionKey::LockMode, mode.name().to_owned()),
            (
                ConditionKey::LockRetainUntilDate,
                (until.as_millis() / 1000).to_string(),
            ),
            (ConditionKey::LockRemainingDays, days.to_string()),
        ]);
    }
    if lock.has_legal_hold {
        values.push((ConditionKey::LockLegalHold, HOLD_ON.to_owned()));
    }
    values
}

/// Authorizes the lock that an upload requests, and returns the header that stores it.
pub(in crate::s3) fn for_new_object(
    call: &Call,
    (bucket, key): (&OpenBucket, &Key),
    headers: &HeaderMap,
) -> Result<Option<(String, String)>, S3Error> {
    let lock = from_headers(headers)?;
    for (is_requested, permission) in [
        (lock.retention.is_some(), Permission::PutObjectRetention),
        (lock.has_legal_hold, Permission::PutObjectLegalHold),
    ] {
        if is_requested {
            call.require(permission, (&bucket.name, Some(key)), &bucket.context)?;
            require_enabled(bucket)?;
            check_tenant_limit(call, &bucket.name, lock.retention)?;
        }
    }
    check_future(call, lock.retention)?;
    Ok(lock.to_header())
}

/// Adds the parts of a version's lock that the caller may read to a response.
pub(in crate::s3) fn add_headers(
    call: &Call,
    (bucket, key): (&OpenBucket, &Key),
    view: &ObjectView,
    headers: &mut HeaderMap,
) {
    let lock = view.version.lock();
    let may_read = |permission| call.may(permission, (&bucket.name, key), &bucket.context);
    if let Some(Retention { mode, until }) = lock.retention
        && may_read(Permission::GetObjectRetention)
    {
        add_header(headers, MODE_HEADER, mode.name());
        add_header(headers, DATE_HEADER, &format_wall_time(until));
    }
    if lock.has_legal_hold && may_read(Permission::GetObjectLegalHold) {
        add_header(headers, HOLD_HEADER, HOLD_ON);
    }
}

/// Returns whether the request bypasses governance retention, and is allowed to.
fn bypasses_governance(call: &Call, bucket: &OpenBucket, key: &Key) -> bool {
    header_text(&call.head.headers, BYPASS_HEADER).is_some_and(|value| value.eq_ignore_ascii_case("true"))
        && call.may(
            Permission::BypassGovernanceRetention,
            (&bucket.name, key),
            &bucket.context,
        )
}

/// Returns the writes that permanently delete a version. A bypass removes the governance retention
/// in the same transaction, so the retention remains if the delete is rejected.
pub(in crate::s3) fn removal(
    call: &Call,
    (bucket, key): (&OpenBucket, &Key),
    id: &SubKey,
    condition: Precondition,
) -> Vec<(Precondition, Operation)> {
    let mut writes = Vec::new();
    if bucket.settings.has_object_lock() && bypasses_governance(call, bucket, key) {
        let change = LockChange::Retention {
            retention: None,
            bypasses_governance: true,
        };
        writes.push((
            Precondition::None,
            Operation::LockObject {
                id: id.clone(),
                change,
            },
        ));
    }
    writes.push((condition, Operation::RemoveObjectVersion { id: id.clone() }));
    writes
}

/// The version whose lock a request reads or changes.
struct Target {
    bucket: OpenBucket,
    key: Key,
    view: ObjectView,
}

impl Target {
    /// Authorizes `operation` with the condition values in `lock`, and reads the version.
    async fn open(
        call: &Call,
        operation: &str,
        (name, version): (&str, Option<&str>),
        lock: &[(ConditionKey, String)],
    ) -> Result<Self, S3Error> {
        let attempt = AccessAttempt {
            version,
            lock,
            ..AccessAttempt::new(operation, call.bucket_name()?, Some(name))
        };
        let bucket = call.bucket_for(&attempt).await?;
        require_enabled(&bucket)?;
        let key = key(name)?;
        let found = call
            .version(&bucket, &key, version_id(&bucket.settings, version)?)
            .await?;
        let view = require_present(&bucket, found, version.is_some())?;
        Ok(Self { bucket, key, view })
    }

    async fn change<T: Default>(self, call: &Call, change: LockChange) -> S3Result<S3Response<T>> {
        let write = (
            Precondition::Exists,
            Operation::LockObject {
                id: self.view.id,
                change,
            },
        );
        call.write(&self.bucket, &self.key, vec![write]).await?;
        Ok(S3Response::new(T::default()))
    }
}

pub(in crate::s3) async fn retention(
    call: &Call,
    input: dto::GetObjectRetentionInput,
) -> S3Result<S3Response<GetObjectRetentionOutput>> {
    let object = (input.key.as_str(), input.version_id.as_deref());
    let target = Target::open(call, "GetObjectRetention", object, &[]).await?;
    let missing = || {
        custom_error(
            "NoSuchObjectLockConfiguration",
            StatusCode::NOT_FOUND,
            "the object version has no retention",
        )
    };
    let Retention { mode, until } = target.view.version.lock().retention.ok_or_else(missing)?;
    let since_epoch = Duration::from_millis(until.as_millis().min(LAST_MILLISECOND));
    Ok(S3Response::new(GetObjectRetentionOutput {
        retention: Some(ObjectLockRetention {
            mode: Some(mode.name().to_owned().into()),
            retain_until_date: Some((UNIX_EPOCH + since_epoch).into()),
        }),
    }))
}

pub(in crate::s3) async fn set_retention(
    call: &Call,
    input: dto::PutObjectRetentionInput,
) -> S3Result<S3Response<dto::PutObjectRetentionOutput>> {
    let requested = input
        .retention
        .ok_or_else(|| malformed_xml("the request has no Retention element"))?;
    let mode = requested.mode.as_ref().map(dto::ObjectLockRetentionMode::as_str);
    let retention = parse_retention(mode, requested.retain_until_date.as_ref()).map_err(malformed_xml)?;
    let values = condition_values(
        Lock {
            retention,
            has_legal_hold: false,
        },
        call.now(),
    );
    let object = (input.key.as_str(), input.version_id.as_deref());
    let target = Target::open(call, "PutObjectRetention", object, &values).await?;
    check_future(call, retention)?;
    // A retention that exceeds a lowered limit can be repeated or weakened.
    let current = target.view.version.lock();
    if current.merge(Lock { retention, ..current }) != current {
        check_tenant_limit(call, &target.bucket.name, retention)?;
    }
    let bypasses_governance = bypasses_governance(call, &target.bucket, &target.key);
    target
        .change(
            call,
            LockChange::Retention {
                retention,
                bypasses_governance,
            },
        )
        .await
}

pub(in crate::s3) async fn legal_hold(
    call: &Call,
    input: dto::GetObjectLegalHoldInput,
) -> S3Result<S3Response<GetObjectLegalHoldOutput>> {
    let object = (input.key.as_str(), input.version_id.as_deref());
    let target = Target::open(call, "GetObjectLegalHold", object, &[]).await?;
    let status = Some(
        hold_status(target.view.version.lock().has_legal_hold)
            .to_owned()
            .into(),
    );
    Ok(S3Response::new(GetObjectLegalHoldOutput {
        legal_hold: Some(ObjectLockLegalHold { status }),
    }))
}

pub(in crate::s3) async fn set_legal_hold(
    call: &Call,
    input: dto::PutObjectLegalHoldInput,
) -> S3Result<S3Response<dto::PutObjectLegalHoldOutput>> {
    let status = input.legal_hold.and_then(|hold| hold.status);
    let is_on = parse_hold(status.as_ref().map_or("", |status| status.as_str())).map_err(malformed_xml)?;
    let values = [(ConditionKey::LockLegalHold, hold_status(is_on).to_owned())];
    let object = (input.key.as_str(), input.version_id.as_deref());
    let target = Target::open(call, "PutObjectLegalHold", object, &values).await?;
    if is_on {
        check_tenant_limit(call, &target.bucket.name, None)?;
    }
    target.change(call, LockChange::LegalHold(is_on)).await
}
