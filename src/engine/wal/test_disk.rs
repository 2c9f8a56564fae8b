//! An in-memory disk for tests of the WAL. In a crash, a write in flight may be lost, or torn
//! at 512-byte sector boundaries. A test can also make individual requests fail.

use std::collections::BTreeMap;

use quorate_base::ports::{BlockingDisk, Disk, DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, PAGE, Rng};

const SECTOR: usize = 512;

#[derive(Clone, Debug)]
pub enum DiskRequest {
    Write { file: File, offset: u64, block: Block },
    Read { file: File, offset: u64, len: usize },
    Create { file: File, len: u64 },
    Truncate { file: File, len: u64 },
    Remove { file: File },
}

/// The probabilities that an in-flight write is lost or torn by a power failure.
#[derive(Clone, Copy, Debug, Default)]
pub struct CrashModel {
    pub loss_probability: f64,
    pub tear_probability: f64,
}

#[derive(Clone, Default)]
pub struct TestDisk {
    pub files: BTreeMap<File, Vec<u8>>,
    pub in_flight: Vec<(u64, DiskRequest)>,
    /// The contents of the most recently removed snapshot file, without its trailer. The next
    /// snapshot file starts with these stale bytes, as a reused file would.
    pub spare_file: Option<Vec<u8>>,
    /// The maximum number of bytes that all files may take together.
    pub capacity: Option<u64>,
    /// If set, the number of `BlockingDisk` writes until the power fails. The last of these writes
    /// is torn.
    pub writes_left: Option<u64>,
    pub read_only: bool,
    pub writes: u64,
    /// The number of bytes read through `BlockingDisk`.
    pub bytes_read: u64,
}

/// For each byte of `bytes`, flips one of its bits in a copy, and asserts that `is_rejected`
/// returns true for that copy.
#[cfg(test)]
pub(crate) fn assert_detects_bit_flips(bytes: &[u8], is_rejected: impl Fn(&[u8]) -> bool) {
    for offset in 0..bytes.len() {
        let mut corrupted = bytes.to_vec();
        corrupted[offset] ^= 1 << (offset % 8);
        assert!(is_rejected(&corrupted), "byte {offset}");
    }
}

fn fault(operation: &'static str, file: File, offset: u64, reason: &str) -> DiskFault {
    DiskFault { operation, file, offset, reason: reason.into() }
}

impl TestDisk {
    fn write_at(&mut self, file: File, offset: u64, bytes: &[u8]) {
        let buf = self.files.get_mut(&file).expect("written after it was created");
        let end = offset as usize + bytes.len();
        if buf.len() < end {
            assert!(file.can_grow(), "{file} is written beyond its end");
            buf.resize(end, 0);
        }
        buf[offset as usize..end].copy_from_slice(bytes);
    }

    fn has_space(&self, len: u64) -> bool {
        let used_bytes: usize = self.files.values().map(Vec::len).sum();
        self.capacity.is_none_or(|capacity| used_bytes as u64 + len <= capacity)
    }

    /// Executes the request `self.in_flight[index]`, and returns its completion event.
    pub fn complete(&mut self, index: usize) -> DiskEvent {
        let (token, request) = self.in_flight.remove(index);
        match request {
            DiskRequest::Write { file, offset, block } => {
                self.write_at(file, offset, block.padded());
                DiskEvent::Written { token, result: Ok(()) }
            }
            DiskRequest::Read { file, offset, len } => {
                let mut block = BlockMut::zeroed(len);
                let result = BlockingDisk::read(self, file, offset, block.bytes_mut())
                    .map(|()| block.freeze());
                DiskEvent::Read { token, result }
            }
            DiskRequest::Create { file, len } => {
                let result = self.create_or_reuse(file, len);
                DiskEvent::Created { token, result }
            }
            DiskRequest::Truncate { file, len } => {
                if let Some(bytes) = self.files.get_mut(&file) {
                    bytes.truncate(len as usize);
                }
                DiskEvent::Written { token, result: Ok(()) }
            }
            DiskRequest::Remove { file } => {
                self.remove_and_keep_spare(file);
                DiskEvent::Removed { token, result: Ok(()) }
            }
        }
    }

    fn create_or_reuse(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        BlockingDisk::create(self, file, len)?;
        if let Some(spare_file) = self.spare_file.take_if(|_| file.snapshot_index().is_some()) {
            self.files.insert(file, spare_file);
        }
        Ok(())
    }

    fn remove_and_keep_spare(&mut self, file: File) {
        let snapshot = self.files.remove(&file).filter(|_| file.snapshot_index().is_some());
        self.spare_file = snapshot.map(|bytes| bytes[..bytes.len().saturating_sub(PAGE)].to_vec());
    }

    /// Makes the request `self.in_flight[index]` fail, and returns its completion event.
    pub fn fail(&mut self, index: usize, reason: &str) -> DiskEvent {
        let (token, request) = self.in_flight.remove(index);
        let make_fault = |operation, file, offset| fault(operation, file, offset, reason);

        match request {
            DiskRequest::Write { file, offset, .. } => {
                DiskEvent::Written { token, result: Err(make_fault("write", file, offset)) }
            }
            DiskRequest::Read { file, offset, .. } => {
                DiskEvent::Read { token, result: Err(make_fault("read", file, offset)) }
            }
            DiskRequest::Create { file, .. } => {
                DiskEvent::Created { token, result: Err(make_fault("create", file, 0)) }
            }
            DiskRequest::Truncate { file, len } => {
                DiskEvent::Written { token, result: Err(make_fault("end", file, len)) }
            }
            DiskRequest::Remove { file } => {
                DiskEvent::Removed { token, result: Err(make_fault("remove", file, 0)) }
            }
        }
    }

    /// Simulates a power failure. Each in-flight write is lost, torn or completed.
    pub fn crash(&mut self, rng: &mut Rng, model: CrashModel) {
        for (_, request) in std::mem::take(&mut self.in_flight) {
            match request {
                DiskRequest::Write { file, offset, block } => {
                    let sample = rng.next_f64();
                    if sample < model.loss_probability {
                        continue;
                    }

                    let is_torn = sample < model.loss_probability + model.tear_probability;
                    self.write_sectors(rng, file, offset, block.padded(), is_torn);
                }
                // A file that was being created is left either missing or with a random part of its
                // length.
                DiskRequest::Create { file, len } if rng.chance(0.5) => {
                    let created_len = rng.below(len / PAGE as u64 + 1) as usize * PAGE;
                    self.files.insert(file, vec![0; created_len]);
                }
                DiskRequest::Remove { file } if rng.chance(0.5) => {
                    self.files.remove(&file);
                }
                _ => {}
            }
        }
    }

    fn write_sectors(
        &mut self,
        rng: &mut Rng,
        file: File,
        offset: u64,
        bytes: &[u8],
        is_torn: bool,
    ) {
        for (index, sector) in bytes.chunks(SECTOR).enumerate() {
            if !is_torn || rng.chance(0.5) {
                self.write_at(file, offset + (index * SECTOR) as u64, sector);
            }
        }
    }
}

impl Disk for TestDisk {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        assert!(offset.is_multiple_of(PAGE as u64));
        let end = offset + block.padded().len() as u64;
        for (_, request) in &self.in_flight {
            if let DiskRequest::Write { file: other_file, offset: other_offset, block } = request {
                let is_disjoint = *other_file != file
                    || end <= *other_offset
                    || offset >= *other_offset + block.padded().len() as u64;
                assert!(
                    is_disjoint,
                    "{file} at {offset} is written again before the old write came back"
                );
            }
        }
        self.in_flight.push((token, DiskRequest::Write { file, offset, block }));
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.in_flight.push((token, DiskRequest::Read { file, offset, len }));
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.in_flight.push((token, DiskRequest::Create { file, len }));
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.in_flight.push((token, DiskRequest::Truncate { file, len }));
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        Disk::write(self, token, file, offset, BlockMut::zeroed(len as usize).freeze());
    }

    fn remove(&mut self, token: u64, file: File) {
        self.in_flight.push((token, DiskRequest::Remove { file }));
    }
}

impl BlockingDisk for TestDisk {
    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault> {
        Ok(self.files.iter().map(|(file, bytes)| (*file, bytes.len() as u64)).collect())
    }

    fn read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        let source = self
            .files
            .get(&file)
            .and_then(|bytes| bytes.get(offset as usize..offset as usize + buf.len()));
        let source = source.ok_or_else(|| fault("read", file, offset, "beyond the end"))?;
        buf.copy_from_slice(source);
        self.bytes_read += buf.len() as u64;
        Ok(())
    }

    fn write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        if self.read_only {
            return Err(fault("write", file, offset, "read-only file system"));
        }

        self.writes += 1;
        if self.writes_left == Some(1) {
            // The last write tears: only its odd sectors are written.
            for (index, sector) in block.padded().chunks(SECTOR).enumerate().skip(1).step_by(2) {
                self.write_at(file, offset + (index * SECTOR) as u64, sector);
            }
        }

        self.writes_left = self.writes_left.map(|count| count.saturating_sub(1));
        if self.writes_left == Some(0) {
            return Err(fault("write", file, offset, "the power is gone"));
        }
        self.write_at(file, offset, block.padded());
        Ok(())
    }

    fn create(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        if self.read_only {
            return Err(fault("create", file, 0, "read-only file system"));
        }
        if !self.has_space(len) {
            return Err(fault("create", file, 0, "no space left on device"));
        }
        self.files.insert(file, vec![0; len as usize]);
        Ok(())
    }

    fn remove(&mut self, file: File) -> Result<(), DiskFault> {
        self.files.remove(&file);
        Ok(())
    }
}
