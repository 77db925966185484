//! HTTP control API of the relay: `GET /links` and `PUT /links/{from}/{to}`. The API is
//! unauthenticated and should be bound to a loopback address.
//!
//! `?both=true` also updates the reverse direction. Errors use the same problem details format as
//! the node API.

use std::sync::Arc;

use atoll_core::config::{Direction, LinkChange};
use atoll_core::model::limits;
use atoll_node::{Code, Problem};
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, Path, RawQuery, State};
use axum::routing::{get, put};
use axum::{Json, Router};
use bytes::Bytes;
use tokio::net::TcpListener;

use super::document::{LinkDocument, PathDocument};
use super::line::DelayLine;

const ROUTES: &str = "the relay supports GET /links and PUT /links/{from}/{to}";

/// The relay's simulated links, one per direction between two regions, in configuration file order.
pub(super) struct SimulatedLinks(pub(super) Vec<RelayedLink>);

pub(super) struct RelayedLink {
    pub(super) direction: Direction,
    /// The relay addresses for each node in the destination region.
    pub(super) paths: Vec<PathDocument>,
    pub(super) line: Arc<DelayLine>,
}

impl SimulatedLinks {
    pub(super) fn contains(&self, direction: Direction) -> bool {
        self.0.iter().any(|link| link.direction == direction)
    }

    /// Applies `change` to each link direction for which `is_selected` returns true.
    pub(super) fn change(&self, is_selected: impl Fn(Direction) -> bool, change: &LinkChange) {
        for link in self.0.iter().filter(|link| is_selected(link.direction)) {
            link.line.change(change);
        }
    }

    /// Returns the control API representation of each link direction for which `is_selected`
    /// returns true.
    pub(super) fn documents(&self, is_selected: impl Fn(Direction) -> bool) -> Vec<LinkDocument> {
        let selected = self.0.iter().filter(|link| is_selected(link.direction));
        selected
            .map(|link| LinkDocument {
                from: link.direction.from,
                to: link.direction.to,
                paths: link.paths.clone(),
                shape: link.line.shape(),
                counts: link.line.counts(),
            })
            .collect()
    }
}

/// Serves the control API until the task is aborted.
pub(super) async fn serve(listener: TcpListener, links: Arc<SimulatedLinks>) {
    if let Err(error) = axum::serve(listener, router(links)).await {
        tracing::error!(%error, "relay control API failed");
    }
}

fn router(links: Arc<SimulatedLinks>) -> Router {
    Router::new()
        .route("/links", get(list))
        .route("/links/{from}/{to}", put(change))
        .fallback(async || Problem::not_found(ROUTES))
        .method_not_allowed_fallback(async || Problem::new(Code::MethodNotAllowed, ROUTES))
        .layer(DefaultBodyLimit::max(limits::WAN_CHANGE_BYTES_MAX))
        .with_state(links)
}

async fn list(State(links): State<Arc<SimulatedLinks>>) -> Json<Vec<LinkDocument>> {
    Json(links.documents(|_| true))
}

async fn change(
    State(links): State<Arc<SimulatedLinks>>,
    Path((from, to)): Path<(String, String)>,
    RawQuery(query): RawQuery,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<Vec<LinkDocument>>, Problem> {
    let direction = direction(&links, &from, &to)?;
    let both_directions = match query.as_deref() {
        None | Some("" | "both=false") => false,
        Some("both=true") => true,
        Some(other) => {
            return Err(Problem::invalid(format!(
                "unsupported query ?{other}: use ?both=true to also change the reverse direction"
            )));
        }
    };
    let body = body.map_err(|_| Problem::too_large("the link update", limits::WAN_CHANGE_BYTES_MAX))?;
    let Json(change) = Json::<LinkChange>::from_bytes(&body).map_err(|error| {
        Problem::invalid(format!(
            "the body is not a valid link update such as {{\"loss_percent\": 1}}: {}",
            error.body_text()
        ))
    })?;
    let is_selected =
        |other: Direction| other == direction || (both_directions && other == direction.reversed());
    links.change(is_selected, &change);
    Ok(Json(links.documents(is_selected)))
}

fn direction(links: &SimulatedLinks, from: &str, to: &str) -> Result<Direction, Problem> {
    if let (Ok(from), Ok(to)) = (from.parse(), to.parse()) {
        let direction = Direction { from, to };
        if links.contains(direction) {
            return Ok(direction);
        }
    }
    Err(Problem::not_found(format!(
        "there is no link from {from:?} to {to:?}: use GET /links to list the links"
    )))
}
