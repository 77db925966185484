//! Tests of header lines that a proxy has joined with commas (RFC 9110, section 5.3).

use crate::harness::api_client::{TestServer, token};

#[tokio::test(start_paused = true)]
async fn comma_joined_headers_mean_the_same_as_separate_lines() {
    let server = TestServer::start().await;
    let written = server.body("PUT /v1/data/shop/registers/k", "v").await;
    let cluster = server.node.handles().identity.cluster;
    let here = written.header("atoll-session");
    let missing = token(cluster.as_str(), "eu-west", 7);
    let get = "GET /v1/data/shop/registers/k";
    for (target, name, values, status) in [
        (get, "atoll-session", [here, here], 200),
        (get, "atoll-session", [here, &missing], 504),
        (get, "atoll-session", [&missing, here], 504),
        (get, "atoll-session", [here, "nonsense"], 400),
        (
            "GET /v1/cluster/keys",
            "atoll-session",
            [here, written.header("atoll-session")],
            200,
        ),
        (get, "atoll-consistency", ["eventual", "eventual"], 200),
        (get, "atoll-consistency", ["eventual", "strong"], 400),
        (get, "atoll-timeout-ms", ["100", "100"], 200),
        (get, "atoll-priority", ["normal", "normal"], 200),
        (get, "atoll-session-fallback", ["forward", "forward"], 200),
    ] {
        server
            .send(target, &values.map(|value| (name, value)), "")
            .await
            .expect(status);
        for separator in [",", ", ", " ,\t,"] {
            server
                .send(target, &[(name, &values.join(separator))], "")
                .await
                .expect(status);
        }
    }
}
