//! A second cluster that runs on copies of the first cluster's disks. It has a separate network, but
//! the same external store and sinks.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::config::ClusterConfig;
use atoll_storage::DirectoryFingerprint;
use parking_lot::Mutex;

use super::disk::SimDisk;
use super::gateway::Endpoints;
use super::network::{Fabric, Paths};
use super::process::{Machine, Process};
use super::recorder::{Events, Recorder};
use super::site::Site;
use super::{Gateway, World};
use crate::evidence::Moment;
use crate::rng::Rng;

/// The name under which external services record the requests of a clone.
pub const CLONE: &str = "clone";
/// Lets a clone collect the data that it deletes within its short life.
const GARBAGE_GRACE: Duration = Duration::from_secs(1);

/// The way in which a disk is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyMethod {
    Files,
    /// A block-level image with the same serial number, which resembles a reboot.
    Image,
}

impl CopyMethod {
    fn fingerprint(self, original: DirectoryFingerprint) -> DirectoryFingerprint {
        let mount = !original.mount;
        match self {
            Self::Files => DirectoryFingerprint {
                directory: !original.directory,
                mount,
                is_copy: true,
            },
            Self::Image => DirectoryFingerprint { mount, ..original },
        }
    }
}

pub(super) struct ClonedCluster {
    fabric: Fabric,
    processes: Vec<(Site, Process)>,
}

impl ClonedCluster {
    pub(super) fn run_until(&self, moment: Moment) {
        self.fabric.expire();
        for (_, process) in &self.processes {
            process.run_until(moment);
        }
    }
}

impl Drop for ClonedCluster {
    fn drop(&mut self) {
        for (site, _) in &self.processes {
            self.fabric.crash(*site);
        }
    }
}

impl World {
    /// Boots copies of the machines at `sites`, which must not be empty. Returns a gateway to them.
    pub fn start_clone(&mut self, sites: &[Site], method: CopyMethod, paths: &Paths) -> Gateway {
        let rng = |purpose: &str| Rng::new(self.seed, &format!("clone: {purpose}"));
        // The run's recorder would confuse the clone's history with the history of the original.
        let recorder = Recorder::new(Events::Dropped);
        let name = self.machine(sites[0]).cluster.cluster;
        let fabric = Fabric::new(name, paths, rng("network"), recorder.clone());
        let mut endpoints = Endpoints::default();
        let mut processes = Vec::new();
        for &site in sites {
            let original = self.machine(site);
            let disk = SimDisk::new(
                site,
                self.speed,
                rng(&format!("disk of {site}")),
                recorder.clone(),
            );
            let disk = Arc::new(disk);
            disk.restore(&original.disk.snapshot());
            for (copy, source) in disk.with_copies().iter().zip(original.disk.with_copies()) {
                copy.chunks().copy_from(&source.chunks());
                copy.shards.copy_from(&source.shards);
            }
            let mut cluster = ClusterConfig::clone(&original.cluster);
            cluster.objects.garbage_grace = GARBAGE_GRACE;
            let mut machine = Machine {
                cluster: Arc::new(cluster),
                name: CLONE.to_owned(),
                disk,
                fabric: fabric.clone(),
                keys: Arc::new(original.keys.duplicate()),
                fingerprint: method.fingerprint(original.fingerprint),
                ..original.clone()
            };
            let process = Process::boot(&mut machine, rng(site.as_str()));
            endpoints.open.insert(site, process.requests.clone());
            endpoints.listed.insert(site);
            processes.push((site, process));
        }
        let gateway = Gateway::new(
            Arc::new(Mutex::new(endpoints)),
            rng("gateway"),
            sites.iter().copied(),
        );
        self.cloned = Some(ClonedCluster { fabric, processes });
        gateway
    }

    /// Destroys the clone, if there is one.
    pub fn stop_clone(&mut self) {
        self.cloned = None;
    }
}
