//! Runs the WAL stage on an in-memory disk, for the tests of this crate and of the tools.

use quorate_base::channel::{Rx, Tx, channel};
use quorate_base::{
    BootCount, Chain, ClusterId, Epoch, Incarnation, Index, MemberId, Membership, Nanos, NodeId,
};
use quorate_wal::message::{HardState, WalIn, WalOut};
use quorate_wal::test_disk::TestDisk;
use quorate_wal::{
    Batch, BatchBuilder, ExpectedOwner, OpenedWal, Params, RecoveryReport, flag, format, open,
};

use super::WalWriter;

pub const CLUSTER: ClusterId = ClusterId(0xc1);

/// A WAL stage, its disk, and the other ends of its channels.
pub struct Harness {
    pub wal: WalWriter,
    pub disk: TestDisk,
    pub tx: Tx<WalIn>,
    pub rx: Rx<WalOut>,
    pub hard_state: HardState,
    pub now: Nanos,
    pub outputs: Vec<WalOut>,
    pub durable: Index,
    pub chain: Chain,
    pub next_index: Index,
}

pub fn new_disk(voters: u8, params: &Params) -> TestDisk {
    let mut disk = TestDisk::default();
    let member = MemberId { id: NodeId(1), incarnation: Incarnation(1) };
    format(&mut disk, CLUSTER, member, Membership::with_voters(voters), BootCount(0), params)
        .unwrap();
    disk
}

pub fn batch(index: Index, prev: Chain, epoch: u64, bytes: usize) -> Batch {
    let mut builder = BatchBuilder::default();
    builder.push(&vec![index.0 as u8; bytes.next_multiple_of(16)], 1);
    builder.seal(CLUSTER, Epoch(epoch), index, prev, flag::EPOCH_START, 1, Nanos(2))
}

impl Harness {
    pub fn new(disk: TestDisk, params: &Params) -> Harness {
        let (harness, _) = Harness::open(disk, params);
        harness
    }

    /// Starts a WAL stage on a new disk of a cluster with three voters.
    pub fn format(params: Params) -> Harness {
        Harness::new(new_disk(3, &params), &params)
    }

    /// Restarts the WAL stage on the same disk.
    pub fn reopen(self) -> (Harness, RecoveryReport) {
        Harness::open(self.disk, self.wal.log.params())
    }

    pub fn open(mut disk: TestDisk, params: &Params) -> (Harness, RecoveryReport) {
        let OpenedWal { hard_state, log, report, .. } =
            open(&mut disk, params, ExpectedOwner::default(), 0).unwrap();
        let last_header = log.slots().last().and_then(|slot| slot.header);
        let chain = last_header.map_or(log.start().chain, |header| header.chain);
        let next_index = log.last_index().next();
        let durable = log.durable();

        let (tx, wal_rx) = channel(64);
        let (wal_tx, rx) = channel(64);
        let harness = Harness {
            wal: WalWriter::new(log, wal_rx, wal_tx),
            disk,
            tx,
            rx,
            hard_state,
            now: Nanos(1),
            outputs: Vec::new(),
            durable,
            chain,
            next_index,
        };
        (harness, report)
    }

    pub fn turn(&mut self) {
        // Let time pass between two turns, so that an idle WAL stage records its durable index on
        // disk.
        self.wal.turn(self.now, &mut self.disk);
        self.now = self.now.plus(Nanos::from_millis(10));
        self.wal.turn(self.now, &mut self.disk);

        while let Some(out) = self.rx.try_recv() {
            if let WalOut::Durable { up_to, .. } = out {
                self.durable = up_to;
            }
            self.outputs.push(out);
        }
    }

    pub fn append(&mut self, epoch: u64, bytes: usize) -> Batch {
        let batch = batch(self.next_index, self.chain, epoch, bytes);
        self.continue_after(batch.index(), batch.chain());
        self.tx.send(WalIn::Append { epoch: Epoch(epoch), batch: batch.clone() });
        batch
    }

    /// Appends `count` batches of epoch 1, without running a turn.
    pub fn append_many(&mut self, count: usize, bytes: usize) -> Vec<Batch> {
        (0..count).map(|_| self.append(1, bytes)).collect()
    }

    /// Like `append_many`, but completes all disk operations after each batch.
    pub fn append_durably(&mut self, count: usize, bytes: usize) -> Vec<Batch> {
        let append = |_| {
            let batch = self.append(1, bytes);
            self.settle();
            batch
        };
        (0..count).map(append).collect()
    }

    /// Makes the next appended batch follow the batch with this index and chain.
    pub fn continue_after(&mut self, index: Index, chain: Chain) {
        self.next_index = index.next();
        self.chain = chain;
    }

    /// Sends a request, and completes all disk operations.
    pub fn execute(&mut self, request: WalIn) {
        self.tx.send(request);
        self.settle();
    }

    pub fn has_output(&self, predicate: impl Fn(&WalOut) -> bool) -> bool {
        self.outputs.iter().any(predicate)
    }

    /// Completes the disk request at position `index` of those in flight, and runs the stage.
    pub fn complete(&mut self, index: usize) {
        let event = self.disk.complete(index);
        self.wal.on_disk(self.now, event, &mut self.disk);
        self.turn();
    }

    /// Runs the stage and completes its disk requests until none is in flight.
    pub fn settle(&mut self) {
        self.turn();
        while !self.disk.in_flight.is_empty() {
            self.complete(0);
        }
        self.turn();
    }

    /// Reads all batches and returns the indexes of the damaged ones. Recovery can miss these,
    /// because it does not check the bodies of batches that are recorded as durable.
    pub fn find_damage(&mut self) -> Vec<Index> {
        self.settle();
        self.outputs.clear();
        for index in (self.wal.log.first_index().0..self.next_index.0).map(Index) {
            self.execute(WalIn::Fetch { request_id: 1, from: index, bytes: 1 });
        }

        let damaged = |out: &WalOut| {
            if let WalOut::Fetched { damaged, .. } = out { *damaged } else { None }
        };
        self.outputs.iter().filter_map(damaged).collect()
    }
}
