//! The per-connection part of a `Cx`, owned by the edge: buffered output, the close request and the alarm.
//!
//! Output is buffered in pieces. A client that does not read may accumulate thousands of them, but no operation copies or sends
//! more than one piece at a time.

use std::collections::VecDeque;

use quorate_base::Nanos;

use crate::ReadWindow;

/// A piece that has reached this size takes no further responses.
pub const PIECE: usize = 64 << 10;

#[derive(Debug)]
pub struct Link {
    /// The last piece, to which responses are appended. It owns memory only while it holds output.
    out: Vec<u8>,
    /// The earlier pieces. Most connections never have any.
    full: Option<Box<Full>>,
    /// If set, the connection is closed for this reason after its output is sent.
    pub closing: Option<&'static str>,
    /// When `on_alarm` is due.
    pub alarm: Nanos,
    /// The alarm also fires as soon as some output has been sent.
    pub awaits_reader: bool,
    /// The alarm also fires as soon as the lane admits requests again.
    pub awaits_permit: bool,
    /// The client has shown valid credentials.
    pub is_authenticated: bool,
    pub reads: ReadWindow,
}

#[derive(Debug, Default)]
struct Full {
    pieces: VecDeque<Vec<u8>>,
    bytes: usize,
    capacity: usize,
}

impl Default for Link {
    fn default() -> Link {
        Link {
            out: Vec::new(),
            full: None,
            closing: None,
            alarm: Nanos::MAX,
            awaits_reader: false,
            awaits_permit: false,
            is_authenticated: false,
            reads: ReadWindow::default(),
        }
    }
}

impl Link {
    /// The number of buffered bytes.
    pub fn unsent(&self) -> usize {
        self.out.len() + self.full.as_ref().map_or(0, |full| full.bytes)
    }

    /// The memory of the buffered output.
    pub fn capacity(&self) -> usize {
        self.out.capacity() + self.full.as_ref().map_or(0, |full| full.capacity)
    }

    /// The buffer for the next response. `fresh` supplies an empty buffer if one is needed.
    pub fn out(&mut self, fresh: impl FnOnce() -> Vec<u8>) -> &mut Vec<u8> {
        if self.out.len() >= PIECE {
            let full = self.full.get_or_insert_default();
            full.bytes += self.out.len();
            full.capacity += self.out.capacity();
            full.pieces.push_back(std::mem::take(&mut self.out));
        }
        if self.out.capacity() == 0 {
            self.out = fresh();
        }
        &mut self.out
    }

    /// Takes the oldest piece for sending.
    pub fn next_piece(&mut self) -> Option<Vec<u8>> {
        let Some(full) = &mut self.full else {
            return (!self.out.is_empty()).then(|| std::mem::take(&mut self.out));
        };
        let piece = full.pieces.pop_front().expect("there is no row without a piece");
        full.bytes -= piece.len();
        full.capacity -= piece.capacity();
        if full.pieces.is_empty() {
            self.full = None;
        }
        Some(piece)
    }

    /// Discards the unsent output and returns a buffer for reuse.
    pub fn forget_output(&mut self) -> Vec<u8> {
        self.full = None;
        std::mem::take(&mut self.out)
    }

    pub fn owns_buffer(&self) -> bool {
        self.out.capacity() > 0 || self.full.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_output_is_sent_in_order_and_in_bounded_pieces() {
        let (mut link, mut all) = (Link::default(), Vec::new());
        for n in 0..1000 {
            let reply = vec![n as u8; n];
            link.out(Vec::new).extend_from_slice(&reply);
            all.extend(reply);
            assert_eq!(link.unsent(), all.len());
        }
        let mut out = Vec::new();
        while let Some(piece) = link.next_piece() {
            assert!(
                !piece.is_empty() && piece.len() < PIECE + 1000 && piece.capacity() <= 2 * (PIECE + 1000)
            );
            out.extend(piece);
        }
        assert!(out == all && link.unsent() == 0 && !link.owns_buffer());
    }
}
