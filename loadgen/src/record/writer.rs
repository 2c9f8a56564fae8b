//! Writes the blocks of a trace. If the disk is slow or full, it drops blocks and counts their
//! records. It never makes the proxy wait.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread::{self, JoinHandle};

use loadgen_trace::file::{self, Block};
use loadgen_trace::{Event, Protocol};

/// The number of blocks that may wait for the disk. They take about 32 MiB.
const QUEUE_LEN: usize = 128;
/// The file always has this much room after its last block, so that a full disk can take the end.
const RESERVE_BYTES: usize = 128;

/// What a trace needs from its file.
pub trait Storage: Send + 'static {
    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Cuts the file off at `len`, and makes it durable.
    fn finish(&mut self, len: u64) -> io::Result<()>;
}

impl Storage for File {
    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn finish(&mut self, len: u64) -> io::Result<()> {
        self.set_len(len)?;
        self.sync_all()
    }
}

pub struct TraceFile<S> {
    storage: S,
    len: u64,
}

impl<S: Storage> TraceFile<S> {
    pub fn new(storage: S, protocol: Protocol) -> io::Result<TraceFile<S>> {
        let mut file = TraceFile { storage, len: 0 };
        file.append(file::header(protocol))?;
        Ok(file)
    }

    /// After an error, the next call overwrites what this one has written.
    pub fn append(&mut self, mut bytes: Vec<u8>) -> io::Result<()> {
        let len = bytes.len();
        bytes.resize(len + RESERVE_BYTES, 0);
        self.storage.write_at(&bytes, self.len)?;
        self.len += len as u64;
        Ok(())
    }

    fn finish(mut self, last_bytes: &[u8]) -> io::Result<u64> {
        self.storage.write_at(last_bytes, self.len)?;
        let len = self.len + last_bytes.len() as u64;
        self.storage.finish(len).map(|()| len)
    }
}

enum Message {
    /// A block, and the number of records that were dropped before it.
    Block(Block, u64),
    End {
        time_us: u64,
        dropped_count: u64,
    },
}

pub struct Writer {
    queue: SyncSender<Message>,
    thread: JoinHandle<io::Result<u64>>,
    /// The records that the full queue has not taken since its last block.
    unreported_count: u64,
    dropped_count: Arc<AtomicU64>,
}

impl Writer {
    pub fn start<S: Storage>(file: TraceFile<S>) -> Writer {
        let (queue, messages) = sync_channel(QUEUE_LEN);
        let dropped_count = Arc::new(AtomicU64::new(0));
        let mut disk = Disk {
            file,
            last_time_us: 0,
            gap_len: 0,
            was_too_slow: false,
            dropped_count: dropped_count.clone(),
        };

        let thread = thread::spawn(move || {
            loop {
                match messages.recv().map_err(io::Error::other)? {
                    Message::Block(block, dropped_count) => disk.write(&block, dropped_count),
                    Message::End { time_us, dropped_count } => {
                        return disk.end(time_us, dropped_count);
                    }
                }
            }
        });
        Writer { queue, thread, unreported_count: 0, dropped_count }
    }

    pub fn write(&mut self, block: Block) {
        let record_count = block.record_count();
        match self.queue.try_send(Message::Block(block, self.unreported_count)) {
            Ok(()) => self.unreported_count = 0,
            Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => {
                self.unreported_count += record_count;
                self.dropped_count.fetch_add(record_count, Ordering::Relaxed);
            }
        }
    }

    /// Waits for the disk. Returns the size of the file and the number of dropped records.
    pub fn finish(self, time_us: u64) -> io::Result<(u64, u64)> {
        let _ = self.queue.send(Message::End { time_us, dropped_count: self.unreported_count });
        let len = self.thread.join().map_err(|_| io::Error::other("the writer has panicked"))??;
        Ok((len, self.dropped_count.load(Ordering::Relaxed)))
    }
}

/// The state of the writer's thread. It also prints the warnings, because a terminal can block.
struct Disk<S> {
    file: TraceFile<S>,
    last_time_us: u64,
    /// The number of records that are missing after the last block of the file.
    gap_len: u64,
    was_too_slow: bool,
    dropped_count: Arc<AtomicU64>,
}

impl<S: Storage> Disk<S> {
    fn write(&mut self, block: &Block, dropped_count: u64) {
        if dropped_count > 0 && !std::mem::replace(&mut self.was_too_slow, true) {
            eprintln!("loadgen: dropping records, because the trace cannot be written fast enough");
        }
        let was_writing = self.gap_len == 0;
        self.gap_len += dropped_count;

        match self.file.append([self.gap_notice(), block.encode()].concat()) {
            Ok(()) => (self.gap_len, self.last_time_us) = (0, block.last_time_us()),
            Err(error) => {
                if was_writing {
                    eprintln!("loadgen: dropping records until the trace can be written: {error}");
                }
                self.gap_len += block.record_count();
                self.dropped_count.fetch_add(block.record_count(), Ordering::Relaxed);
            }
        }
    }

    fn gap_notice(&self) -> Vec<u8> {
        match self.gap_len {
            0 => Vec::new(),
            count => encode_alone(self.last_time_us, &Event::Dropped { count }),
        }
    }

    /// If the last records are missing, the trace ends with the last one that it has.
    fn end(mut self, time_us: u64, dropped_count: u64) -> io::Result<u64> {
        self.gap_len += dropped_count;
        let time_us = if self.gap_len > 0 { self.last_time_us } else { time_us };
        let last_bytes = [self.gap_notice(), encode_alone(time_us, &Event::End)].concat();
        self.file.finish(&last_bytes)
    }
}

fn encode_alone(time_us: u64, event: &Event<&loadgen_trace::Request>) -> Vec<u8> {
    let mut block = Block::default();
    block.push(time_us, event);
    block.encode()
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use loadgen_trace::file::Reader;

    use super::*;

    /// A test stalls this disk by holding its lock.
    #[derive(Clone)]
    struct SmallDisk(Arc<Mutex<Vec<u8>>>, usize);

    impl Storage for SmallDisk {
        fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
            let mut content = self.0.lock().unwrap();
            content.truncate(offset as usize);
            content.extend(bytes);
            let is_full = content.len() > self.1;
            content.truncate(self.1);
            if is_full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        }

        fn finish(&mut self, len: u64) -> io::Result<()> {
            self.0.lock().unwrap().truncate(len as usize);
            Ok(())
        }
    }

    fn start(disk: &SmallDisk) -> Writer {
        let mut file = TraceFile::new(disk.clone(), Protocol::Zk).unwrap();
        file.append(encode_alone(0, &Event::Start)).unwrap();
        Writer::start(file)
    }

    fn write_blocks(writer: &mut Writer, count: u64) {
        for time_us in 0..count {
            let mut block = Block::default();
            block.push(time_us, &Event::Notified { count: 1 });
            writer.write(block);
        }
    }

    /// The numbers of the kept and the dropped records.
    fn read(disk: &SmallDisk) -> (u64, u64) {
        let content = disk.0.lock().unwrap();
        let mut reader = Reader::new(&content[..]).unwrap();
        let mut counts = (0, 0);
        while let Some(records) = reader.next_block().unwrap() {
            match records[0].event {
                Event::Notified { .. } => counts.0 += 1,
                Event::Dropped { count } => counts.1 += count,
                _ => {}
            }
        }
        counts
    }

    #[test]
    fn a_stalled_disk_drops_records_and_holds_nothing_up() {
        let disk = SmallDisk(Arc::default(), usize::MAX);
        let mut writer = start(&disk);
        let stall = disk.0.lock().unwrap();
        write_blocks(&mut writer, 1000);
        drop(stall);

        let (_, dropped_count) = writer.finish(1000).unwrap();
        assert!(dropped_count > 800, "{dropped_count}");
        assert_eq!(read(&disk), (1000 - dropped_count, dropped_count));
    }

    #[test]
    fn a_full_disk_leaves_a_valid_trace_that_counts_the_rest() {
        let disk = SmallDisk(Arc::default(), 500);
        let mut writer = start(&disk);
        write_blocks(&mut writer, 100);

        let (_, dropped_count) = writer.finish(100).unwrap();
        assert!((50..100).contains(&dropped_count), "{dropped_count}");
        assert_eq!(read(&disk), (100 - dropped_count, dropped_count));
    }
}
