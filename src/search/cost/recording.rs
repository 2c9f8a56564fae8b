//! The network events of an execution. The stages are deterministic, so a recording produces the same turns in every replay, even
//! after the generators have changed.

use std::io::{self, Read, Write};
use std::time::Duration;

use clap::ValueEnum;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use quorate_base::planted::Bug;

use super::fixture::Protocol;
use super::node::{Node, Turn};

/// How often a turn must exceed the limit before it counts.
const REPLAYS: usize = 3;
/// A replay without a number of turns stops after this much counted work, because some inputs ask for gigabytes.
const WORK_MAX: usize = 400 * quorate_base::work::TURN;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Connect {
        slot: u32,
        protocol: Protocol,
    },
    Bytes {
        slot: u32,
        bytes: Vec<u8>,
    },
    Datagram(Vec<u8>),
    Close {
        slot: u32,
    },
    /// The node runs for this much virtual time, and then until it is idle.
    Run {
        millis: u32,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recording {
    /// Whether etcd's authentication and Consul's ACLs are enabled.
    pub is_guarded: bool,
    pub events: Vec<Event>,
}

/// Runs `f` on a new thread, so that it starts with empty thread-local caches.
pub fn isolated<T: Send>(bug: Option<Bug>, f: impl FnOnce() -> T + Send) -> T {
    let run = || {
        quorate_base::planted::choose(bug);
        assert!(bug.is_none_or(quorate_base::planted::is), "--bug needs a build with --features planted");
        f()
    };
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl Recording {
    /// Returns the longest of the first `count` turns. Noise only adds time, so each turn counts with its minimum over several
    /// replays. The replays stop once all turns are within the limit.
    pub fn longest_turn(&self, bug: Option<Bug>, count: Option<usize>, limit: Duration) -> Turn {
        let mut best = self.replay(bug, count);
        for _ in 1..REPLAYS {
            let Some(last) = best.iter().rposition(|turn| turn.cpu > limit) else { break };
            for (best, again) in best.iter_mut().zip(self.replay(bug, Some(last + 1))) {
                best.cpu = best.cpu.min(again.cpu);
            }
        }
        best.into_iter().max_by_key(|turn| turn.cpu).unwrap_or_default()
    }

    fn replay(&self, bug: Option<Bug>, count: Option<usize>) -> Vec<Turn> {
        isolated(bug, || {
            let mut node = Node::new(self.is_guarded);
            let (mut seen, mut work) = (0, 0);
            let mut may_continue = |turns: &[Turn]| {
                work += turns[seen..].iter().map(|turn| turn.work).sum::<usize>();
                seen = turns.len();
                count.map_or(work < WORK_MAX, |count| seen < count)
            };
            self.events.iter().for_each(|event| node.play(event, &mut may_continue));
            node.turns
        })
    }

    /// The file format, in gzip: each event is a line with a word, a number and a length, followed by that many bytes.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let mut out = GzEncoder::new(Vec::new(), Compression::best());
        writeln!(out, "guarded {} 0", u8::from(self.is_guarded))?;
        for event in &self.events {
            let (word, number, bytes): (_, _, &[u8]) = match event {
                Event::Connect { slot, protocol } => ("connect", slot, &[*protocol as u8]),
                Event::Bytes { slot, bytes } => ("bytes", slot, bytes),
                Event::Datagram(bytes) => ("datagram", &0, bytes),
                Event::Close { slot } => ("close", slot, &[]),
                Event::Run { millis } => ("run", millis, &[]),
            };
            writeln!(out, "{word} {number} {}", bytes.len())?;
            out.write_all(bytes)?;
        }
        out.finish()
    }

    pub fn decode(file: &[u8]) -> Option<Recording> {
        let (mut plain, mut recording) = (Vec::new(), Recording::default());
        GzDecoder::new(file).read_to_end(&mut plain).ok()?;
        let mut rest = &plain[..];
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let mut line = str::from_utf8(&rest[..end]).ok()?.split(' ');
            let (word, number, length) =
                (line.next()?, line.next()?.parse().ok()?, line.next()?.parse().ok()?);
            let bytes;
            (bytes, rest) = rest[end + 1..].split_at_checked(length)?;
            let protocol = || Protocol::value_variants().get(usize::from(*bytes.first()?)).copied();
            match word {
                "guarded" => recording.is_guarded = number == 1,
                "connect" => recording.events.push(Event::Connect { slot: number, protocol: protocol()? }),
                "bytes" => recording.events.push(Event::Bytes { slot: number, bytes: bytes.into() }),
                "datagram" => recording.events.push(Event::Datagram(bytes.into())),
                "close" => recording.events.push(Event::Close { slot: number }),
                "run" => recording.events.push(Event::Run { millis: number }),
                _ => return None,
            }
        }
        rest.is_empty().then_some(recording)
    }
}
