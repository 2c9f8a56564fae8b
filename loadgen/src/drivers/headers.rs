//! Encodes the HPACK headers of gRPC requests. Only the path differs between requests, so each
//! field is inserted into the server's dynamic table once and then referenced by index.

use quorate_codecs::hpack::put_string;

/// A request header. Each variant that is named after a gRPC method stands for the `:path` of that
/// method.
#[derive(Clone, Copy)]
pub enum HeaderField {
    Authority,
    ContentType,
    Te,
    Put,
    Range,
    Authenticate,
    Token,
    Txn,
    Delete,
    Grant,
    Revoke,
    RangeStream,
    KeepAlive,
    Watch,
}

const FIELD_COUNT: usize = 14;
/// The maximum length of an auth token for which the dynamic table is still used. A longer token
/// could evict other fields from a small table.
const INDEXED_TOKEN_MAX: usize = 128;
/// The minimum size in bytes that the server's dynamic table must have to be used. All fields
/// together fit into this size.
const TABLE_SIZE_MIN: u32 = 1024;

pub struct HeaderEncoder {
    is_tls: bool,
    /// For each `HeaderField` that is in the server's dynamic table, the number of fields that were
    /// inserted before it.
    table_positions: [Option<u32>; FIELD_COUNT],
    insertion_count: u32,
    uses_dynamic_table: bool,
    /// The auth token that is sent with every request. Empty without authentication.
    token: Vec<u8>,
    block: Vec<u8>,
}

impl HeaderEncoder {
    pub fn new(is_tls: bool) -> HeaderEncoder {
        HeaderEncoder {
            is_tls,
            table_positions: [None; FIELD_COUNT],
            insertion_count: 0,
            uses_dynamic_table: true,
            token: Vec::new(),
            block: Vec::with_capacity(256),
        }
    }

    pub fn set_token(&mut self, token: &[u8]) {
        self.token = token.to_vec();
        self.uses_dynamic_table &= token.len() <= INDEXED_TOKEN_MAX;
    }

    /// Handles the server's SETTINGS_HEADER_TABLE_SIZE.
    pub fn on_table_size(&mut self, table_size_bytes: u32) {
        self.uses_dynamic_table = table_size_bytes >= TABLE_SIZE_MIN;
    }

    /// The header block that the last call of `write` encoded.
    pub fn block(&self) -> &[u8] {
        &self.block
    }

    pub fn write(&mut self, path: HeaderField) {
        self.block.clear();
        // Write `:method` (POST) and `:scheme` (https or http) as indexes into the static table.
        self.block.extend_from_slice(&[0x83, if self.is_tls { 0x87 } else { 0x86 }]);

        let fields = [
            path,
            HeaderField::Authority,
            HeaderField::ContentType,
            HeaderField::Te,
            HeaderField::Token,
        ];
        for &field in if self.token.is_empty() { &fields[..4] } else { &fields } {
            if !self.uses_dynamic_table {
                field.write(false, &self.token, &mut self.block);
                continue;
            }

            match self.table_positions[field as usize] {
                // The newest entry of the dynamic table has index 62.
                Some(index) => {
                    self.block.push(0x80 | (62 + self.insertion_count - 1 - index) as u8)
                }
                None => {
                    self.table_positions[field as usize] = Some(self.insertion_count);
                    self.insertion_count += 1;
                    field.write(true, &self.token, &mut self.block);
                }
            }
        }
    }
}

impl HeaderField {
    /// Writes the field as a literal. With `should_index`, the server adds it to its dynamic table.
    fn write(self, should_index: bool, token: &[u8], block: &mut Vec<u8>) {
        let (indexed_name, literal_name, value): (&[u8], &[u8], &[u8]) = match self {
            HeaderField::Authority => (&[0x41], &[0x01], b"loadgen"),
            HeaderField::ContentType => (&[0x5f], &[0x0f, 0x10], b"application/grpc"),
            HeaderField::Te => (b"\x40\x02te", b"\x00\x02te", b"trailers"),
            HeaderField::Put => (&[0x44], &[0x04], b"/etcdserverpb.KV/Put"),
            HeaderField::Range => (&[0x44], &[0x04], b"/etcdserverpb.KV/Range"),
            HeaderField::Authenticate => (&[0x44], &[0x04], b"/etcdserverpb.Auth/Authenticate"),
            HeaderField::Txn => (&[0x44], &[0x04], b"/etcdserverpb.KV/Txn"),
            HeaderField::Delete => (&[0x44], &[0x04], b"/etcdserverpb.KV/DeleteRange"),
            HeaderField::RangeStream => (&[0x44], &[0x04], b"/etcdserverpb.KV/RangeStream"),
            HeaderField::Grant => (&[0x44], &[0x04], b"/etcdserverpb.Lease/LeaseGrant"),
            HeaderField::Revoke => (&[0x44], &[0x04], b"/etcdserverpb.Lease/LeaseRevoke"),
            HeaderField::KeepAlive => (&[0x44], &[0x04], b"/etcdserverpb.Lease/LeaseKeepAlive"),
            HeaderField::Watch => (&[0x44], &[0x04], b"/etcdserverpb.Watch/Watch"),
            HeaderField::Token => (b"\x40\x05token", b"\x00\x05token", token),
        };

        let name = if should_index { indexed_name } else { literal_name };
        block.extend_from_slice(name);
        put_string(block, value);
    }
}
