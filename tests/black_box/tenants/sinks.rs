//! A receiver that fails for one tenant does not affect the other tenants of its sink.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::TcpListener;

use crate::harness::tenants::{Key, Tenants, expect};
use crate::harness::{check, wait_until};

/// Number of keys that the attacker writes concurrently.
const WRITERS: usize = 10;

#[derive(Default)]
struct Receiver {
    has_recovered: AtomicBool,
    /// The last accepted value of each key.
    accepted: Mutex<BTreeMap<String, String>>,
}

impl Receiver {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<String>, Infallible> {
        let body = request.collect().await.unwrap_or_default().to_bytes();
        let event: Value = serde_json::from_slice(&body).unwrap_or_default();
        let key = event["key"].as_str().unwrap_or("throttled");
        let mut status = 429;
        if !key.starts_with("throttled") || self.has_recovered.load(Ordering::Relaxed) {
            let value = event["value"].as_str().unwrap_or_default();
            self.accepted.lock().insert(key.to_owned(), value.to_owned());
            status = 204;
        }
        Ok(Response::builder().status(status).body(String::new()).unwrap())
    }

    async fn expect_keys(&self, count: usize) {
        wait_until("the receiver has the last value of each key", async || {
            let found = self
                .accepted
                .lock()
                .values()
                .filter(|value| *value == "last")
                .count();
            check(found == count, format!("{found} of {count}"))
        })
        .await;
    }
}

async fn put(tenants: &Tenants, author: &Key, key: &str, value: &str) {
    let target = format!("PUT /v1/data/shop/registers/{key}");
    expect(204, tenants.http, &target, &author.bearer(), value.as_bytes()).await;
}

/// Also covers grafana/loki#7972 (head-of-line blocking) and grafana/loki#1840 (loss after a 429).
#[tokio::test]
async fn throttled_tenant_delays_no_other_tenant_and_loses_nothing_in_a_restart() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let receiver = Arc::<Receiver>::default();
    let server = Arc::clone(&receiver);
    let service = service_fn(move |request| Arc::clone(&server).respond(request));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    let table = format!(
        "[[sink]]\nname = 'hook'\nurl = 'http://{address}'\nnamespaces = ['attacker/shop', 'victim/shop']\n"
    );
    let tenants = &Tenants::start(1, 1, &table).await;
    // More events than a queue holds.
    join_all((0..WRITERS).map(|writer| async move {
        for value in ["first", "last"] {
            for number in 0..60 {
                put(
                    tenants,
                    &tenants.attacker,
                    &format!("throttled-{writer}-{number}"),
                    value,
                )
                .await;
            }
        }
    }))
    .await;
    put(tenants, &tenants.victim, "prompt", "last").await;
    receiver.expect_keys(1).await;

    tenants.cluster.us().stop().await;
    receiver.has_recovered.store(true, Ordering::Relaxed);
    tenants.cluster.us().start().await;
    receiver.expect_keys(WRITERS * 60 + 1).await;
}
