//! The replicated record of a move: which system leads the keys, and how far the other one has followed.
//!
//! While the old system leads, only `MOVE` commands change the realm.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_state::Table;
use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use super::Kv;
use super::auth::Users;
pub use super::bounce::{Bounced, QUERY};
use super::maintenance::Keep;
use super::store::META;
use crate::reply::{self, Status};
use crate::{Effects, Stamp};

/// The feature level that introduces `MOVE`.
pub const LEVEL: u16 = 3;
/// The kind of a mover's commands. Payload: see `Move::encode`. Reply body: the new `Source`.
pub const MOVE: u8 = 9;

/// The keys of `Source` and `Comparison` in `META`.
const SOURCE: &[u8; 1] = b"S";
const COMPARISON: &[u8; 1] = b"V";
/// The number of differences that are kept.
const DIFFERENCES_MAX: usize = 20;
/// The largest write that is accepted while the way back is open: etcd's default limit, less room for the mover's guards.
const RETURNABLE_MAX: u64 = (3 << 19) - (4 << 10);

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// There is no move.
    #[default]
    None,
    /// The old system leads. The copy is incomplete, and clients cannot read it.
    Loading,
    Following,
    /// The old system is being stopped.
    Fencing,
    /// This cluster leads, and repeats its changes on the old system.
    Leading,
    /// Writes are held until the old system has all of them.
    Returning,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Source {
    pub phase: Phase,
    /// Counts the changes of this record.
    pub version: u64,
    /// The number of the latest `Claim`. Commands of earlier claimants are refused.
    pub owner: u64,
    /// The id of the old cluster.
    pub cluster: u64,
    /// The numbers of loads, fences and completed switches so far.
    pub loads: u64,
    pub fences: u64,
    pub switches: u64,
    /// The old system's last revision before the latest switch.
    pub switched_at: u64,
    /// The number of changes of the next revision that are applied. Readers do not see them yet.
    pub partial: u32,
    /// While this cluster leads: only the mover can write to the old system, even without the fence. While it follows: parts
    /// of the seal may be in place, and have to be removed.
    pub is_sealed: bool,
    /// The password behind that seal. Empty if the old system has its own authentication.
    pub password: String,
    /// The seal has created the user root.
    pub made_root: bool,
    /// The old system has this revision. Later history is kept for it, even if it is compacted.
    pub fed: u64,
    /// Why the way back is closed.
    pub closed: Option<String>,
    pub proof: Option<Proof>,
    /// One of this many reads is compared with the old system's answer. 0: none.
    pub one_in: u32,
}

/// The result of comparing both systems at one revision.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct Proof {
    pub revision: u64,
    pub wall_ms: u64,
    /// What differs. `None` if both are equal.
    pub failure: Option<String>,
}

/// The results of sampled reads.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Comparison {
    pub reads: u64,
    /// Reads that the old system did not answer.
    pub skipped: u64,
    pub differing: u64,
    /// The newest differences, oldest first, each as a JSON object.
    pub differences: Vec<String>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum Move {
    /// Makes the sender the owner of the move.
    Claim,
    /// Changes nothing. Its reply shows the effect of all earlier commands.
    Look,
    /// Begins a load. The realm must be unused, unless it is a copy already.
    Start {
        cluster: u64,
    },
    /// Removes a slice of the data. The reply has the flag `MORE` until all is gone.
    Clear,
    /// Adds versions from a snapshot: see `put_change`.
    Load {
        changes: Vec<u8>,
    },
    Loaded {
        revision: u64,
        compacted: u64,
    },
    /// Applies the changes that follow the position `after`. Afterwards the revision is `complete`.
    Follow {
        after: (u64, u32),
        changes: Vec<u8>,
        complete: u64,
    },
    /// Sets the TTL of each lease. A TTL of 0 removes it.
    Leases(Vec<(u64, u64)>),
    Users {
        users: Users,
        secret: [u8; 32],
    },
    Compact {
        revision: u64,
    },
    /// Records the seal before any of it is made.
    Prepare {
        password: String,
        makes_root: bool,
    },
    Fence,
    /// Abandons a switch or a return.
    Undo,
    /// Takes over. `revision` is the old system's last one.
    Lead {
        revision: u64,
    },
    Sealed,
    Fed {
        revision: u64,
    },
    Close {
        why: String,
    },
    Return,
    /// Lets the old system lead again. It has `revision`.
    HandBack {
        revision: u64,
    },
    Unsealed,
    Proved {
        revision: u64,
        failure: Option<String>,
    },
    /// Withdraws a good proof.
    Doubt,
    Finish,
    Sample {
        one_in: u32,
    },
    /// Adds to the `Comparison`. Every node may send this.
    Compared(Comparison),
}

impl Move {
    /// `owner u64 | adds data u8 | archive`.
    pub fn encode(&self, owner: u64) -> Vec<u8> {
        let adds = matches!(self, Move::Load { .. } | Move::Follow { .. });
        let archive = rkyv::to_bytes::<Failure>(self).expect("an archive in memory");
        [&owner.to_le_bytes()[..], &[adds.into()], &archive].concat()
    }

    pub(super) fn decode(payload: &[u8]) -> Option<(u64, Move)> {
        let (owner, rest) = payload.split_first_chunk()?;
        Some((u64::from_le_bytes(*owner), rkyv::from_bytes::<Move, Failure>(rest.get(1..)?).ok()?))
    }

    /// Whether the command must be refused when the disks are full.
    pub(crate) fn adds(payload: &[u8]) -> bool {
        payload.get(8) == Some(&1)
    }
}

impl Source {
    pub fn decode(bytes: &[u8]) -> Option<Source> {
        rkyv::from_bytes::<_, Failure>(bytes).ok()
    }

    pub(super) fn rebuild(table: &Table) -> Option<Source> {
        table.get(SOURCE).map_or(Some(Source::default()), Source::decode)
    }

    /// Whether the realm is a complete copy of a system that may be ahead of it.
    pub fn follows(&self) -> bool {
        matches!(self.phase, Phase::Following | Phase::Fencing)
    }

    /// Whether this cluster decides on writes and expiries.
    pub fn decides(&self) -> bool {
        matches!(self.phase, Phase::None | Phase::Leading)
    }

    /// Whether the old system still needs this cluster's changes.
    pub fn feeds(&self) -> bool {
        matches!(self.phase, Phase::Leading | Phase::Returning) && self.closed.is_none()
    }

    /// Checks a write that adds about `bytes`.
    #[inline]
    pub(super) fn admits(&self, bytes: u64) -> Result<(), Status> {
        match self.phase {
            Phase::None => Ok(()),
            Phase::Leading if bytes > RETURNABLE_MAX && self.feeds() => Err(Status::RangeTooLarge),
            Phase::Leading => Ok(()),
            Phase::Returning if planted::is(Bug::WriteWhileReturning) => Ok(()),
            Phase::Loading => Err(Status::Loading),
            Phase::Following | Phase::Fencing | Phase::Returning => Err(Status::Moved),
        }
    }
}

impl Kv {
    pub fn source(&self) -> &Source {
        &self.source
    }

    pub fn comparison(&self) -> Comparison {
        let stored = self.store.tables[META].get(COMPARISON);
        stored.and_then(|stored| rkyv::from_bytes::<_, Failure>(stored).ok()).unwrap_or_default()
    }

    /// Whether this cluster would soon refuse writes for the size of the history, if it led.
    pub fn is_crowded(&self) -> bool {
        let allowance = &self.maintenance.allowance;
        allowance.keep == Keep::Budget && self.store.history_bytes() >= self.budget / 4 * 3
            || allowance.quota > 0 && self.store.bytes() >= allowance.quota
    }

    /// The revision below which history may be freed. Closes the way back if its history leaves no room for writes.
    pub(super) fn freeable(&mut self) -> u64 {
        let (compacted, next) = (self.store.compacted, self.source.fed + 1);
        if !self.source.feeds() || next >= compacted || planted::is(Bug::FreeUnfed) {
            return compacted;
        }
        if self.store.history_bytes() < self.budget / 8 * 7 || self.store.freed < self.store.first_of(next) {
            return next;
        }
        self.source.closed = Some("the old cluster lagged by more history than this cluster can keep".into());
        self.keep_source();
        compacted
    }

    pub(super) fn keep_source(&mut self) {
        self.source.version += 1;
        let record = rkyv::to_bytes::<Failure>(&self.source).expect("an archive in memory");
        self.store.tables[META].put(SOURCE, &record);
    }

    /// Executes a `MOVE` command.
    pub(super) fn on_move(&mut self, at: &Stamp, payload: &[u8], effects: &mut Effects) {
        let before = self.source.clone();
        let done = match Move::decode(payload) {
            None => Err(Status::Malformed),
            Some((owner, command)) => match command {
                Move::Claim | Move::Compared(_) => self.carry_out_move(at, command, effects),
                _ if owner == self.source.owner => self.carry_out_move(at, command, effects),
                _ => Err(Status::Stale),
            },
        };
        if self.source != before {
            self.keep_source();
        }
        let out = &mut effects.reply;
        out.clear();
        let start = reply::begin(out);
        out.extend_from_slice(&rkyv::to_bytes::<Failure>(&self.source).expect("an archive in memory"));
        reply::finish(out, start, done.err().unwrap_or(Status::Ok), done.unwrap_or(0), self.store.revision);
    }

    /// Returns the flags of the reply. A command that does not fit the phase or the revision is `Stale`.
    fn carry_out_move(&mut self, at: &Stamp, command: Move, effects: &mut Effects) -> Result<u16, Status> {
        use Phase::{Fencing, Following, Leading, Loading, Returning};
        let is_unused = self.store.revision == 1 && !self.auth.is_on();
        let is_at = |revision| revision == self.store.revision && self.source.partial == 0;
        match (self.source.phase, command) {
            (_, Move::Claim) => self.source.owner += 1,
            (_, Move::Look) => {}
            (Phase::None, Move::Start { .. }) if !is_unused => return Err(Status::Stale),
            (Phase::None | Loading | Following, Move::Start { cluster }) if !self.source.is_sealed => {
                let source = &mut self.source;
                (source.phase, source.cluster, source.proof) = (Loading, cluster, None);
                source.loads += 1;
                self.send_watchers_to_history(effects);
            }
            (Loading, Move::Clear) => return Ok(self.clear(effects)),
            (Loading, Move::Load { changes }) => self.load(&changes, effects)?,
            (Loading, Move::Loaded { revision, compacted }) => {
                self.store.revision = self.store.revision.max(revision).max(compacted);
                (self.store.compacted, self.freeing, self.source.phase) = (compacted, true, Following);
            }
            (Following | Fencing, Move::Follow { after, changes, complete }) => {
                self.follow(at, after, &changes, complete, effects)?;
            }
            (Loading | Following | Fencing, Move::Leases(all)) => self.copy_leases(&all, at.ticks, effects),
            (Loading | Following, Move::Users { users, secret }) => {
                self.copy_users(users, secret, effects)?
            }
            (Following | Fencing | Leading | Returning, Move::Compact { revision }) => {
                self.compact(revision)?
            }
            (Following, Move::Prepare { password, makes_root }) if !self.source.is_sealed => {
                let source = &mut self.source;
                (source.is_sealed, source.password, source.made_root) = (true, password, makes_root);
            }
            (Following, Move::Fence) => {
                self.source.phase = Fencing;
                self.source.fences += 1;
            }
            (Fencing, Move::Undo) => self.source.phase = Following,
            (Returning, Move::Undo) => self.take_over(Leading, at.ticks),
            (_, Move::Undo) => {}
            (Fencing, Move::Lead { revision }) if is_at(revision) => {
                let source = &mut self.source;
                (source.switched_at, source.fed) = (revision, revision);
                (source.closed, source.proof) = (None, None);
                source.switches += 1;
                self.take_over(Leading, at.ticks);
            }
            (Leading, Move::Sealed) => self.source.is_sealed = true,
            (Leading | Returning, Move::Fed { revision }) => {
                self.freeing |= self.source.fed < self.store.compacted;
                self.source.fed = self.source.fed.max(revision);
            }
            (Leading | Returning, Move::Close { why }) => {
                self.source.closed.get_or_insert(why);
                self.freeing = true;
            }
            (Leading, Move::Return) if self.source.is_sealed && self.source.feeds() => {
                self.source.phase = Returning
            }
            (Returning, Move::HandBack { revision })
                if (is_at(revision) || planted::is(Bug::WriteWhileReturning)) && self.source.feeds() =>
            {
                (self.source.phase, self.source.proof, self.freeing) = (Following, None, true);
            }
            (Following, Move::Unsealed) => {
                (self.source.is_sealed, self.source.password) = (false, String::new())
            }
            (Following | Fencing | Leading | Returning, Move::Proved { revision, failure }) => {
                self.note_proof(Proof { revision, wall_ms: at.wall_ms, failure });
            }
            (_, Move::Doubt) => drop(self.source.proof.take_if(|proof| proof.failure.is_none())),
            (Loading | Following | Leading, Move::Finish) if self.source.partial == 0 => {
                let Source { version, owner, loads, fences, switches, .. } = self.source;
                self.source = Source { version, owner, loads, fences, switches, ..Source::default() };
                self.store.tables[META].remove(COMPARISON);
                self.freeing = true;
                self.take_over(Phase::None, at.ticks);
            }
            (Phase::None, _) => return Err(Status::Stale),
            (_, Move::Sample { one_in }) => self.source.one_in = one_in,
            (_, Move::Compared(more)) => self.add_comparison(more),
            _ => return Err(Status::Stale),
        }
        Ok(0)
    }

    /// A failed proof stays until the next load.
    pub(super) fn note_proof(&mut self, proof: Proof) {
        if self.source.proof.as_ref().is_none_or(|last| last.failure.is_none()) {
            self.source.proof = Some(proof);
        }
    }

    /// Starts all timers in full.
    fn take_over(&mut self, phase: Phase, now: Nanos) {
        self.source.phase = phase;
        self.leader.compaction = 0;
        if !planted::is(Bug::LeadOnOldTimers) {
            self.timers.lead(now);
        }
    }

    fn add_comparison(&mut self, more: Comparison) {
        let mut all = self.comparison();
        all.reads += more.reads;
        all.skipped += more.skipped;
        all.differing += more.differing;
        all.differences.extend(more.differences);
        all.differences.drain(..all.differences.len().saturating_sub(DIFFERENCES_MAX));
        self.store.tables[META]
            .put(COMPARISON, &rkyv::to_bytes::<Failure>(&all).expect("an archive in memory"));
        self.source.version += 1;
    }
}
