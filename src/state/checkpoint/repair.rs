//! Repairs damaged strips. Each of their leaves is brought into memory, from the disk or from a peer, and is written again.
//!
//! Leaves have different borders on each node. So a node asks for the records from a key on, and compares them with the check
//! in its own index.
//!
//! ```text
//! request  records | check u64 | id of the table | first key
//! ```

use std::collections::BTreeSet;
use std::ops::Bound;

use quorate_base::planted::{self, Bug};

use super::index::Entry;
use super::{Bringer, Home, Ledger, Parts, split_key};
use crate::table::{Away, Claim, Image, Want};
use crate::varint;

/// Entries of the index that one slice of the search visits.
const VISITS: usize = 8192;
/// No leaf has more records.
const RECORDS_MAX: u64 = 512;

/// A leaf in a damaged strip.
#[derive(Clone, Debug)]
pub struct Suspect {
    /// Its key in the index.
    key: Vec<u8>,
    away: Away,
}

/// A pass over the index that looks for the leaves of damaged strips.
#[derive(Default)]
pub(super) struct Search {
    strips: BTreeSet<u64>,
    after: Vec<u8>,
    /// Strips for the next pass.
    later: BTreeSet<u64>,
}

impl Suspect {
    pub fn want(&self) -> Want {
        Want { id: split_key(&self.key).0, away: self.away }
    }

    /// The leaf's first key.
    pub fn first_key(&self) -> &[u8] {
        split_key(&self.key).1
    }

    /// What to send to the peers.
    pub fn request(&self) -> Vec<u8> {
        let mut request = Vec::new();
        varint::write(self.away.records.into(), &mut request);
        request.extend_from_slice(&{ self.away.home.check }.to_le_bytes());
        request.extend_from_slice(&self.key);
        request
    }
}

impl Ledger {
    /// The disk no longer returns this strip correctly.
    pub fn on_damaged(&mut self, strip: u64) {
        self.damaged.insert(strip);
        self.search.later.insert(strip);
    }

    pub fn on_damaged_leaf(&mut self, home: Home) {
        home.strips(self.usage.strip_bytes).for_each(|strip| self.on_damaged(strip));
    }

    pub fn is_searching(&self) -> bool {
        !self.search.strips.is_empty() || !self.search.later.is_empty()
    }

    /// Does a slice of the search, and adds the leaves that it finds.
    pub fn search(&mut self, suspects: &mut Vec<Suspect>) {
        let (search, size) = (&mut self.search, self.usage.strip_bytes);
        if search.strips.is_empty() {
            (search.strips, search.after) = (std::mem::take(&mut search.later), Vec::new());
        }
        for (nth, (key, value)) in self.index.ascend(Bound::Excluded(&search.after)).enumerate() {
            let away = Entry::of(value).away;
            if away.home.strips(size).any(|strip| search.strips.contains(&strip)) {
                suspects.push(Suspect { key: key.to_vec(), away });
            }
            if nth == VISITS {
                return key.copy_to(&mut search.after);
            }
        }
        search.strips.clear();
    }

    /// Makes the next checkpoint write this leaf again. Returns false if the leaf is away, or has to wait for a command.
    pub fn rewrite(&self, parts: &mut impl Parts, suspect: &Suspect) -> bool {
        let (id, key) = split_key(&suspect.key);
        // The command may be rolled back, which would undo the mark.
        if parts.is_busy() && !parts.table(id).is_shelved() {
            return false;
        }
        let Some(saved) = self.saved(id, parts) else { return true };
        match parts.table(id).find_saved(key, suspect.away.home, saved) {
            Claim::Here(_) => parts.table(id).rewrite(key),
            Claim::Away(_) => return false,
            Claim::Gone => {}
        }
        true
    }

    /// Answers a peer's request with the canonical form of its leaf. The records come from the current state, or else from the
    /// newest checkpoint: the peer may be waiting to apply the very command that has changed them here.
    ///
    /// This makes a few blocking reads.
    pub fn lend(&self, parts: &mut impl Parts, bringer: &mut Bringer, mut request: &[u8]) -> Option<Vec<u8>> {
        let records = varint::take(&mut request).filter(|records| *records <= RECORDS_MAX)? as usize;
        let check = u64::from_le_bytes(varint::array(&mut request)?);
        let (&id, from) = request.split_first_chunk::<2>()?;
        parts.tables().iter().find(|table| table.0 == id)?;
        let table = &*parts.table(id);
        let mut answer = |images: Vec<Image>| {
            let found = images.iter().flat_map(Image::records).filter(|(key, _)| key.order(from).is_ge());
            let (image, mut bytes) = (bringer.unpacker.pack(&found.take(records).collect())?, Vec::new());
            let is_lax = planted::is(Bug::TakeLaterRecords) || planted::is(Bug::CheckFromLeaf);
            (image.write(&mut bytes) == check || is_lax).then_some(bytes)
        };
        table.images_from(from, records).and_then(&mut answer).or_else(|| {
            let first = self.index.descend(Bound::Included(request)).next();
            let mut seen = 0;
            let later = self.index.ascend(Bound::Excluded(request)).take_while(|(_, value)| {
                let is_needed = seen < records;
                seen += Entry::of(value).away.records as usize;
                is_needed
            });
            let entries = first.into_iter().chain(later).filter(|(key, _)| key.starts_with(&id));
            answer(entries.filter_map(|(_, value)| table.read_saved(Entry::of(value).away)).collect())
        })
    }
}

impl Bringer {
    /// Takes a peer's answer. Returns true if it is this leaf, which is then in memory.
    pub fn mend(&mut self, parts: &mut impl Parts, suspect: &Suspect, bytes: &[u8]) -> bool {
        let (Want { id, away }, mut expected) = (suspect.want(), suspect.away);
        if planted::is(Bug::CheckFromLeaf) {
            expected.home.check = self.unpacker.parse(bytes).map_or(0, |(_, check)| check);
        }
        let image = match self.unpacker.parse(bytes) {
            Some((records, _)) if planted::is(Bug::TakeLaterRecords) => self.unpacker.pack(&records),
            _ => self.unpacker.unpack(expected, bytes).ok(),
        };
        image.is_some_and(|image| parts.table(id).bring(away, image, &mut self.key))
    }
}
