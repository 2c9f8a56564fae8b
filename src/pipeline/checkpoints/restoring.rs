//! Opens a checkpoint from the page files: that of a start, or one that a peer's difference has made.

use std::sync::Arc;

use quorate_base::ports::{DiskFault, File};
use quorate_journal::pages::Root;
use quorate_journal::parcel::{Base, StoreIn};
use quorate_realms::machine::Machine;
use quorate_state::checkpoint::{Fetch, Leaves, Ledger, Opened, Opening, Reading};
use quorate_state::snapshot::Loaded;

use super::Tickets;
use super::reads::{Reads, read_blocking};

/// A state that was opened from a checkpoint.
pub struct Restored {
    pub machine: Machine,
    pub ledger: Ledger,
    pub root: Arc<Root>,
}

pub struct Restoring {
    pub base: Base,
    reads: Reads,
    opening: Opening,
    fetch: Option<Arc<dyn Fetch>>,
}

fn describe(base: Base, why: &dyn std::fmt::Display) -> String {
    format!("the snapshot at {} cannot be loaded: {why}", base.index)
}

impl Restoring {
    /// Without `fetch`, `leaves` must be `Load`.
    pub fn new(
        base: Base,
        root: Arc<Root>,
        leaves: Leaves,
        fetch: Option<Arc<dyn Fetch>>,
    ) -> Result<Restoring, String> {
        let strips = root.strips.iter().map(|strip| strip.number);
        let opening = Opening::new(&root.manifest, root.strip_bytes, strips, leaves);
        Ok(Restoring {
            base,
            opening: opening.map_err(|why| describe(base, &why))?,
            reads: Reads::new(root),
            fetch,
        })
    }

    /// The next read to start, if any.
    pub fn read(&mut self, tickets: &mut Tickets) -> Option<StoreIn> {
        self.reads.next(&mut self.opening, tickets)
    }

    pub fn take(&mut self, ticket: u64, bytes: &[u8]) -> Result<(), String> {
        self.reads.take(&mut self.opening, ticket, bytes).map_err(|why| describe(self.base, &why))
    }

    /// Builds a slice of the tables. Returns false if it had nothing to do.
    pub fn work(&mut self) -> Result<bool, String> {
        let worked = self.opening.has_work().then(|| self.opening.work()).transpose();
        Ok(worked.map_err(|why| describe(self.base, &why))?.is_some())
    }

    pub fn is_ready(&self) -> bool {
        self.opening.is_ready()
    }

    pub fn finish(self) -> Result<Restored, String> {
        let Opened { mut parts, ledger } = self.opening.finish().map_err(|why| describe(self.base, &why))?;
        // A realm may read some records while it rebuilds its indexes.
        for (realm, place, part) in &mut parts {
            if let (Loaded::Table(table), Some(fetch)) = (part, &self.fetch)
                && ledger.paged().any(|id| id == [*realm, *place])
            {
                table.shelve([*realm, *place], fetch.clone());
            }
        }
        let mut machine = Machine::new();
        machine.install(parts).map_err(|why| describe(self.base, &why))?;
        Ok(Restored { machine, ledger, root: self.reads.root })
    }
}

/// Reads and checks the whole checkpoint with this root. For tools and tests: it blocks.
pub fn load(
    base: Base,
    root: &Root,
    mut read: impl FnMut(File, u64, &mut [u8]) -> Result<(), DiskFault>,
) -> Result<Machine, String> {
    let mut restoring = Restoring::new(base, Arc::new(root.clone()), Leaves::Load, None)?;
    loop {
        while let Some(next) = restoring.opening.next_read() {
            let mut take =
                || restoring.opening.take(&next, &read_blocking(root, (next.at, next.len), &mut read));
            take().or_else(|_| take()).map_err(|why| describe(base, &why))?;
        }
        if !restoring.work()? {
            return Ok(restoring.finish()?.machine);
        }
    }
}
