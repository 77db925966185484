//! Behavior under process supervisors: signals, unread log pipes and empty environment variables.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};
use rustix::process::Signal;

use crate::harness::{Cluster, Process, Region, atoll_command, check, wait_until};

/// Starts a node that logs to a pipe.
fn spawn_with_pipe(region: &Region, variables: &[(&str, &str)]) -> Process {
    let child = region
        .serve_command()
        .arg("--start-empty")
        .envs(variables.iter().copied())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn();
    Process(child.unwrap())
}

async fn wait_until_serving(region: &Region) {
    wait_until("the node accepts writes", async || {
        match region
            .try_call("PUT", "/v1/data/shop/registers/k", &[], b"v".to_vec())
            .await
        {
            Ok(response) => check(response.status == 204, response.text()),
            Err(error) => Err(error.to_string()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_survives_full_or_closed_log_pipe() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    let mut process = spawn_with_pipe(us, &[]);
    wait_until_serving(us).await;
    // Each failed reload logs more than the pipe buffer can hold.
    us.edit_config(|text| format!("{text}{} = 1\n", "x".repeat(100_000)));
    for number in 0..5 {
        process.signal(Signal::HUP);
        us.put(&number.to_string(), "v").await;
    }
    // Closes the read end of the pipe.
    drop(process.0.stderr.take());
    for number in 0..5 {
        process.signal(Signal::HUP);
        us.put(&number.to_string(), "w").await;
    }
    assert!(
        process.0.try_wait().unwrap().is_none(),
        "the process must still be running"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_or_unsupported_env_vars_do_not_prevent_startup() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    for collector in ["", "https://collector:4317"] {
        let variables = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", collector),
            ("RUST_LOG", ""),
            ("ATOLL_CERTS", ""),
        ];
        let _process = spawn_with_pipe(us, &variables);
        wait_until_serving(us).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_reloads_configuration() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    us.start_with(&["--start-empty"]).await;
    let config = async || us.call("GET", "/v1/cluster/config", "").await.expect(200).json();
    let before = config().await;
    us.edit_config(|text| format!("{text}shutdown_grace_ms = 5000\n"));
    us.signal(Signal::HUP);
    wait_until("the new configuration is active", async || {
        let now = config().await;
        check(now["version"] != before["version"] && now["next"].is_null(), now)
    })
    .await;
    // An invalid configuration is logged and ignored.
    us.edit_config(|text| format!("{text}nonsense = 1\n"));
    us.signal(Signal::HUP);
    us.wait_for_log("nonsense").await;
    us.put("k", "v").await;
    us.stop().await;
}

/// Replaces the configuration with a FIFO, calls `start`, and sends SIGHUP while the process is
/// blocked on reading the FIFO. Later reads of the configuration return `afterwards`.
async fn hang_up_during_startup(
    region: &Region,
    afterwards: impl Fn(String) -> String,
    start: impl FnOnce() -> Process,
) -> Process {
    let path = region.config();
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    mkfifoat(CWD, &path, Mode::RWXU).unwrap();
    let process = start();
    let fifo = wait_until("the process opens its configuration", async || {
        open(
            &path,
            OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )
    })
    .await;
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, afterwards(text.clone())).unwrap();
    process.signal(Signal::HUP);
    rustix::io::write(fifo, text.as_bytes()).unwrap();
    process
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_during_startup_reloads_the_configuration_afterwards() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    let require_keys = |text| format!("{text}[auth]\nanonymous = \"reader\"\n");
    let _process = hang_up_during_startup(us, require_keys, || spawn_with_pipe(us, &[])).await;
    wait_until("the new configuration is active", async || {
        let response = us.try_call("GET", "/v1/cluster/status", &[], Vec::new()).await;
        let status = response.map_err(|error| error.to_string())?.status;
        check(status == 401, status)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_without_a_terminal_survives_sighup() {
    let cluster = Cluster::builder().regions(1).nodes(1).prepare().await;
    let us = cluster.us();
    let data = cluster.dir().join("dev");
    let start = || {
        let mut command = atoll_command();
        command
            .args(["dev", "--config"])
            .arg(us.config())
            .arg("--data")
            .arg(&data);
        Process(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        )
    };
    let _process = hang_up_during_startup(us, |text| text, start).await;
    wait_until_serving(us).await;
    assert_eq!(data.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}
