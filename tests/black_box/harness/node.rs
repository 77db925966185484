//! A handle to a node's process and files. For tests that do not address individual nodes, one
//! handle can represent a whole region: requests rotate across its nodes, which start and stop
//! together.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use rustix::process::Signal;

use super::command::{Process, atoll_command};
use super::faults::Faults;
use super::poll::{DEADLINE, POLL_INTERVAL, wait_until};

/// Number of trailing log bytes to print when a test fails.
const LOG_TAIL_BYTES: usize = 6_000;

/// A node and its process, if running.
pub(crate) struct Node {
    /// Name of the node's region.
    pub(crate) id: &'static str,
    /// One-based index of the node within its region.
    number: usize,
    /// Port for both HTTP (TCP) and QUIC (UDP).
    pub(crate) port: u16,
    pub(super) s3_port: Option<u16>,
    pub(super) faults: Option<Faults>,
    pub(crate) client: reqwest::Client,
    cluster: String,
    dir: PathBuf,
    data: Mutex<PathBuf>,
    process: Mutex<Option<Process>>,
    /// The region's other nodes, if this handle represents the whole region.
    pub(super) other_nodes: Vec<Arc<Node>>,
    /// Request counter for round-robin node selection.
    calls: AtomicUsize,
    /// Access key to send with requests, if the cluster requires authentication.
    pub(super) key: Mutex<Option<String>>,
}

/// Describes a process that exited during startup.
#[derive(Debug)]
pub(crate) struct StartFailure {
    /// Log output from this startup attempt.
    pub(crate) log: String,
    pub(crate) status: ExitStatus,
}

impl Node {
    pub(super) fn new(cluster: &str, dir: &Path, id: &'static str, number: usize, port: u16) -> Self {
        // Disables pooling, because a connection to a killed process would fail the first request
        // after a restart.
        let client = reqwest::Client::builder()
            .pool_max_idle_per_host(0)
            .timeout(DEADLINE)
            .no_proxy()
            .build()
            .unwrap();
        Self {
            id,
            number,
            port,
            s3_port: None,
            faults: None,
            client,
            cluster: cluster.to_owned(),
            dir: dir.to_owned(),
            data: Mutex::new(dir.join(format!("{id}-{number}"))),
            process: Mutex::new(None),
            other_nodes: Vec::new(),
            calls: AtomicUsize::new(0),
            key: Mutex::new(None),
        }
    }

    /// Sets the access key for subsequent requests.
    pub(crate) fn set_access_key(&self, key: &str) {
        *self.key.lock().unwrap() = Some(key.to_owned());
    }

    /// Makes this handle represent its whole region.
    pub(super) fn with_other_nodes(mut self, other_nodes: Vec<Arc<Self>>) -> Self {
        self.other_nodes = other_nodes;
        self
    }

    /// Iterates over all nodes behind this handle.
    pub(super) fn all(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.other_nodes.iter().map(|node| &**node))
    }

    /// Returns the number of nodes behind this handle.
    pub(crate) fn nodes(&self) -> usize {
        1 + self.other_nodes.len()
    }

    /// Returns the next node in round-robin order.
    pub(super) fn next_node(&self) -> &Self {
        let count = self.calls.fetch_add(1, Ordering::Relaxed);
        self.all().nth(count % self.nodes()).unwrap_or(self)
    }

    /// Returns the node's name.
    pub(crate) fn node(&self) -> String {
        format!("{}-{}", self.id, self.number)
    }

    /// Returns the node's HTTP base URL.
    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the node's S3 base URL.
    pub(crate) fn s3_url(&self) -> String {
        let port = self.s3_port.expect("the cluster was built with `with_s3`");
        format!("http://127.0.0.1:{port}")
    }

    /// Returns the controls for injecting faults into this node.
    pub(crate) fn faults(&self) -> &Faults {
        self.faults
            .as_ref()
            .expect("the cluster was built with `with_faults`")
    }

    /// Returns the configuration path. Each node has a separate file so that tests can edit one
    /// node's configuration.
    pub(crate) fn config(&self) -> PathBuf {
        self.dir.join(format!("{}.toml", self.node()))
    }

    /// Edits the configuration, which takes effect on the next start or reload.
    pub(crate) fn edit_config(&self, edit: impl Fn(String) -> String) {
        for node in self.all() {
            let text = std::fs::read_to_string(node.config()).unwrap();
            std::fs::write(node.config(), edit(text)).unwrap();
        }
    }

    /// Returns the data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.data.lock().unwrap().clone()
    }

    /// Sets the data directory for the next start.
    pub(crate) fn set_data(&self, dir: &Path) {
        *self.data.lock().unwrap() = dir.to_owned();
    }

    /// Returns the certificate directory. Each node has a separate one so that tests can replace
    /// one node's certificates.
    pub(crate) fn certificates(&self) -> PathBuf {
        self.dir.join(format!("{}-certs", self.node()))
    }

    /// Returns the node's log output across all restarts.
    pub(crate) fn log(&self) -> String {
        std::fs::read(self.log_path()).map_or(String::new(), |bytes| {
            String::from_utf8_lossy(&bytes).into_owned()
        })
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join(format!("{}.log", self.node()))
    }

    /// Returns the `atoll serve` command for this node.
    pub(crate) fn serve_command(&self) -> Command {
        let mut command = atoll_command();
        command
            .args(["serve", "--region", self.id, "--node", &self.node(), "--config"])
            .arg(self.config())
            .arg("--data")
            .arg(self.data())
            .arg("--certs")
            .arg(self.certificates());
        if let Some(faults) = &self.faults {
            faults.preload_into(&mut command);
        }
        command
    }

    /// Spawns the process without waiting for startup.
    pub(crate) fn spawn(&self, extra: &[&str]) {
        for node in self.all() {
            node.spawn_one(extra);
        }
    }

    fn spawn_one(&self, extra: &[&str]) {
        let mut process = self.lock();
        assert!(process.is_none(), "{} is already running", self.node());
        let log: File = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_path())
            .unwrap();
        let child = self
            .serve_command()
            .args(extra)
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        *process = Some(Process(child));
    }

    /// Starts the process and waits until it is serving.
    pub(crate) async fn start(&self) {
        self.start_with(&[]).await;
    }

    /// Like [`Self::start`], with extra arguments.
    pub(crate) async fn start_with(&self, extra: &[&str]) {
        futures_util::future::join_all(self.all().map(|node| node.start_one(extra))).await;
    }

    async fn start_one(&self, extra: &[&str]) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            match self.try_start_one(extra).await {
                Ok(()) => return,
                // A client on this machine may briefly hold the port as an ephemeral port.
                Err(failed) if failed.log.contains("in use") && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Err(failed) => panic!(
                    "{} did not start ({}): {}",
                    self.node(),
                    failed.status,
                    failed.log
                ),
            }
        }
    }

    /// Starts the process and waits until it is serving or has exited.
    pub(crate) async fn try_start(&self, extra: &[&str]) -> Result<(), StartFailure> {
        let starting = self.all().map(|node| node.try_start_one(extra));
        futures_util::future::try_join_all(starting).await.map(|_| ())
    }

    async fn try_start_one(&self, extra: &[&str]) -> Result<(), StartFailure> {
        let before = self.log().len();
        self.spawn_one(extra);
        wait_until(&format!("{} is serving", self.node()), async || {
            if let Some(status) = self.exit_status() {
                let log = self.log().split_off(before);
                return Ok(Err(StartFailure { log, status }));
            }
            let request = self.try_call_one("GET", "/v1/cluster/status", &[], Vec::new());
            match request.await {
                Ok(response) if response.status == 200 && response.json()["cluster"] == *self.cluster => {
                    Ok(Ok(()))
                }
                // The node is up but requires authentication.
                Ok(response) if response.status == 401 && response.header("atoll-region") == self.id => {
                    Ok(Ok(()))
                }
                Ok(response) => Err(response.text()),
                Err(error) => Err(format!("{error:?}")),
            }
        })
        .await
    }

    /// Returns the exit status if the process has exited.
    fn exit_status(&self) -> Option<ExitStatus> {
        let mut process = self.lock();
        let status = process.as_mut()?.0.try_wait().unwrap()?;
        *process = None;
        Some(status)
    }

    /// Waits for the process to exit.
    pub(crate) async fn wait_for_exit(&self) -> ExitStatus {
        wait_until(&format!("{} exits", self.node()), async || {
            self.exit_status().ok_or("still running")
        })
        .await
    }

    /// Returns the resident set size of the process.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// Returns the highest resident set size of the process so far.
    pub(crate) fn peak_memory_bytes(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    fn status_bytes(&self, field: &str) -> u64 {
        let id = self.lock().as_ref().expect("the process is running").0.id();
        let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap();
        let resident = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        resident.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
    }

    /// Sends a signal to the process.
    pub(crate) fn signal(&self, signal: Signal) {
        for node in self.all() {
            node.signal_one(signal);
        }
    }

    fn signal_one(&self, signal: Signal) {
        self.lock()
            .as_ref()
            .expect("the process is running")
            .signal(signal);
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&self) {
        let children = self
            .all()
            .map(|node| node.lock().take().expect("the process is running"));
        // Kills every process before waiting for any, so that the whole region fails at once.
        let mut children: Vec<Process> = children.collect();
        for child in &mut children {
            child.0.kill().unwrap();
        }
        for child in &mut children {
            child.0.wait().unwrap();
        }
    }

    /// Stops the process with SIGTERM and asserts that it exits cleanly.
    pub(crate) async fn stop(&self) {
        self.signal(Signal::TERM);
        for node in self.all() {
            let status = node.wait_for_exit().await;
            assert_eq!(status.code(), Some(0), "{}: {}", node.node(), node.log());
        }
    }

    pub(super) fn print_logs(&self) {
        self.all().for_each(Self::print_log);
    }

    fn print_log(&self) {
        let log = self.log();
        let from = log.floor_char_boundary(log.len().saturating_sub(LOG_TAIL_BYTES));
        eprintln!(
            "--- log of {} ({} bytes):\n{}",
            self.node(),
            log.len(),
            &log[from..]
        );
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Process>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
