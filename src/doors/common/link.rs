//! One connection's side of a `Cx`, kept by the edge: what waits to go out, whether it is to end, when it is called.
//!
//! Output gathers in pieces. A client that does not read may have thousands of them, and yet nothing moves, copies or
//! sends more at a time than one piece and the reply that ended it.

use std::collections::VecDeque;

use quorate_base::Nanos;

/// A piece that is longer takes no further reply.
pub const PIECE: usize = 64 << 10;

#[derive(Debug)]
pub struct Link {
    /// The last piece, to which replies are appended. Owns memory only while it holds something.
    out: Vec<u8>,
    /// Those before it. Most connections never have any.
    full: Option<Box<Full>>,
    /// Bytes that the session keeps back, to go out behind something that is not ready.
    pub kept_back: usize,
    /// Set: the session wants the connection closed after its output.
    pub closing: Option<&'static str>,
    /// When `on_alarm` is due.
    pub alarm: Nanos,
    /// It is due as soon as something has gone out.
    pub awaits_reader: bool,
    /// It is due as soon as another request may enter.
    pub awaits_permit: bool,
}

#[derive(Debug, Default)]
struct Full {
    pieces: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Default for Link {
    fn default() -> Link {
        Link {
            out: Vec::new(),
            full: None,
            kept_back: 0,
            closing: None,
            alarm: Nanos::MAX,
            awaits_reader: false,
            awaits_permit: false,
        }
    }
}

impl Link {
    /// Bytes that wait.
    pub fn unsent(&self) -> usize {
        self.out.len() + self.full.as_ref().map_or(0, |full| full.bytes)
    }

    /// Where the next reply goes; `fresh` gives an empty buffer.
    pub fn out(&mut self, fresh: impl FnOnce() -> Vec<u8>) -> &mut Vec<u8> {
        if self.out.len() >= PIECE {
            let full = self.full.get_or_insert_default();
            full.bytes += self.out.len();
            full.pieces.push_back(std::mem::take(&mut self.out));
        }
        if self.out.capacity() == 0 {
            self.out = fresh();
        }
        &mut self.out
    }

    /// The oldest piece, to be sent.
    pub fn next_piece(&mut self) -> Option<Vec<u8>> {
        let Some(full) = &mut self.full else {
            return (!self.out.is_empty()).then(|| std::mem::take(&mut self.out));
        };
        let piece = full.pieces.pop_front().expect("there is no row without a piece");
        full.bytes -= piece.len();
        if full.pieces.is_empty() {
            self.full = None;
        }
        Some(piece)
    }

    /// Forgets what has not gone out. Returns the buffer that may be used again.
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
    fn what_gathers_comes_out_in_order_and_in_pieces() {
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
