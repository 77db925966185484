//! The endpoint that searches the objects of a bucket.
//!
//! Nodes return matches without regard to permissions, and the handler removes the objects that the
//! caller may not read. The cursor is always the key of a readable object, because any other key
//! could reveal that a hidden object matches.

use std::collections::BTreeMap;

use atoll_cluster::metadata::PolicyBudget;
use atoll_core::model::ids::Key;
use atoll_core::model::limits;
use atoll_core::model::namespaces::NamespaceConfiguration;
use atoll_core::model::objects::bucket::ObjectQuery;
use atoll_core::model::objects::{Attribute, FoundObject, Search, SearchPage};
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::security::policy::{AccessRequest, ConditionKey, Permission, RequestContext};
use axum::http::{HeaderMap, HeaderValue};
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use crate::endpoints::Parameter::{Number, Text};
use crate::endpoints::Verb::Get;
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, json};
use crate::headers::{ATOLL_CONSISTENCY, ATOLL_SESSION, ATOLL_STALENESS_MS};
use crate::http_request::HttpRequest;
use crate::problem::{Code, HttpResult, Problem};
use crate::responses;
use crate::reveals::{OBJECT_PAGE_DEFAULT, Reveals};
use crate::state::DataApi;
use crate::v1::data::data_headers::DataHeaders;
use crate::v1::data::request::start_session;
use crate::v1::data::response::{time_text, token_header};
use crate::v1::data::search_syntax;

/// A short page is returned once the timeout divided by this number has elapsed.
const SHORT_PAGE_DIVISOR: u32 = 5;
/// Number of objects that share a policy budget, which leaves 100,000 steps for each check.
const OBJECTS_PER_BUDGET: usize = 50;

pub(super) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Get,
    "/v1/data/{namespace}/search",
    "Searches the current objects of a bucket by tags, metadata, content type, size and \
     modification time.\n\nThe bucket must have `search_index` enabled. Only objects that the \
     caller may read are returned. A page can be short or empty, so continue until `next` is null.",
    Handler::Feeds("object.search", |api, http| Box::pin(handle(api, http))),
    Reveals::Objects,
    EngineChoice::Namespace,
)
.query(&[
    Text(
        "q",
        "Conditions that must all hold, separated by spaces: `tag.env=prod meta.owner=\"Ann Lee\" \
         type^=image/ size>=1MiB modified<2027-01-01`",
    ),
    Text("prefix", "Returns only keys with this prefix"),
    Text(
        "after",
        "Returns only keys after this key. Pass `next` from the previous page",
    ),
    Number(
        "limit",
        "Maximum number of objects to return. Defaults to 100 and is capped at 1000",
    ),
])
.responses(200, "A page of matching objects", json::<SearchResults>())
.responses(
    409,
    "The bucket has no search index",
    BodyContentType::Other("application/problem+json"),
)];

/// A page of search results.
#[derive(Debug, Serialize, ToSchema)]
struct SearchResults {
    /// The matching objects, in byte order of their keys.
    objects: Vec<SearchResult>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    next: Option<String>,
    /// False while the index is being built. The results are still complete, but require a scan.
    indexed: bool,
}

/// The current version of a matching object.
#[derive(Debug, Serialize, ToSchema)]
struct SearchResult {
    /// The object key.
    key: String,
    /// Size in bytes.
    size: u64,
    /// The content type that a download would have.
    content_type: String,
    /// Modification time in RFC 3339 format.
    last_modified: String,
    /// The object's tags. Empty without the `s3:GetObjectTagging` permission.
    tags: BTreeMap<String, String>,
    /// User metadata, without the `x-amz-meta-` prefix.
    metadata: BTreeMap<String, String>,
}

async fn handle(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let limit = http
        .query
        .limit(OBJECT_PAGE_DEFAULT, limits::OBJECT_LISTING_MAX)?;
    let after = http.query.key_text("after")?.map(Key::new).transpose();
    let mut search = Search {
        bucket: http.namespace()?.clone(),
        conditions: search_syntax::parse(http.query.text("q").unwrap_or_default())?,
        prefix: http.query.key_text("prefix")?.unwrap_or_default().to_owned(),
        after: after.map_err(|error| Problem::invalid(error.to_string()))?,
        limit: limit + 1,
    };
    let mut collector = Collector::new(api, http, &search, limit);
    let mut request = collector.first_request(&search)?;
    let started = Instant::now();
    let timeout = request.timeout;
    let mut headers = HeaderMap::new();
    let mut session = request.session.clone();
    let region = loop {
        let mut attempt = request.clone();
        let tracked = start_session(api, http, &mut attempt, &http.admission()).await;
        let mut response = api.executor.execute(&attempt, &http.admission()).await;
        if let Some(tracked) = tracked {
            tracked.finish(&mut response);
        }
        let output = response.result?;
        let page = output.value.into_search()?;
        if let Some(level) = response.level {
            headers.insert(&ATOLL_CONSISTENCY, HeaderValue::from_static(level.name()));
        }
        if let Some(ms) = output.staleness_ms {
            headers
                .entry(&ATOLL_STALENESS_MS)
                .or_insert(HeaderValue::from(ms));
        }
        session.merge(&output.session);
        search.after = collector.add(page).await?;
        let is_late = started.elapsed() >= timeout / SHORT_PAGE_DIVISOR;
        if search.after.is_none() || (is_late && collector.results.next.is_some()) {
            break response.region;
        }
        search.limit = (search.limit * 2).min(limits::OBJECT_LISTING_MAX);
        request.action = action(&search);
        request.timeout = timeout.checked_sub(started.elapsed()).ok_or_else(|| {
            Problem::unavailable("the search did not finish in time: add a prefix or raise Atoll-Timeout-Ms")
        })?;
    };
    headers.insert(
        &ATOLL_SESSION,
        token_header(&api.sessions, http.headers, &session),
    );
    let mut response = responses::json(&collector.results);
    response.headers_mut().extend(headers);
    Ok(responses::with_region(api.identity.region, region, response))
}

fn action(search: &Search) -> Action {
    Action::Read(Query::Objects(ObjectQuery::Search(search.clone())))
}

/// Authorizes a search and collects the results that the caller may read.
struct Collector<'a> {
    api: &'a DataApi,
    http: &'a HttpRequest<'a>,
    /// Whether a condition tests a tag, so that a match reveals the tag.
    tests_tags: bool,
    budget: PolicyBudget,
    limit: usize,
    bytes: usize,
    results: SearchResults,
}

impl<'a> Collector<'a> {
    fn new(api: &'a DataApi, http: &'a HttpRequest<'a>, search: &Search, limit: usize) -> Self {
        let mut conditions = search.conditions.iter();
        Self {
            api,
            http,
            tests_tags: conditions.any(|condition| matches!(condition.attribute, Attribute::Tag(_))),
            budget: PolicyBudget::default(),
            limit,
            bytes: 0,
            results: SearchResults {
                objects: Vec::new(),
                next: None,
                indexed: true,
            },
        }
    }

    /// Builds the request for the first page, which is authorized like an S3 listing.
    fn first_request(&self, search: &Search) -> Result<Request, Problem> {
        let api = self.api;
        let http = self.http;
        let headers = DataHeaders::parse(&api.sessions, http)?;
        headers.check_priority(api)?;
        let mut context = http.context.cloned().unwrap_or_default();
        context.values.push((ConditionKey::Prefix, search.prefix.clone()));
        context
            .values
            .push((ConditionKey::MaxKeys, self.limit.to_string()));
        let is_enabled = api
            .namespaces
            .read(&search.bucket, NamespaceConfiguration::search_index);
        if !is_enabled.ok_or_else(|| Problem::not_found("the bucket does not exist"))? {
            let detail = "the bucket has no search index: set \"search_index\" to true, or run \
                          `atoll bucket search-index BUCKET enable`";
            return Err(Problem::new(Code::Conflict, detail));
        }
        let http = HttpRequest {
            context: Some(&context),
            ..*http
        };
        Ok(Request {
            consistency: headers.level,
            session: headers.session,
            may_serve_remotely: headers.may_forward,
            staleness_max: headers.staleness_max,
            timeout: headers.timeout.unwrap_or(api.settings.write_timeout),
            trace: http.trace.copied(),
            is_low_priority: headers.is_low_priority == Some(true),
            ..http.request(api, search.bucket.clone(), action(search))?
        })
    }

    /// Adds the readable objects of a page. Returns the key after which to continue, or `None` if
    /// the results are complete or full.
    async fn add(&mut self, page: SearchPage) -> Result<Option<Key>, Problem> {
        self.results.indexed &= page.is_indexed;
        for (index, mut object) in page.objects.into_iter().enumerate() {
            if index % OBJECTS_PER_BUDGET == OBJECTS_PER_BUDGET - 1 {
                self.budget = PolicyBudget::default();
                self.http.admission().throttle().await;
            }
            if !self.authorize(&mut object)? {
                continue;
            }
            if self.results.objects.len() == self.limit || self.bytes >= limits::SEARCH_PAGE_BYTES {
                return Ok(None);
            }
            self.bytes += object.size_bytes();
            self.results.next = Some(object.key.to_string());
            self.results.objects.push(SearchResult {
                key: object.key.to_string(),
                size: object.size,
                content_type: object.content_type,
                last_modified: time_text(object.modified),
                tags: object.tags,
                metadata: object.metadata,
            });
        }
        if page.next.is_none() {
            self.results.next = None;
        } else if let Some(mut object) = page.next_object
            && self.authorize(&mut object)?
        {
            self.results.next = Some(object.key.to_string());
        }
        Ok(page.next)
    }

    /// Returns whether the caller may receive `object`, and removes tags that it may not read.
    fn authorize(&self, object: &mut FoundObject) -> Result<bool, Problem> {
        let mut context = self.http.context.cloned().unwrap_or_default();
        let tags = object.tags.clone().into_iter();
        context
            .values
            .extend(tags.map(|(name, value)| (ConditionKey::ExistingObjectTag(name), value)));
        context
            .values
            .extend(object.acl.take().map(|acl| (ConditionKey::ObjectAcl, acl)));
        let key = Some(object.key.as_str());
        let may_read_tags = self.is_allowed(&context, Permission::GetObjectTagging, key)?;
        if !may_read_tags {
            object.tags.clear();
        }
        Ok((may_read_tags || !self.tests_tags) && self.is_allowed(&context, Permission::GetObject, key)?)
    }

    fn is_allowed(
        &self,
        context: &RequestContext,
        permission: Permission,
        key: Option<&str>,
    ) -> Result<bool, Problem> {
        let authorizer = &self.api.authorizer;
        let caller = self.http.caller;
        let access = AccessRequest::for_namespace(permission, self.http.namespace()?, key);
        let identity = (caller.principal, Some(&caller.grant));
        let decision = authorizer.evaluate(&self.budget, identity, context, |requester| {
            let is_allowed = authorizer.is_allowed(requester, &access);
            // An exhausted budget denies everything, which would silently omit results.
            (requester.steps.get() > 0).then_some(is_allowed)
        })?;
        let detail = "the policies are too expensive to evaluate for a search: simplify the policies";
        decision.ok_or_else(|| Problem::new(Code::Forbidden, detail))
    }
}
