//! An in-memory network and disk for the node. The disk stores sparse files and completes each
//! request immediately.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use quorate_base::ports::{
    BlockingDisk, CommandPosition, Datagrams, Disk, DiskEvent, DiskFault, File, Listener, Net,
    PageReader, TempFile,
};
use quorate_base::{Block, BlockMut, ConnId, Nanos, PAGE};
use quorate_pipeline::stage_group::Ports;

use crate::heap;

#[derive(Default)]
pub struct MemoryPorts {
    pub now: Nanos,
    /// The sends that have not completed.
    pub sends: Vec<(ConnId, Vec<u8>)>,
    pub dials: Vec<(u64, SocketAddr)>,
    /// The connections that the node has closed. If the field is `None`, closed connections are not
    /// recorded.
    pub closed_conns: Option<Vec<ConnId>>,
    /// The last query that the node has forwarded to an upstream DNS server, and the listener from
    /// which it was sent.
    pub upstream_query: Option<(Listener, Vec<u8>)>,
    pub paused_conns: BTreeMap<ConnId, bool>,
    pub sent_bytes: usize,
    pub logged_bytes: usize,
    pub completions: Vec<DiskEvent>,
    /// Whether the node may evict leaves and spill data, for which it needs a `PageReader`.
    has_page_reader: bool,
    files: SharedFiles,
}

impl MemoryPorts {
    /// The ports of a node that may keep a part of its state on the disk only.
    pub fn with_page_reader(now: Nanos) -> MemoryPorts {
        MemoryPorts { now, has_page_reader: true, ..MemoryPorts::default() }
    }

    /// The ports of a new process at the same time, with an empty disk.
    pub(crate) fn with_empty_disk(&self) -> MemoryPorts {
        MemoryPorts {
            now: self.now,
            sent_bytes: self.sent_bytes,
            logged_bytes: self.logged_bytes,
            has_page_reader: self.has_page_reader,
            ..MemoryPorts::default()
        }
    }

    /// The ports of a new process with the same disk.
    pub fn with_same_disk(&self) -> MemoryPorts {
        MemoryPorts { files: self.files.clone(), ..self.with_empty_disk() }
    }
}

#[derive(Clone, Default)]
struct SharedFiles(Arc<Mutex<Files>>);

impl SharedFiles {
    /// Calls `f` with the files. Their contents do not count as the node's memory.
    fn with<T>(&self, f: impl FnOnce(&mut Files) -> T) -> T {
        heap::exclude(|| f(&mut self.0.lock().expect("no holder of this lock can panic")))
    }
}

#[derive(Default)]
struct Files {
    lengths: BTreeMap<File, u64>,
    /// The contents in pages, by file and offset.
    pages: BTreeMap<(File, u64), Box<[u8]>>,
}

impl Files {
    fn store(&mut self, file: File, offset: u64, bytes: &[u8]) {
        self.lengths
            .entry(file)
            .and_modify(|length| *length = (offset + bytes.len() as u64).max(*length));

        // Do not store pages of zeros. Most of a new log is zeros, and storing them would slow down
        // every fork of the cost search.
        for (page_offset, page) in (offset..).step_by(PAGE).zip(bytes.chunks(PAGE)) {
            match page == [0; PAGE] {
                true => self.pages.remove(&(file, page_offset)),
                false => self.pages.insert((file, page_offset), page.into()),
            };
        }
    }

    /// Returns false if the file is too short.
    fn load(&self, file: File, offset: u64, buf: &mut [u8]) -> bool {
        let end = offset + buf.len() as u64;
        if self.lengths.get(&file).is_none_or(|length| end > *length) {
            return false;
        }

        buf.fill(0);
        for ((_, page_offset), page) in self.pages.range((file, offset)..(file, end)) {
            buf[(page_offset - offset) as usize..][..PAGE].copy_from_slice(page);
        }
        true
    }

    fn erase(&mut self, file: File, range: Range<u64>) {
        self.pages.extract_if((file, range.start)..(file, range.end), |_, _| true).count();
    }

    /// Keeps the first `kept_bytes` of the file, and sets its length.
    fn resize(&mut self, file: File, kept_bytes: u64, len: u64) {
        self.erase(file, kept_bytes..u64::MAX);
        self.lengths.insert(file, len);
    }
}

impl PageReader for SharedFiles {
    fn read(&self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        if self.with(|files| files.load(file, offset, buf)) {
            return Ok(());
        }
        Err(DiskFault { operation: "read", file, offset, reason: "beyond the end".into() })
    }

    fn needs_full_check(&self) -> bool {
        false
    }

    fn restart(&self, reason: &str, _: Option<CommandPosition>) {
        panic!("the node has found damage on an intact disk: {reason}");
    }

    fn interrupted_command(&self) -> Option<CommandPosition> {
        None
    }

    fn create_temp_file(&self) -> Option<Arc<dyn TempFile>> {
        Some(Arc::new(UncountedFile::default()))
    }
}

/// A temporary file whose contents do not count as the node's memory.
///
/// Each write has an allocation of its own, which reuses mapped pages of the heap. One large buffer
/// would get new pages, and on a virtual machine their faults can take 50 ms in one turn.
#[derive(Default)]
struct UncountedFile {
    /// The bytes of each write, by their offset.
    writes: Mutex<BTreeMap<u64, Vec<u8>>>,
}

impl TempFile for UncountedFile {
    fn append(&self, bytes: &[u8]) -> Option<u64> {
        let mut writes = self.writes.lock().ok()?;
        let offset = writes.last_key_value().map_or(0, |(start, last)| start + last.len() as u64);
        heap::exclude(|| writes.insert(offset, bytes.to_vec()));
        Some(offset)
    }

    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        let writes = self.writes.lock().ok()?;
        let (start, bytes) = writes.range(..=offset).next_back()?;
        Some(bytes.get((offset - start) as usize..)?.get(..len)?.to_vec())
    }

    fn discard(&self, offset: u64, len: usize) -> bool {
        let Ok(mut writes) = self.writes.lock() else { return false };
        writes.range_mut(offset..offset + len as u64).for_each(|(_, bytes)| bytes.fill(0));
        true
    }
}

impl Drop for UncountedFile {
    fn drop(&mut self) {
        heap::exclude(|| drop(std::mem::take(&mut self.writes)));
    }
}

impl Ports for MemoryPorts {
    fn wall_ms(&self) -> u64 {
        self.now.as_millis()
    }
}

impl Net for MemoryPorts {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.sent_bytes += buffer.len();
        self.sends.push((conn, buffer));
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        self.paused_conns.insert(conn, paused);
    }

    fn close(&mut self, conn: ConnId) {
        self.paused_conns.remove(&conn);
        self.closed_conns.iter_mut().for_each(|closed_conns| closed_conns.push(conn));
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        self.dials.push((token, to));
    }

    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        if listener != quorate_consul::dns::LISTENER {
            self.upstream_query =
                datagrams.iter().last().map(|(_, bytes)| (listener, bytes.into()));
        }
        self.sent_bytes += datagrams.iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
    }
}

impl Disk for MemoryPorts {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        if let File::Segment(_) = file {
            self.logged_bytes += block.len();
        }
        self.files.with(|files| files.store(file, offset, block.padded()));
        self.completions.push(DiskEvent::Written { token, result: Ok(()) });
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        let mut block = BlockMut::zeroed(len);
        let result =
            BlockingDisk::read(self, file, offset, block.bytes_mut()).map(|()| block.freeze());
        self.completions.push(DiskEvent::Read { token, result });
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        let result = BlockingDisk::create(self, file, len);
        self.completions.push(DiskEvent::Created { token, result });
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.files.with(|files| files.resize(file, len, len));
        self.completions.push(DiskEvent::Written { token, result: Ok(()) });
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.files.with(|files| files.erase(file, offset..offset + len));
        self.completions.push(DiskEvent::Written { token, result: Ok(()) });
    }

    fn remove(&mut self, token: u64, file: File) {
        let result = BlockingDisk::remove(self, file);
        self.completions.push(DiskEvent::Removed { token, result });
    }
}

impl BlockingDisk for MemoryPorts {
    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault> {
        let files = self.files.0.lock().expect("no holder of this lock can panic");
        Ok(files.lengths.clone().into_iter().collect())
    }

    fn read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        self.files.read(file, offset, buf)
    }

    fn write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        self.files.with(|files| files.store(file, offset, block.padded()));
        Ok(())
    }

    fn create(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        self.files.with(|files| files.resize(file, 0, len));
        Ok(())
    }

    fn remove(&mut self, file: File) -> Result<(), DiskFault> {
        self.files.with(|files| {
            files.erase(file, 0..u64::MAX);
            files.lengths.remove(&file);
        });
        Ok(())
    }

    fn page_reader(&mut self) -> Option<Arc<dyn PageReader>> {
        self.has_page_reader.then(|| Arc::new(self.files.clone()) as Arc<dyn PageReader>)
    }
}
