//! Consistency on the S3 port: the `Atoll-Consistency` header, the bucket tags that select a bucket's
//! guarantees, and reads that include new objects from other regions (decision 0103).

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_coordinator::consistency::is_miss;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Key, Namespace, SubKey};
use atoll_core::model::namespaces::{NamespaceChange, NamespaceConfiguration};
use atoll_core::model::objects::bucket::{BucketChange, LOCAL_MISSES, ObjectQuery, TAGS};
use atoll_core::model::request::{Action, Precondition, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_core::model::security::policy::Permission;
use atoll_runtime::admission::Admission;
use axum::http::HeaderMap;
use s3s::S3ErrorCode;
use s3s::dto::{Tag, Tagging};

use crate::headers::ATOLL_CONSISTENCY;
use crate::s3::objects::conditions::RequestPreconditions;
use crate::s3::protocol::errors::{S3Error, error, invalid_argument};
use crate::s3::protocol::xml::to_xml;
use crate::s3::request::call::{Call, OpenBucket};

const LEVEL_TAG: &str = "atoll:consistency";
const READ_AFTER_CREATE_TAG: &str = "atoll:read-after-create";

/// Timeout for the read that precedes a write. If it expires, the object counts as missing.
const PRESENCE_TIMEOUT: Duration = Duration::from_millis(250);

/// Parses the `Atoll-Consistency` header.
///
/// # Errors
/// 400 if the level is unknown.
pub(in crate::s3) fn requested_level(headers: &HeaderMap) -> Result<Option<Consistency>, S3Error> {
    let Some(value) = headers.get(&ATOLL_CONSISTENCY) else {
        return Ok(None);
    };
    let level = value.to_str().ok().and_then(Consistency::parse);
    let invalid = || {
        invalid_argument(format!(
            "Atoll-Consistency must be one of {}",
            Consistency::names()
        ))
    };
    level.map(Some).ok_or_else(invalid)
}

/// The bucket settings that a request selects. `None` leaves a setting unchanged.
#[derive(Debug, Default, Clone, Copy)]
pub(in crate::s3) struct ConsistencySettings {
    pub(in crate::s3) level: Option<Consistency>,
    pub(in crate::s3) read_after_create: Option<bool>,
}

impl ConsistencySettings {
    /// Returns the settings of a CreateBucket request. A tag takes precedence over the header.
    pub(in crate::s3) fn for_new_bucket(call: &Call, tags: &[Tag]) -> Result<Self, S3Error> {
        let mut settings = Self::from_tags(tags)?;
        settings.level = settings.level.or(call.level());
        Ok(settings)
    }

    fn from_tags(tags: &[Tag]) -> Result<Self, S3Error> {
        let invalid = |name: &str, values: &str| {
            error(
                S3ErrorCode::InvalidTag,
                format!("the tag {name} must be one of {values}"),
            )
        };
        let mut settings = Self::default();
        for tag in tags {
            let value = tag.value.as_deref().unwrap_or_default();
            match tag.key.as_deref() {
                Some(LEVEL_TAG) => {
                    let level = Consistency::parse(value);
                    settings.level = Some(level.ok_or_else(|| invalid(LEVEL_TAG, &Consistency::names()))?);
                }
                Some(READ_AFTER_CREATE_TAG) => {
                    let parsed = value.parse::<bool>();
                    let is_enabled = parsed.map_err(|_| invalid(READ_AFTER_CREATE_TAG, "true, false"))?;
                    settings.read_after_create = Some(is_enabled);
                }
                // A misspelled name must not leave the bucket weaker than the client expects.
                Some(name) if name.starts_with("atoll:") => {
                    return Err(invalid(
                        "name",
                        &format!("{LEVEL_TAG}, {READ_AFTER_CREATE_TAG} if it starts with atoll:"),
                    ));
                }
                _ => {}
            }
        }
        Ok(settings)
    }

    /// Returns whether applying the settings would change `current`.
    pub(in crate::s3) fn differ_from(self, current: &NamespaceConfiguration) -> bool {
        self.level
            .is_some_and(|level| level.name() != current.default_consistency)
            || self
                .read_after_create
                .is_some_and(|wanted| Some(wanted) != current.read_after_create())
    }
}

/// Replaces the values of the consistency tags with the settings in effect, which the native API can
/// also change.
pub(in crate::s3) fn refresh_tags(tags: &mut [Tag], current: &NamespaceConfiguration) {
    for tag in tags {
        match tag.key.as_deref() {
            Some(LEVEL_TAG) => tag.value = Some(current.default_consistency.clone()),
            Some(READ_AFTER_CREATE_TAG) => {
                tag.value = current
                    .read_after_create()
                    .map(|is_enabled| is_enabled.to_string());
            }
            _ => {}
        }
    }
}

/// Stores a bucket's tags, atomically with the settings that they select.
///
/// # Errors
/// 403 if a setting would change and the caller does not have `s3:PutBucketPolicy`.
pub(in crate::s3) async fn store_tags(call: &Call, tagging: &Tagging) -> Result<(), S3Error> {
    let settings = ConsistencySettings::from_tags(&tagging.tag_set)?;
    let bucket = call.bucket().await?;
    if settings.differ_from(&call.api.namespaces.get(&bucket.name)) {
        call.require(Permission::PutBucketPolicy, (&bucket.name, None), &bucket.context)?;
    }
    let mut documents = BTreeMap::from([(TAGS.to_owned(), Some(to_xml(tagging)?))]);
    if let Some(is_enabled) = settings.read_after_create {
        documents.insert(LOCAL_MISSES.to_owned(), (!is_enabled).then(String::new));
    }
    let change = NamespaceChange {
        default_consistency: settings.level.map(|level| level.name().to_owned()),
        bucket: Some(Box::new(BucketChange::Change {
            versioning: None,
            documents,
        })),
        ..NamespaceChange::default()
    };
    let idempotency = call.settings_idempotency(&bucket.name);
    let request = Request::new(bucket.name.clone(), Action::Configure(change, idempotency));
    call.execute(&bucket.context, request).await?;
    Ok(())
}

impl Call {
    /// Returns the level that the client requested. An invalid level has already been rejected.
    pub(in crate::s3) fn level(&self) -> Option<Consistency> {
        requested_level(&self.head.headers).ok().flatten()
    }

    /// Returns the level that determines a write's durability, or `None` for the bucket's default.
    /// A conditional write always takes its durability from the bucket.
    pub(in crate::s3) fn durability_level(&self) -> Option<Consistency> {
        let preconditions = RequestPreconditions::for_target(self, &self.head.headers);
        self.level().filter(|_| preconditions.is_empty())
    }

    /// Returns the level at which to execute `request`, or `None` for the bucket's default.
    pub(in crate::s3) fn level_for(&self, request: &Request) -> Result<Option<Consistency>, RequestError> {
        let requested = self.level().filter(|_| request.accesses_records());
        // A conditional write runs at `strong`, and takes its durability from the bucket.
        if requested == Some(Consistency::GlobalQuorum)
            && matches!(&request.action, Action::Write(transaction) if transaction.is_conditional())
            && self.api.namespaces.get(&request.namespace).default_consistency
                != Consistency::GlobalQuorum.name()
        {
            return Err(RequestError::Invalid(
                "a conditional write cannot select global_quorum: omit Atoll-Consistency, or make \
                 global_quorum the bucket's level"
                    .to_owned(),
            ));
        }
        Ok(request
            .consistency
            .filter(|level| *level == Consistency::Strong)
            .or(requested))
    }

    /// Executes an authorized read. If it misses an object, also queries the other regions.
    pub(in crate::s3) async fn read_with_lookup(
        &self,
        read: &Request,
        admission: &Admission,
    ) -> Result<QueryResult, RequestError> {
        let lookups = &self.api.lookups;
        let result = Box::pin(self.api.objects.execute(read.clone(), admission)).await?;
        if !is_miss(read, &result) || !lookups.applies(&read.namespace, read.consistency) {
            return Ok(result);
        }
        Ok(lookups.find(read, None, admission).await?.unwrap_or(result))
    }

    /// Queries the other regions for a missing bucket, at most once per request.
    pub(in crate::s3) async fn pull_bucket(
        &self,
        bucket: &Namespace,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        if self.level() == Some(Consistency::Eventual) {
            return Ok(());
        }
        let find = || self.api.lookups.find_bucket(bucket, admission);
        self.bucket_lookup.get_or_init(find).await.clone()
    }

    /// Catches up with the other regions, unless this request has already done so.
    pub(in crate::s3) async fn catch_up_once(&self, bucket: &Namespace, admission: &Admission) {
        let catch_up = || Box::pin(self.api.lookups.find_all(bucket, admission));
        self.caught_up.get_or_init(catch_up).await;
    }

    /// Fetches a version that is about to be removed, unless this region has it.
    ///
    /// # Errors
    /// Fails if the version is missing and a region is unreachable.
    pub(in crate::s3) async fn pull_version(
        &self,
        bucket: &Namespace,
        key: &Key,
        id: &SubKey,
    ) -> Result<(), RequestError> {
        let api = &self.api;
        let admission = &self.authorized().admission;
        let query = ObjectQuery::Version {
            bucket: bucket.clone(),
            key: key.clone(),
            id: Some(id.clone()),
        };
        let read = Request {
            // The caller may have no permission to read, and does not receive the result.
            principal: Principal::Operator,
            ..Request::new(bucket.clone(), Action::Read(Query::Objects(query)))
        };
        let local = Box::pin(api.executor.execute(&read, admission)).await.result?;
        if !is_miss(&read, &local.value) || api.lookups.find(&read, None, admission).await?.is_some() {
            return Ok(());
        }
        // The lookup skips the regions that are down.
        let subrequests = api.executor.subrequests(admission);
        api.regions
            .catch_up_with_all_regions(bucket, read.timeout, subrequests)
            .await
    }

    /// Tries to fetch an object that a write is about to delete or compare, unless this region has it.
    /// The write then follows the object's creation, even if the creating region's clock is ahead.
    ///
    /// # Errors
    /// Fails if the write has a `condition` and the lookup is inconclusive.
    pub(in crate::s3) async fn pull_if_missing(
        &self,
        bucket: &OpenBucket,
        key: &Key,
        condition: &Precondition,
    ) -> Result<(), RequestError> {
        let lookups = &self.api.lookups;
        let config = self.api.namespaces.get(&bucket.name);
        if config.writes_at_home
            || !lookups.applies(&bucket.name, self.level())
            || self.caught_up.initialized()
        {
            return Ok(());
        }
        let admission = &self.authorized().admission;
        let query = ObjectQuery::Version {
            bucket: bucket.name.clone(),
            key: key.clone(),
            id: None,
        };
        let mut read = Request {
            timeout: PRESENCE_TIMEOUT,
            // The caller may have no permission to read, and does not receive the result.
            principal: Principal::Operator,
            ..Request::new(bucket.name.clone(), Action::Read(Query::Objects(query)))
        };
        let local = Box::pin(self.api.executor.execute(&read, admission)).await.result;
        if local.is_ok_and(|output| !is_miss(&read, &output.value)) {
            return Ok(());
        }
        // DeleteObjects catches up once for all of its keys.
        if self.bulk_deadline.get().is_some() {
            self.catch_up_once(&bucket.name, admission).await;
            return Ok(());
        }
        read.timeout = self.api.settings.write_timeout;
        if *condition != Precondition::None {
            // The home region evaluates the condition against its own objects.
            return lookups.find(&read, config.home_region, admission).await.map(drop);
        }
        // On failure, the delete is concurrent with the creation, as it is during a partition.
        let _ = lookups.find(&read, None, admission).await;
        Ok(())
    }
}
