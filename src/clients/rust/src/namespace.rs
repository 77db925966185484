//! Reads, writes, listings and watches in one namespace.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::Method;
use serde::Deserialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Value, from_slice, json};

use crate::entry::EntryBody;
use crate::node::types::RecordName;
use crate::node::{BufferedResponse, Request, RequestPath, absent_as_none, backoff};
use crate::session::Scope;
use crate::{
    Client, ClientError, CollectionSize, Entry, Event, ListedKey, NameRange, ObjectInfo, RecordKind,
    Register, ScoreRange, ScoredMember, Sibling, Stream, Target, Versioned, WatchOptions, Write, WriteResult,
    watch,
};

/// Number of members requested per page of a sorted set, which is the default of nodes.
const PAGE_MEMBERS_MAX: usize = 1000;

/// A handle for a namespace or bucket, from [`Client::namespace`].
///
/// # Errors
/// Methods return the last error once [`Config::timeout`](crate::Config::timeout) has elapsed, and
/// permanent errors immediately. The names `.` and `..` are rejected, because proxies resolve them.
///
/// # Cancel safety
/// Dropping the future of a write leaves its outcome unknown.
#[derive(Debug, Clone)]
pub struct Namespace {
    pub(crate) client: Client,
    pub(crate) name: String,
}

#[derive(Deserialize)]
struct Page<T> {
    #[serde(alias = "keys", alias = "members", alias = "fields", alias = "objects")]
    items: T,
    next: Option<String>,
}

impl Namespace {
    /// Reads a register. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`ClientError::MergeFailed`] if the namespace's merge handler fails.
    pub async fn get(&self, key: &str) -> Result<Option<Register>, ClientError> {
        let register = absent_as_none(self.read(RecordKind::Registers, key, None, Register::parse).await)?;
        if let Some(register) = &register {
            register.check_merge(key)?;
        }
        Ok(register)
    }

    /// Reads a register without running the namespace's merge handler.
    pub async fn get_siblings(&self, key: &str) -> Result<Option<Register>, ClientError> {
        let namespace = &self.name;
        let kind = RecordKind::Registers;
        let request = Request::get(self.path([kind.plural(), key])?.query("siblings", "true"));
        let operation = || RecordName { namespace, key }.describe("get", kind);
        let scope = Scope::of_key(namespace, key);
        absent_as_none(
            self.client
                .call(request, &scope, None, &operation, Register::parse)
                .await,
        )
    }

    /// Reads a register. If it has siblings, replaces them with the result of `merge`, which has no
    /// TTL. Versions that arrive in the meantime remain as siblings.
    pub async fn resolve(
        &self,
        key: &str,
        merge: impl FnOnce(&[Sibling]) -> Vec<u8>,
    ) -> Result<Option<Bytes>, ClientError> {
        let Some(register) = self.get_siblings(key).await? else {
            return Ok(None);
        };
        let Some(context) = register.context.filter(|_| !register.siblings.is_empty()) else {
            return Ok(Some(register.value));
        };
        let merged = merge(&register.siblings);
        self.write(
            Write::put(key, &merged)
                .content_type(&register.content_type)
                .context(&context),
        )
        .await?;
        Ok(Some(merged.into()))
    }

    /// Reads a counter, which is 0 if it does not exist.
    pub async fn counter(&self, key: &str) -> Result<Versioned<i128>, ClientError> {
        self.read(RecordKind::Counters, key, None, scalar).await
    }

    /// Reads a bounded counter. Returns `None` if it does not exist.
    pub async fn bounded_counter(&self, key: &str) -> Result<Option<Versioned<i128>>, ClientError> {
        absent_as_none(self.read(RecordKind::BoundedCounters, key, None, scalar).await)
    }

    /// Reads a flag. Returns `None` if it does not exist.
    pub async fn flag(&self, key: &str) -> Result<Option<Versioned<bool>>, ClientError> {
        absent_as_none(self.read(RecordKind::Flags, key, None, scalar).await)
    }

    /// Returns whether a set contains `member`.
    pub async fn contains(&self, key: &str, member: &str) -> Result<bool, ClientError> {
        Ok(absent_as_none(self.read(RecordKind::Sets, key, Some(member), |_| Ok(())).await)?.is_some())
    }

    /// Reads a field of a map. Returns `None` if it does not exist.
    pub async fn field<T: DeserializeOwned>(
        &self,
        key: &str,
        field: &str,
    ) -> Result<Option<Versioned<T>>, ClientError> {
        absent_as_none(self.read(RecordKind::Maps, key, Some(field), versioned).await)
    }

    /// Reads the score of a member of a sorted set. Returns `None` if the member does not exist.
    pub async fn score(&self, key: &str, member: &str) -> Result<Option<Versioned<f64>>, ClientError> {
        absent_as_none(self.read(RecordKind::SortedSets, key, Some(member), scalar).await)
    }

    /// Counts the members or fields of a set, map or sorted set.
    pub async fn size(&self, kind: RecordKind, key: &str) -> Result<CollectionSize, ClientError> {
        if !kind.is_collection() {
            return Err(ClientError::Setup(format!(
                "a {} has no members or fields to count",
                kind.singular()
            )));
        }
        let namespace = &self.name;
        let request = Request::get(self.path([kind.plural(), key])?.query("size", "true"));
        let operation = || RecordName { namespace, key }.describe("get the size of", kind);
        let parse = |response: &BufferedResponse| from_slice(&response.body);
        self.client
            .call(request, &Scope::of_key(namespace, key), None, &operation, parse)
            .await
    }

    /// Reads up to 1,000 targets with one request, and returns the results in the same order. The
    /// result is `None` for a target that does not exist, even if it is a counter.
    ///
    /// A target in a collection must name a member or field. Only keys that share a hash tag are
    /// read atomically.
    ///
    /// # Errors
    /// Fails with `invalid_request` if there are too many targets or their values exceed 16 MiB.
    /// Returns [`ClientError::MergeFailed`] if the namespace's merge handler fails.
    pub async fn read_many(&self, targets: &[Target<'_>]) -> Result<Vec<Option<Entry>>, ClientError> {
        #[derive(Deserialize)]
        struct Response {
            results: Vec<EntryBody>,
        }
        if targets.is_empty() {
            return Ok(Vec::new());
        }
        let request = Request::json(Method::POST, self.path(["read"])?, &json!({ "records": targets }));
        let scope = Scope::of_keys(&self.name, targets.iter().map(|target| target.key));
        let operation = || format!("read records of {}", self.name);
        let parse = |response: &BufferedResponse| {
            let Response { results } = from_slice(&response.body)?;
            if results.len() != targets.len() {
                return Err(serde_json::Error::custom("wrong number of results"));
            }
            std::iter::zip(results, targets)
                .map(|(body, target)| body.found.then(|| body.parse(target.kind)).transpose())
                .collect()
        };
        let entries: Vec<Option<Entry>> = self.client.call(request, &scope, None, &operation, parse).await?;
        for (entry, target) in entries.iter().zip(targets) {
            if let Some(entry) = entry {
                entry.check_merge(target.key)?;
            }
        }
        Ok(entries)
    }

    /// Applies one write.
    pub async fn write(&self, write: Write) -> Result<WriteResult, ClientError> {
        Ok(self.batch(&[write]).await?.remove(0))
    }

    /// Applies writes atomically. All keys must be equal or share a hash tag, such as `{ann}:cart`
    /// and `{ann}:orders`.
    pub async fn batch(&self, writes: &[Write]) -> Result<Vec<WriteResult>, ClientError> {
        self.batch_with_key(writes, &format!("{:032x}", backoff::random()))
            .await
    }

    /// Like [`Namespace::batch`], but with the caller's idempotency key of up to 128 bytes. For 24
    /// hours by default, a repeat in the same region returns the first outcome.
    pub async fn batch_with_key(&self, writes: &[Write], key: &str) -> Result<Vec<WriteResult>, ClientError> {
        #[derive(Deserialize)]
        struct Response {
            results: Vec<WriteResult>,
        }
        let Some(first) = writes.first().map(Write::key) else {
            return Ok(Vec::new());
        };
        // Rejects a key that could not be read back.
        self.path([first])?;
        writes.iter().try_for_each(Write::check_numbers)?;
        let request = Request::json(
            Method::POST,
            self.path(["batch"])?,
            &json!({ "operations": writes }),
        );
        let parse = |response: &BufferedResponse| match from_slice(&response.body)? {
            Response { results } if results.len() == writes.len() => Ok(results),
            _ => Err(serde_json::Error::custom("wrong number of results")),
        };
        let operation = || format!("write {first:?} to {}", self.name);
        self.client
            .call(
                request,
                &Scope::of_key(&self.name, first),
                Some(key),
                &operation,
                parse,
            )
            .await
    }

    /// Lists the keys of one record type that start with `prefix`, in byte order.
    pub fn keys(&self, kind: RecordKind, prefix: &str) -> Stream<ListedKey> {
        self.keys_in(kind, prefix, NameRange::default())
    }

    /// Lists the keys of one record type that start with `prefix` and are within `range`.
    pub fn keys_in(&self, kind: RecordKind, prefix: &str, range: NameRange<'_>) -> Stream<ListedKey> {
        self.pages(self.listing_path(kind, prefix, range), Scope::Listing, Ok)
    }

    /// Like [`Namespace::keys_in`], but also returns the values. The node rejects collection types.
    ///
    /// # Errors
    /// Ends with [`ClientError::MergeFailed`] if the namespace's merge handler fails.
    pub fn entries(&self, kind: RecordKind, prefix: &str, range: NameRange<'_>) -> Stream<(String, Entry)> {
        let path = self
            .listing_path(kind, prefix, range)
            .map(|path| path.query("values", "true"));
        let parse = move |bodies: Vec<EntryBody>| {
            let parse_one = |body: EntryBody| Ok((body.key.clone(), body.parse(kind)?));
            bodies.into_iter().map(parse_one).collect()
        };
        let entries: Stream<(String, Entry)> = self.pages(path, Scope::Listing, parse);
        let checked = stream::try_unfold(entries, |mut entries| async {
            let Some((key, entry)) = entries.try_next().await? else {
                return Ok(None);
            };
            entry.check_merge(&key)?;
            Ok(Some(((key, entry), entries)))
        });
        checked.boxed()
    }

    /// Lists the members of a set in byte order.
    pub fn members(&self, key: &str) -> Stream<String> {
        self.members_in(key, NameRange::default())
    }

    /// Lists the members of a set that are within `range`.
    pub fn members_in(&self, key: &str, range: NameRange<'_>) -> Stream<String> {
        let path = self.path(["sets", key]).map(|path| range.apply(path));
        self.pages(path, Scope::of_key(&self.name, key), Ok)
    }

    /// Lists the names and values of a map's fields in byte order.
    pub fn fields<T: DeserializeOwned + Send + 'static>(&self, key: &str) -> Stream<(String, T)> {
        self.fields_in(key, NameRange::default())
    }

    /// Lists the fields of a map whose names are within `range`.
    pub fn fields_in<T: DeserializeOwned + Send + 'static>(
        &self,
        key: &str,
        range: NameRange<'_>,
    ) -> Stream<(String, T)> {
        let path = self.path(["maps", key]).map(|path| range.apply(path));
        let reverse = range.reverse;
        let order = move |fields: BTreeMap<String, T>| {
            let mut fields = Vec::from_iter(fields);
            if reverse {
                fields.reverse();
            }
            Ok(fields)
        };
        self.pages(path, Scope::of_key(&self.name, key), order)
    }

    /// Lists up to `limit` members of a sorted set, ordered by score and then by name.
    ///
    /// A listing with several pages can miss or repeat a member whose score changes concurrently.
    pub fn scores(&self, key: &str, range: ScoreRange, limit: Option<usize>) -> Stream<ScoredMember> {
        let limit = limit.unwrap_or(usize::MAX);
        let page_limit = limit.min(PAGE_MEMBERS_MAX).to_string();
        let path = self
            .path(["sorted_sets", key])
            .map(|path| range.apply(path).query("limit", &page_limit));
        self.pages(path, Scope::of_key(&self.name, key), Ok)
            .take(limit)
            .boxed()
    }

    /// Returns the `count` members with the highest scores, highest first.
    pub async fn top(&self, key: &str, count: usize) -> Result<Vec<ScoredMember>, ClientError> {
        let descending = ScoreRange {
            reverse: true,
            ..ScoreRange::default()
        };
        self.scores(key, descending, Some(count)).try_collect().await
    }

    /// Finds the objects under `prefix` that match a query, such as `tag.env=prod size>=1MiB`. The
    /// bucket must have the `search_index` setting.
    pub fn search(&self, query: &str, prefix: &str) -> Stream<ObjectInfo> {
        let path = self
            .path(["search"])
            .map(|path| path.query("q", query).query("prefix", prefix));
        self.pages(path, Scope::Search, Ok)
    }

    /// Streams the change feed, and resumes it in any region after a failure.
    ///
    /// The feed opens when the stream is first polled, and its first event is a checkpoint. Changes
    /// can repeat after a reconnect. After `cursor_expired`, start again from a snapshot.
    pub fn watch(&self, options: WatchOptions) -> Stream<Event> {
        watch::events(self.clone(), options)
    }

    /// Stores a checkpoint's cursor for [`Start::Consumer`](crate::Start::Consumer). The cluster
    /// retains all later changes until the consumer advances or is deleted.
    pub async fn store_cursor(&self, consumer: &str, cursor: &str) -> Result<(), ClientError> {
        let request = Request::json(
            Method::PUT,
            self.path(["consumers", consumer])?,
            &json!({ "cursor": cursor }),
        );
        self.administer(request, "store a cursor of").await
    }

    /// Deletes a named consumer.
    pub async fn delete_consumer(&self, consumer: &str) -> Result<(), ClientError> {
        let request = Request::new(Method::DELETE, self.path(["consumers", consumer])?);
        self.administer(request, "delete a consumer of").await
    }

    /// Changes the given settings, such as `{"conflict_policy": "siblings"}`.
    pub async fn configure(&self, settings: &Value) -> Result<(), ClientError> {
        self.administer(Request::json(Method::PUT, self.path([])?, settings), "configure")
            .await
    }

    async fn administer(&self, request: Request, action: &str) -> Result<(), ClientError> {
        let operation = || format!("{action} {}", self.name);
        self.client
            .call(request, &Scope::None, None, &operation, |_| Ok(()))
            .await
    }

    pub(crate) fn path<'a>(
        &'a self,
        segments: impl IntoIterator<Item = &'a str>,
    ) -> Result<RequestPath, ClientError> {
        let mut segments = std::iter::once(self.name.as_str()).chain(segments);
        segments.try_fold(RequestPath::new("/v1/data"), |path, segment| match segment {
            "" => Err(ClientError::Setup("names and keys cannot be empty".to_owned())),
            _ => Ok(path.segment(segment)?),
        })
    }

    async fn read<T>(
        &self,
        kind: RecordKind,
        key: &str,
        part: Option<&str>,
        parse: fn(&BufferedResponse) -> serde_json::Result<T>,
    ) -> Result<T, ClientError> {
        let request = Request::get(self.path([kind.plural(), key].into_iter().chain(part))?);
        let namespace = &self.name;
        let operation = || RecordName { namespace, key }.describe("get", kind);
        self.client
            .call(request, &Scope::of_key(namespace, key), None, &operation, parse)
            .await
    }

    fn listing_path(
        &self,
        kind: RecordKind,
        prefix: &str,
        range: NameRange<'_>,
    ) -> Result<RequestPath, ClientError> {
        Ok(range.apply(self.path([kind.plural()])?.query("prefix", prefix)))
    }

    /// Follows the cursors of a listing. `convert` turns the contents of each page into items.
    fn pages<P: DeserializeOwned + 'static, T: Send + 'static>(
        &self,
        path: Result<RequestPath, ClientError>,
        scope: Scope,
        convert: impl Fn(P) -> serde_json::Result<Vec<T>> + Copy + Send + Sync + 'static,
    ) -> Stream<T> {
        let path = match path {
            Ok(path) => path,
            Err(error) => return stream::iter([Err(error)]).boxed(),
        };
        let first = Some((self.client.clone(), path, scope, None::<String>));
        let pages = stream::try_unfold(first, move |state| async move {
            let Some((client, path, scope, after)) = state else {
                return Ok::<_, ClientError>(None);
            };
            let request = Request::get(path.clone().query_optional("after", after.as_deref()));
            let parse = |response: &BufferedResponse| match from_slice::<Page<P>>(&response.body)? {
                page if page.next.is_some() && page.next == after => {
                    Err(serde_json::Error::custom("the cursor did not advance"))
                }
                Page { items, next } => Ok(Page {
                    items: convert(items)?,
                    next,
                }),
            };
            let page = client
                .call(request, &scope, None, &|| format!("list {path}"), parse)
                .await?;
            let next = page.next.map(|next| (client, path, scope, Some(next)));
            Ok(Some((stream::iter(page.items).map(Ok), next)))
        });
        pages.try_flatten().boxed()
    }
}

fn versioned<T: DeserializeOwned>(response: &BufferedResponse) -> serde_json::Result<Versioned<T>> {
    Ok(Versioned {
        value: from_slice(&response.body)?,
        etag: response.header("etag"),
    })
}

/// Parses a counter, a flag or a score.
fn scalar<T: DeserializeOwned>(response: &BufferedResponse) -> serde_json::Result<Versioned<T>> {
    #[derive(Deserialize)]
    struct Scalar<T> {
        #[serde(alias = "enabled", alias = "score")]
        value: T,
    }
    let Versioned {
        value: Scalar { value },
        etag,
    } = versioned(response)?;
    Ok(Versioned { value, etag })
}
