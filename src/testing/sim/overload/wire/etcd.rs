//! An etcd connection with a lease.

use anyhow::{Result, bail};
use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{
    LeaseId, LeaseKeepAliveResponse, WatchCreateRequest, WatchRequest, WatchResponse, rpc,
};
use quorate_codecs::protobuf::Message;
use quorate_etcd::mover::translate::{encode_request, range_request};
use quorate_kv::ops::{Grant, Op, Query};

use super::{HEAVY_KEY, KvRequest, Request, Response, TTL, Wire};

#[derive(Default)]
pub struct EtcdWire {
    grpc: GrpcClient,
    lease: u64,
    grant_stream: u32,
    renewal_stream: u32,
    watch_stream: u32,
    /// The number of watches that the server has not confirmed yet.
    pending_watch_count: u32,
}

impl EtcdWire {
    pub fn new(lease: u64) -> EtcdWire {
        EtcdWire { lease, ..EtcdWire::default() }
    }

    fn on_event(&mut self, event: GrpcEvent) -> Result<Option<Response>> {
        Ok(match event {
            GrpcEvent::Message(stream, message) if stream == self.renewal_stream => {
                (LeaseKeepAliveResponse::decode(&message[..])?.ttl == 0)
                    .then_some(Response::Expired)
            }
            GrpcEvent::Message(stream, message)
                if stream == self.watch_stream && self.pending_watch_count > 0 =>
            {
                self.pending_watch_count -= u32::from(WatchResponse::decode(&message[..])?.created);
                (self.pending_watch_count == 0).then_some(Response::Done(stream.into()))
            }
            GrpcEvent::Ready | GrpcEvent::Message(..) => None,

            GrpcEvent::Ended(stream, 0, _) if stream == self.grant_stream => Some(Response::Ready),
            GrpcEvent::Ended(stream, code, text)
                if [self.grant_stream, self.renewal_stream, self.watch_stream]
                    .contains(&stream) =>
            {
                bail!("55: a call for a lease or for watches ends with {code}: {text}")
            }
            GrpcEvent::Ended(stream, 0, _) => Some(Response::Done(stream.into())),
            GrpcEvent::Ended(stream, _, text) => Some(Response::Failed(stream.into(), text)),
        })
    }
}

impl Wire for EtcdWire {
    fn connect(&mut self, out: &mut Vec<u8>) -> Option<Response> {
        out.extend(self.grpc.connect());

        let grant = Grant { lease: self.lease, ttl_s: TTL.as_millis() / 1000 };
        let (path, message) = encode_request(&Op::Grant(grant));
        self.grant_stream = self.grpc.call(out, path, &message);
        self.renewal_stream = self.grpc.start_call(out, rpc::LEASE_KEEP_ALIVE.path);
        None
    }

    fn encode(&self, request: &Request) -> Vec<u8> {
        if let Request::Watch(_) = request {
            let create = Some(WatchCreateRequest { key: HEAVY_KEY.into(), ..Default::default() });
            return WatchRequest { create, ..WatchRequest::default() }.encode_to_vec();
        }

        match KvRequest::new(request) {
            KvRequest::Write(op) => encode_request(&op).1,
            KvRequest::Read(Query::Range(range)) => range_request(&range).encode_to_vec(),
            KvRequest::Read(_) => unreachable!("all reads are ranges"),
        }
    }

    fn send(&mut self, request: &Request, encoded: &[u8], out: &mut Vec<u8>) -> u64 {
        let path = match request {
            Request::Put { .. } => rpc::PUT.path,
            Request::Get { .. } | Request::List => rpc::RANGE.path,
            Request::Watch(_) => rpc::WATCH.path,
            _ => rpc::TXN.path,
        };

        let stream = self.grpc.start_call(out, path);
        if let Request::Watch(count) = *request {
            self.watch_stream = stream;
            self.pending_watch_count = count;
            self.grpc.send(out, stream, &vec![encoded; count as usize], false);
        } else {
            self.grpc.send(out, stream, &[encoded], true);
        }
        stream.into()
    }

    fn cancel(&mut self, id: u64, out: &mut Vec<u8>) {
        self.grpc.cancel(out, id as u32);
    }

    fn renew(&mut self, out: &mut Vec<u8>) {
        let message = LeaseId { id: self.lease }.encode_to_vec();
        self.grpc.send(out, self.renewal_stream, &[message], false);
    }

    fn receive(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<Vec<Response>> {
        let events = self.grpc.receive(bytes, out)?;
        events.into_iter().filter_map(|event| self.on_event(event).transpose()).collect()
    }
}
