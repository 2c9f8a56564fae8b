//! Pictures that keep too many old pages in memory.

use std::sync::{Arc, Weak};

/// A picture of any realm. The reference prevents the reuse of its address.
pub type AnyPicture = Weak<dyn Send + Sync>;

/// A set of pictures whose readers the edges must disconnect.
#[derive(Debug)]
pub struct Revoked(Vec<AnyPicture>);

impl Revoked {
    pub fn new(mut all: Vec<AnyPicture>) -> Revoked {
        all.sort_unstable_by_key(|picture| picture.as_ptr().addr());
        Revoked(all)
    }

    pub fn contains<T>(&self, picture: &Arc<T>) -> bool {
        self.0.binary_search_by_key(&Arc::as_ptr(picture).addr(), |picture| picture.as_ptr().addr()).is_ok()
    }
}
