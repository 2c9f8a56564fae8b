//! Invariants that are checked after every turn by inspecting the nodes and their disks. `README.md` lists the invariants by
//! number, and the planted bug that each check detects.

mod ballots;
mod checkpoints;

use std::collections::BTreeMap;

use ballots::Ballots;
pub use checkpoints::root_in;
use quorate_base::ports::File;
use quorate_base::{Build, Chain, Epoch, Index, Member, MemberId, Membership, NodeId, PAGE, sum};
use quorate_journal::snapshot::Trailer;
use quorate_journal::{Batch, Log};
use quorate_replica::{LastEntry, Replica};

use crate::disk::VirtualDisk;

/// The oracles' record of one node, kept across restarts.
#[derive(Clone, Debug, Default)]
struct View {
    /// The log positions at the last check of the current process.
    commit: Index,
    durable: Index,
    last: Index,
    base: Index,
    /// The node has durably held all committed batches up to this index, and must never lose them.
    kept: Index,
    /// Highest promise this node was seen to hold.
    promised: Epoch,
    life: u64,
    fresh: bool,
    /// The newest snapshot that the node has verified. `saved` is the newest that it has announced to others.
    snapshot: Index,
    saved: Index,
    /// The newest snapshot that was checked as a checkpoint.
    checkpoint: Index,
    /// While the node has no state loaded: the sealed snapshot files that it had at first. It must not delete them.
    hoped_for: Option<Vec<File>>,
    has_had_state: bool,
    /// The furthest durable log position since the last truncation. `moved` counts the truncations and installs before that.
    head: LastEntry,
    moved: u64,
    vote: Option<(Epoch, MemberId)>,
    /// For a leader: the epoch and index up to which it has counted each other member's log.
    counted: BTreeMap<MemberId, (Epoch, Index)>,
    /// Damaged slots, each with the disk's fault count when the damage was first seen.
    damaged: BTreeMap<Index, u64>,
    /// The index of the newest configuration and the number of configurations at the last check.
    configs: Option<(Index, usize)>,
}

#[derive(Default)]
pub struct Oracles {
    /// The chain and epoch of each committed batch, from index 1 on.
    decided: Vec<(Chain, Epoch)>,
    ballots: Ballots,
    /// Batches that the leader of their own epoch has appended.
    proposed: BTreeMap<Index, Vec<Chain>>,
    views: BTreeMap<NodeId, View>,
    /// The last base of each replaced disk. Delayed messages may still refer to it.
    bases: BTreeMap<NodeId, Index>,
    /// The newest snapshot that each node has had. It still counts after the disk is replaced.
    snapshots: BTreeMap<NodeId, Index>,
    /// Configurations that some leader has used for quorums, by log index.
    configs: BTreeMap<Index, Membership>,
    /// By node: a view of the registers with leaves on disk, and the number of checkpoints since it was taken.
    pictures: BTreeMap<NodeId, Option<(quorate_state::Table, u8)>>,
    /// State digests by index.
    digests: BTreeMap<Index, (NodeId, u128)>,
}

impl Oracles {
    pub fn decided(&self) -> Index {
        Index(self.decided.len() as u64)
    }

    pub fn leaders(&self) -> &BTreeMap<Epoch, NodeId> {
        &self.ballots.leaders
    }

    pub fn epoch(&self, index: Index) -> Option<Epoch> {
        self.decided.get((index.0 as usize).checked_sub(1)?).map(|(_, epoch)| *epoch)
    }

    pub fn chain(&self, index: Index) -> Option<Chain> {
        self.decided.get((index.0 as usize).checked_sub(1)?).map(|(chain, _)| *chain)
    }

    /// Forgets a node whose disk the world replaces. The resulting data loss is not the node's fault.
    pub fn forget(&mut self, node: NodeId) {
        if let Some(view) = self.views.remove(&node) {
            self.bases.insert(node, view.base);
        }
    }

    /// Resets the record of a node's volatile state when its process starts.
    pub fn restarted(&mut self, node: NodeId) {
        self.pictures.remove(&node);
        let view = self.views.entry(node).or_default();
        *view = View {
            kept: view.kept,
            promised: view.promised,
            life: view.life,
            base: view.base,
            head: view.head,
            saved: view.saved,
            fresh: true,
            ..View::default()
        };
    }

    /// Checks a node after its turn.
    pub fn look<'a>(
        &mut self,
        replica: &Replica,
        disk: impl Fn(NodeId) -> Option<&'a VirtualDisk>,
    ) -> Result<(), String> {
        let me = replica.me();
        let own = disk(me).expect("a node that runs has a disk");
        self.look_at_promise(replica, own)?;
        self.look_at_names(replica);
        self.look_at_votes(replica, own)?;
        self.look_at_reign(replica, &disk)?;
        self.look_at_claim(replica)?;
        self.look_at_words(replica, &disk)?;
        self.look_at_durable(replica, own)?;
        self.look_at_commit(replica, &disk)?;
        self.look_at_config(replica)?;
        self.look_at_kept(replica)?;
        self.look_at_base(replica, &disk)?;
        self.views.get_mut(&me).expect("checked above").fresh = false;
        Ok(())
    }

    /// Invariants 7 and 16: the disk has completed the body and frame of every batch that the node considers durable. Also
    /// records the leaders' proposals for invariant 3.
    fn look_at_durable(&mut self, replica: &Replica, own: &VirtualDisk) -> Result<(), String> {
        let me = replica.me();
        let log = replica.log();
        let view = self.views.entry(me).or_default();
        let from = view.durable.min(replica.durable()).max(log.base().index);
        for index in (from.0 + 1..=replica.durable().0).map(Index) {
            let Some(chain) = log.chain(index) else {
                return Err(format!("7: node {me} calls {index} durable and does not know what it is"));
            };
            if let Some(part) = own.notes.lacks(index, chain) {
                return Err(format!(
                    "16: node {me} calls {index} durable before its disk does: its {part} is not"
                ));
            }
        }
        view.durable = replica.durable();
        // Include batches that a leader appended in the turn in which it stepped down.
        let from = view.last.min(log.last()).max(log.base().index);
        for index in (from.0 + 1..=log.last().0).map(Index) {
            if let (Some(head), Some(before)) = (log.head(index), log.chain(index.prev()))
                && head.prev != before
            {
                return Err(format!("2: node {me} has a batch {index} that does not continue its log"));
            }
            if let (Some(epoch), Some(chain)) = (log.epoch(index), log.chain(index))
                && self.ballots.leaders.get(&epoch) == Some(&me)
            {
                let all = self.proposed.entry(index).or_default();
                if !all.contains(&chain) {
                    all.push(chain);
                }
            }
        }
        view.last = log.last();
        Ok(())
    }

    /// Invariant 2: all nodes commit the same batches. Invariants 4, 8 and 16: a committed batch is durable on a majority of the
    /// configuration in force at its index.
    fn look_at_commit<'a>(
        &mut self,
        replica: &Replica,
        disk: &impl Fn(NodeId) -> Option<&'a VirtualDisk>,
    ) -> Result<(), String> {
        let me = replica.me();
        let log = replica.log();
        let before = self.views[&me].commit;
        let from = before.max(log.base().index);
        if replica.is_leader() && replica.commit() > before {
            let (epoch, at) = (replica.promised(), replica.commit());
            if at > log.base().index && log.epoch(at) != Some(epoch) {
                return Err(format!("4: node {me} leads epoch {epoch} and counts {at} of an older one"));
            }
        }
        for index in (from.0 + 1..=replica.commit().0).map(Index) {
            let (Some(chain), Some(epoch)) = (log.chain(index), log.epoch(index)) else {
                return Err(format!("2: node {me} commits {index} and does not know what it is"));
            };
            if let Some(&(known, by)) = self.decided.get(index.0 as usize - 1) {
                if known != chain {
                    return Err(format!(
                        "2: at {index} node {me} commits a batch of epoch {epoch}, another of epoch {by} is decided"
                    ));
                }
                continue;
            }
            if self.decided().next() != index {
                return Err(format!(
                    "2: node {me} commits {index}, no node has committed {}",
                    self.decided().next()
                ));
            }
            if !self.proposed.get(&index).is_some_and(|all| all.contains(&chain)) {
                return Err(format!(
                    "3: at {index} node {me} commits what no leader of epoch {epoch} proposed"
                ));
            }
            let (_, config) = log.config_of(index);
            let holds = |m: &&Member| {
                let notes = disk(m.id).and_then(|disk| disk.notes.of_member(m));
                notes.is_some_and(|notes| notes.holds(index, chain))
                    || self.views.get(&m.id).is_some_and(|view| view.base >= index)
            };
            let count = config.voters().filter(holds).count();
            // A majority of a later configuration may have committed the batch.
            let later = log.configs().iter().filter(|(at, _)| *at > index && *at <= replica.commit());
            let by_later = later
                .map(|(_, config)| config)
                .any(|config| config.voters().filter(holds).count() >= config.majority());
            if count < config.majority() && !by_later {
                return Err(format!(
                    "8: node {me} commits {index} of epoch {epoch}; {count} of {} voters have it on disk",
                    config.voters().count()
                ));
            }
            self.decided.push((chain, epoch));
            self.proposed = self.proposed.split_off(&index);
        }
        if log.base().index.0 > 0
            && let Some(chain) = self.chain(log.base().index)
            && chain != log.base().chain
        {
            return Err(format!("20: node {me} stands on a snapshot at {} of another log", log.base().index));
        }
        let view = self.views.get_mut(&me).expect("checked above");
        view.commit = view.commit.max(replica.commit());
        Ok(())
    }

    /// Invariant 8: truncating a batch also removes its configuration, and a leader has at most one pending membership change.
    fn look_at_config(&mut self, replica: &Replica) -> Result<(), String> {
        let (me, log) = (replica.me(), replica.log());
        let (at, last) = (log.config_at(), log.last().max(log.base().index));
        // A committed configuration from a snapshot or superblock may be ahead of the log.
        if at > last && at > self.decided() {
            return Err(format!("8: node {me} obeys a configuration of {at}, its log ends at {last}"));
        }
        if replica.is_leader() && self.configs.last_key_value().is_none_or(|(known, _)| *known != at) {
            self.configs.insert(at, log.config().clone());
        }
        let pending = log.configs().iter().filter(|(at, _)| *at > replica.commit()).count();
        if replica.is_leader() && log.epoch(at) == Some(replica.promised()) && pending > 1 {
            return Err(format!("8: node {me} leads with {pending} changes of members under way"));
        }
        Ok(())
    }

    /// Invariants 5, 17 and 19: a node keeps each committed batch that it has stored, or knows that the batch is damaged.
    fn look_at_kept(&mut self, replica: &Replica) -> Result<(), String> {
        let me = replica.me();
        let log = replica.log();
        let view = self.views.get_mut(&me).expect("checked above");
        if log.last().max(log.base().index) < view.kept {
            return Err(format!(
                "5: node {me} once held the decided batch {}, its log now ends at {}",
                view.kept,
                log.last()
            ));
        }
        if let Some(chain) = log.chain(view.kept)
            && view.kept.0 > 0
            && view.kept > log.base().index
            && self.decided[view.kept.0 as usize - 1].0 != chain
        {
            return Err(format!("5: node {me} replaced the decided batch {}", view.kept));
        }
        // A base replaces the batches below it only after the superblock names it (`--realms`, seed 333).
        view.kept = view.kept.max(replica.marked_base().min(Index(self.decided.len() as u64)));
        while let Some(&(chain, _)) = self.decided.get(view.kept.0 as usize)
            && view.kept < replica.durable()
            && log.chain(view.kept.next()) == Some(chain)
        {
            view.kept = view.kept.next();
        }
        Ok(())
    }

    /// Invariant 20: the log is discarded only below a snapshot that a majority of the disks have.
    fn look_at_base<'a>(
        &mut self,
        replica: &Replica,
        disk: &impl Fn(NodeId) -> Option<&'a VirtualDisk>,
    ) -> Result<(), String> {
        let me = replica.me();
        let base = replica.log().base().index;
        // Snapshots come last in the order of files.
        let files = disk(me).into_iter().flat_map(|disk| disk.platter().keys().rev());
        if let Some(newest) = files.map_while(|file| file.snapshot()).max() {
            let known = self.snapshots.entry(me).or_default();
            *known = newest.max(*known);
        }
        let view = self.views.get_mut(&me).expect("checked above");
        let own = disk(me).expect("a node that runs has a disk");
        let (own, struck) = (own.platter(), &own.struck);
        if let Some(verified) =
            replica.snapshots().last().map(|base| base.index).filter(|&v| v > view.snapshot)
        {
            view.snapshot = verified;
            let files = [File::Snapshot(verified), File::Twin(verified)];
            let is_here = |file| struck.contains(file) || own.get(file).is_some_and(|image| is_whole(image));
            if !files.iter().any(is_here) {
                return Err(format!(
                    "20: node {me} calls a snapshot at {verified} verified, and it is not whole"
                ));
            }
        }
        // A leader that counted the announced snapshot may have discarded the log below it.
        let last = replica.log().last().max(replica.log().base().index);
        if view.fresh && last < view.saved {
            return Err(format!(
                "20: node {me} had told of a snapshot at {}; its log now ends at {last}, so that it is of no use",
                view.saved
            ));
        }
        if !replica.is_full() {
            view.saved = view.saved.max(replica.saved());
        }
        let waits = (replica.is_starting() || replica.is_stateless()) && !replica.is_starting_over();
        // Partly fetched snapshots may be deleted.
        let snapshots = own.iter().rev().take_while(|(file, _)| file.snapshot().is_some());
        // A node that has dropped its state for a peer's needs only the newest of its own.
        view.has_had_state |= !replica.is_starting() && !replica.is_stateless();
        let (newest, is_dropped) = (view.snapshot, view.has_had_state);
        let counts = |file: &File| !is_dropped || file.snapshot() == Some(newest);
        let files = || {
            snapshots.filter(|(_, image)| is_sealed(image)).map(|(file, _)| *file).filter(counts).collect()
        };
        view.hoped_for = waits.then(|| view.hoped_for.take().unwrap_or_else(files));
        let mut hoped_for = view.hoped_for.iter().flatten();
        if let Some(gone) = hoped_for.find(|file| !own.contains_key(file)) {
            return Err(format!("20: node {me} has no state yet and gives {gone} away"));
        }
        let has_file = |index| [File::Snapshot(index), File::Twin(index)].iter().any(|f| own.contains_key(f));
        if base.0 > 0 && !replica.is_stateless() && !has_file(base) {
            return Err(format!("20: node {me} stands on a snapshot at {base} that its disk does not have"));
        }
        if base <= view.base {
            return Ok(());
        }
        view.base = base;
        if base > replica.commit() || base > Index(self.decided.len() as u64) {
            return Err(format!("20: node {me} stands on a snapshot at {base}, which is not decided"));
        }
        let has = |m: &&Member| self.snapshots.get(&m.id).is_some_and(|newest| *newest >= base);
        // The leader may have used a configuration that this node has not received yet.
        let own = replica.log().configs().iter().map(|(_, config)| config);
        let since = replica.log().config_of(base).0;
        let mut configs = own.chain(self.configs.range(since..).map(|(_, config)| config));
        let enough = |config: &Membership| config.voters().filter(has).count() >= config.majority();
        // A node may discard a damaged log that its own snapshot covers. That log is useless and prevents it from leading.
        let was_broken = view.damaged.range(..=base).next().is_some();
        // A learner or a new node may not know the other members yet, and relies on the leader.
        if replica.config().is_voter(replica.member_id()) && !was_broken && !configs.any(enough) {
            return Err(format!(
                "20: node {me} lets go of the log up to {base}, and few have a snapshot: {:?}",
                self.snapshots
            ));
        }
        Ok(())
    }

    /// Invariant 19: every batch that recovery reports as present is intact on disk. Batches up to the watermark are exempt: the
    /// node trusts their frames and detects damage when it reads them.
    pub fn opened(
        &self,
        node: NodeId,
        log: &Log,
        watermark: Index,
        disk: &VirtualDisk,
    ) -> Result<(), String> {
        for slot in log.slots().filter(|slot| slot.is_present() && slot.index > watermark) {
            let (Some(head), Some(place)) = (slot.head, log.place(slot.index)) else { continue };
            let image = disk.platter().get(&File::Segment(place.file));
            let start = place.body_offset() as usize;
            let there = image.and_then(|image| image.get(start..start + head.length as usize));
            if there.and_then(|bytes| Batch::check(bytes).ok()) != Some(head) {
                return Err(format!(
                    "19: node {node} calls batch {} present, its disk has not got it",
                    slot.index
                ));
            }
        }
        Ok(())
    }

    /// Invariant 18: a batch that the node considers repaired is intact on disk, unless the disk has had another fault since.
    pub fn healed(&mut self, replica: &Replica, log: &Log, disk: &VirtualDisk) -> Result<(), String> {
        let me = replica.me();
        let lies = disk.misdeeds.total();
        let view = self.views.entry(me).or_default();
        let missing = |index: Index| replica.log().is_unknown(index) || replica.log().is_mending(index);
        let (still, healed): (Vec<_>, Vec<_>) =
            std::mem::take(&mut view.damaged).into_iter().partition(|(index, _)| missing(*index));
        view.damaged = still.into_iter().collect();
        for index in replica.log().all_missing() {
            view.damaged.entry(index).or_insert(lies);
        }
        for (index, before) in healed {
            let Some(head) = replica.log().head(index).filter(|_| before == lies) else { continue };
            let Some(place) = log.place(index) else { continue };
            let image = disk.platter().get(&File::Segment(place.file));
            let start = place.body_offset() as usize;
            let there = image.and_then(|image| image.get(start..start + head.length as usize));
            if there.and_then(|bytes| Batch::check(bytes).ok()).as_ref() != Some(head) {
                return Err(format!("18: node {me} calls batch {index} repaired, its disk has not got it"));
            }
        }
        Ok(())
    }

    /// Invariant 10: all nodes have the same state at the same index.
    pub fn digest(&mut self, node: NodeId, index: Index, digest: u128) -> Result<(), String> {
        match self.digests.get(&index) {
            Some(&(other, known)) if known != digest => {
                Err(format!("10: at {index} the states of nodes {other} and {node} differ"))
            }
            Some(_) => Ok(()),
            None => {
                self.digests.insert(index, (node, digest));
                Ok(())
            }
        }
    }
}

fn trailer_of(image: &[u8]) -> Option<Result<Option<Trailer>, (u16, Build)>> {
    image.len().checked_sub(PAGE).map(|at| Trailer::decode(&image[at..]))
}

/// Whether a snapshot file was completely written. It may be damaged since, or come from another build.
fn is_sealed(image: &[u8]) -> bool {
    !matches!(trailer_of(image), None | Some(Ok(None)))
}

/// Whether a snapshot file's contents match the hash in its trailer.
fn is_whole(image: &[u8]) -> bool {
    let Some(Ok(Some(trailer))) = trailer_of(image) else { return false };
    image.get(..trailer.length as usize).is_some_and(|data| sum::hash128(data) == trailer.data)
}
