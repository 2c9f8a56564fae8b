//! Repairs the leaves of damaged strips: with the copy in memory, with another read, or with a peer's records.

use std::collections::BTreeMap;

use quorate_base::Nanos;
use quorate_journal::pages::Root;
use quorate_state::checkpoint::{Ledger, Parts, Suspect};
use quorate_state::table::Want;

use super::Pager;

/// The time until the peers are asked again for a leaf.
const ASK_AGAIN: Nanos = Nanos(100_000_000);
/// The most requests in one turn.
const ASKS: usize = 32;
/// The search pauses while so many leaves are being repaired.
const SUSPECTS_MAX: usize = 4096;
/// The most leaves that `status` names.
const NAMES: usize = 8;

#[derive(Default)]
pub struct Mending {
    /// The leaves of damaged strips that are not marked for the next checkpoint yet.
    suspects: Vec<Suspect>,
    /// By position: those that the disk cannot return.
    rotten: BTreeMap<u64, Rotten>,
    /// When the suspects have to be looked at again.
    due: Nanos,
}

struct Rotten {
    want: Want,
    found_at: Nanos,
    /// `None` until the peers were asked for the first time.
    asked_at: Option<Nanos>,
}

impl Mending {
    pub fn count(&self) -> u64 {
        self.rotten.len() as u64
    }

    /// The places of the first rotten leaves.
    pub fn names(&self, root: &Root) -> Vec<String> {
        let extents = self.rotten.keys().filter_map(|at| root.extents(*at, 1)?.pop());
        extents
            .take(NAMES)
            .map(|extent| format!("{} at offset {}", extent.file, extent.offset + extent.skip as u64))
            .collect()
    }

    /// The leaves that have been rotten since before this time.
    pub fn rotten_before(&self, time: Nanos) -> impl Iterator<Item = u64> {
        self.rotten.values().filter(move |rotten| rotten.found_at < time).map(|rotten| rotten.want.at())
    }

    /// A leaf has arrived, or a command has ended.
    pub fn wake(&mut self) {
        self.due = Nanos(0);
    }

    /// Whether `turn` has nothing to do, now or later.
    pub fn is_idle(&self, ledger: &Ledger, pager: &Pager) -> bool {
        self.suspects.is_empty()
            && self.rotten.is_empty()
            && pager.rotten.is_empty()
            && !ledger.is_searching()
    }

    /// Does a slice of the work. `ask` sends a request to the peers. Returns when there is more.
    pub fn turn(
        &mut self,
        now: Nanos,
        (ledger, pager): (&mut Ledger, &mut Pager),
        parts: &mut impl Parts,
        mut ask: impl FnMut(u64, Vec<u8>),
    ) -> Nanos {
        for want in pager.rotten.drain(..) {
            if !self.suspects.iter().any(|suspect| suspect.want() == want) {
                ledger.on_damaged_leaf(want.away.home);
            }
            self.rotten.entry(want.at()).or_insert(Rotten { want, found_at: now, asked_at: None });
            self.due = now;
        }
        let searches = ledger.is_searching() && ledger.has_index() && self.suspects.len() < SUSPECTS_MAX;
        if searches {
            let before = self.suspects.len();
            ledger.search(&mut self.suspects);
            if self.suspects.len() > before || !ledger.is_searching() {
                self.suspects.sort_by_key(|suspect| suspect.want().at());
                self.suspects.dedup_by_key(|suspect| suspect.want().at());
                self.due = now;
            }
        }
        if self.due <= now {
            self.due = now.plus(ASK_AGAIN);
            self.suspects.retain(|suspect| !ledger.rewrite(parts, suspect));
            // The others were replaced meanwhile, or are in memory after all.
            let is_suspect =
                |at: &u64| self.suspects.binary_search_by_key(at, |suspect| suspect.want().at()).is_ok();
            let is_over =
                |at: &u64, _: &mut Rotten| !pager.is_rotten(*at) || !ledger.is_searching() && !is_suspect(at);
            let over: Vec<u64> = self.rotten.extract_if(.., is_over).map(|(at, _)| at).collect();
            over.into_iter().for_each(|at| pager.end(at));
            self.request(now, pager, &mut ask);
        }
        if searches { now } else { self.due }
    }

    fn request(&mut self, now: Nanos, pager: &mut Pager, ask: &mut impl FnMut(u64, Vec<u8>)) {
        let mut asks = 0;
        for suspect in &self.suspects {
            let at = suspect.want().at();
            let Some(rotten) = self.rotten.get_mut(&at) else {
                pager.expect(&[suspect.want()]);
                continue;
            };
            if rotten.asked_at.is_none_or(|asked| now >= asked.plus(ASK_AGAIN))
                && (asks < ASKS || pager.awaits(at))
            {
                if rotten.asked_at.replace(now).is_none() {
                    let key =
                        suspect.first_key().escape_ascii().take(200).map(char::from).collect::<String>();
                    tracing::error!(
                        key,
                        "the leaf that begins with this key is damaged; asking the peers for it. Check the disk"
                    );
                }
                asks += 1;
                ask(at, suspect.request());
            }
        }
    }

    /// Takes a peer's answer. Returns the leaf that it has repaired.
    pub fn on_answer(
        &mut self,
        (ledger, pager): (&Ledger, &mut Pager),
        parts: &mut impl Parts,
        at: u64,
        bytes: &[u8],
    ) -> Option<Want> {
        let suspect =
            self.suspects.iter().find(|suspect| suspect.want().at() == at && self.rotten.contains_key(&at));
        let suspect = suspect.filter(|suspect| pager.bringer.mend(parts, suspect, bytes))?;
        ledger.rewrite(parts, suspect);
        self.rotten.remove(&at);
        pager.end(at);
        self.due = Nanos(0);
        Some(suspect.want())
    }
}
