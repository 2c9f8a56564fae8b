//! The records in the table of the core realm, by the first byte of their key:
//!
//! - `o` origin u64 BE: its counter, u64.
//! - `f` node u8: its boot counts, u64 each, the current one last.
//! - `s` session u64 BE: see `Session::encode`.
//! - `t` session u64 BE, slot u16 BE: a large result of that session, from `METER_LEVEL` on.
//! - `n`: the next session id, u64.
//! - `c`: the payload of the last configuration.
//! - `l`: the feature level, u16. Absent at level 1. Two zero bytes follow from `STORAGE_LEVEL`
//!   on.
//! - `a` node u8: its announcement.
//! - `d` checksum u64 BE: a lost leaf that was dropped.
//! - `w`: the `WorkLimits`, once they have been set.

pub mod tag {
    pub const ANNOUNCEMENTS: u8 = b'a';
    pub const CONFIG: u8 = b'c';
    pub const DROPPED: u8 = b'd';
    pub const LEVEL: u8 = b'l';
    pub const BOOTS: u8 = b'f';
    pub const NEXT_SESSION_ID: u8 = b'n';
    pub const ORIGIN: u8 = b'o';
    pub const SESSION: u8 = b's';
    /// This sorts after `SESSION`, so a session is loaded before its results.
    pub const RESULT: u8 = b't';
    pub const LIMITS: u8 = b'w';
}

pub fn tagged_key(tag: u8, id: u64) -> [u8; 9] {
    let mut key = [tag; 9];
    key[1..].copy_from_slice(&id.to_be_bytes());
    key
}

pub fn result_key(session: u64, slot: u16) -> [u8; 11] {
    let mut key = [tag::RESULT; 11];
    key[1..9].copy_from_slice(&session.to_be_bytes());
    key[9..].copy_from_slice(&slot.to_be_bytes());
    key
}

/// Returns the session and the slot.
pub fn decode_result_key(key: &[u8]) -> Option<(u64, u16)> {
    let (session, slot) = key.get(1..)?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*session), u16::from_be_bytes(slot.try_into().ok()?)))
}

pub fn decode_u64(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}
