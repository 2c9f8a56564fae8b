//! `bench seal` and `bench recover`: measure the speed of the log without disk I/O.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use quorate_base::channel::channel;
use quorate_base::ports::{BlockingDisk, Disk, DiskEvent, DiskFault, File};
use quorate_base::{
    Block, BootCount, Chain, ClusterId, Epoch, Incarnation, Index, MemberId, Membership, Nanos,
    NodeId, PAGE, checksum,
};
use quorate_pipeline::wal_writer::WalWriter;
use quorate_wal::message::{WalIn, WalOut};
use quorate_wal::{self as wal, Batch, BatchBuilder, ExpectedOwner, Params};

const CLUSTER: ClusterId = ClusterId(0xbe);

#[derive(clap::Args)]
pub struct SealArgs {
    /// Batch size in bytes.
    #[arg(long, default_value_t = 64 << 10)]
    batch: usize,
    /// Record size in bytes. Each record is copied into the batch separately.
    #[arg(long, default_value_t = 100)]
    record: usize,
    #[arg(long, default_value_t = 2.0)]
    secs: f64,
}

/// Calls `work` repeatedly for about `secs` seconds, and returns the throughput in bytes per
/// second.
fn measure_rate(secs: f64, bytes_per_call: usize, mut work: impl FnMut()) -> f64 {
    (0..50).for_each(|_| work());
    let start = Instant::now();
    let mut call_count = 0u64;
    while start.elapsed() < Duration::from_secs_f64(secs) {
        (0..50).for_each(|_| work());
        call_count += 50;
    }
    call_count as f64 * bytes_per_call as f64 / start.elapsed().as_secs_f64()
}

/// Compares the throughput of sealing batches with that of computing only their CRC32C. The two
/// measurements alternate, so that changes in machine speed affect both.
pub fn seal(args: SealArgs) -> Result<()> {
    let record = vec![7u8; args.record.next_multiple_of(16)];
    let record_count = args.batch / record.len();
    let batch_bytes = record_count * record.len();
    let data = vec![5u8; batch_bytes];

    let mut seal_rates = Vec::new();
    let mut checksum_rates = Vec::new();
    for _ in 0..5 {
        let mut previous_chain = Chain(1);
        let mut index = Index(1);
        seal_rates.push(measure_rate(args.secs / 10.0, batch_bytes, || {
            let mut builder = BatchBuilder::with_capacity(batch_bytes + wal::BATCH_HEADER_BYTES);
            for _ in 0..record_count {
                builder.push(&record, 1);
            }
            let batch = builder.seal(CLUSTER, Epoch(1), index, previous_chain, 0, 1, Nanos(1));
            previous_chain = batch.chain();
            index = index.next();
            black_box(&batch);
        }));
        checksum_rates.push(measure_rate(args.secs / 10.0, batch_bytes, || {
            black_box(checksum::crc32c(black_box(&data)));
        }));
    }

    seal_rates.sort_by(f64::total_cmp);
    checksum_rates.sort_by(f64::total_cmp);
    let seal_gb_per_s = seal_rates[2] / 1e9;
    let crc_gb_per_s = checksum_rates[2] / 1e9;

    println!(
        "batch of {batch_bytes} bytes, records of {} bytes (padded to {}), median of 5",
        args.record,
        record.len()
    );
    println!("seal (copy, CRC32C, chain)  {seal_gb_per_s:6.2} GB/s");
    println!("plain CRC32C                {crc_gb_per_s:6.2} GB/s");
    println!("ratio                       {:6.2}", seal_gb_per_s / crc_gb_per_s);
    Ok(())
}

#[derive(clap::Args)]
pub struct RecoverArgs {
    /// Log size in MiB.
    #[arg(long, default_value_t = 1024)]
    mib: usize,
    /// Batch size in bytes.
    #[arg(long, default_value_t = 64 << 10)]
    batch: usize,
}

/// An in-memory disk whose writes complete immediately.
#[derive(Default)]
struct MemoryDisk {
    files: BTreeMap<File, Vec<u8>>,
    events: Vec<DiskEvent>,
}

impl MemoryDisk {
    fn put(&mut self, file: File, offset: u64, block: &Block) {
        let buf = self.files.get_mut(&file).expect("written after it was created");
        buf[offset as usize..offset as usize + block.padded().len()]
            .copy_from_slice(block.padded());
    }
}

impl BlockingDisk for MemoryDisk {
    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault> {
        Ok(self.files.iter().map(|(file, bytes)| (*file, bytes.len() as u64)).collect())
    }
    fn read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        buf.copy_from_slice(&self.files[&file][offset as usize..offset as usize + buf.len()]);
        Ok(())
    }
    fn write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        self.put(file, offset, block);
        Ok(())
    }
    fn create(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        self.files.insert(file, vec![0; len as usize]);
        Ok(())
    }
    fn remove(&mut self, file: File) -> Result<(), DiskFault> {
        self.files.remove(&file);
        Ok(())
    }
}

impl Disk for MemoryDisk {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.put(file, offset, &block);
        self.events.push(DiskEvent::Written { token, result: Ok(()) });
    }
    fn read(&mut self, _: u64, _: File, _: u64, _: usize) {
        unreachable!("nothing is read back here");
    }
    fn create(&mut self, token: u64, file: File, len: u64) {
        self.files.insert(file, vec![0; len as usize]);
        self.events.push(DiskEvent::Created { token, result: Ok(()) });
    }
    fn truncate(&mut self, _: u64, _: File, _: u64) {
        unreachable!("the log is never truncated")
    }
    fn discard(&mut self, _: u64, _: File, _: u64, _: u64) {
        unreachable!("there are no page files")
    }

    fn remove(&mut self, token: u64, file: File) {
        self.files.remove(&file);
        self.events.push(DiskEvent::Removed { token, result: Ok(()) });
    }
}

/// Writes a log to an in-memory disk through the WAL stage, then measures how long it takes to
/// recover that log.
pub fn recover(args: RecoverArgs) -> Result<()> {
    let params = Params { segments_max: 4096, ..Params::default() };
    let (mut disk, batch_count) = write_log(&args, &params)?;
    let image_bytes: usize = disk.files.values().map(Vec::len).sum();

    let mut recovery_secs = Vec::new();
    for _ in 0..3 {
        let start = Instant::now();
        let opened_wal = wal::open(&mut disk, &params, ExpectedOwner::default(), 0)?;
        recovery_secs.push(start.elapsed().as_secs_f64());

        let report = &opened_wal.report;
        if report.present_slots != batch_count as u64 || !report.unknown_slots.is_empty() {
            bail!("{batch_count} batches were written, recovery found {report:?}");
        }
    }
    recovery_secs.sort_by(f64::total_cmp);

    let image_mib = image_bytes >> 20;
    println!(
        "{batch_count} batches of {} bytes, {image_mib} MiB of segments in memory",
        args.batch
    );
    println!("opened in {:.3} s (median of 3, worst {:.3} s)", recovery_secs[1], recovery_secs[2]);
    Ok(())
}

/// Returns a disk with a log of the requested size, and the number of its batches.
fn write_log(args: &RecoverArgs, params: &Params) -> Result<(MemoryDisk, usize)> {
    let mut disk = MemoryDisk::default();
    let member = MemberId { id: NodeId(1), incarnation: Incarnation(1) };
    wal::format(&mut disk, CLUSTER, member, Membership::with_voters(3), BootCount(0), params)?;
    let opened_wal = wal::open(&mut disk, params, ExpectedOwner::default(), 0)?;
    let (mut to_wal, wal_input) = channel(64);
    let (wal_output, mut from_wal) = channel(64);
    let mut wal = WalWriter::new(opened_wal.log, wal_input, wal_output);

    let body = vec![3u8; args.batch.next_multiple_of(16) - wal::BATCH_HEADER_BYTES];
    let mut previous_chain = Chain(0);
    let mut index = Index(1);
    let mut durable_index = Index(0);
    let batch_count =
        (args.mib << 20) / (body.len() + wal::BATCH_HEADER_BYTES).next_multiple_of(PAGE);

    while durable_index.0 < batch_count as u64 {
        while to_wal.free_slots() > 1 && index.0 <= batch_count as u64 {
            let mut builder = BatchBuilder::with_capacity(args.batch);
            builder.push(&body, 1);
            let batch: Batch =
                builder.seal(CLUSTER, Epoch(1), index, previous_chain, 0, 1, Nanos(1));
            previous_chain = batch.chain();
            index = index.next();
            to_wal.send(WalIn::Append { epoch: Epoch(1), batch });
        }
        wal.turn(Nanos(1), &mut disk);
        for event in std::mem::take(&mut disk.events) {
            wal.on_disk(Nanos(1), event, &mut disk);
        }
        while let Some(message) = from_wal.try_recv() {
            match message {
                WalOut::Durable { up_to, .. } => durable_index = up_to,
                WalOut::Failed(error) => bail!("the store failed: {error}"),
                _ => {}
            }
        }
    }
    drop(wal);

    Ok((disk, batch_count))
}
