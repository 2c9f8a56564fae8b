//! A ZooKeeper connection with a session.

use anyhow::{Result, anyhow};
use quorate_zookeeper::door::wire::{self, xid};
use quorate_zookeeper::realm::acl;
use quorate_zookeeper::realm::jute::{Reader, Write};
use quorate_zookeeper::realm::ops::op;

use super::{FOLDER, HEAVY_KEY, LIGHT_KEY, Request, Response, TTL, Wire, numbered_key};
use crate::zk_session::{Session, create_record, malformed, read_record, set_data_record};

#[derive(Default)]
pub struct ZkWire {
    is_open: bool,
    last_xid: i32,
    input: Vec<u8>,
}

impl ZkWire {
    fn on_frame(&mut self, body: &[u8]) -> Result<Option<Response>> {
        if !std::mem::replace(&mut self.is_open, true) {
            return Ok(Some(Response::Ready));
        }

        let mut reader = Reader::new(body);
        let xid = reader.i32().map_err(malformed)?;
        let _zxid = reader.i64().map_err(malformed)?;
        Ok(match reader.i32().map_err(malformed)? {
            _ if xid == xid::PING => None,
            0 => Some(Response::Done(xid as u64)),
            err => Some(Response::Failed(xid as u64, format!("error {err}"))),
        })
    }
}

impl Wire for ZkWire {
    fn connect(&mut self, out: &mut Vec<u8>) -> Option<Response> {
        out.extend(Session::<()>::new(TTL.as_millis() as i32).handshake());
        None
    }

    fn encode(&self, request: &Request) -> Vec<u8> {
        let create = |path: &str| create_record(path.as_bytes(), b"", acl::OPEN, 0);
        let update = |path: &str, bytes| set_data_record(path.as_bytes(), &vec![b'v'; bytes], -1);

        let (opcode, record) = match request {
            Request::Prepare => multi(op::CREATE, [LIGHT_KEY, HEAVY_KEY, FOLDER].map(create)),
            Request::Create(numbers) => {
                multi(op::CREATE, numbers.clone().map(|number| create(&numbered_key(number))))
            }
            Request::Update(numbers) => {
                multi(op::SET_DATA, numbers.clone().map(|number| update(&numbered_key(number), 8)))
            }
            &Request::Put { key, value_bytes } => (op::SET_DATA, update(key, value_bytes)),
            Request::Get { key } => (op::GET_DATA, read_record(key.as_bytes(), false)),
            Request::List => (op::GET_CHILDREN, read_record(FOLDER.as_bytes(), false)),
            Request::Scan | Request::Watch(_) => unreachable!("ZooKeeper has no {request:?}"),
        };
        [&opcode.to_be_bytes()[..], &record].concat()
    }

    fn send(&mut self, _: &Request, encoded: &[u8], out: &mut Vec<u8>) -> u64 {
        self.last_xid += 1;
        wire::write_frame(out, |out| {
            out.put_i32(self.last_xid);
            out.extend_from_slice(encoded);
        });
        self.last_xid as u64
    }

    fn renew(&mut self, out: &mut Vec<u8>) {
        wire::write_frame(out, |out| {
            out.put_i32(xid::PING);
            out.put_i32(op::PING);
        });
    }

    fn receive(&mut self, bytes: &[u8], _: &mut Vec<u8>) -> Result<Vec<Response>> {
        self.input.extend_from_slice(bytes);
        let mut input = std::mem::take(&mut self.input);

        let mut responses = Vec::new();
        let mut offset = 0;
        while let Some((body, size)) =
            wire::take_frame(&input[offset..], u32::MAX >> 1).map_err(|error| anyhow!("{error}"))?
        {
            responses.extend(self.on_frame(body)?);
            offset += size;
        }

        input.drain(..offset);
        self.input = input;
        Ok(responses)
    }
}

/// The opcode and the record of a `multi` whose operations all have `opcode`.
fn multi(opcode: i32, records: impl IntoIterator<Item = Vec<u8>>) -> (i32, Vec<u8>) {
    let mut out = Vec::new();
    let put_header = |out: &mut Vec<u8>, opcode, is_last| {
        out.put_i32(opcode);
        out.put_bool(is_last);
        out.put_i32(-1);
    };

    for record in records {
        put_header(&mut out, opcode, false);
        out.extend(record);
    }
    put_header(&mut out, -1, true);
    (op::MULTI, out)
}
