//! The store stage on a disk in memory, for the tests of this crate and of the tools.

use quorate_base::ports::File;
use quorate_base::{
    BootCount, Chain, ClusterId, Epoch, Incarnation, Index, MemberId, Membership, Nanos, NodeId, Rng,
};
use quorate_journal::parcel::{Marks, StoreIn, StoreOut};
use quorate_journal::test_disk::{Crash, TestDisk};
use quorate_journal::{Batch, Builder, Expect, Opened, Params, flag, format, open};

use super::Store;
use crate::lane::{Rx, Tx, lane};

pub const CLUSTER: ClusterId = ClusterId(0xc1);

/// A store, its disk, and both ends of its lanes.
pub struct Rig {
    pub store: Store,
    pub disk: TestDisk,
    pub to: Tx<StoreIn>,
    pub from: Rx<StoreOut>,
    pub marks: Marks,
    pub now: Nanos,
    pub heard: Vec<StoreOut>,
    pub durable: Index,
    pub chain: Chain,
    pub next: Index,
}

pub fn new_disk(voters: u8, params: &Params) -> TestDisk {
    let mut disk = TestDisk::default();
    let me = MemberId { id: NodeId(1), incarnation: Incarnation(1) };
    format(&mut disk, CLUSTER, me, Membership::of_voters(voters), BootCount(0), params).unwrap();
    disk
}

pub fn batch(index: Index, prev: Chain, epoch: u64, bytes: usize) -> Batch {
    let mut builder = Builder::default();
    builder.push(&vec![index.0 as u8; bytes.next_multiple_of(16)], 1);
    builder.seal(CLUSTER, Epoch(epoch), index, prev, flag::OPEN, 1, Nanos(2))
}

impl Rig {
    pub fn new(disk: TestDisk, params: &Params) -> Rig {
        Rig::open(disk, params).0
    }

    pub fn open(mut disk: TestDisk, params: &Params) -> (Rig, quorate_journal::Report) {
        let Opened { marks, log, snapshots, report, .. } =
            open(&mut disk, params, Expect::default(), 0).unwrap();
        let last = log.slots().last().and_then(|slot| slot.head);
        let chain = last.map_or(log.start().chain, |head| head.chain);
        let (next, durable) = (log.last().next(), log.durable());
        let (to, store_rx) = lane(64);
        let (store_tx, from) = lane(64);
        let store = Store::new(log, snapshots.into_iter().map(File::Snapshot).collect(), store_rx, store_tx);
        let now = Nanos(1);
        (Rig { store, disk, to, from, marks, now, heard: Vec::new(), durable, chain, next }, report)
    }

    pub fn turn(&mut self) {
        // Twice, with a pause in between, after which an idle store writes its watermark.
        self.store.turn(self.now, &mut self.disk);
        self.now = self.now.plus(Nanos::from_millis(10));
        self.store.turn(self.now, &mut self.disk);
        while let Some(out) = self.from.take() {
            if let StoreOut::Durable { upto, .. } = out {
                self.durable = upto;
            }
            self.heard.push(out);
        }
    }

    pub fn append(&mut self, epoch: u64, bytes: usize) -> Batch {
        let batch = batch(self.next, self.chain, epoch, bytes);
        (self.next, self.chain) = (self.next.next(), batch.chain());
        self.to.send(StoreIn::Append { epoch: Epoch(epoch), batch: batch.clone() });
        batch
    }

    /// Completes one request in flight.
    pub fn complete(&mut self, nth: usize) {
        let event = self.disk.complete(nth);
        self.store.on_disk(self.now, event, &mut self.disk);
        self.turn();
    }

    /// Runs until nothing is in flight.
    pub fn settle(&mut self) {
        self.turn();
        while !self.disk.asked.is_empty() {
            self.complete(0);
        }
        self.turn();
    }

    /// Reads all batches. Below the watermark a start checks only frames: damaged bodies are found only now.
    pub fn find_damage(&mut self) -> Vec<Index> {
        self.settle();
        self.heard.clear();
        for index in (self.store.log.first().0..self.next.0).map(Index) {
            self.to.send(StoreIn::Fetch { ticket: 1, from: index, bytes: 1 });
            self.settle();
        }
        let damaged =
            |out: &StoreOut| if let StoreOut::Fetched { damaged, .. } = out { *damaged } else { None };
        self.heard.iter().filter_map(damaged).collect()
    }

    pub fn crash(mut self, rng: &mut Rng, how: Crash) -> TestDisk {
        self.disk.crash(rng, how);
        self.disk
    }
}
