//! The network events of an execution. The stages are deterministic, so a recording produces the
//! same turns in every replay, even after the generators have changed.
//!
//! A file is compressed with gzip. Each entry is a line with a tag, a number and a length, followed
//! by that many bytes.

use std::io::{self, Read, Write};
use std::time::Duration;

use clap::ValueEnum;
use flate2::read::GzDecoder;
use quorate_harness::{Event, Node, Protocol, Setup, Turn};

use crate::planted;

/// The number of replays in which a turn must exceed the time limit before it is reported.
pub const REPLAYS: usize = 3;
/// A replay without a turn limit stops after this much counted work, because some inputs request
/// gigabytes.
const WORK_MAX: usize = 400 * quorate_base::work::TURN_BUDGET;

#[derive(Default)]
pub struct Recording {
    pub setup: Setup,
    pub events: Vec<Event>,
}

/// The name of the recording of a finding.
pub fn file_name(protocol: Protocol, signature: &str) -> String {
    let words: Vec<&str> =
        signature.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
    format!("{protocol:?}-{}.gz", words.join("-")).to_lowercase()
}

pub fn write_entry(mut out: impl Write, tag: &str, number: u32, bytes: &[u8]) -> io::Result<()> {
    out.write_all(format!("{tag} {number} {}\n", bytes.len()).as_bytes())?;
    out.write_all(bytes)
}

pub fn write_setup(mut out: impl Write, setup: Setup) -> io::Result<()> {
    write_entry(&mut out, "guarded", setup.has_auth.into(), &[])?;
    write_entry(&mut out, "values", setup.value_bytes as u32, &[])?;
    setup.keys.map_or(Ok(()), |(protocol, count)| {
        write_entry(out, "keys", count as u32, &[protocol as u8])
    })
}

pub fn write_event(out: impl Write, event: &Event) -> io::Result<()> {
    let (tag, number, bytes): (_, _, &[u8]) = match event {
        Event::Connect { slot, protocol, is_anonymous: false } => {
            ("connect", slot, &[*protocol as u8])
        }
        Event::Connect { slot, protocol, is_anonymous: true } => {
            ("stranger", slot, &[*protocol as u8])
        }
        Event::Bytes { slot, bytes } => ("bytes", slot, bytes),
        Event::Datagram(bytes) => ("datagram", &0, bytes),
        Event::Stall { slot } => ("stall", slot, &[]),
        Event::Close { slot } => ("close", slot, &[]),
        Event::Run { millis } => ("run", millis, &[]),
    };
    write_entry(out, tag, *number, bytes)
}

impl Recording {
    /// Replays the recording, and returns its first `count` turns. Without a `count`, the replay
    /// stops at `WORK_MAX`.
    ///
    /// Noise only adds time, so each turn gets its minimum CPU time over up to `REPLAYS` replays.
    /// No further replay runs once all turns are within `limit`.
    pub fn turns(&self, count: Option<usize>, limit: Duration) -> Vec<Turn> {
        let mut fastest_turns = self.replay(count);
        for _ in 1..REPLAYS {
            let Some(last_slow_index) =
                fastest_turns.iter().rposition(|turn| turn.loop_time() > limit)
            else {
                break;
            };
            for (turn, replayed_turn) in
                fastest_turns.iter_mut().zip(self.replay(Some(last_slow_index + 1)))
            {
                turn.cpu_time = turn.cpu_time.min(replayed_turn.cpu_time);
            }
        }
        fastest_turns
    }

    fn replay(&self, count: Option<usize>) -> Vec<Turn> {
        crate::on_new_thread(|| {
            planted::set_enabled(false);
            let mut node = Node::new(self.setup);
            let mut turns = Vec::new();
            let mut work = 0;
            planted::set_enabled(true);
            let mut events = self.events.iter();
            let mut should_continue = true;
            while should_continue && let Some(event) = events.next() {
                node.play(event.clone(), |turn| {
                    work += turn.work;
                    turns.push(turn);
                    should_continue = count.map_or(work < WORK_MAX, |count| turns.len() < count);
                    should_continue
                });
            }
            turns
        })
    }

    pub fn decode(file: &[u8]) -> Option<Recording> {
        let mut recording = Recording::default();
        for entry in read_entries(file)? {
            match &entry.tag[..] {
                "guarded" => recording.setup.has_auth = entry.number == 1,
                "keys" => recording.setup.keys = Some((entry.protocol()?, entry.number as usize)),
                "values" => recording.setup.value_bytes = entry.number as usize,
                _ => recording.events.push(entry.into_event()?),
            }
        }
        Some(recording)
    }
}

#[derive(Clone)]
pub struct Entry {
    pub tag: String,
    pub number: u32,
    pub bytes: Vec<u8>,
}

impl Entry {
    fn protocol(&self) -> Option<Protocol> {
        Protocol::value_variants().get(usize::from(*self.bytes.first()?)).copied()
    }

    pub fn into_event(self) -> Option<Event> {
        let slot = self.number;
        Some(match &self.tag[..] {
            "connect" | "stranger" => Event::Connect {
                slot,
                protocol: self.protocol()?,
                is_anonymous: self.tag == "stranger",
            },
            "bytes" => Event::Bytes { slot, bytes: self.bytes },
            "datagram" => Event::Datagram(self.bytes),
            "stall" => Event::Stall { slot },
            "close" => Event::Close { slot },
            "run" => Event::Run { millis: self.number },
            _ => return None,
        })
    }
}

/// Returns `None` if the file is not a recording.
pub fn read_entries(file: &[u8]) -> Option<Vec<Entry>> {
    let mut decompressed = Vec::new();
    GzDecoder::new(file).read_to_end(&mut decompressed).ok()?;

    let mut entries = Vec::new();
    let mut rest = &decompressed[..];
    while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
        let mut fields = str::from_utf8(&rest[..end]).ok()?.split(' ');
        let tag = fields.next()?.into();
        let number = fields.next()?.parse().ok()?;
        let length = fields.next()?.parse().ok()?;
        let bytes;
        (bytes, rest) = rest[end + 1..].split_at_checked(length)?;
        entries.push(Entry { tag, number, bytes: bytes.into() });
    }
    rest.is_empty().then_some(entries)
}
