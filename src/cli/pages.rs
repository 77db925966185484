//! Pagination state for listings. Performs no I/O.
//!
//! A cursor that does not advance is treated as an error, which prevents a listing from looping
//! forever.

use atoll_client::node::types::PageQuery;
use atoll_core::model::limits;

use crate::error::CliError;

/// Position in a paginated listing.
#[derive(Debug)]
pub(crate) struct Paginator {
    after: Option<String>,
    /// Number of entries still to fetch: `None` if unlimited, and 0 once the listing has ended.
    remaining: Option<u64>,
}

impl Paginator {
    /// Creates the pagination state for a listing. `after` is an optional cursor to start after,
    /// and `limit` is an optional maximum number of entries.
    pub(crate) fn new(after: Option<String>, limit: Option<u64>) -> Self {
        Self {
            after,
            remaining: limit,
        }
    }

    /// Returns the query for the next page, or `None` if the listing has ended or reached its
    /// limit.
    pub(crate) fn query(&self) -> Option<PageQuery<'_>> {
        let page = limits::LISTING_DEFAULT;
        let limit = self.remaining.map_or(page, |remaining| {
            usize::try_from(remaining).map_or(page, |n| n.min(page))
        });
        if limit == 0 {
            return None;
        }
        Some(PageQuery {
            after: self.after.as_deref(),
            limit,
            ..PageQuery::default()
        })
    }

    /// Records a page of `received` entries and moves the cursor to `next`. Fails if the cursor did
    /// not change.
    pub(crate) fn advance(&mut self, received: usize, next: Option<String>) -> Result<(), CliError> {
        if let Some(remaining) = &mut self.remaining {
            *remaining = remaining.saturating_sub(received as u64);
            if *remaining == 0 {
                return Ok(());
            }
        }
        if next.is_none() {
            self.remaining = Some(0);
        } else if self.after == next {
            return Err(CliError::Input(
                "the node returned the same page again, so the listing would not end; check \
                 whether the node runs a different version"
                    .to_owned(),
            ));
        }
        self.after = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_ends_at_last_page_or_limit() {
        let mut pages = Paginator::new(None, None);
        pages.advance(1000, Some("k".to_owned())).unwrap();
        assert_eq!(pages.query().unwrap().after, Some("k"));
        pages.advance(3, None).unwrap();
        assert!(pages.query().is_none());

        let mut pages = Paginator::new(None, Some(1500));
        assert_eq!(pages.query().unwrap().limit, 1000);
        pages.advance(1000, Some("k".to_owned())).unwrap();
        assert_eq!(pages.query().unwrap().limit, 500);
        pages.advance(500, Some("l".to_owned())).unwrap();
        assert!(pages.query().is_none());
    }

    #[test]
    fn stalled_cursor_is_an_error() {
        let mut pages = Paginator::new(Some("k".to_owned()), None);
        assert!(pages.advance(1, Some("k".to_owned())).is_err());
    }
}
