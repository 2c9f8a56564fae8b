//! An in-memory network and disk for the node. The disk stores sparse files and completes each
//! request immediately.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

use quorate_base::ports::{
    BlockingDisk, Datagrams, Disk, DiskEvent, DiskFault, File, Listener, Net,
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
    file_lengths: BTreeMap<File, u64>,
    /// The file contents in pages, by file and offset. They are excluded from the measurements of
    /// the node's memory.
    pages: BTreeMap<(File, u64), Box<[u8]>>,
}

impl MemoryPorts {
    fn store(&mut self, file: File, offset: u64, bytes: &[u8]) {
        self.file_lengths
            .entry(file)
            .and_modify(|length| *length = (offset + bytes.len() as u64).max(*length));
        let pages = (offset..).step_by(PAGE).zip(bytes.chunks(PAGE));
        // Do not store pages of zeros. Most of a new log is zeros, and storing them would slow down
        // every fork of the cost search.
        for (page_offset, page) in pages {
            heap::exclude(|| match page == [0; PAGE] {
                true => drop(self.pages.remove(&(file, page_offset))),
                false => drop(self.pages.insert((file, page_offset), page.into())),
            });
        }
    }

    fn erase(&mut self, file: File, range: Range<u64>) {
        heap::exclude(|| {
            self.pages.extract_if((file, range.start)..(file, range.end), |_, _| true).count()
        });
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
        self.store(file, offset, block.padded());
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
        self.erase(file, len..u64::MAX);
        self.file_lengths.insert(file, len);
        self.completions.push(DiskEvent::Written { token, result: Ok(()) });
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.erase(file, offset..offset + len);
        self.completions.push(DiskEvent::Written { token, result: Ok(()) });
    }

    fn remove(&mut self, token: u64, file: File) {
        let result = BlockingDisk::remove(self, file);
        self.completions.push(DiskEvent::Removed { token, result });
    }
}

impl BlockingDisk for MemoryPorts {
    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault> {
        Ok(self.file_lengths.clone().into_iter().collect())
    }

    fn read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        if self.file_lengths.get(&file).is_none_or(|length| offset + buf.len() as u64 > *length) {
            return Err(DiskFault {
                operation: "read",
                file,
                offset,
                reason: "beyond the end".into(),
            });
        }
        buf.fill(0);
        for ((_, page_offset), page) in
            self.pages.range((file, offset)..(file, offset + buf.len() as u64))
        {
            buf[(page_offset - offset) as usize..][..PAGE].copy_from_slice(page);
        }
        Ok(())
    }

    fn write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        self.store(file, offset, block.padded());
        Ok(())
    }

    fn create(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        self.erase(file, 0..u64::MAX);
        self.file_lengths.insert(file, len);
        Ok(())
    }

    fn remove(&mut self, file: File) -> Result<(), DiskFault> {
        self.erase(file, 0..u64::MAX);
        self.file_lengths.remove(&file);
        Ok(())
    }
}
