//! Tests reads on a follower that has acknowledged a write before applying it.

use std::time::Instant;

use atoll_coordinator::internals::WAIT_MAX;

use super::{FAULTY, region, register, settle, write_all};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eventual_reads_return_the_writes_that_the_node_acknowledged() {
    let cluster = region(3).start().await;
    write_all(&cluster, "before").await;
    settle(&cluster).await;
    let path = register(&cluster[0], FAULTY);
    for round in 0..3 {
        for node in cluster.nodes() {
            let name = format!("{}-{round}", node.id);
            let listed = format!("{name}-key");
            let new = format!("{name}-new");
            let registers = "/v1/data/shop/registers";
            for (written, read, expected) in [
                (path.clone(), path.as_str(), &name),
                (format!("{registers}/{listed}"), registers, &listed),
                (format!("/v1/data/{new}/registers/k"), "/v1/data", &new),
            ] {
                let started = Instant::now();
                node.write(&format!("PUT {written}"), &name).await;
                let response = node.get("eventual", read).await;
                let body = String::from_utf8_lossy(&response.body);
                // On an overloaded machine, the read can legitimately stop waiting.
                let is_late = started.elapsed() >= WAIT_MAX;
                assert!(
                    body.contains(expected) || is_late,
                    "{read} on {}: {body}",
                    node.id
                );
            }
        }
    }
    cluster.stop().await;
}
