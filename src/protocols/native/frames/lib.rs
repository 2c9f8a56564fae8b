//! The native protocol of quorate, shared by the server and the client. It has no I/O.
//!
//! [`wire`] defines the frames, [`ops`] the key operations in their bodies, and [`reply`] the
//! header of each result. [`found`] has the result of a range read as an archive. Begin with
//! [`ops::Op`].

mod checks;
pub mod fast_path;
pub mod found;
pub mod ops;
mod records;
pub mod reply;
pub mod wire;
mod write_set;

/// The body of a request that opens an exactly-once session. The reply repeats it with the values
/// that the server has granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenSession {
    /// The maximum number of writes that may await a response at the same time.
    pub window: u16,
    pub ttl_ms: u32,
}

impl OpenSession {
    pub fn encode(&self) -> [u8; 8] {
        let mut bytes = [0; 8];
        bytes[0..2].copy_from_slice(&self.window.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.ttl_ms.to_le_bytes());
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<OpenSession> {
        let bytes: &[u8; 8] = bytes.try_into().ok()?;
        let window = u16::from_le_bytes([bytes[0], bytes[1]]);
        Some(OpenSession {
            window,
            ttl_ms: u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
        })
    }
}
