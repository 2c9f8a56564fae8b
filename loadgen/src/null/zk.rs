//! A null ZooKeeper server with constant responses.

use super::responder::Responder;
use crate::drivers::zk::session::{
    CLOSE, CREATE, CREATE2, DELETE, EXISTS, GET_CHILDREN, GET_DATA, PING, SET_DATA, SYNC,
    end_frame, i32_at, put_bytes, put_i32, put_i64, take_frame,
};

const STAT_LEN: usize = 68;

pub struct ZkResponder {
    is_handshake_done: bool,
    has_seen_op: bool,
    zxid: i64,
    stat: [u8; STAT_LEN],
    value: Vec<u8>,
}

impl Responder for ZkResponder {
    fn new(value_size: usize) -> ZkResponder {
        let mut stat = [0; STAT_LEN];
        stat[8 + 7] = 1; // Set the last byte of `mzxid`.
        ZkResponder {
            is_handshake_done: false,
            has_seen_op: false,
            zxid: 1,
            stat,
            value: vec![b'v'; value_size],
        }
    }

    fn respond(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut consumed_bytes = 0;
        while let Some(frame) = take_frame(&input[consumed_bytes..]).ok()? {
            consumed_bytes += 4 + frame.len();
            if self.is_handshake_done {
                self.reply(frame, out)?
            } else {
                self.handshake(frame, out)?
            }
        }
        Some(consumed_bytes)
    }

    fn has_seen_op(&self) -> bool {
        self.has_seen_op
    }
}

impl ZkResponder {
    fn handshake(&mut self, frame: &[u8], out: &mut Vec<u8>) -> Option<()> {
        if frame.len() < 44 {
            return None;
        }

        let start = out.len();
        put_i32(out, 0);
        put_i32(out, 0);
        put_i32(out, i32_at(frame, 12));
        put_i64(out, 0x0100_0000_0000_0001);
        put_bytes(out, &[7; 16]);
        if frame.len() > 44 {
            out.push(0);
        }
        end_frame(out, start);

        self.is_handshake_done = true;
        Some(())
    }

    fn reply(&mut self, frame: &[u8], out: &mut Vec<u8>) -> Option<()> {
        if frame.len() < 8 {
            return None;
        }
        let xid = i32_at(frame, 0);
        let kind = i32_at(frame, 4);
        let path = || -> Option<&[u8]> {
            let length = u32::from_be_bytes(frame.get(8..12)?.try_into().ok()?) as usize;
            frame.get(12..12 + length)
        };

        let start = out.len();
        put_i32(out, 0);
        put_i32(out, xid);
        self.zxid += 1;
        put_i64(out, self.zxid);
        put_i32(out, 0);

        match kind {
            CREATE | SYNC => put_bytes(out, path()?),
            CREATE2 => {
                put_bytes(out, path()?);
                out.extend_from_slice(&self.stat);
            }
            GET_DATA => {
                put_bytes(out, &self.value);
                out.extend_from_slice(&self.stat);
            }
            SET_DATA | EXISTS => out.extend_from_slice(&self.stat),
            GET_CHILDREN => put_i32(out, 0),
            DELETE | PING | CLOSE => {}
            _ => return None,
        }

        self.has_seen_op |= kind != PING;
        end_frame(out, start);
        Some(())
    }
}
