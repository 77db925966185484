//! Set endpoints. Members are added and removed independently, and an add wins over a concurrent
//! remove.

use std::collections::HashSet;

use axum::body::Body;
use axum::http::Response;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::answer;
use crate::api::endpoints::Verb::{Delete, Get, Post, Put};
use crate::api::endpoints::{Content, Endpoint, Handler, PAGE, json};
use crate::api::problem::Problem;
use crate::api::v1::data::batch::OperationEffect;
use crate::api::v1::data::errors;
use crate::api::v1::data::request::Given;
use crate::api::v1::data::response::Read;
use crate::context::views::Answer;
use crate::model::ids::SubKey;
use crate::model::limits;
use crate::model::record::RecordType::Set;
use crate::model::request::Operation;
use crate::model::rows::Row;

const KEY: &str = "/v1/data/{namespace}/sets/{key}";
const MEMBER: &str = "/v1/data/{namespace}/sets/{key}/{member}";

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        KEY,
        "Atomically adds and removes members of a set. A member that is both added and removed \
         remains in the set.",
        Handler::Write(Set, "update", update),
    )
    .takes("the body", limits::REQUEST_BODY_BYTES_MAX, json::<SetUpdate>())
    .answers(
        200,
        "The number of members added and removed",
        json::<OperationEffect>(),
    ),
    Endpoint::new(
        Get,
        KEY,
        "Lists the members of a set in byte order. A set that was never written is empty.",
        Handler::Read(Set, show),
    )
    .query(PAGE)
    .answers(200, "A page of members", json::<Members>()),
    Endpoint::new(
        Get,
        MEMBER,
        "Checks whether a member is in a set.",
        Handler::Read(Set, show_member),
    )
    .answers(200, "The member is in the set", json::<Member<'_>>()),
    Endpoint::new(
        Put,
        MEMBER,
        "Adds a member to a set. Succeeds even if the member already exists.",
        Handler::Write(Set, "", put_member),
    )
    .answers(204, "Added, or was already present", Content::Nothing),
    Endpoint::new(
        Delete,
        MEMBER,
        "Removes a member from a set. Succeeds even if the member does not exist.",
        Handler::Write(Set, "", delete_member),
    )
    .answers(204, "Removed, or was absent", Content::Nothing),
    Endpoint::keys("/v1/data/{namespace}/sets", Set),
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
struct Members {
    /// The members, in byte order.
    members: Vec<String>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    next: Option<String>,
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
pub(super) fn parts(list: &str, texts: &[String]) -> Result<Vec<SubKey>, Problem> {
    let mut seen = HashSet::with_capacity(texts.len());
    let texts = texts.iter().enumerate();
    let once = texts.filter(|(_, text)| seen.insert(text.as_str()));
    let parts = once.map(|(position, text)| {
        SubKey::new(text)
            .map_err(|error| Problem::invalid(format!("in the body, {list}[{position}]: {error}")))
    });
    parts.collect()
}

fn update(given: &Given<'_>) -> Result<Operation, Problem> {
    let update: SetUpdate = given.json()?;
    Ok(Operation::UpdateSet {
        add: parts("add", &update.add)?,
        remove: parts("remove", &update.remove)?,
    })
}

fn put_member(given: &Given<'_>) -> Result<Operation, Problem> {
    let (add, remove) = (vec![given.part()?], Vec::new());
    Ok(Operation::UpdateSet { add, remove })
}

fn delete_member(given: &Given<'_>) -> Result<Operation, Problem> {
    let (add, remove) = (Vec::new(), vec![given.part()?]);
    Ok(Operation::UpdateSet { add, remove })
}

fn show(_: &Read<'_>, answer: Answer) -> Result<Response<Body>, Problem> {
    let Answer::Members(page) = answer else {
        return Err(errors::mismatched());
    };
    Ok(answer::json(&Members {
        members: page.members,
        next: page.next,
    }))
}

fn show_member(read: &Read<'_>, answer: Answer) -> Result<Response<Body>, Problem> {
    let Answer::Row(Row::Member(row)) = answer else {
        return Err(errors::mismatched());
    };
    let (Some(tag), Some(member)) = (row.entity_tag(), read.part()) else {
        return Err(read.missing());
    };
    read.show(Some(&tag), None, answer::json(&Member { member }))
}
