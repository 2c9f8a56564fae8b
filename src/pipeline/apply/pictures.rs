//! Limits the old pages that pictures keep in memory.
//!
//! Pictures share these pages, so no single connection can be charged for them. Eviction first makes room for them, as for any
//! allocation. If that fails, the edges disconnect the readers of old pictures.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_doors::{AnyPicture, Revoked};
use quorate_realms::Machine;

use super::Apply;
use crate::parcel::EdgeOut;

const CHECK_EVERY: Nanos = Nanos(20_000_000);
/// A picture is revoked if the node exceeds its heap by this fraction, and the picture may keep as much alive.
const FRACTION: u64 = 16;

#[derive(Debug)]
struct Issued {
    picture: AnyPicture,
    realm: u8,
    /// `Machine::superseded` when the picture was taken. `None`: the whole state was replaced since.
    superseded: Option<u64>,
}

/// The pictures that the edges have received.
#[derive(Debug, Default)]
pub(super) struct Pictures {
    all: Vec<Issued>,
    check_at: Nanos,
}

impl Pictures {
    pub fn add<T: Send + Sync + 'static>(&mut self, machine: &Machine, realm: u8, picture: &Arc<T>) {
        // Reads of an unchanged catalog share one picture.
        let last = self.all.iter().rev().find(|issued| issued.realm == realm);
        if last.is_some_and(|last| std::ptr::addr_eq(last.picture.as_ptr(), Arc::as_ptr(picture))) {
            return;
        }
        if self.all.len() == self.all.capacity() {
            self.all.retain(|issued| issued.picture.strong_count() > 0);
            self.all.reserve(self.all.len());
        }
        let picture = Arc::<T>::downgrade(picture);
        self.all.push(Issued { picture, realm, superseded: Some(machine.superseded(realm)) });
    }

    pub fn on_state_replaced(&mut self) {
        self.all.iter_mut().for_each(|issued| issued.superseded = None);
    }
}

impl Apply {
    pub(super) fn revoke_pictures(&mut self) {
        let (Pictures { all, check_at }, limits) = (&mut self.reads.pictures, &self.setup.limits);
        if all.is_empty() || self.now < *check_at {
            return;
        }
        *check_at = self.now.plus(CHECK_EVERY);
        all.retain(|issued| issued.picture.strong_count() > 0);
        let most = limits.memory / FRACTION;
        // Simulations use a budget of 0 to evict all leaves.
        if most == 0 || limits.excess() <= most {
            return;
        }
        let is_old = |issued: &&Issued| {
            issued.superseded.is_none_or(|then| self.machine.superseded(issued.realm).abs_diff(then) > most)
        };
        let old = Vec::from_iter(all.iter().filter(is_old).map(|issued| issued.picture.clone()));
        if !old.is_empty() {
            let revoked = Arc::new(Revoked::new(old));
            // An edge without room gets them at the next check.
            for (edge, _) in self.lanes.edges.iter_mut().filter(|(edge, _)| edge.room() > 4) {
                edge.send(EdgeOut::Revoked(revoked.clone()));
            }
        }
    }
}
