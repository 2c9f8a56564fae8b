//! Follows the server's log for `/v1/agent/monitor`.

use quorate_base::Nanos;
use quorate_observe::recent_log::{self, LogLine};
use tracing::Level;

use crate::door::json::ObjectWriter;

/// The interval at which the log is polled.
pub const POLL_INTERVAL: Nanos = Nanos(200_000_000);

#[derive(Debug)]
pub struct LogTail {
    next_line: u64,
    level: Level,
    is_json: bool,
}

impl LogTail {
    /// Starts at the current end of the log.
    pub fn new(level: Level, is_json: bool) -> LogTail {
        let (next_line, _) = recent_log::since(u64::MAX);
        LogTail { next_line, level, is_json }
    }

    /// Returns the lines logged since the last call.
    pub fn poll(&mut self) -> Vec<u8> {
        let (next_line, new_lines) = recent_log::since(self.next_line);
        self.next_line = next_line;

        let mut text = Vec::new();
        new_lines
            .iter()
            .filter(|line| line.level <= self.level)
            .for_each(|line| self.put_line(line, &mut text));
        text
    }

    fn put_line(&self, LogLine { level, time: timestamp, text }: &LogLine, out: &mut Vec<u8>) {
        if self.is_json {
            let mut object = ObjectWriter::begin(out);
            object.text("@level", &level.as_str().to_ascii_lowercase());
            object.text("@message", text);
            object.text("@module", "agent");
            object.text("@timestamp", timestamp);
            object.end();
            out.push(b'\n');
        } else {
            out.extend_from_slice(
                format!("{timestamp} {:<7} agent: {text}\n", format!("[{level}]")).as_bytes(),
            );
        }
    }
}
