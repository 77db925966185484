//! Point-in-time views of the RocksDB store. Each view is a snapshot owned by a dedicated thread.
//!
//! A snapshot borrows the database, so a struct cannot own both without unsafe code. Instead, a
//! thread keeps both on its stack and receives reads over a channel.
//!
//! A snapshot pins data that compaction would drop, so a view expires after being idle for
//! [`limits::STORE_VIEW_MS_MAX`]. An open view would also block closing or reopening the database,
//! so all views are closed first.

use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use atoll_core::model::limits;
use atoll_core::model::request::Order;
use atoll_runtime::env::blocking::lower_thread_priority;
use atoll_runtime::env::store::{Family, Page, PageBuilder, StoreError, StoreView};
use bytes::Bytes;
use rocksdb::{DB, ReadOptions, Snapshot};

use super::codec::Codec;
use super::open::handle;

/// Time that [`Views::close_older`] gives readers to finish.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(10);

type Read = Box<dyn FnOnce(&Reader<'_>) + Send>;

/// A message to a view's thread. The unbounded channel stays short because each reader waits for
/// its response.
enum Request {
    Read(Read),
    Close,
}

/// A handle to a view's thread. The view is open as long as `alive` can be upgraded, because the
/// thread holds the only strong reference.
#[derive(Clone)]
struct OpenView {
    alive: Weak<()>,
    requests: Sender<Request>,
}

/// The open views of a store.
#[derive(Default)]
pub(crate) struct Views {
    open: Mutex<Vec<OpenView>>,
}

impl Views {
    /// Opens a view of the database's current contents.
    pub(crate) fn open(&self, codec: &Codec, db: Arc<DB>) -> Result<Box<dyn StoreView>, StoreError> {
        self.open_with_timeout(codec, db, Duration::from_millis(limits::STORE_VIEW_MS_MAX))
    }

    fn open_with_timeout(
        &self,
        codec: &Codec,
        db: Arc<DB>,
        timeout: Duration,
    ) -> Result<Box<dyn StoreView>, StoreError> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|view| view.alive.strong_count() > 0);
        if open.len() >= limits::STORE_VIEWS_MAX {
            return Err(StoreError::TooManyViews { open: open.len() });
        }
        let (requests, request_rx) = mpsc::channel();
        let (ready, ready_rx) = mpsc::channel();
        let alive = Arc::new(());
        open.push(OpenView {
            alive: Arc::downgrade(&alive),
            requests: requests.clone(),
        });
        drop(open);
        let owned_codec = codec.clone();
        let serve = move || {
            // Client reads do not use views, so this thread can run at low priority.
            lower_thread_priority();
            serve_snapshot(&db, owned_codec, &ready, &request_rx, timeout);
            // Order matters: the database must be released before the view appears closed.
            drop(db);
            drop(alive);
        };
        let thread = std::thread::Builder::new().name("store-view".to_owned());
        thread.spawn(serve).map_err(|error| StoreError::Engine {
            path: codec.dir.to_path_buf(),
            detail: format!("cannot spawn a store view thread: {error}"),
        })?;
        ready_rx.recv().map_err(|_| StoreError::ViewExpired)?;
        Ok(Box::new(RocksView { requests }))
    }

    /// Blocks until all views that are open now have closed. Closes them after a grace period.
    pub(crate) fn close_older(&self) {
        let older = self.open.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let deadline = Instant::now() + CLOSE_GRACE_PERIOD;
        for view in older {
            while view.alive.strong_count() > 0 {
                if Instant::now() >= deadline {
                    // Sending fails if the view has just closed.
                    let _ = view.requests.send(Request::Close);
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }

    /// Signals all views to close after their current read.
    pub(crate) fn close_all(&self) {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        for view in open.iter() {
            // Sending fails if the view is already closed.
            let _ = view.requests.send(Request::Close);
        }
    }
}

/// Takes a snapshot and serves reads from it until the view is closed or has been idle for
/// `timeout`.
fn serve_snapshot(
    db: &DB,
    codec: Codec,
    ready: &Sender<()>,
    requests: &Receiver<Request>,
    timeout: Duration,
) {
    let snapshot = db.snapshot();
    let reader = Reader { db, snapshot, codec };
    if ready.send(()).is_err() {
        return;
    }
    while let Ok(Request::Read(read)) = requests.recv_timeout(timeout) {
        read(&reader);
    }
}

/// Executes reads on a view's thread.
struct Reader<'a> {
    db: &'a DB,
    snapshot: Snapshot<'a>,
    codec: Codec,
}

impl Reader<'_> {
    fn get_all(&self, family: Family, keys: &[Vec<u8>]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let column = handle(self.db, family);
        let codec = &self.codec;
        let values = keys.iter().map(|key| {
            let stored = codec.encode_key(family, key);
            // Without the block cache, every key would load a filter, an index and a data block.
            let read = self
                .snapshot
                .get_pinned_cf_opt(column, stored, ReadOptions::default());
            codec.decode_read(family, key, read)
        });
        values.collect()
    }

    fn page(&self, family: Family, from: &[u8], to: &[u8], bytes_max: usize) -> Result<Page, StoreError> {
        let mut page = PageBuilder::new(bytes_max);
        if from >= to {
            return Ok(page.finish());
        }
        let mut options = uncached_read_options();
        options.set_iterate_upper_bound(self.codec.encode_key(family, to));
        let mut iterator = self
            .snapshot
            .raw_iterator_cf_opt(handle(self.db, family), options);
        iterator.seek(self.codec.encode_key(family, from));
        self.codec
            .visit_entries(family, iterator, Order::Ascending, &mut |key, value| {
                page.add(key, value)
            })?;
        Ok(page.finish())
    }
}

/// Returns read options that do not populate the block cache, so that one-off scans do not evict
/// blocks that clients need.
fn uncached_read_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options
}

struct RocksView {
    requests: Sender<Request>,
}

impl RocksView {
    fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reader<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (response_tx, response_rx) = mpsc::channel();
        let read = Box::new(move |reader: &Reader<'_>| drop(response_tx.send(read(reader))));
        let sent = self.requests.send(Request::Read(read));
        sent.map_err(|_| StoreError::ViewExpired)?;
        // If the thread exits first, it drops the request and `recv` fails.
        response_rx.recv().unwrap_or(Err(StoreError::ViewExpired))
    }
}

impl StoreView for RocksView {
    fn get_all(&self, family: Family, keys: Vec<Vec<u8>>) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.read(move |reader| reader.get_all(family, &keys))
    }

    fn page(&self, family: Family, from: &[u8], to: &[u8], bytes_max: usize) -> Result<Page, StoreError> {
        let from = from.to_vec();
        let to = to.to_vec();
        self.read(move |reader| reader.page(family, &from, &to, bytes_max))
    }
}

impl Drop for RocksView {
    fn drop(&mut self) {
        // The thread may already have exited.
        let _ = self.requests.send(Request::Close);
    }
}

#[cfg(test)]
#[path = "view_test.rs"]
mod tests;
