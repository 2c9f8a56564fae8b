//! A disk whose timing follows a model of a cloud volume.

use std::net::SocketAddr;

use allocation_counter::opt_out;
use quorate_base::ports::{Datagrams, Disk, DiskEvent, File, Listener, Net};
use quorate_base::{Block, ConnId, Nanos};
use quorate_harness::MemoryPorts;
use quorate_pipeline::stage_group::Ports;

use super::cluster::Counts;

/// An idle disk saves up its quotas for this long.
const BURST: Nanos = Nanos(10_000_000);
/// A larger request counts as several.
const REQUEST_BYTES_MAX: u64 = 256 << 10;

/// Serves requests in order, within two quotas. Each request then takes `latency`.
#[derive(Clone, Copy)]
pub struct DiskModel {
    pub latency: Nanos,
    pub iops: u64,
    pub bytes_per_sec: u64,
}

impl DiskModel {
    /// A general-purpose volume of a public cloud.
    pub const CLOUD: DiskModel =
        DiskModel { latency: Nanos(600_000), iops: 3000, bytes_per_sec: 125_000_000 };
}

/// The ports of one node. Their own allocations are not counted.
pub struct TimedPorts {
    pub memory: MemoryPorts,
    pub counts: Counts,
    /// The results of the disk's requests, each with the time of its completion.
    pub completions: Vec<(Nanos, DiskEvent)>,
    model: DiskModel,
    /// The times up to which the quotas of requests and of bytes are used.
    requests_used_until: Nanos,
    bytes_used_until: Nanos,
}

impl TimedPorts {
    pub fn new(memory: MemoryPorts, model: DiskModel) -> TimedPorts {
        TimedPorts {
            memory,
            counts: Counts::default(),
            completions: Vec::new(),
            model,
            requests_used_until: Nanos(0),
            bytes_used_until: Nanos(0),
        }
    }

    /// Executes a request that transfers `bytes`, and delays its completion.
    fn submit(&mut self, bytes: u64, request: impl FnOnce(&mut MemoryPorts)) {
        let now = self.memory.now;
        let earliest = now.since(BURST);
        let request_count = bytes.div_ceil(REQUEST_BYTES_MAX);
        let request_time = Nanos(request_count * 1_000_000_000 / self.model.iops);
        let transfer_time = Nanos::for_bytes(bytes, self.model.bytes_per_sec);
        self.requests_used_until = self.requests_used_until.max(earliest).plus(request_time);
        self.bytes_used_until = self.bytes_used_until.max(earliest).plus(transfer_time);

        let start = now.max(self.requests_used_until).max(self.bytes_used_until);
        let end = start.plus(self.model.latency);
        opt_out(|| {
            request(&mut self.memory);
            self.completions.extend(self.memory.completions.drain(..).map(|event| (end, event)));
        });
    }
}

impl Disk for TimedPorts {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        let bytes = block.padded().len() as u64;
        self.counts.disk_writes += 1;
        self.counts.written_bytes += bytes;
        self.submit(bytes, |disk| disk.write(token, file, offset, block));
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.counts.disk_reads += 1;
        self.counts.read_bytes += len as u64;
        self.submit(len as u64, |disk| disk.read(token, file, offset, len));
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.submit(0, |disk| disk.create(token, file, len));
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.submit(0, |disk| disk.truncate(token, file, len));
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.submit(0, |disk| disk.discard(token, file, offset, len));
    }

    fn remove(&mut self, token: u64, file: File) {
        self.submit(0, |disk| disk.remove(token, file));
    }
}

impl Net for TimedPorts {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        opt_out(|| self.memory.send(conn, buffer));
    }

    fn pause(&mut self, _: ConnId, _: bool) {}

    fn close(&mut self, conn: ConnId) {
        panic!("a node has closed {conn:?}");
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        self.memory.dial(token, to);
    }

    fn send_datagrams(&mut self, _: Listener, _: &Datagrams) {
        panic!("the native door sends no datagrams");
    }
}

impl Ports for TimedPorts {
    fn wall_ms(&self) -> u64 {
        self.memory.wall_ms()
    }
}
