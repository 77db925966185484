//! Lists the source, the bucket and its exclusions together, one range of keys at a time.

use std::collections::BTreeMap;

use atoll_core::model::limits;
use atoll_core::model::objects::bucket::{ObjectListing, ObjectListingKind, ObjectPosition, ObjectQuery};
use atoll_core::model::objects::import::parse_exclusion;
use atoll_core::model::results::ListedObject;
use futures_util::future::BoxFuture;

use crate::s3::import::history::{History, Listed};
use crate::s3::import::importer::{ImportError, Importer};
use crate::s3::import::source::{SourceError, SourceListing, SourceMarker};

/// Size of the first page when only one key is needed. Most keys have fewer versions.
pub(super) const PROBE_ENTRIES: usize = 8;

/// A scan of merged histories in key order.
pub(super) struct Scan<'a> {
    pub(super) importer: &'a Importer,
    pub(super) prefix: &'a str,
    pub(super) delimiter: &'a str,
    /// Number of entries to request first. The versions of a key are never split between ranges.
    pub(super) limit: usize,
}

/// The histories of consecutive keys and common prefixes.
pub(super) struct ScannedRange {
    pub(super) histories: Vec<History>,
    /// The last name that the range covers, or `None` if the scan is complete.
    pub(super) end: Option<String>,
}

/// The entries of all listings, by key or common prefix.
type Names = BTreeMap<String, Listed>;

/// Reads the history of one key.
pub(super) async fn history_of(importer: &Importer, name: &str) -> Result<History, ImportError> {
    let scan = Scan {
        importer,
        prefix: name,
        delimiter: "/",
        limit: PROBE_ENTRIES,
    };
    let mut names = Names::new();
    let mut end = scan.list_source(None, &mut names).await?;
    let mut is_unlisted = false;
    if !names.contains_key(name)
        && let Some(version) = importer.source.find_unlisted(name).await?
    {
        // A key that has just been created is listed now, with its exact modification time.
        names.clear();
        end = scan.list_source(None, &mut names).await?;
        is_unlisted = !names.contains_key(name);
        names.entry(name.to_owned()).or_insert_with(|| Listed {
            source: vec![version],
            ..Listed::default()
        });
    }
    let mut histories = Box::pin(scan.merge_local(None, names, end))
        .await?
        .histories
        .into_iter();
    let history = histories.find(|history| history.name == name).unwrap_or_default();
    Ok(History {
        name: name.to_owned(),
        is_unlisted,
        ..history
    })
}

impl Scan<'_> {
    /// Reads the range that follows the name `after`.
    pub(super) fn range_after<'a>(
        &'a self,
        after: Option<&'a str>,
    ) -> BoxFuture<'a, Result<ScannedRange, ImportError>> {
        Box::pin(async move {
            let mut names = Names::new();
            let end = self.list_source(after, &mut names).await?;
            self.merge_local(after, names, end).await
        })
    }

    /// Merges the result of [`Self::list_source`] with the state in Atoll.
    async fn merge_local(
        &self,
        after: Option<&str>,
        mut names: Names,
        source_end: Option<String>,
    ) -> Result<ScannedRange, ImportError> {
        // Exclusions are read last, so they cover each version that was deleted during the scan.
        let ends = [
            source_end,
            self.list_local(ObjectListingKind::Versions, after, &mut names)
                .await?,
            self.list_local(ObjectListingKind::Uploads, after, &mut names)
                .await?,
        ];
        let end = ends.into_iter().flatten().min();
        names.retain(|name, _| end.as_ref().is_none_or(|end| name <= end));
        let erasures = self.importer.erasures().await?;
        let mut histories = Vec::with_capacity(names.len());
        for (name, mut listed) in names {
            for version in &listed.source {
                if erasures.covers(&name, version.modified) {
                    listed.excluded.insert(version.id.clone());
                }
            }
            let mut history = History::merge(name, listed)?;
            if self.importer.import.prunes {
                history.hide_extra();
            }
            histories.push(history);
        }
        Ok(ScannedRange { histories, end })
    }

    /// Lists the source until at least one name is complete. Returns the last complete name, or `None`
    /// at the end of the listing. `names` must be empty.
    async fn list_source(
        &self,
        after: Option<&str>,
        names: &mut Names,
    ) -> Result<Option<String>, SourceError> {
        // Some stores reject a marker outside of the prefix.
        let after = after.filter(|after| *after >= self.prefix);
        if after.is_some_and(|after| !after.starts_with(self.prefix)) {
            return Ok(None);
        }
        let mut listing = SourceListing {
            prefix: self.prefix.to_owned(),
            delimiter: self.delimiter.to_owned(),
            after: after.map(|key| SourceMarker {
                key: key.to_owned(),
                version: None,
            }),
            limit: self.limit,
        };
        loop {
            let page = self.importer.source.list(&listing).await?;
            let is_sorted = page.versions.is_sorted_by(|one, next| one.key <= next.key);
            if page.next.is_some() && (!is_sorted || page.next == listing.after) {
                let detail = "the source does not list keys in ascending order, so objects could be missed";
                return Err(SourceError::Rejected(detail.to_owned()));
            }
            for version in page.versions {
                if Some(version.key.as_str()) > after && version.key.starts_with(self.prefix) {
                    names.entry(version.key.clone()).or_default().source.push(version);
                }
            }
            for prefix in page.common_prefixes {
                let follows =
                    |after: &str| prefix != after && (prefix.as_str() > after || after.starts_with(&prefix));
                if after.is_none_or(follows) {
                    names.entry(prefix).or_default();
                }
            }
            if page.next.is_none() {
                return Ok(None);
            }
            // The next page can have more versions of the last key.
            if let Some(complete) = names.keys().nth_back(1) {
                return Ok(Some(complete.clone()));
            }
            listing.after = page.next;
            listing.limit = limits::OBJECT_LISTING_MAX;
        }
    }

    /// Like [`Self::list_source`], for the versions or the exclusions in Atoll.
    async fn list_local(
        &self,
        kind: ObjectListingKind,
        after: Option<&str>,
        names: &mut Names,
    ) -> Result<Option<String>, ImportError> {
        let mut listing = ObjectListing {
            bucket: self.importer.bucket.clone(),
            kind,
            prefix: self.prefix.to_owned(),
            delimiter: self.delimiter.to_owned(),
            after: after.map(ObjectPosition::after),
            limit: self.limit,
        };
        loop {
            let page = self
                .importer
                .query(ObjectQuery::Listing(listing.clone()))
                .await?
                .into_objects()?;
            for entry in page.entries {
                let listed = names.entry(entry.position.name).or_default();
                if let ListedObject::Version { summary, .. } = entry.item {
                    listed.local.push(summary);
                } else if let Some((import, id)) = entry.position.id.as_deref().and_then(parse_exclusion)
                    && import == self.importer.import.id
                {
                    listed.excluded.insert(id.to_owned());
                }
            }
            let Some(next) = page.next else { return Ok(None) };
            if next.id.is_none() {
                return Ok(Some(next.name));
            }
            if let Some((complete, _)) = names.range(..next.name.clone()).next_back() {
                return Ok(Some(complete.clone()));
            }
            listing.after = Some(next);
            listing.limit = limits::OBJECT_LISTING_MAX;
        }
    }
}
