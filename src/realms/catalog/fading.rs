//! Keys with a TTL. A key is deleted when its TTL expires, and never earlier, unless it is written again. TTLs use the cluster's
//! time, which continues across leader changes.

use quorate_base::Nanos;

use super::tables::Place;
use super::{Catalog, numbered};

impl Catalog {
    pub(super) fn fade(&mut self, key: &[u8], span: u64) {
        let at = self.work.now.0.saturating_add(span);
        numbered::set(&mut self.state, Place::Fading, key, at);
    }

    /// Deletes the next expired key. Returns false if there is none.
    pub(super) fn fade_first(&mut self) -> bool {
        self.fading = false;
        let fading = self.state.table_mut(Place::Fading);
        let Some((_, key)) = numbered::first(fading).filter(|(at, _)| *at <= self.work.now.0) else {
            return false;
        };
        numbered::remove(fading, &key);
        self.remove_key(&key, true);
        true
    }

    /// When the leader must propose the next `FADE`.
    pub(super) fn fades_at(&self) -> Nanos {
        let fading = self.state.table(Place::Fading);
        match self.fading || fading.is_empty() {
            true => Nanos::MAX,
            false => numbered::first(fading).map_or(Nanos::MAX, |(at, _)| Nanos(at)),
        }
    }
}
