//! Sorted set endpoints. An add wins over a concurrent remove, the last assigned score wins, and
//! increments are summed (decision 0155).

use atoll_core::model::ids::SubKey;
use atoll_core::model::limits;
use atoll_core::model::records::RecordType::SortedSet;
use atoll_core::model::records::rows::{Collection, FieldUpdate, Number};
use atoll_core::model::request::Operation;
use atoll_core::model::results::QueryResult;
use atoll_services::JsonText;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, SCORES, json};
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::v1::data::batch::OperationEffect;
use crate::v1::data::expiration::{part_ttl_endpoint, record_ttl_endpoint};
use crate::v1::data::json_fields::JsonFields;
use crate::v1::data::listings::keys_endpoint;
use crate::v1::data::maps::parse_numbers;
use crate::v1::data::operation_input::OperationInput;
use crate::v1::data::response::{PageEnd, ReadContext, render_collection, time_text};
use crate::v1::data::sets::parse_sub_keys;
use crate::v1::data::values::{raw_json, raw_number};

const KEY: &str = "/v1/data/{namespace}/sorted_sets/{key}";
const MEMBER: &str = "/v1/data/{namespace}/sorted_sets/{key}/{member}";
const TTL: &[Parameter] = &[Parameter::Number(
    "ttl_seconds",
    "Expires each assigned or new member after this many seconds, at most ten years",
)];

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        KEY,
        "Atomically removes members, sets scores and increments scores, in that order.",
        Handler::Write(SortedSet, Some("update"), update),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(TTL)
    .request_body(
        "the body",
        limits::REQUEST_BODY_BYTES_MAX,
        json::<SortedSetUpdate<'_>>(),
    )
    .responses(
        200,
        "The number of scores set and members removed, and the incremented scores",
        json::<OperationEffect>(),
    ),
    Endpoint::new(
        Get,
        KEY,
        "Lists the members of a sorted set by score, and then in byte order.\n\nFor the top N, pass \
         `reverse=true` and `limit=N`. A sorted set that was never written is empty.",
        Handler::Read(SortedSet, render),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(SCORES)
    .responses(200, "A page of members", json::<ScoredMembers<'_>>()),
    Endpoint::new(
        Delete,
        KEY,
        "Drops a sorted set of any size by removing all members that this region has observed. \
         Concurrent writes in other regions are preserved.",
        Handler::Write(SortedSet, Some("delete"), delete),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Dropped, or was empty", BodyContentType::Empty),
    Endpoint::new(
        Get,
        MEMBER,
        "Reads the score of a member.",
        Handler::Read(SortedSet, render_member),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(200, "The member and its score", json::<ScoredMember<'_>>()),
    Endpoint::new(
        Put,
        MEMBER,
        "Sets the score of a member, and adds the member if necessary.",
        Handler::Write(SortedSet, None, put_member),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .query(TTL)
    .request_body("the body", limits::REQUEST_BODY_BYTES_MAX, json::<Score<'_>>())
    .responses(204, "Set", BodyContentType::Empty),
    Endpoint::new(
        Delete,
        MEMBER,
        "Removes a member from a sorted set. Succeeds even if the member does not exist.",
        Handler::Write(SortedSet, None, delete_member),
        Reveals::Addressed,
        EngineChoice::Namespace,
    )
    .responses(204, "Removed, or was absent", BodyContentType::Empty),
    record_ttl_endpoint(KEY, SortedSet),
    part_ttl_endpoint(MEMBER, SortedSet),
    keys_endpoint("/v1/data/{namespace}/sorted_sets", SortedSet),
];

/// A sorted set update of at most 1000 operations. Scores are finite 64-bit floating-point numbers.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SortedSetUpdate<'a> {
    /// Members and their new scores.
    #[serde(borrow, default)]
    #[schema(value_type = BTreeMap<String, f64>)]
    set: JsonFields<'a>,
    /// Members and the amounts to add to their scores. A missing member counts as 0.
    #[serde(borrow, default)]
    #[schema(value_type = BTreeMap<String, f64>)]
    increment: JsonFields<'a>,
    /// Members to remove.
    #[serde(default)]
    remove: Vec<String>,
}

/// The new score of a member.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Score<'a> {
    /// A finite 64-bit floating-point number.
    #[serde(borrow)]
    #[schema(value_type = f64)]
    score: &'a RawValue,
}

/// A page of a sorted set.
#[derive(Debug, Serialize, ToSchema)]
struct ScoredMembers<'a> {
    /// The members, ordered by score and then by name.
    members: Vec<ScoredMember<'a>>,
    #[serde(flatten)]
    end: PageEnd,
}

/// A member of a sorted set.
#[derive(Debug, Serialize, ToSchema)]
struct ScoredMember<'a> {
    /// The member.
    member: &'a str,
    /// The score in this region.
    #[schema(value_type = f64)]
    score: JsonText<'a>,
    /// Expiration time (RFC 3339). Omitted if the member has no TTL of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

fn parse_score(json: &[u8]) -> Option<Number> {
    Number::score(str::from_utf8(json).ok()?.parse().ok()?)
}

fn assignment((member, score): (SubKey, Number)) -> (SubKey, Bytes) {
    (member, score.to_string().into())
}

fn update(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let update: SortedSetUpdate<'_> = input.json()?;
    let scores = parse_numbers("set", &update.set, parse_score)?;
    let update = FieldUpdate {
        remove: parse_sub_keys("remove", &update.remove)?,
        set: scores.into_iter().map(assignment).collect(),
        increment: parse_numbers("increment", &update.increment, parse_score)?,
    };
    Ok(Operation::update_fields(Collection::SortedSet, update))
}

fn delete(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    input.ensure_no_fields()?;
    Ok(Operation::Drop(Collection::SortedSet))
}

fn put_member(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let Score { score } = input.json()?;
    let score = parse_score(score.get().as_bytes())
        .ok_or_else(|| Problem::invalid("in the body, score is not a finite number: use a JSON number"))?;
    let update = FieldUpdate {
        set: vec![assignment((input.part()?, score))],
        ..FieldUpdate::default()
    };
    Ok(Operation::update_fields(Collection::SortedSet, update))
}

fn delete_member(input: &OperationInput<'_>) -> Result<Operation, Problem> {
    let update = FieldUpdate {
        remove: vec![input.part()?],
        ..FieldUpdate::default()
    };
    Ok(Operation::update_fields(Collection::SortedSet, update))
}

fn render(_: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    render_collection(result, |page| {
        let members = page.entries.iter().map(|entry| ScoredMember {
            member: &entry.name,
            score: raw_json(&entry.json),
            expires_at: entry.expires_at.map(time_text),
        });
        responses::json(&ScoredMembers {
            members: members.collect(),
            end: PageEnd::of(page),
        })
    })
}

fn render_member(read: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    let row = result.into_row()?;
    let (Some(score), Some(member)) = (row.score(), read.part()) else {
        return Err(read.not_found());
    };
    let response = responses::json(&ScoredMember {
        member,
        score: raw_number(score).into(),
        expires_at: row.expires_at().map(time_text),
    });
    let version = row.as_field().and_then(|field| field.version());
    read.respond(row.entity_tag(read.now(0)).as_deref(), version, response)
}
