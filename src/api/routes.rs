//! The endpoint table, assembled from the entries that are defined next to their handlers.
//!
//! Paths are matched before percent-decoding. Literals must match exactly. A path parameter matches
//! any segment, even an empty one, so that the handler can return a specific error.

use crate::endpoints::{Endpoint, RouteMatch, Verb};
use crate::health;
use crate::v1::{auth, cluster, data, topology};

/// Returns the sections of the endpoint table. Record endpoints come first because they are
/// requested most often.
fn sections() -> impl Iterator<Item = &'static [Endpoint]> {
    const OTHERS: &[&[Endpoint]] = &[
        cluster::status::ENDPOINTS,
        cluster::digest::ENDPOINTS,
        cluster::scrub::ENDPOINTS,
        cluster::missing_objects::ENDPOINTS,
        cluster::workers::ENDPOINTS,
        cluster::storage::ENDPOINTS,
        cluster::quarantine::ENDPOINTS,
        cluster::upgrade::ENDPOINTS,
        cluster::invites::ENDPOINTS,
        cluster::encryption::ENDPOINTS,
        cluster::configuration::ENDPOINTS,
        cluster::regions::ENDPOINTS,
        cluster::durability::ENDPOINTS,
        cluster::nodes::ENDPOINTS,
        cluster::recovery::ENDPOINTS,
        cluster::links::ENDPOINTS,
        cluster::homes::ENDPOINTS,
        cluster::keys::ENDPOINTS,
        cluster::audit::ENDPOINTS,
        cluster::conflicts::ENDPOINTS,
        cluster::conflict_restore::ENDPOINTS,
        cluster::tenants::ENDPOINTS,
        cluster::erasures::ENDPOINTS,
        cluster::imports::ENDPOINTS,
        cluster::departures::ENDPOINTS,
        cluster::roles::ENDPOINTS,
        cluster::placements::ENDPOINTS,
        cluster::backups::ENDPOINTS,
        cluster::consumers::ENDPOINTS,
        cluster::sinks::ENDPOINTS,
        cluster::merge_handlers::ENDPOINTS,
        cluster::kms::ENDPOINTS,
        cluster::dns::ENDPOINTS,
        cluster::link_caps::ENDPOINTS,
        topology::ENDPOINTS,
        auth::ENDPOINTS,
        health::ENDPOINTS,
    ];
    data::ENDPOINTS.iter().chain(OTHERS).copied()
}

/// Iterates over all endpoints.
pub fn all() -> impl Iterator<Item = &'static Endpoint> {
    sections().flatten()
}

/// Finds the endpoint for a method and raw path. If the path exists but does not support the
/// method, returns an endpoint for another method so that the caller can respond with 405.
pub fn find(verb: Option<Verb>, path: &str) -> Option<RouteMatch<'_>> {
    let verb = match verb {
        Some(Verb::Head) => Some(Verb::Get),
        other => other,
    };
    search(path, |endpoint| Some(endpoint.verb) == verb).or_else(|| search(path, |_| true))
}

fn search(path: &str, predicate: impl Fn(&Endpoint) -> bool) -> Option<RouteMatch<'_>> {
    let mut index = 0;
    for section in sections() {
        for endpoint in section {
            if predicate(endpoint)
                && let Some(params) = endpoint.match_path(path)
            {
                return Some(RouteMatch {
                    endpoint,
                    index,
                    params,
                });
            }
            index += 1;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::EngineChoice;

    /// Authorization reads the namespace only if the engine choice declares one.
    #[test]
    fn engine_choices_match_the_paths_and_parameters() {
        for endpoint in all() {
            let path = endpoint.path;
            let has_parameter = |name: &str| endpoint.query.iter().any(|parameter| parameter.name() == name);
            let is_cluster = path.starts_with("/v1/cluster/");
            assert_eq!(
                endpoint.is_in_namespace(),
                path.starts_with("/v1/data/"),
                "{path}"
            );
            assert_eq!(endpoint.engine.reads_placement_header(), is_cluster, "{path}");
            match endpoint.engine {
                EngineChoice::NamespaceInQuery => assert!(has_parameter("namespace"), "{path}"),
                EngineChoice::IdInQuery => assert!(has_parameter("id"), "{path}"),
                EngineChoice::IdInPath | EngineChoice::Backup => assert!(endpoint.param_count > 0, "{path}"),
                _ => {}
            }
        }
    }

    #[test]
    fn every_path_routes_to_its_endpoint() {
        for endpoint in all() {
            let found = find(Some(endpoint.verb), endpoint.path).unwrap();
            let expected = (endpoint.verb, endpoint.path);
            assert_eq!((found.endpoint.verb, found.endpoint.path), expected);
            let params = endpoint
                .path
                .split('/')
                .filter(|segment| segment.starts_with('{'));
            let found = found.params.into_iter().filter(|name| !name.is_empty());
            assert!(params.eq(found), "{}", endpoint.path);
        }
    }
}
