//! Divides a large restore image into slices, of which one exists at a time (decision 0154).
//!
//! A slice is a range of the backup's partitions. All rows of a key are in the same slice.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use atoll_core::model::RequestError;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::services::backup::BatchId;
use atoll_core::model::time::Hlc;

use crate::backup::error::BackupError;
use crate::backup::image::{Image, ImageContents, ScratchSpace};
use crate::backup::manifest::Manifest;
use crate::backup::target::Target;
use crate::jobs::JobProgressTracker;

/// Returns the halves of a slice, in the order for a stack.
pub(super) fn halves(slice: Range<u16>) -> [Range<u16>; 2] {
    let middle = slice.start.midpoint(slice.end);
    [middle..slice.end, slice.start..middle]
}

/// A slice that has been read once.
pub(super) struct Slice {
    partitions: Range<u16>,
    damage: Vec<(PartitionId, BatchId)>,
}

/// The inputs from which a restore builds its images.
pub(super) struct ImageSource<'a> {
    pub(super) target: Target,
    pub(super) manifest: Manifest,
    pub(super) at: Hlc,
    pub(super) contents: ImageContents,
    pub(super) scratch: ScratchSpace<'a>,
}

impl ImageSource<'_> {
    /// Reads all selected rows, and reports any damage. If there are several slices, the returned
    /// image has only the system records and the names of the namespaces.
    pub(super) async fn read_all(
        &self,
        progress: &JobProgressTracker,
    ) -> Result<(Arc<Image>, Vec<Slice>), BackupError> {
        let all = 0..self.manifest.header.partitions.get();
        let mut pending = vec![all.clone()];
        let mut slices = Vec::new();
        let mut namespaces = BTreeSet::new();
        while let Some(partitions) = pending.pop() {
            let image = self.build(partitions.clone(), progress).await?;
            if image.is_oversized() {
                pending.extend(halves(partitions));
                continue;
            }
            image.report_damage(progress);
            let damage = image.damaged_batches();
            slices.push(Slice { partitions, damage });
            if image.slice == all {
                return Ok((image, slices));
            }
            namespaces.append(&mut image.namespaces.lock());
        }
        let unreported = &JobProgressTracker::default();
        let system =
            Image::build_system(&self.target, &self.manifest, self.at, self.scratch, unreported).await?;
        system.report_damage(progress);
        *system.namespaces.lock() = namespaces;
        Ok((system, slices))
    }

    /// Reads a slice again. Fails if the result differs, because the restore has checked other rows.
    pub(super) async fn reread(&self, slice: &Slice) -> Result<Arc<Image>, BackupError> {
        let unreported = &JobProgressTracker::default();
        let image = self.build(slice.partitions.clone(), unreported).await?;
        if image.is_oversized() || image.damaged_batches() != slice.damage {
            return Err(RequestError::unavailable("the backup's files changed during the restore").into());
        }
        Ok(image)
    }

    async fn build(
        &self,
        slice: Range<u16>,
        progress: &JobProgressTracker,
    ) -> Result<Arc<Image>, BackupError> {
        let contents = self.contents.clone();
        Box::pin(Image::build(
            &self.target,
            &self.manifest,
            self.at,
            contents,
            slice,
            self.scratch,
            progress,
        ))
        .await
    }
}
