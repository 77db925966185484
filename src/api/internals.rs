//! Items that only tests and benchmarks use. Production code must not import them.

pub use crate::access::Caller;
pub use crate::peer_http::buffered::request_context;
pub use crate::peer_http::server::ArrivalPath;
pub use crate::query::QueryParams;
pub use crate::reveals::Reveals;
pub use crate::s3::access_log::configuration::AccessLogConfig;
pub use crate::s3::access_log::journal::AccessLogEntry;
pub use crate::s3::protocol::headers::{NAME_ENCODE_SET, http_date};
pub use crate::s3::protocol::xml::from_xml;
pub use crate::s3::request::call::{Authorized, Call};
pub use crate::s3::request::retries::region_of_host;
pub use crate::s3::security::guard::TOKEN_HEADER;
pub use crate::server::{Encrypted, OpenEndedResponse};
pub use crate::v1::auth::code_flow::Approved;
pub use crate::v1::auth::throttle::FAILURES_MAX;
#[cfg(feature = "testing")]
pub use crate::v1::data::maps::parse_update;
pub use crate::v1::data::siblings::{encode_context, parse_context};
