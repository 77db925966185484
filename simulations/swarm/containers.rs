//! Creates the buckets and namespaces of workloads, with the changes that other features make.

use atoll_core::model::ids::RegionId;
use axum::http::Method;
use serde_json::{Value, json};

use super::{Call, Context};

/// The kind of a container, which determines the API for its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Namespace,
    Bucket,
}

/// A bucket or a namespace.
#[derive(Debug, Clone)]
pub struct Container {
    pub kind: Kind,
    pub name: String,
    /// The region that receives the creation request. `None` selects a random region.
    pub region: Option<RegionId>,
    pub placement: Option<String>,
    /// Additional headers of the creation request.
    pub headers: Vec<(String, String)>,
    /// The settings of a namespace, as a JSON object.
    pub settings: Value,
    /// Whether other features must leave the container unchanged.
    pub is_exclusive: bool,
}

impl Container {
    pub fn bucket(name: &str) -> Self {
        Self {
            kind: Kind::Bucket,
            ..Self::namespace(name)
        }
    }

    pub fn namespace(name: &str) -> Self {
        Self {
            kind: Kind::Namespace,
            name: name.to_owned(),
            region: None,
            placement: None,
            headers: Vec::new(),
            settings: json!({"default_consistency": "local_quorum"}),
            is_exclusive: false,
        }
    }

    /// Returns the request that creates the container.
    pub fn creation(&self) -> Call {
        let mut call = match self.kind {
            Kind::Namespace => {
                let mut settings = self.settings.clone();
                if let Some(placement) = &self.placement {
                    settings["placement"] = json!(placement);
                }
                Call::put(format!("/v1/data/{}", self.name)).json(&settings)
            }
            Kind::Bucket => {
                let location = self.placement.as_ref().map(|placement| {
                    format!(
                        "<CreateBucketConfiguration><LocationConstraint>{placement}\
                         </LocationConstraint></CreateBucketConfiguration>"
                    )
                });
                Call::put(format!("/{}", self.name))
                    .s3()
                    .body(location.unwrap_or_default())
            }
        };
        call.headers.extend(self.headers.iter().cloned());
        call
    }
}

pub(super) async fn create(context: &Context, mut container: Container) -> Result<Container, String> {
    let activities = if container.is_exclusive {
        Vec::new()
    } else {
        context.state.activities.clone()
    };
    for (_, activity) in &activities {
        activity.before_create(context, &mut container);
    }
    let region = *container.region.get_or_insert_with(|| context.random_region());
    let creation = &container.creation();
    let attempt = || async move {
        let reply = context.send(region, creation).await;
        // An earlier attempt with an unknown outcome may have succeeded.
        if reply.text().contains("BucketAlreadyOwnedByYou") {
            return Ok(reply);
        }
        reply.success()
    };
    context.eventually(attempt).await?;
    let probe = match container.kind {
        Kind::Namespace => Call::get(creation.path.as_str()),
        Kind::Bucket => Call::new(Method::HEAD, creation.path.as_str()).s3(),
    };
    for region in context.regions() {
        context.send_until_ok(region, &probe).await?;
    }
    for (_, activity) in &activities {
        activity.after_create(context, &container).await?;
    }
    context.state.containers.lock().push(container.clone());
    Ok(container)
}
