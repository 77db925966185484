//! Tests the trace IDs in error responses.

use crate::harness::api_client::TestServer;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

#[tokio::test(start_paused = true)]
async fn problem_includes_trace_id() {
    let server = TestServer::start().await;
    let parent = format!("00-{TRACE}-00f067aa0ba902b7-00");
    let get = "GET /v1/data/shop/registers/k";
    let response = server.send(get, &[("traceparent", parent.as_str())], "").await;
    assert_eq!(response.problem(404, "not_found")["trace_id"], TRACE);
    for others in [vec![], vec!["nonsense"], vec![parent.as_str(); 2]] {
        let headers: Vec<_> = others.into_iter().map(|value| ("traceparent", value)).collect();
        let problem = server.send(get, &headers, "").await.problem(404, "not_found");
        assert!(problem.get("trace_id").is_none(), "{problem}");
    }
}
