//! The interface between the null server's event loop and the protocols.

/// The server's side of a protocol, for one connection.
pub trait Responder {
    fn new(value_size: usize) -> Self;

    /// Appends the responses to the requests in `input`. Returns the number of bytes consumed, or
    /// `None` to close the connection.
    fn respond(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize>;

    /// Whether the connection has received an operation beyond the handshake.
    fn has_seen_op(&self) -> bool;
}
