//! Writes siblings of one register, which a built-in or WebAssembly handler must merge on reads.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::json;

use crate::swarm::expectations::{Operation, send_until_settled};
use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Outcome, Property};

pub const MERGES: Definition = Definition {
    percent: 10,
    activity: Some(|_| Arc::new(Merges::default())),
    ..Definition::DEFAULT
};

/// A handler that keeps the highest quantity of each item.
const CART_HANDLER: &[u8] = include_bytes!("../../../examples/merge-handler/cart.wasm");
const NAMESPACE: &str = "carts";
const CART: &str = "/v1/data/carts/registers/shared";
const PAUSE: Duration = Duration::from_secs(2);
const SIBLINGS_MAX: usize = 6;

#[derive(Default)]
struct Merges {
    /// The write of each item, by item number.
    writes: Mutex<Vec<Operation>>,
}

#[async_trait]
impl Activity for Merges {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        let upload = Call::put("/v1/cluster/handlers/cart")
            .header("content-type", "application/wasm")
            .body(CART_HANDLER);
        context.send_until_ok(context.random_region(), &upload).await?;
        let policy = *context.rng().pick(&["custom:cart", "custom:json-merge"]);
        let mut namespace = Container::namespace(NAMESPACE);
        namespace.settings["conflict_policy"] = json!(policy);
        context.create(namespace).await.map(drop)
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        let key = Key::register(NAMESPACE, "shared");
        for item in 0..SIBLINGS_MAX {
            if !context.pause(PAUSE).await {
                break;
            }
            // The empty context replaces no sibling.
            let put = Call::put(CART)
                .header("atoll-context", "-")
                .body(format!(r#"{{"item{item}":1}}"#));
            let write = Operation::send(context, context.random_region(), &key, &put).await;
            self.writes.lock().push(write);
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        let writes = self.writes.lock().clone();
        for region in context.regions() {
            let reply = send_until_settled(context, region, &Call::get(CART)).await?;
            if reply.header("atoll-merged-by").is_some() {
                context.reached("siblings merged by a handler");
            }
            let cart = reply.json();
            for (item, write) in writes.iter().enumerate() {
                let quantity = cart[format!("item{item}")].as_u64();
                if matches!(
                    (write.outcome(), quantity),
                    (Outcome::Acknowledged, None) | (Outcome::Rejected, Some(_))
                ) {
                    context.violation(
                        Property::Safety,
                        format!("item {item} contradicts {write:?}: {reply}"),
                    );
                }
            }
        }
        Ok(())
    }
}
