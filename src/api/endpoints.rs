//! Entries of the endpoint table, which `routes` assembles.
//!
//! Each entry holds the method, path, handler, engine, accepted parameters and OpenAPI documentation.
//! Entries are defined next to their handlers, with one file per record type.

use atoll_core::model::records::RecordType;
use atoll_core::model::security::{Resource, Role};
use axum::http::Method;
use futures_util::future::BoxFuture;
use serde_json::Value;
use utoipa::ToSchema;
use utoipa::openapi::{RefOr, Schema};

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::reveals::Reveals;
use crate::state::{ClusterApi, DataApi, HealthApi};
use crate::v1::auth::AuthFn;
use crate::v1::data::{BuildOperation, RenderRead};

/// An HTTP method supported by at least one endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Get,
    /// Routed like GET.
    Head,
    Put,
    Post,
    Delete,
    Patch,
}

impl Verb {
    pub const ALL: [Self; 6] = [
        Self::Get,
        Self::Head,
        Self::Put,
        Self::Post,
        Self::Delete,
        Self::Patch,
    ];

    /// Converts an HTTP method, or returns `None` if no endpoint supports it.
    pub(crate) fn from_method(method: &Method) -> Option<Self> {
        match *method {
            Method::GET => Some(Self::Get),
            Method::HEAD => Some(Self::Head),
            Method::PUT => Some(Self::Put),
            Method::POST => Some(Self::Post),
            Method::DELETE => Some(Self::Delete),
            Method::PATCH => Some(Self::Patch),
            _ => None,
        }
    }

    /// Returns whether the method can modify state.
    pub fn writes(self) -> bool {
        !matches!(self, Self::Get | Self::Head)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Head => "HEAD",
            Self::Put => "PUT",
            Self::Post => "POST",
            Self::Delete => "DELETE",
            Self::Patch => "PATCH",
        }
    }
}

/// An asynchronous request handler that uses the API state `A`.
pub type HandlerFn<A> = for<'a> fn(&'a A, &'a HttpRequest<'a>) -> BoxFuture<'a, HttpResult>;

/// The kind of handler behind an endpoint.
#[derive(Clone, Copy)]
pub enum Handler {
    /// A read of one record type. The coordinator executes the read and the function renders the
    /// result.
    Read(RecordType, RenderRead),
    /// A write. The function builds an operation, which the coordinator executes. The string is the
    /// operation's name in batches, if it has one.
    Write(RecordType, Option<&'static str>, BuildOperation),
    /// A batch of writes.
    Batch,
    /// A read of several records, which are named in the body.
    ReadMany,
    /// A namespace request, with its audit action name. Subject to load shedding, like record
    /// requests. Low-priority requests (`Atoll-Priority`) are shed first.
    Namespaces(&'static str, HandlerFn<DataApi>),
    /// Reads a change feed, manages its consumers, or searches a bucket.
    Feeds(&'static str, HandlerFn<DataApi>),
    /// A cluster administration request, with its audit action name. Exempt from load shedding. The
    /// response is never cached.
    Operators(&'static str, HandlerFn<ClusterApi>),
    /// Like `Operators`, but for per-tenant resources. Tenant admins see only their tenant.
    Admins(&'static str, HandlerFn<ClusterApi>),
    /// A request under `/v1/auth`. The handler authenticates and audits the request itself. The
    /// role is the documented minimum, or `None` for a public endpoint.
    Auth(Option<Role>, AuthFn),
    /// A probe, such as a health check, that accepts any caller and any query string. Exempt from
    /// load shedding. The response is never cached.
    Probe(HandlerFn<HealthApi>),
}

/// The rule that selects the engine for an endpoint's requests (decision 0126).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineChoice {
    /// The global engine. `Atoll-Placement` is ignored.
    Global,
    /// The engine that stores the namespace in the first path parameter.
    Namespace,
    /// Like [`Self::Namespace`], but also accepted while the namespace's binding is changing, so
    /// that the request can finish an interrupted change.
    NamespaceSettings,
    /// The global engine, for state that all engines share. A change that names a placement in
    /// `Atoll-Placement` is rejected.
    ClusterWide,
    /// The engine that `Atoll-Placement` names. Defaults to the global engine.
    Header,
    /// Like [`Self::Header`], but proxied even if the placement forbids transit. Requests and
    /// responses must not contain keys or values.
    Monitoring,
    /// The placement of the `namespace` query parameter. Falls back to [`Self::Header`].
    NamespaceInQuery,
    /// The placement in a first path parameter of the form `PLACEMENT.ID`. Falls back to
    /// [`Self::Header`].
    IdInPath,
    /// Like [`Self::IdInPath`], for the `id` query parameter.
    IdInQuery,
    /// The placement of the backup in the first path parameter. Falls back to [`Self::Header`].
    Backup,
}

impl EngineChoice {
    /// Returns whether the `Atoll-Placement` request header is parsed.
    pub(crate) fn reads_placement_header(self) -> bool {
        !matches!(self, Self::Global | Self::Namespace | Self::NamespaceSettings)
    }
}

/// Name of the only record write that requires the admin role. Batches cannot contain it.
pub(crate) const RECLAIM: &str = "reclaim";

/// Named schemas of request and response bodies.
pub type Schemas = Vec<(String, RefOr<Schema>)>;

/// A function that registers a type's schema and its dependencies, and returns a `$ref` to it.
pub type SchemaFn = fn(&mut Schemas) -> Value;

/// Registers the schema of `T` and its dependencies, and returns a `$ref` to it.
pub(crate) fn reference<T: ToSchema>(schemas: &mut Schemas) -> Value {
    schemas.push((T::name().into_owned(), T::schema()));
    T::schemas(schemas);
    serde_json::json!({"$ref": format!("#/components/schemas/{}", T::name())})
}

/// The content type of a request or response body.
#[derive(Clone, Copy)]
pub enum BodyContentType {
    Empty,
    Json(SchemaFn),
    /// Arbitrary content of the given media type.
    Other(&'static str),
}

pub(crate) const fn json<T: ToSchema>() -> BodyContentType {
    BodyContentType::Json(reference::<T>)
}

/// Describes a request body: its label in error messages, size limit and content type.
#[derive(Clone, Copy)]
pub struct Payload {
    pub label: &'static str,
    pub bytes_max: usize,
    pub content: BodyContentType,
}

/// A query or header parameter, with its name and description.
#[derive(Debug, Clone, Copy)]
pub enum Parameter {
    Text(&'static str, &'static str),
    /// A positive integer.
    Number(&'static str, &'static str),
    /// One of the listed values.
    Choice(&'static str, &'static str, &'static [&'static str]),
}

impl Parameter {
    pub fn name(&self) -> &'static str {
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

const START: Parameter = Parameter::Text("start", "Returns only names that are not less than this name");
const END: Parameter = Parameter::Text("end", "Returns only names that are less than this name");
const REVERSE: Parameter = Parameter::Choice("reverse", "Lists in descending order", BOOLEANS);
const SIZE: Parameter = Parameter::Choice(
    "size",
    "Returns only `size`, the number of members or fields, and `expires_at`. Allows no other parameter",
    BOOLEANS,
);
const BOOLEANS: &[&str] = &["true", "false"];

/// Parameters for reading the members of a set or the fields of a map.
pub(crate) const PAGE: &[Parameter] = &[AFTER, LIMIT, START, END, REVERSE, SIZE];

/// Parameters for reading the members of a sorted set.
pub(crate) const SCORES: &[Parameter] = &[
    AFTER,
    LIMIT,
    Parameter::Text("min", "Returns only members whose score is at least this number"),
    Parameter::Text("max", "Returns only members whose score is at most this number"),
    Parameter::Choice(
        "by_member",
        "Orders by member instead of by score, so that paging misses no member whose score changes",
        BOOLEANS,
    ),
    REVERSE,
    SIZE,
];

/// Filter and pagination parameters for listing keys.
pub const KEYS: &[Parameter] = &[
    Parameter::Text("prefix", "Returns only keys with this prefix"),
    AFTER,
    LIMIT,
    START,
    END,
    REVERSE,
    Parameter::Choice(
        "values",
        "Includes the values. Not for sets, maps and sorted sets",
        BOOLEANS,
    ),
];

/// An entry in the endpoint table.
#[derive(Clone, Copy)]
pub struct Endpoint {
    pub verb: Verb,
    /// Path template, with parameters in braces.
    pub path: &'static str,
    /// Number of parameters in the path template. `literals` holds the fixed text around the
    /// parameters.
    pub param_count: usize,
    pub literals: [&'static str; 4],
    pub handler: Handler,
    pub reveals: Reveals,
    pub engine: EngineChoice,
    /// OpenAPI description. The first line is the summary.
    pub description: &'static str,
    pub query: &'static [Parameter],
    /// Request headers specific to this endpoint.
    pub headers: &'static [Parameter],
    pub payload: Option<Payload>,
    /// Success responses and endpoint-specific errors, as status, description and body.
    pub responses: [Option<(u16, &'static str, BodyContentType)>; 3],
}

impl Endpoint {
    pub const fn new(
        verb: Verb,
        path: &'static str,
        description: &'static str,
        handler: Handler,
        reveals: Reveals,
        engine: EngineChoice,
    ) -> Self {
        let mut param_count = 0;
        let mut literals = [""; 4];
        let mut rest = path;
        let mut index = 0;
        while index < rest.len() {
            if rest.as_bytes()[index] == b'{' && index > 0 {
                (literals[param_count], rest) = rest.split_at(index);
                index = 0;
            } else if rest.as_bytes()[index] == b'}' {
                param_count += 1;
                (_, rest) = rest.split_at(index + 1);
                index = 0;
            } else {
                index += 1;
            }
        }
        literals[param_count] = rest;
        Self {
            verb,
            path,
            param_count,
            literals,
            handler,
            reveals,
            engine,
            description,
            query: &[],
            headers: &[],
            payload: None,
            responses: [None; 3],
        }
    }

    pub const fn query(mut self, query: &'static [Parameter]) -> Self {
        self.query = query;
        self
    }

    pub const fn headers(mut self, headers: &'static [Parameter]) -> Self {
        self.headers = headers;
        self
    }

    pub(crate) const fn request_body(
        mut self,
        label: &'static str,
        bytes_max: usize,
        content: BodyContentType,
    ) -> Self {
        self.payload = Some(Payload {
            label,
            bytes_max,
            content,
        });
        self
    }

    pub const fn responses(
        mut self,
        status: u16,
        description: &'static str,
        content: BodyContentType,
    ) -> Self {
        let mut index = 0;
        while self.responses[index].is_some() {
            index += 1;
        }
        self.responses[index] = Some((status, description, content));
        self
    }

    /// Returns whether the endpoint can modify state.
    pub fn writes(&self) -> bool {
        self.verb.writes() && !matches!(self.handler, Handler::ReadMany)
    }

    /// Returns whether the endpoint serves `verb`. GET endpoints also serve HEAD.
    pub(crate) fn accepts(&self, verb: Verb) -> bool {
        self.verb == verb || (self.verb, verb) == (Verb::Get, Verb::Head)
    }

    /// Returns the required role and its scope (cluster or tenant), or `None` for public endpoints.
    ///
    /// The match is exhaustive so that every new handler kind must declare a role. A test compares
    /// the result with the route table in docs/reference/permissions.md.
    pub(crate) fn required_role(&self) -> Option<(Role, Resource<'static>)> {
        match self.handler {
            Handler::Read(..) | Handler::ReadMany => Some((Role::Reader, Resource::Tenant)),
            Handler::Write(_, Some(RECLAIM), _) => Some((Role::Admin, Resource::Tenant)),
            Handler::Write(..) | Handler::Batch => Some((Role::Writer, Resource::Tenant)),
            Handler::Namespaces(..) if self.verb.writes() => Some((Role::Admin, Resource::Tenant)),
            Handler::Feeds(..) if self.verb.writes() => Some((Role::Writer, Resource::Tenant)),
            Handler::Namespaces(..) | Handler::Feeds(..) => Some((Role::Reader, Resource::Tenant)),
            Handler::Operators(..) => Some((Role::Admin, Resource::Cluster)),
            Handler::Admins(..) => Some((Role::Admin, Resource::Tenant)),
            Handler::Auth(role, _) => role.map(|role| (role, Resource::Tenant)),
            Handler::Probe(_) => None,
        }
    }

    /// Returns whether the first path parameter is a namespace.
    pub fn is_in_namespace(&self) -> bool {
        matches!(
            self.engine,
            EngineChoice::Namespace | EngineChoice::NamespaceSettings
        )
    }

    /// Returns the audit log action name, such as `register.put`. Action names are stable across
    /// path changes.
    pub fn action(&self) -> String {
        let (record_type, name) = match self.handler {
            Handler::Read(record_type, _) if self.param_count == 1 => (record_type, "list"),
            Handler::Read(record_type, _) => (record_type, "get"),
            // Writes to a single member or field have no batch operation name.
            Handler::Write(record_type, None, _) if self.verb == Verb::Patch => (record_type, "expire"),
            Handler::Write(record_type, None, _) if self.verb == Verb::Delete => (record_type, "delete"),
            Handler::Write(record_type, None, _) => (record_type, "put"),
            Handler::Write(record_type, Some(name), _) => (record_type, name),
            Handler::Batch => return "batch".to_owned(),
            Handler::ReadMany => return "read".to_owned(),
            Handler::Namespaces(name, _)
            | Handler::Feeds(name, _)
            | Handler::Operators(name, _)
            | Handler::Admins(name, _) => {
                return name.to_owned();
            }
            Handler::Auth(..) => return "auth".to_owned(),
            Handler::Probe(_) => return "probe".to_owned(),
        };
        format!("{}.{name}", record_type.name())
    }

    /// Returns whether the resource has an entity tag and therefore supports preconditions. True
    /// for single-row records, set members and map fields.
    pub fn has_entity_tag(&self) -> bool {
        match self.handler {
            Handler::Read(record_type, _) | Handler::Write(record_type, ..) => {
                self.path.ends_with('}') && self.param_count == if record_type.has_parts() { 3 } else { 2 }
            }
            _ => false,
        }
    }

    /// Returns whether the endpoint addresses a single register, the only resource that can have
    /// siblings.
    pub(crate) fn is_register(&self) -> bool {
        let is_register_handler = matches!(
            self.handler,
            Handler::Read(RecordType::Register, _) | Handler::Write(RecordType::Register, ..)
        );
        is_register_handler && self.has_entity_tag()
    }

    /// Returns the raw path parameters, or `None` if `path` does not match the template.
    pub(super) fn match_path<'a>(&self, path: &'a str) -> Option<[&'a str; 3]> {
        let mut params = [""; 3];
        let mut rest = path.strip_prefix(self.literals[0])?;
        for (name, literal) in params.iter_mut().zip(&self.literals[1..]).take(self.param_count) {
            let end = rest.find('/').unwrap_or(rest.len());
            (*name, rest) = rest.split_at(end);
            rest = rest.strip_prefix(*literal)?;
        }
        rest.is_empty().then_some(params)
    }
}

/// The result of routing a request.
#[derive(Clone, Copy)]
pub struct RouteMatch<'a> {
    pub endpoint: &'static Endpoint,
    /// Index in the endpoint table.
    pub index: usize,
    /// Raw path parameters, in order. Unused slots are empty.
    pub params: [&'a str; 3],
}
