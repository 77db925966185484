//! Runs `atoll wan` as a relay process between the regions of a cluster.

use std::fs::File;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::cluster::ClusterBuilder;
use super::command::{Process, atoll_command};
use super::{Cluster, Region, wait_until};

/// Fixed seed that makes the relay's random decisions reproducible.
const SEED: &str = "7";

/// A running relay, killed when dropped.
pub(crate) struct Wan {
    _process: Process,
    output: PathBuf,
    control: String,
    links: Vec<Value>,
    client: reqwest::Client,
}

impl Cluster {
    /// Starts a relay and three regions that connect through it. `links` is appended to the
    /// configuration.
    pub(crate) async fn start_over_wan(links: &str) -> (Self, Wan) {
        Self::builder().tables(links).start_over_wan().await
    }
}

impl ClusterBuilder<'_> {
    /// Starts a relay and a cluster whose regions connect through it.
    pub(crate) async fn start_over_wan(self) -> (Cluster, Wan) {
        let cluster = self.prepare().await;
        let wan = Wan::start(&cluster).await;
        // Starts concurrently, because a node may not serve until the rest of its region is
        // running.
        let starting = cluster.nodes().iter().map(|node| wan.start_region(node));
        futures_util::future::join_all(starting).await;
        cluster.linked().await;
        (cluster, wan)
    }
}

impl Wan {
    /// Starts a relay for the cluster and waits for it to print its addresses.
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        let output = cluster.dir().join("wan.out");
        let log = File::create(cluster.dir().join("wan.log")).unwrap();
        // The OS assigns all ports, and the relay prints them on its first line.
        let child = atoll_command()
            .args([
                "wan",
                "--json",
                "--first-port",
                "0",
                "--control",
                "127.0.0.1:0",
                "--seed",
                SEED,
                "--config",
            ])
            .arg(cluster.us().config())
            .stdout(File::create(&output).unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let mut wan = Self {
            _process: Process(child),
            output,
            control: String::new(),
            links: Vec::new(),
            client: reqwest::Client::builder().no_proxy().build().unwrap(),
        };
        let addresses = wait_until("the relay prints its addresses", async || {
            let text = std::fs::read_to_string(&wan.output).unwrap();
            serde_json::from_str::<Value>(&text).map_err(|error| format!("{error}: {text}"))
        })
        .await;
        wan.control = addresses["control"].as_str().unwrap().to_owned();
        wan.links = addresses["links"].as_array().unwrap().clone();
        wan
    }

    /// Starts a node that dials all other regions through the relay.
    pub(crate) async fn start_region(&self, region: &Region) {
        let mut arguments = Vec::new();
        for link in self.links.iter().filter(|link| link["from"] == region.id) {
            for path in link["paths"].as_array().unwrap() {
                let node = path["node"].as_str().unwrap();
                let listen = path["listen"].as_str().unwrap();
                arguments.extend(["--peer".to_owned(), format!("{node}={listen}")]);
            }
        }
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        region.start_with(&arguments).await;
    }

    /// Returns the URL of the relay's control API.
    pub(crate) fn control(&self) -> &str {
        &self.control
    }

    /// Drops all packets from `from` to `to`. The reverse direction is unaffected.
    pub(crate) async fn cut(&self, from: &Region, to: &Region) {
        self.change(&format!("{}/{}", from.id, to.id), json!({ "cut": true }))
            .await;
    }

    /// Restores packet delivery from `from` to `to`.
    pub(crate) async fn heal(&self, from: &Region, to: &Region) {
        self.change(&format!("{}/{}", from.id, to.id), json!({ "cut": false }))
            .await;
    }

    async fn change(&self, path: &str, change: Value) {
        let url = format!("{}/links/{path}", self.control);
        let response = self
            .client
            .put(url)
            .body(change.to_string())
            .send()
            .await
            .unwrap();
        assert_eq!(
            response.status().as_u16(),
            200,
            "{}",
            response.text().await.unwrap()
        );
    }

    /// Returns the packet counters for one direction of a link.
    pub(crate) async fn counts(&self, from: &Region, to: &Region) -> Value {
        let response = self.client.get(format!("{}/links", self.control)).send().await;
        let links: Vec<Value> = response.unwrap().json().await.unwrap();
        let mut found = links
            .iter()
            .filter(|link| link["from"] == from.id && link["to"] == to.id);
        found.next().unwrap()["counts"].clone()
    }
}
