//! Measures the cost of synced direct writes on this machine. The log's write method was chosen
//! from these results.
//!
//! The benchmark overwrites a zero-filled file sequentially, as the log overwrites its segments.
//! For each row of the output, it keeps a fixed number of writes in flight. A write counts as
//! complete once it is durable.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use io_uring::{IoUring, opcode, squeue, types};
use quorate_base::{Block, BlockMut};

use crate::cpu_time;

#[derive(clap::Args)]
pub struct Args {
    /// Directory for the scratch file, on the disk to be measured.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Seconds per row.
    #[arg(long, default_value_t = 2.0)]
    secs: f64,
    /// Size of the scratch file in MiB.
    #[arg(long, default_value_t = 128)]
    mib: u64,
}

/// How a write is made durable, and whether its file and buffer are registered with the kernel.
#[derive(Clone, Copy, PartialEq)]
enum SyncMode {
    Dsync,
    DsyncFixed,
    Linked,
}

impl SyncMode {
    fn name(self) -> &'static str {
        match self {
            SyncMode::Dsync => "RWF_DSYNC",
            SyncMode::DsyncFixed => "RWF_DSYNC, registered file and buffer",
            SyncMode::Linked => "write, linked fdatasync",
        }
    }
}

/// The path of the scratch file. Dropping this value removes the file.
struct ScratchFile(PathBuf);

impl Drop for ScratchFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

pub fn run(args: Args) -> Result<()> {
    let path = args.dir.join(format!("append-{}.scratch", std::process::id()));
    let error_context = || format!("cannot write {} with O_DIRECT", path.display());
    let _scratch = ScratchFile(path.clone());
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT)
        .open(&path)
        .with_context(error_context)?;

    let file_bytes = args.mib << 20;
    let zeros = BlockMut::zeroed(1 << 20).freeze();
    for offset in (0..file_bytes).step_by(1 << 20) {
        file.write_all_at(zeros.padded(), offset).with_context(error_context)?;
    }
    file.sync_all().with_context(error_context)?;

    println!("| sync | KiB | in flight | writes/s | MiB/s | p50 us | p99 us | CPU us per write |");
    println!("|---|---:|---:|---:|---:|---:|---:|---:|");
    for kib in [4, 64] {
        for mode in [SyncMode::Dsync, SyncMode::DsyncFixed, SyncMode::Linked] {
            for depth in [1, 2, 4, 8] {
                let measurement = measure(&file, file_bytes, kib << 10, depth, mode, args.secs)
                    .with_context(error_context)?;
                let rate = measurement.latency_us.len() as f64 / measurement.secs;
                println!(
                    "| {} | {kib} | {depth} | {rate:.0} | {:.0} | {} | {} | {:.1} |",
                    mode.name(),
                    rate * kib as f64 / 1024.0,
                    measurement.latency_us.value_at_quantile(0.5),
                    measurement.latency_us.value_at_quantile(0.99),
                    measurement.cpu_us / measurement.latency_us.len() as f64,
                );
            }
        }
    }
    Ok(())
}

struct Measurement {
    latency_us: Histogram<u64>,
    secs: f64,
    cpu_us: f64,
}

fn measure(
    file: &File,
    file_bytes: u64,
    write_bytes: usize,
    depth: u32,
    mode: SyncMode,
    secs: f64,
) -> io::Result<Measurement> {
    let blocks: Vec<Block> =
        (0..depth).map(|slot| Block::from_slice(&vec![slot as u8 + 1; write_bytes])).collect();
    let mut ring: IoUring = IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_coop_taskrun()
        .build(32)?;
    if mode == SyncMode::DsyncFixed {
        let to_iovec = |block: &Block| libc::iovec {
            iov_base: block.padded().as_ptr() as *mut _,
            iov_len: write_bytes,
        };
        let iovecs = Vec::from_iter(blocks.iter().map(to_iovec));
        // SAFETY: `blocks` outlives the ring's use of its buffers, because this function waits for
        // every write to complete.
        unsafe { ring.submitter().register_buffers(&iovecs)? };
        ring.submitter().register_files(&[file.as_raw_fd()])?;
    }

    let mut latency_us = Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("3 digits");
    let start = Instant::now();
    let cpu_before = cpu_time::process();

    let mut offset = 0;
    let end = start + Duration::from_secs_f64(secs);
    let mut start_times = vec![start; depth as usize];
    let mut free_slots: Vec<u64> = (0..u64::from(depth)).collect();
    loop {
        while Instant::now() < end
            && let Some(slot) = free_slots.pop()
        {
            start_times[slot as usize] = Instant::now();
            push_write(&mut ring, mode, slot, file, &blocks[slot as usize], offset);
            offset = (offset + write_bytes as u64) % file_bytes;
        }
        if free_slots.len() == blocks.len() {
            break;
        }

        for slot in wait_for_writes(&mut ring, mode, write_bytes)? {
            latency_us.saturating_record(start_times[slot as usize].elapsed().as_micros() as u64);
            free_slots.push(slot);
        }
    }

    let cpu_us = (cpu_time::process() - cpu_before).as_secs_f64() * 1e6;
    Ok(Measurement { latency_us, secs: start.elapsed().as_secs_f64(), cpu_us })
}

/// Submits the queued writes, waits for a completion, and returns the slots that are now durable.
fn wait_for_writes(ring: &mut IoUring, mode: SyncMode, write_bytes: usize) -> io::Result<Vec<u64>> {
    ring.submit_and_wait(1)?;

    let mut slots = Vec::new();
    for entry in ring.completion() {
        let result = entry.result();
        if result < 0 {
            return Err(io::Error::from_raw_os_error(-result));
        }
        if entry.user_data() != LINKED_WRITE_TOKEN {
            assert!(
                mode == SyncMode::Linked || result as usize == write_bytes,
                "short write: {result} of {write_bytes}"
            );
            slots.push(entry.user_data());
        }
    }
    Ok(slots)
}

/// The `user_data` of the write in a linked write-and-sync pair. Only the completion of the sync is
/// counted.
const LINKED_WRITE_TOKEN: u64 = u64::MAX;

fn push_write(
    ring: &mut IoUring,
    mode: SyncMode,
    slot: u64,
    file: &File,
    block: &Block,
    offset: u64,
) {
    let fd = types::Fd(file.as_raw_fd());
    let ptr = block.padded().as_ptr();
    let len = block.padded().len() as u32;
    let write_entry = match mode {
        SyncMode::Dsync => opcode::Write::new(fd, ptr, len)
            .offset(offset)
            .rw_flags(libc::RWF_DSYNC)
            .build()
            .user_data(slot),
        SyncMode::DsyncFixed => opcode::WriteFixed::new(types::Fixed(0), ptr, len, slot as u16)
            .offset(offset)
            .rw_flags(libc::RWF_DSYNC)
            .build()
            .user_data(slot),
        SyncMode::Linked => opcode::Write::new(fd, ptr, len)
            .offset(offset)
            .build()
            .flags(squeue::Flags::IO_LINK)
            .user_data(LINKED_WRITE_TOKEN),
    };
    let sync_entry =
        opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build().user_data(slot);
    let write_and_sync = [write_entry, sync_entry];
    let entries = if mode == SyncMode::Linked { &write_and_sync[..] } else { &write_and_sync[..1] };
    // SAFETY: `block` and `file` outlive the write, because `measure` waits for every completion.
    unsafe { ring.submission().push_multiple(entries) }
        .expect("the submission queue is larger than the greatest depth");
}
