//! The observer interface that `atoll_node` uses to collect request metrics.

use std::time::Duration;

use atoll_cluster::health::RequestTotals;
use atoll_core::model::causality::Consistency;
use axum::http::StatusCode;

use crate::endpoints::Verb;
use crate::routes;

/// The metric labels of a request: endpoint, method and consistency level. Each combination maps to
/// an array index, so updating a counter needs no map lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestKind {
    /// Index in the endpoint table.
    endpoint: Option<usize>,
    verb: Option<Verb>,
    level: Option<Consistency>,
}

/// Number of methods, plus one slot for unsupported methods.
const VERBS: usize = Verb::ALL.len() + 1;
const LEVELS: usize = Consistency::ALL.len() + 1;

impl RequestKind {
    pub fn new(endpoint: Option<usize>, verb: Option<Verb>, level: Option<Consistency>) -> Self {
        Self {
            endpoint,
            verb,
            level,
        }
    }

    /// Returns the kind of an S3 request. S3 operations are not in the endpoint table.
    pub(crate) fn for_s3(verb: Option<Verb>) -> Self {
        Self::new(Some(routes::all().count()), verb, None)
    }

    /// Returns the kind of a request that was relayed or proxied. The other node counts its route.
    pub(crate) fn for_relay(verb: Option<Verb>) -> Self {
        Self::new(Some(routes::all().count() + 1), verb, None)
    }

    pub(crate) fn for_website(verb: Option<Verb>) -> Self {
        Self::new(Some(routes::all().count() + 2), verb, None)
    }

    /// Returns the number of possible label combinations.
    #[must_use]
    pub fn count() -> usize {
        // Unmatched paths, S3, relayed and website requests each have an extra slot.
        (routes::all().count() + 4) * VERBS * LEVELS
    }

    /// Returns the label combination with the given index, which must be less than [`Self::count`].
    #[must_use]
    pub fn from_index(index: usize) -> Self {
        Self {
            endpoint: (index / LEVELS / VERBS).checked_sub(1),
            verb: Verb::ALL.get(index / LEVELS % VERBS).copied(),
            level: Consistency::ALL.get(index % LEVELS).copied(),
        }
    }

    /// Returns the array index of this label combination.
    #[must_use]
    pub fn index(self) -> usize {
        let endpoint = self.endpoint.map_or(0, |endpoint| endpoint + 1);
        (endpoint * VERBS + index_of(&Verb::ALL, self.verb)) * LEVELS
            + index_of(&Consistency::ALL, self.level)
    }

    /// Returns the path template, such as `/v1/data/{namespace}/registers/{key}`. Returns `s3` for
    /// all S3 requests, `relay` for relayed requests, `website` for websites and `unmatched` for
    /// unknown paths.
    #[must_use]
    pub fn route(self) -> &'static str {
        let Some(index) = self.endpoint else {
            return "unmatched";
        };
        let mut names = routes::all().map(|endpoint| endpoint.path).chain(["s3", "relay"]);
        names.nth(index).unwrap_or("website")
    }

    /// Returns the method name, or `OTHER` for unsupported methods.
    #[must_use]
    pub fn method(self) -> &'static str {
        self.verb.map_or("OTHER", Verb::name)
    }

    /// Returns the requested or default consistency level. Returns `none` if no level applies or
    /// the request was rejected before the level was resolved.
    #[must_use]
    pub fn level(self) -> &'static str {
        self.level.map_or("none", Consistency::name)
    }
}

/// Returns the index of `target` in `all`, or the length of `all` if it is absent.
fn index_of<T: PartialEq>(all: &[T], target: Option<T>) -> usize {
    let index = target.and_then(|target| all.iter().position(|other| *other == target));
    index.unwrap_or(all.len())
}

/// A completed request. Requests whose client disconnected before the response are not reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedRequest {
    /// The request's metric labels.
    pub kind: RequestKind,
    /// The response status.
    pub status: StatusCode,
    /// Time from the request headers to the response headers, including reading the request body.
    pub duration: Duration,
}

/// Receives every completed request. Runs on the request's thread, so implementations must be fast.
pub trait RequestObserver: Send + Sync + 'static {
    /// Records a completed request.
    fn observe(&self, request: &ObservedRequest);

    /// Returns the totals over the data and S3 requests recorded so far.
    fn totals(&self) -> RequestTotals {
        RequestTotals::default()
    }
}

/// An observer that does nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct IgnoreRequests;

impl RequestObserver for IgnoreRequests {
    fn observe(&self, _: &ObservedRequest) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_unique_index() {
        for index in 0..RequestKind::count() {
            assert_eq!(RequestKind::from_index(index).index(), index);
        }
    }
}
