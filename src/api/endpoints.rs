//! The table of endpoints. Method, path, who answers, what may be asked, and what the OpenAPI document says stand in one entry; each
//! surface has its entries beside its handlers, and each type of record in its file.
//!
//! Paths are matched before percent-decoding: literals as they are, names as any segment, also an empty one, so that
//! whoever answers can say what is wrong with it.

use axum::body::Body;
use axum::http::{Method, Response};
use futures_util::future::BoxFuture;
use utoipa::ToSchema;

use crate::api::http_request::HttpRequest;
use crate::api::openapi::{self, SchemaOf};
use crate::api::problem::Problem;
use crate::api::v1::cluster;
use crate::api::v1::data::{self, Make, Show};
use crate::api::{Api, health};
use crate::model::access::{Resource, Role};
use crate::model::record::RecordType;

/// The methods that some endpoint has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Get,
    /// Goes wherever GET goes.
    Head,
    Put,
    Post,
    Delete,
}

impl Verb {
    pub(crate) const ALL: [Self; 5] = [Self::Get, Self::Head, Self::Put, Self::Post, Self::Delete];

    /// The verb of a method; none for methods that no endpoint has.
    pub(crate) fn of(method: &Method) -> Option<Self> {
        match *method {
            Method::GET => Some(Self::Get),
            Method::HEAD => Some(Self::Head),
            Method::PUT => Some(Self::Put),
            Method::POST => Some(Self::Post),
            Method::DELETE => Some(Self::Delete),
            _ => None,
        }
    }

    /// Whether it may change something.
    pub(crate) fn writes(self) -> bool {
        !matches!(self, Self::Get | Self::Head)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Head => "HEAD",
            Self::Put => "PUT",
            Self::Post => "POST",
            Self::Delete => "DELETE",
        }
    }
}

/// Answers a request.
pub(crate) type Run =
    for<'a> fn(&'a Api, &'a HttpRequest<'a>) -> BoxFuture<'a, Result<Response<Body>, Problem>>;

/// Who answers.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// The coordinator reads records of a type, and this shows them.
    Read(RecordType, Show),
    /// This makes an operation of the request, and the coordinator carries it out. With the name that it has in batches; empty where
    /// it has none.
    Write(RecordType, &'static str, Make),
    /// Several writes at once.
    Batch,
    /// As of records: refused while there is too much to do, and first if it can wait (`Atoll-Priority`). With its name in the audit log, as
    /// those that follow.
    Namespaces(&'static str, Run),
    /// However much there is to do. What is answered is true only now.
    Operators(&'static str, Run),
    /// The same, about what each tenant has for itself: its admins get their own.
    Admins(&'static str, Run),
    /// As of operators, and nothing that is asked is refused.
    Probe(Run),
}

/// What is in a body.
#[derive(Clone, Copy)]
pub(crate) enum Content {
    Nothing,
    Json(SchemaOf),
    /// Whatever has this media type.
    Other(&'static str),
}

pub(crate) const fn json<T: ToSchema>() -> Content {
    Content::Json(openapi::reference::<T>)
}

/// The body of a request: what errors call it, and its limit.
#[derive(Clone, Copy)]
pub(crate) struct Payload {
    pub(crate) what: &'static str,
    pub(crate) bytes_max: usize,
    pub(crate) content: Content,
}

/// What a query or the headers may have, and what it is for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Parameter {
    Text(&'static str, &'static str),
    /// A whole number of at least 1.
    Number(&'static str, &'static str),
    /// One of these.
    Choice(&'static str, &'static str, &'static [&'static str]),
}

impl Parameter {
    pub(crate) fn name(&self) -> &'static str {
        let (Self::Text(name, _) | Self::Number(name, _) | Self::Choice(name, ..)) = self;
        name
    }
}

const AFTER: Parameter = Parameter::Text(
    "after",
    "Returns only items after this cursor. Pass `next` from the previous page",
);
const LIMIT: Parameter = Parameter::Number(
    "limit",
    "Maximum number of items to return. Defaults to 1000 and is capped at 10000",
);

/// Which members or fields are listed.
pub(crate) const PAGE: &[Parameter] = &[AFTER, LIMIT];

/// Which keys are listed.
pub(crate) const KEYS: &[Parameter] = &[
    Parameter::Text("prefix", "Returns only keys with this prefix"),
    AFTER,
    LIMIT,
];

/// An entry of the table.
#[derive(Clone, Copy)]
pub(crate) struct Endpoint {
    pub(crate) verb: Verb,
    /// With names in braces.
    pub(crate) path: &'static str,
    /// How many these are, and what stands around them.
    pub(crate) names: usize,
    pub(crate) literals: [&'static str; 4],
    pub(crate) handler: Handler,
    /// For people. The first line says what it does.
    pub(crate) about: &'static str,
    pub(crate) query: &'static [Parameter],
    /// Those that only it looks at.
    pub(crate) headers: &'static [Parameter],
    pub(crate) payload: Option<Payload>,
    /// Answers that are no errors, or that no other endpoint gives: status, meaning, and body.
    pub(crate) answers: [Option<(u16, &'static str, Content)>; 3],
}

impl Endpoint {
    pub(crate) const fn new(verb: Verb, path: &'static str, about: &'static str, handler: Handler) -> Self {
        let (mut names, mut literals, mut rest, mut place) = (0, [""; 4], path, 0);
        while place < rest.len() {
            if rest.as_bytes()[place] == b'{' && place > 0 {
                (literals[names], rest) = rest.split_at(place);
                place = 0;
            } else if rest.as_bytes()[place] == b'}' {
                names += 1;
                rest = rest.split_at(place + 1).1;
                place = 0;
            } else {
                place += 1;
            }
        }
        literals[names] = rest;
        Self {
            verb,
            path,
            names,
            literals,
            handler,
            about,
            query: &[],
            headers: &[],
            payload: None,
            answers: [None; 3],
        }
    }

    /// The keys of a type of record.
    pub(crate) const fn keys(path: &'static str, record_type: RecordType) -> Self {
        let handler = Handler::Read(record_type, data::keys);
        Self::new(
            Verb::Get,
            path,
            "Lists the keys of this record type, in byte order.",
            handler,
        )
        .query(KEYS)
        .answers(200, "A page of keys", json::<data::Keys>())
    }

    pub(crate) const fn query(mut self, query: &'static [Parameter]) -> Self {
        self.query = query;
        self
    }

    pub(crate) const fn headers(mut self, headers: &'static [Parameter]) -> Self {
        self.headers = headers;
        self
    }

    pub(crate) const fn takes(mut self, what: &'static str, bytes_max: usize, content: Content) -> Self {
        self.payload = Some(Payload {
            what,
            bytes_max,
            content,
        });
        self
    }

    pub(crate) const fn answers(mut self, status: u16, about: &'static str, content: Content) -> Self {
        let mut place = 0;
        while self.answers[place].is_some() {
            place += 1;
        }
        self.answers[place] = Some((status, about, content));
        self
    }

    /// Whether it answers such requests.
    pub(crate) fn has(&self, verb: Verb) -> bool {
        self.verb == verb || (self.verb, verb) == (Verb::Get, Verb::Head)
    }

    /// The role that it takes, and whether it is about the cluster or about what each tenant has; none where everybody may ask. Without a
    /// word here no new kind of handler compiles. docs/security.md has the same, route by route, and a test compares them.
    pub(crate) fn needs(&self) -> Option<(Role, Resource<'static>)> {
        match self.handler {
            Handler::Read(..) => Some((Role::Reader, Resource::Tenant)),
            Handler::Write(..) | Handler::Batch => Some((Role::Writer, Resource::Tenant)),
            Handler::Namespaces(..) if self.verb.writes() => Some((Role::Admin, Resource::Tenant)),
            Handler::Namespaces(..) => Some((Role::Reader, Resource::Tenant)),
            Handler::Operators(..) => Some((Role::Admin, Resource::Cluster)),
            Handler::Admins(..) => Some((Role::Admin, Resource::Tenant)),
            Handler::Probe(_) => None,
        }
    }

    /// Whether the first name in its path is that of a namespace.
    pub(crate) fn is_in_namespace(&self) -> bool {
        self.literals[0] == "/v1/data/"
    }

    /// What it does, as the audit log names it: `register.put`. Such names stay when paths change.
    pub(crate) fn action(&self) -> String {
        let (record_type, name) = match self.handler {
            Handler::Read(record_type, _) if self.names == 1 => (record_type, "list"),
            Handler::Read(record_type, _) => (record_type, "get"),
            // A member or a field, which batches name in another way.
            Handler::Write(record_type, "", _) if self.verb == Verb::Delete => (record_type, "delete"),
            Handler::Write(record_type, "", _) => (record_type, "put"),
            Handler::Write(record_type, name, _) => (record_type, name),
            Handler::Batch => return "batch".to_owned(),
            Handler::Namespaces(name, _) | Handler::Operators(name, _) | Handler::Admins(name, _) => {
                return name.to_owned();
            }
            Handler::Probe(_) => return "probe".to_owned(),
        };
        format!("{}.{name}", record_type.name())
    }

    /// Whether what it is about has an entity tag, and so preconditions: a record that is one row, a member or a field.
    pub(crate) fn has_entity_tag(&self) -> bool {
        match self.handler {
            Handler::Read(record_type, _) | Handler::Write(record_type, ..) => {
                self.names == if record_type.has_parts() { 3 } else { 2 }
            }
            _ => false,
        }
    }

    /// Whether it is about a single register: these alone can have siblings.
    pub(crate) fn is_register(&self) -> bool {
        let is_of_registers = matches!(
            self.handler,
            Handler::Read(RecordType::Register, _) | Handler::Write(RecordType::Register, ..)
        );
        is_of_registers && self.has_entity_tag()
    }

    /// The raw segments that stand for the names in its path; none if this is another path.
    fn names_in<'a>(&self, path: &'a str) -> Option<[&'a str; 3]> {
        let mut names = [""; 3];
        let mut rest = path.strip_prefix(self.literals[0])?;
        for (name, literal) in names.iter_mut().zip(&self.literals[1..]).take(self.names) {
            let end = rest.find('/').unwrap_or(rest.len());
            (*name, rest) = rest.split_at(end);
            rest = rest.strip_prefix(*literal)?;
        }
        rest.is_empty().then_some(names)
    }
}

/// The table. Records come first, since they are asked for most.
fn parts() -> impl Iterator<Item = &'static [Endpoint]> {
    let others = [cluster::ENDPOINTS, health::ENDPOINTS];
    data::ENDPOINTS.iter().copied().chain(others)
}

/// All of it.
pub(crate) fn all() -> impl Iterator<Item = &'static Endpoint> {
    parts().flatten()
}

/// What a request leads to.
#[derive(Clone, Copy)]
pub(crate) struct Found<'a> {
    pub(crate) endpoint: &'static Endpoint,
    /// Its place in the table.
    pub(crate) place: usize,
    /// The raw segments that stand for its names, in order; the others are empty.
    pub(crate) names: [&'a str; 3],
}

/// The endpoint of a method and a raw path. Where the path has none with that method: another one of its endpoints.
pub(crate) fn find(verb: Option<Verb>, path: &str) -> Option<Found<'_>> {
    let verb = match verb {
        Some(Verb::Head) => Some(Verb::Get),
        other => other,
    };
    search(path, |endpoint| Some(endpoint.verb) == verb).or_else(|| search(path, |_| true))
}

fn search(path: &str, is_wanted: impl Fn(&Endpoint) -> bool) -> Option<Found<'_>> {
    let mut place = 0;
    for part in parts() {
        for endpoint in part {
            if is_wanted(endpoint)
                && let Some(names) = endpoint.names_in(path)
            {
                return Some(Found {
                    endpoint,
                    place,
                    names,
                });
            }
            place += 1;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_leads_to_its_endpoint() {
        for endpoint in all() {
            let found = find(Some(endpoint.verb), endpoint.path).unwrap();
            let wanted = (endpoint.verb, endpoint.path);
            assert_eq!((found.endpoint.verb, found.endpoint.path), wanted);
            let names = endpoint
                .path
                .split('/')
                .filter(|segment| segment.starts_with('{'));
            let found = found.names.into_iter().filter(|name| !name.is_empty());
            assert!(names.eq(found), "{}", endpoint.path);
        }
    }
}
