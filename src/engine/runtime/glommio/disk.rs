//! Implements the `Disk` interface for the glommio executor.

use std::io;

use quorate_base::ports::{Disk, DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, PAGE};

use super::Executor;
use crate::dir::disk_fault;
use crate::file_worker::Job;

impl Disk for Executor {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.counters.disk_writes.add(1);
        self.counters.disk_write_bytes.add(block.padded().len() as u64);
        let handle = self.open_file(file);
        self.spawn_disk_op(async move {
            let write = async {
                let handle = handle.await?;
                let mut buffer = handle.alloc_dma_buffer(block.padded().len());
                buffer.as_bytes_mut().copy_from_slice(block.padded());
                let transferred_bytes = handle.write_at(buffer, offset).await?;
                check_transferred(transferred_bytes, block.padded().len())
            };
            DiskEvent::Written { token, result: map_disk_error("write", file, offset, write.await) }
        });
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.counters.disk_reads.add(1);
        let handle = self.open_file(file);
        self.spawn_disk_op(async move {
            let read = async {
                let bytes = handle.await?.read_at_aligned(offset, len).await?;
                check_transferred(bytes.len(), len)?;
                let mut block = BlockMut::with_capacity(len);
                block.extend(&bytes);
                Ok(block.freeze())
            };
            DiskEvent::Read { token, result: map_disk_error("read", file, offset, read.await) }
        });
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.submit_file_job(Job::Create { token, file, len });
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.submit_file_job(Job::Truncate { token, file, len });
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.submit_file_job(Job::Discard { token, file, offset, len });
    }

    fn remove(&mut self, token: u64, file: File) {
        self.files.borrow_mut().remove(&file);
        self.submit_file_job(Job::Remove { token, file });
    }
}

impl Executor {
    fn submit_file_job(&mut self, job: Job) {
        self.file_worker
            .as_mut()
            .expect("a loop that uses the disk has a data directory")
            .submit(job);
    }
}

fn check_transferred(transferred_bytes: usize, expected_bytes: usize) -> io::Result<()> {
    let short_transfer = || {
        io::Error::other(format!(
            "only {transferred_bytes} of {expected_bytes} bytes were transferred"
        ))
    };
    if transferred_bytes == expected_bytes { Ok(()) } else { Err(short_transfer()) }
}

fn map_disk_error<T>(
    operation: &'static str,
    file: File,
    offset: u64,
    result: io::Result<T>,
) -> Result<T, DiskFault> {
    assert!(offset.is_multiple_of(PAGE as u64), "direct I/O needs whole pages");
    result.map_err(|e| disk_fault(operation, file, offset, e))
}
