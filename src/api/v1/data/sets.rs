//! Set endpoints. Members are added and removed independently, and an add wins over a concurrent
//! remove.

use std::collections::{BTreeMap, HashSet};

use atoll_core::model::ids::SubKey;
use atoll_core::model::limits;
use atoll_core::model::records::RecordType::Set;
use atoll_core::model::records::rows::Collection;
use atoll_core::model::request::Operation;
use atoll_core::model::results::QueryResult;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, PAGE, Parameter, json};
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::v1::data::batch::OperationEffect;
use crate::v1::data::expiration::{part_ttl_endpoint, record_ttl_endpoint};
use crate::v1::data::listings::keys_endpoint;
use crate::v1::data::operation_input::OperationInput;
use crate::v1::data::response::{PageEnd, ReadContext, expiration_texts, render_collection};

const KEY: &str = "/v1/data/{namespace}/sets/{key}";
const MEMBER: &str = "/v1/data/{namespace}/sets/{key}/{member}";
const TTL: &[Parameter] = &[Parameter::Number(
    "ttl_seconds",
    "Expires each written member after this many seconds, at most ten years",
)];

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        KEY,
        "Atomically adds and removes members of a set. A member that is both added and removed \
         remains in the set.",
        Handler::Write(Set, Some("update"), update),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(TTL)
    .request_body("the body", limits::REQUEST_BODY_BYTES_MAX, json::<SetUpdate>())
    .responses(
        200,
        "The number of members added and removed",
        json::<OperationEffect>(),
    ),
    Endpoint::new(
        Get,
        KEY,
        "Lists the members of a set in byte order. A set that was never written is empty.",
        Handler::Read(Set, render),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(PAGE)
    .responses(200, "A page of members", json::<Members<'_>>()),
    Endpoint::new(
        Delete,
        KEY,
        "Drops a set of any size by removing all members that this region has observed. Concurrent \
         writes in other regions are preserved.",
        Handler::Write(Set, Some("delete"), delete),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Dropped, or was empty", BodyContentType::Empty),
    Endpoint::new(
        Get,
        MEMBER,
        "Checks whether a member is in a set.",
        Handler::Read(Set, render_member),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(200, "The member is in the set", json::<Member<'_>>()),
    Endpoint::new(
        Put,
        MEMBER,
        "Adds a member to a set. Succeeds even if the member already exists.",
        Handler::Write(Set, None, put_member),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(TTL)
    .responses(204, "Added, or was already present", BodyContentType::Empty),
    Endpoint::new(
        Delete,
        MEMBER,
        "Removes a member from a set. Succeeds even if the member does not exist.",
        Handler::Write(Set, None, delete_member),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Removed, or was absent", BodyContentType::Empty),
    record_ttl_endpoint(KEY, Set),
    part_ttl_endpoint(MEMBER, Set),
    keys_endpoint("/v1/data/{namespace}/sets", Set),
];

/// A set update of at most 1000 operations.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SetUpdate {
    /// Members to add.
    #[serde(default)]
    #[schema(example = json!(["a"]))]
    add: Vec<String>,
    /// Members to remove.
    #[serde(default)]
    #[schema(example = json!(["b"]))]
    remove: Vec<String>,
}

/// A page of a set.
#[derive(Debug, Serialize, ToSchema)]
struct Members<'a> {
    /// The members, in byte order.
    members: Vec<&'a str>,
    /// Expiration times (RFC 3339) of the members that have a TTL. Omitted if there are none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    expirations: BTreeMap<String, String>,
    #[serde(flatten)]
    end: PageEnd,
}

/// A member that is in the set.
#[derive(Debug, Serialize, ToSchema)]
struct Member<'a> {
    /// The member.
    member: &'a str,
}

/// Parses a list of members or fields, removing duplicates and preserving order.
///
/// # Errors
/// Returns 400 with the index of an item whose length is invalid.
pub(super) fn parse_sub_keys(list: &str, texts: &[String]) -> Result<Vec<SubKey>, Problem> {
    let mut seen = HashSet::with_capacity(texts.len());
    let texts = texts.iter().enumerate();
    let unique = texts.filter(|(_, text)| seen.insert(text.as_str()));
    let parts = unique.map(|(position, text)| {
        SubKey::new(text)
            .map_err(|error| Problem::invalid(format!("in the body, {list}[{position}]: {error}")))
    });
    parts.collect()
}

fn update(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let update: SetUpdate = input.json()?;
    Ok(Operation::UpdateSet {
        add: parse_sub_keys("add", &update.add)?,
        remove: parse_sub_keys("remove", &update.remove)?,
    })
}

fn delete(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    input.ensure_no_fields()?;
    Ok(Operation::Drop(Collection::Set))
}

fn put_member(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let add = vec![input.part()?];
    let remove = Vec::new();
    Ok(Operation::UpdateSet { add, remove })
}

fn delete_member(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let add = Vec::new();
    let remove = vec![input.part()?];
    Ok(Operation::UpdateSet { add, remove })
}

fn render(_: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    render_collection(result, |page| {
        responses::json(&Members {
            members: page.entries.iter().map(|entry| entry.name.as_str()).collect(),
            expirations: expiration_texts(page),
            end: PageEnd::of(page),
        })
    })
}

fn render_member(read: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    let row = result.into_member()?;
    let (Some(tag), Some(member)) = (row.entity_tag(), read.part()) else {
        return Err(read.not_found());
    };
    read.respond(Some(&tag), None, responses::json(&Member { member }))
}
