//! `Disk` of the executor.

use std::io;
use std::ops::Range;

use quorate_base::ports::{Disk, DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, PAGE};

use super::Executor;
use crate::dir::fault;

impl Disk for Executor {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.counters.disk_writes.add(1);
        self.counters.disk_write_bytes.add(block.padded().len() as u64);
        let open = self.opener(file);
        self.operate(async move {
            let write = async {
                let open = open.await?;
                let mut buffer = open.alloc_dma_buffer(block.padded().len());
                buffer.as_bytes_mut().copy_from_slice(block.padded());
                let moved = open.write_at(buffer, offset).await?;
                check(moved, block.padded().len())
            };
            DiskEvent::Written { token, result: told("write", file, offset, write.await) }
        });
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.counters.disk_reads.add(1);
        let open = self.opener(file);
        self.operate(async move {
            let read = async {
                let bytes = open.await?.read_at_aligned(offset, len).await?;
                check(bytes.len(), len)?;
                let mut block = BlockMut::with_capacity(len);
                block.extend(&bytes);
                Ok(block.freeze())
            };
            DiskEvent::Read { token, result: told("read", file, offset, read.await) }
        });
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.slow.as_mut().expect("a station with a disk has a directory").create(token, file, len);
    }

    fn end(&mut self, token: u64, file: File, len: u64) {
        self.slow.as_mut().expect("a station with a disk has a directory").end(token, file, len);
    }

    fn release(&mut self, token: u64, file: File, ranges: Vec<Range<u64>>) {
        self.slow.as_mut().expect("a station with a disk has a directory").release(token, file, ranges);
    }

    fn remove(&mut self, token: u64, file: File) {
        self.files.borrow_mut().remove(&file);
        self.slow.as_mut().expect("a station with a disk has a directory").remove(token, file);
    }
}

fn check(moved: usize, wanted: usize) -> io::Result<()> {
    let short = || io::Error::other(format!("only {moved} of {wanted} bytes were transferred"));
    if moved == wanted { Ok(()) } else { Err(short()) }
}

fn told<T>(operation: &'static str, file: File, offset: u64, result: io::Result<T>) -> Result<T, DiskFault> {
    assert!(offset.is_multiple_of(PAGE as u64), "whole pages only");
    result.map_err(|e| fault(operation, file, offset, e))
}
