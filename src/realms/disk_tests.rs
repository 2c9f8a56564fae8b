//! A test helper that moves all leaves of a table to a disk in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_state::checkpoint::{self, Bringer, Damaged, Fetch, Hand, Ledger, Note, PartId, Parts, Writing};
use quorate_state::{Table, Trail, Wants};

const STRIP: u64 = 4096;

struct Keys<'a>(&'a mut Table);

impl Parts for Keys<'_> {
    fn tables(&self) -> Vec<(PartId, Option<Note>)> {
        vec![([0, 0], Some(|_, _| None))]
    }
    fn table(&mut self, _: PartId) -> &mut Table {
        self.0
    }
    fn trails(&self) -> Vec<(PartId, &Trail)> {
        Vec::new()
    }
    fn is_busy(&self) -> bool {
        false
    }
}

pub struct Stream {
    bytes: Vec<u8>,
    read: AtomicUsize,
}

impl Fetch for Stream {
    fn read(&self, at: u64, len: usize) -> Vec<u8> {
        self.read.fetch_add(len, Ordering::Relaxed);
        self.bytes[at as usize..][..len].to_vec()
    }
    fn give_up(&self, _: &Damaged) {}
}

impl Stream {
    pub fn evict(table: &mut Table) -> Arc<Stream> {
        let (mut keys, mut ledger) = (Keys(table), Ledger::new(STRIP));
        let (mut writing, mut stream) = (Writing::begin(&mut ledger, &mut keys, 1, u64::MAX), Vec::new());
        loop {
            match writing.step(&mut ledger, &mut keys) {
                checkpoint::Step::Strip(_, block) => stream.extend_from_slice(&block),
                checkpoint::Step::Done { .. } => break writing.commit(&mut ledger),
                _ => {}
            }
        }
        let (stream, mut hand) = (Arc::new(Stream { bytes: stream, read: 0.into() }), Hand::default());
        ledger.shelve(&mut keys, &(stream.clone() as Arc<dyn Fetch>));
        (0..2).for_each(|_| while !ledger.evict(&mut hand, &mut keys) {});
        stream
    }

    pub fn bring(&self, table: &mut Table, wants: Wants) {
        for want in wants {
            let bytes = self.read(want.at(), want.away.home.len as usize);
            Bringer::default().bring(&mut Keys(table), want, want.at(), &bytes).unwrap();
        }
    }

    /// Checks the bytes that were read since the last call.
    pub fn end_turn(&self) {
        let read = self.read.swap(0, Ordering::Relaxed);
        assert!(read < 16 << 20, "one turn has read {} MiB", read >> 20);
    }
}
