//! A weak reference from a component to another component that owns it.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::{Arc, Weak};

/// A [`Weak`] reference that does not make the containing type recursive.
///
/// The compiler does not cache its `Send` and `Sync` checks for the types within a cycle. A plain
/// `Weak` to an owner puts many components in one cycle, and those checks then dominate build time.
pub struct BackReference<T>(Weak<dyn Any + Send + Sync>, PhantomData<fn() -> T>);

impl<T: Any + Send + Sync> BackReference<T> {
    pub fn new(target: &Arc<T>) -> Self {
        let weak: Weak<T> = Arc::downgrade(target);
        Self(weak, PhantomData)
    }

    /// Returns the target, or `None` if it has been dropped.
    pub fn upgrade(&self) -> Option<Arc<T>> {
        self.0.upgrade()?.downcast().ok()
    }

    pub fn is_alive(&self) -> bool {
        self.0.strong_count() > 0
    }
}
