//! Follows the server's log for `/v1/agent/monitor`.

use quorate_base::Nanos;
use quorate_observe::lines::{self, Line};
use quorate_wire::chunks::put_chunk;
use tracing::Level;

use crate::json::Object;

/// The interval at which the log is polled.
pub const PAUSE: Nanos = Nanos(200_000_000);

/// New lines are dropped while the client has this many unread bytes.
const UNREAD_MAX: usize = 1 << 20;

#[derive(Debug)]
pub struct LogTail {
    next: u64,
    level: Level,
    in_json: bool,
}

impl LogTail {
    /// Starts at the current end of the log.
    pub fn new(level: Level, in_json: bool) -> LogTail {
        let (next, _) = lines::since(u64::MAX);
        LogTail { next, level, in_json }
    }

    /// Appends the lines logged since the last call, as one chunk.
    pub fn poll(&mut self, unread: usize, out: &mut Vec<u8>) {
        let (next, all) = lines::since(self.next);
        self.next = next;
        let mut text = Vec::new();
        if unread < UNREAD_MAX {
            all.iter().filter(|line| line.level <= self.level).for_each(|line| self.put(line, &mut text));
        }
        if !text.is_empty() {
            put_chunk(out, &text);
        }
    }

    fn put(&self, Line { level, at, text }: &Line, out: &mut Vec<u8>) {
        if self.in_json {
            let mut object = Object::begin(out);
            object.text("@level", &level.as_str().to_ascii_lowercase());
            object.text("@message", text);
            object.text("@module", "agent");
            object.text("@timestamp", at);
            object.end();
            out.push(b'\n');
        } else {
            out.extend_from_slice(format!("{at} {:<7} agent: {text}\n", format!("[{level}]")).as_bytes());
        }
    }
}
