//! Proves that this cluster owns a backup target or a cold store (decision 0098).

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::Conditions;
use atoll_cluster::state::GroupTable;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::BackupName;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::services::ownership::{Relation, TargetOwner, Tenure, relation};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::DirectoryFingerprint;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::backup::envelope::BlobCipher;
use crate::backup::error::BackupError;
use crate::backup::manifest::ROOT;
use crate::backup::replace::FileVersion;
use crate::backup::sites::Sites;
use crate::backup::target::Target;

const FILE: &str = "owner";
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// Time without a renewal after which the owner is considered stopped.
pub(super) const LEASE: Duration = Duration::from_secs(30);
/// Time that the other nodes get to record the site of a new node.
const CONFIRMATION_TIME: Duration = Duration::from_secs(3);

/// The use of an external target.
#[derive(Clone, Copy, derive_more::derive::Display)]
pub(super) enum Purpose {
    #[display("the cold store")]
    Cold,
    #[display("backup {_0}")]
    Backup(BackupName),
}

#[derive(Default)]
struct Observations {
    /// The last file for which the proof has succeeded.
    owned: Option<TargetOwner>,
    /// The last file for which the proof has not succeeded, and the time when it was first read.
    foreign: Option<(TargetOwner, Instant)>,
    /// Whether such a file was renewed, which shows that its owner was running too.
    has_rival: bool,
    /// The tenure of the last proof. Differs from `owned` if the file could not be written.
    tenure: Tenure,
}

/// This node's claim on one target. The leader of the engine's system partition renews it.
pub(crate) struct Claim {
    sites: Arc<Sites>,
    groups: Arc<GroupTable>,
    conditions: Arc<Conditions>,
    purpose: Purpose,
    /// The target, once it is in use, and the time of the next renewal.
    renewal: Mutex<Option<(Target, Instant)>>,
    observations: tokio::sync::Mutex<Observations>,
    renewed_at: Mutex<Instant>,
}

/// The `owner` file is not encrypted, so that the key of an emptied target can change.
fn without_key(target: &Target) -> Target {
    Target {
        envelope: BlobCipher::default(),
        ..target.clone()
    }
}

/// Reads the `owner` file. A corrupt file has a version but no owner.
pub(super) async fn read(target: &Target) -> Result<(Option<TargetOwner>, FileVersion), BackupError> {
    let version = target.version(FILE).await?;
    match without_key(target).decode_version(FILE, &version) {
        Err(error) if error.is_corruption() => Ok((None, version)),
        owner => Ok((Some(owner?), version)),
    }
}

impl Claim {
    pub(super) fn new(
        sites: &Arc<Sites>,
        groups: &Arc<GroupTable>,
        conditions: &Arc<Conditions>,
        purpose: Purpose,
    ) -> Arc<Self> {
        let claim = Arc::new(Self {
            sites: Arc::clone(sites),
            groups: Arc::clone(groups),
            conditions: Arc::clone(conditions),
            purpose,
            renewal: Mutex::default(),
            renewed_at: Mutex::new(Instant::now()),
            observations: tokio::sync::Mutex::default(),
        });
        sites.claims.lock().push(Arc::downgrade(&claim));
        claim
    }

    /// Starts the periodic renewal.
    pub(super) fn hold(&self, target: &Target) {
        *self.renewal.lock() = Some((target.clone(), Instant::now()));
    }

    /// Returns the target if it is the cold store.
    pub(super) fn cold_store(&self) -> Option<Target> {
        let (target, _) = self.renewal.lock().clone()?;
        matches!(self.purpose, Purpose::Cold).then_some(target)
    }

    /// Checks that this cluster owns the target now, and returns the generation of the ownership.
    /// Claims a target without an owner. After a reboot, waits for up to [`LEASE`].
    pub(super) async fn prove(&self, target: &Target) -> Result<u64, BackupError> {
        let mut retrier = RetryPolicy::BACKGROUND.start();
        loop {
            if let Some(generation) = Box::pin(self.check(target)).await? {
                return Ok(generation);
            }
            retrier.pause().await;
        }
    }

    /// Proves the ownership, and returns its certainty.
    pub(super) async fn tenure(&self, target: &Target) -> Result<Tenure, BackupError> {
        self.prove(target).await?;
        Ok(self.observations.lock().await.tenure)
    }

    /// Fails if the target has no owner yet, for callers with other evidence that they are outdated.
    pub(super) async fn require_owner(&self, target: &Target) -> Result<(), BackupError> {
        if target.version(FILE).await?.exists() {
            return Ok(());
        }
        Err(self.conflict(target, "it contains changes that this cluster is missing"))
    }

    /// Makes this cluster the confirmed owner. Without `is_forced`, only renews the ownership.
    pub(super) async fn take(&self, target: &Target, is_forced: bool) -> Result<(), BackupError> {
        if is_forced {
            let mut retrier = RetryPolicy::BACKGROUND.start();
            while !Box::pin(self.force(target)).await? {
                retrier.pause().await;
            }
            tracing::warn!(location = %target.location, "claimed {} by force", self.purpose);
        }
        self.prove(target).await?;
        // A renewal marks earlier copies of this node as outdated. The worker reports a failure.
        let _ = Box::pin(self.renew(target)).await;
        Ok(())
    }

    /// Replaces the `owner` file. Returns `false` if another write came first.
    async fn force(&self, target: &Target) -> Result<bool, BackupError> {
        let (stored, version) = read(target).await?;
        let mut generation = self.sites.entropy.next_u64();
        if let Some(owner) = stored
            && self.relation_to(&owner).await? == Relation::Member
        {
            generation = owner.generation;
        }
        match self.write(target, &version, generation, Tenure::Confirmed).await {
            Err(BackupError::Superseded(_)) => Ok(false),
            written => written.map(|_| true),
        }
    }

    async fn relation_to(&self, owner: &TargetOwner) -> Result<Relation, BackupError> {
        let local = &self.sites.local;
        if relation(owner, local, &self.sites.stored().await?) == Relation::Member {
            return Ok(Relation::Member);
        }
        // The worker reports a failure. A full disk must not prevent the proof.
        let _ = self.sites.register().await;
        Ok(relation(owner, local, &self.sites.committed().await?))
    }

    /// Makes one attempt at the proof. Returns `None` if the outcome is still open.
    async fn check(&self, target: &Target) -> Result<Option<u64>, BackupError> {
        let mut seen = self.observations.lock().await;
        let (stored, version) = read(target).await?;
        let mut tenure = seen.tenure;
        let owned = match (stored, seen.owned) {
            (Some(owner), Some(owned)) if owner == owned => Ok(owner),
            (Some(owner), _) => {
                let relation = self.relation_to(&owner).await?;
                tenure = match relation {
                    Relation::SameDirectory => owner.tenure.max(self.sites.provisional),
                    _ => owner.tenure,
                };
                match relation {
                    Relation::Member => Ok(owner),
                    other if !self.may_succeed(target, owner, other, &mut seen)? => return Ok(None),
                    _ => match self.write(target, &version, owner.generation, tenure).await {
                        // A full target must still be pruned.
                        Err(BackupError::Access { .. } | BackupError::Cluster(_)) => Ok(owner),
                        written => written,
                    },
                }
            }
            (None, Some(owned)) => self.write(target, &version, owned.generation, tenure).await,
            (None, None) => {
                tenure = self.check_unclaimed(target, &version, &seen).await?;
                if self.sites.is_joining() {
                    seen.tenure = tenure;
                    return Ok(Some(0));
                }
                self.write(target, &version, 0, tenure).await
            }
        };
        let owner = match owned {
            Err(BackupError::Superseded(_)) => return Ok(None),
            owned => owned?,
        };
        *seen = Observations {
            owned: Some(owner),
            tenure,
            ..Observations::default()
        };
        self.report((tenure == Tenure::Inherited).then(|| self.unconfirmed()));
        Ok(Some(owner.generation))
    }

    /// Returns whether this node may replace an owner that has not confirmed it, or must wait.
    fn may_succeed(
        &self,
        target: &Target,
        owner: TargetOwner,
        relation: Relation,
        seen: &mut Observations,
    ) -> Result<bool, BackupError> {
        seen.owned = None;
        let replaced = seen.foreign.take_if(|(previous, _)| *previous != owner);
        if let Some((previous, since)) = replaced {
            seen.has_rival |= previous.site == owner.site && since.elapsed() >= CONFIRMATION_TIME;
        }
        let (_, first_read_at) = seen.foreign.get_or_insert((owner, Instant::now()));
        let unchanged = first_read_at.elapsed();
        let reason = match relation {
            Relation::Outdated => "has a history that this cluster is missing",
            Relation::SameDirectory if seen.has_rival => "is running in another cluster",
            Relation::Unknown if seen.has_rival || unchanged >= CONFIRMATION_TIME => {
                "uses another data directory, disk or address"
            }
            _ if unchanged >= LEASE => return Ok(true),
            _ if seen.has_rival => "is still writing to it",
            _ => return Ok(false),
        };
        Err(self.conflict(
            target,
            &format!("its owner, a node named {}, {reason}", owner.node),
        ))
    }

    /// Checks that a target without a readable `owner` file may be claimed. Version 1.0.0 wrote none.
    async fn check_unclaimed(
        &self,
        target: &Target,
        version: &FileVersion,
        seen: &Observations,
    ) -> Result<Tenure, BackupError> {
        if version.exists() {
            return Err(self.conflict(target, "its file `owner` is corrupt"));
        }
        let is_target_copied = target
            .local_path(ROOT)
            .is_some_and(|root| DirectoryFingerprint::is_copied_file(&root));
        let is_suspect = seen.foreign.is_some() || (self.sites.is_copy && !is_target_copied);
        // Nodes test new settings of the cold store in `check`.
        if target.list("").await?.iter().all(|name| name == "check") {
            return Ok(Tenure::Confirmed);
        }
        if is_suspect {
            return Err(self.conflict(
                target,
                "it has data but no owner, and this data directory is a copy",
            ));
        }
        let is_upgrading = self.sites.active_level() < FeatureLevel::V3;
        Ok(match self.purpose {
            Purpose::Cold if is_upgrading => Tenure::Inherited,
            Purpose::Backup(_) if !target.version(ROOT).await?.exists() => Tenure::Confirmed,
            _ => self.sites.provisional,
        })
    }

    async fn write(
        &self,
        target: &Target,
        expected: &FileVersion,
        generation: u64,
        tenure: Tenure,
    ) -> Result<TargetOwner, BackupError> {
        let owner = TargetOwner {
            node: self.sites.local.node,
            site: self.sites.local.id,
            mark: self.sites.register().await?,
            renewal: self.sites.entropy.next_u64(),
            generation,
            tenure,
        };
        Self::store(target, expected, owner).await
    }

    async fn store(
        target: &Target,
        expected: &FileVersion,
        owner: TargetOwner,
    ) -> Result<TargetOwner, BackupError> {
        let bytes = without_key(target).encode(FILE, &owner);
        target.replace(FILE, expected, bytes).await.map(|()| owner)
    }

    pub(super) async fn renew_if_due(self: Arc<Self>) -> Result<(), BackupError> {
        if !self.groups.leads_group(SYSTEM_PARTITION) {
            self.report(None);
            return Ok(());
        }
        let due = self
            .renewal
            .lock()
            .clone()
            .filter(|(_, at)| *at <= Instant::now());
        let Some((target, _)) = due else { return Ok(()) };
        // A target that does not respond must not delay the renewal of the other targets.
        let renewed = timeout(RENEW_INTERVAL, Box::pin(self.renew(&target))).await;
        let renewed =
            renewed.unwrap_or_else(|error| Err(BackupError::access("reach", &target.location, &error)));
        let delay = match &renewed {
            Ok(false) | Err(BackupError::NotOwner(_)) => RENEW_INTERVAL / 10,
            _ => RENEW_INTERVAL,
        };
        if let Some((_, at)) = &mut *self.renewal.lock() {
            *at = Instant::now() + delay;
        }
        renewed.map(drop)
    }

    /// Rewrites the `owner` file. Returns `false` if the ownership is still open.
    async fn renew(&self, target: &Target) -> Result<bool, BackupError> {
        let (stored, version) = read(target).await?;
        if self.check(target).await?.is_none() {
            return Ok(false);
        }
        let mut seen = self.observations.lock().await;
        if let Some(owner) = stored.filter(|_| stored == seen.owned) {
            let previous = std::mem::replace(&mut *self.renewed_at.lock(), Instant::now());
            let tenure = seen.tenure.after(previous.elapsed().min(2 * RENEW_INTERVAL));
            seen.owned = Some(
                match self.write(target, &version, owner.generation, tenure).await {
                    // The lease must not expire because a full disk prevents a new mark.
                    Err(BackupError::Cluster(_)) => {
                        let renewal = self.sites.entropy.next_u64();
                        Self::store(
                            target,
                            &version,
                            TargetOwner {
                                renewal,
                                tenure,
                                ..owner
                            },
                        )
                        .await?
                    }
                    written => written?,
                },
            );
            seen.tenure = tenure;
        }
        Ok(true)
    }

    fn unconfirmed(&self) -> Condition {
        Condition {
            subject: Subject::Cold,
            severity: Severity::Notice,
            summary: "nothing is deleted from the cold store until its owner is confirmed".to_owned(),
            remedy: format!(
                "Unless this cluster is a clone, run `atoll storage claim --force` in region {}.",
                self.sites.local.region
            ),
        }
    }

    /// Reports a conflict to health, and returns its error.
    fn conflict(&self, target: &Target, reason: &str) -> BackupError {
        let (subject, severity, command) = match self.purpose {
            Purpose::Cold => (Subject::Cold, Severity::Warning, "storage claim".to_owned()),
            Purpose::Backup(name) => (Subject::Backups, Severity::AtRisk, format!("backup claim {name}")),
        };
        let remedy = format!(
            "If this cluster is a clone, give it a target of its own. If it replaces the owner, run \
             `atoll {command} --force` in region {}.",
            self.sites.local.region
        );
        let error = format!(
            "this cluster does not own {} at {}, because {reason}, so nothing was changed. {remedy}",
            self.purpose, target.location
        );
        self.report(Some(Condition {
            subject,
            severity,
            summary: format!(
                "this cluster does not own {}, and does not write to it",
                self.purpose
            ),
            remedy,
        }));
        BackupError::NotOwner(error)
    }

    fn report(&self, condition: Option<Condition>) {
        self.conditions
            .set(&format!("owner of {}", self.purpose), condition);
    }
}
