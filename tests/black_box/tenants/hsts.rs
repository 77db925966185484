//! `Strict-Transport-Security` on the HTTP and S3 ports.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::tenants::{Tenants, connect};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_responses_have_hsts_except_for_localhost() {
    let tenants = Tenants::start(1, 1, "[proxy]\ntrusted = [\"127.0.0.1\"]\n").await;
    for (port, path) in [
        (tenants.http, "/health/live"),
        (tenants.http, "/v1/data"),
        (tenants.http, "/missing"),
        (tenants.s3, "/victim/key"),
    ] {
        for (scheme, host, expected) in [
            ("https", "atoll.example.org", true),
            ("http", "atoll.example.org", false),
            ("https", "localhost:8101", false),
        ] {
            let request = format!(
                "GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Proto: {scheme}\r\n\
                 Connection: close\r\n\r\n"
            );
            let mut stream = connect(port).await;
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            let has_hsts = response
                .to_lowercase()
                .contains("strict-transport-security: max-age=31536000\r\n");
            assert_eq!(has_hsts, expected, "{request}{response}");
        }
    }
}
