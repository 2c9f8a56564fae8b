//! A native connection with a lease.

use anyhow::{Context, Result, bail};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::ops::{Grant, Op, Write};
use quorate_native::door::wire::{self, Header, Hello, ParseResult, RequestKind, ResponseKind};

use super::{KvRequest, Request, Response, TTL, Wire, numbered_key, put};

/// The request ids of the grant and of all renewals. Other requests have higher ids.
const GRANT_ID: u64 = 1;
const RENEWAL_ID: u64 = 2;

pub struct NativeWire {
    lease: u64,
    last_id: u64,
    input: Vec<u8>,
}

impl NativeWire {
    pub fn new(lease: u64) -> NativeWire {
        NativeWire { lease, last_id: RENEWAL_ID, input: Vec::new() }
    }
}

impl Wire for NativeWire {
    fn connect(&mut self, out: &mut Vec<u8>) -> Option<Response> {
        let grant = Op::Grant(Grant { lease: self.lease, ttl_s: TTL.as_millis() / 1000 });
        wire::put_frame(out, RequestKind::Hello as u8, 0, &Hello::default().encode());
        wire::put_frame(out, RequestKind::Write as u8, GRANT_ID, &grant.encode());
        None
    }

    fn encode(&self, request: &Request) -> Vec<u8> {
        // A transaction has as few operations as in etcd, but a request may have more.
        if let Request::Update(numbers) = request {
            let put = |number| Op::Put(put(&numbered_key(number), 8));
            return Write { ops: numbers.clone().map(put).collect() }.encode();
        }

        match KvRequest::new(request) {
            KvRequest::Write(op) => op.encode(),
            KvRequest::Read(query) => query.encode(),
        }
    }

    fn send(&mut self, request: &Request, encoded: &[u8], out: &mut Vec<u8>) -> u64 {
        let is_read = matches!(request, Request::Get { .. } | Request::List);
        let kind = if is_read { RequestKind::Read } else { RequestKind::Write };

        self.last_id += 1;
        wire::put_frame(out, kind as u8, self.last_id, encoded);
        self.last_id
    }

    fn renew(&mut self, out: &mut Vec<u8>) {
        wire::put_frame(out, RequestKind::KeepAlive as u8, RENEWAL_ID, &self.lease.to_le_bytes());
    }

    fn receive(&mut self, bytes: &[u8], _: &mut Vec<u8>) -> Result<Vec<Response>> {
        self.input.extend_from_slice(bytes);

        let mut responses = Vec::new();
        let mut rest = &self.input[..];
        while let ParseResult::Frame(header, body) = wire::take_frame(&mut rest, u32::MAX)? {
            responses.extend(decode(&header, body)?);
        }

        self.input.drain(..self.input.len() - rest.len());
        Ok(responses)
    }
}

fn decode(header: &Header, body: &[u8]) -> Result<Option<Response>> {
    let error = match ResponseKind::from_byte(header.kind).context("an unknown kind of response")? {
        ResponseKind::Welcome => return Ok(None),
        ResponseKind::LeaseExpired => return Ok(Some(Response::Expired)),
        ResponseKind::Reply => {
            let status = Reply::parse(body).context("a reply is malformed")?.status;
            (status != Status::Ok).then(|| format!("{status:?}"))
        }
        _ => Some(body.escape_ascii().to_string()),
    };

    Ok(match (header.request_id, error) {
        (GRANT_ID, None) => Some(Response::Ready),
        (RENEWAL_ID, None) => None,
        (GRANT_ID | RENEWAL_ID, Some(error)) => bail!("55: a request for a lease fails: {error}"),
        (id, None) => Some(Response::Done(id)),
        (id, Some(error)) => Some(Response::Failed(id, error)),
    })
}
