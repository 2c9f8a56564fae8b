//! Encodes the handshakes and the request records of a ZooKeeper client.

use quorate_zookeeper::door::wire;
use quorate_zookeeper::realm::acl;
use quorate_zookeeper::realm::jute::Write;

pub const EPHEMERAL: i32 = 1;

pub fn connect_frame(
    last_zxid: i64,
    timeout_ms: i32,
    session: u64,
    password: &[u8; 16],
) -> Vec<u8> {
    let mut out = Vec::new();
    wire::write_frame(&mut out, |out| {
        out.put_i32(0);
        out.put_i64(last_zxid);
        out.put_i32(timeout_ms);
        out.put_i64(session as i64);
        out.put_bytes(password);
        out.put_bool(false);
    });
    out
}

pub fn request_frame(xid: i32, opcode: i32, record: &[u8]) -> Vec<u8> {
    buffer([&xid.to_be_bytes(), &opcode.to_be_bytes(), record].concat())
}

/// Encodes bytes with a length prefix.
pub fn buffer(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_bytes(bytes.as_ref());
    out
}

pub fn int(number: i32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

pub fn create_with(path: impl AsRef<[u8]>, data: &[u8], acl: &[u8], flags: i32) -> Vec<u8> {
    [buffer(path), buffer(data), acl.to_vec(), int(flags)].concat()
}

pub fn create_record(path: &str) -> Vec<u8> {
    create_with(path, b"v", acl::OPEN, 0)
}

pub fn ephemeral_record(path: &str) -> Vec<u8> {
    create_with(path, b"v", acl::OPEN, EPHEMERAL)
}

pub fn set_record(path: &str) -> Vec<u8> {
    [buffer(path), buffer("w"), int(-1)].concat()
}

pub fn path_and_int(path: &str, number: i32) -> Vec<u8> {
    [buffer(path), int(number)].concat()
}

pub fn read_record(path: &str, should_watch: bool) -> Vec<u8> {
    [buffer(path), vec![should_watch.into()]].concat()
}

pub fn auth_record(scheme: &[u8], credentials: &[u8]) -> Vec<u8> {
    [int(0), buffer(scheme), buffer(credentials)].concat()
}

/// Encodes an ACL that grants all permissions to each pair of a scheme and an id.
pub fn encode_acl(entries: &[(&str, impl AsRef<[u8]>)]) -> Vec<u8> {
    let encode =
        |(scheme, id): &(&str, _)| [int(acl::perm::ALL), buffer(scheme), buffer(id)].concat();
    [int(entries.len() as i32), entries.iter().flat_map(encode).collect()].concat()
}

/// Encodes a `setWatches` request, which has one list of paths for each kind of watch.
pub fn set_watches_record(last_zxid: i64, lists: &[&[impl AsRef<[u8]>]]) -> Vec<u8> {
    let mut record = last_zxid.to_be_bytes().to_vec();
    for paths in lists {
        record.put_i32(paths.len() as i32);
        paths.iter().for_each(|path| record.put_bytes(path.as_ref()));
    }
    record
}

pub fn multi_record(parts: &[(i32, Vec<u8>)]) -> Vec<u8> {
    let mut record = Vec::new();
    for (opcode, part) in parts.iter().chain([&(-1, Vec::new())]) {
        record.put_i32(*opcode);
        record.put_bool(*opcode == -1);
        record.put_i32(-1);
        record.extend_from_slice(part);
    }
    record
}
