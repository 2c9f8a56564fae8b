//! Request encoders and blocking clients.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use quorate_realms::tree::jute::Write as _;
use quorate_wire::client::{GrpcClient, GrpcEvent};
use quorate_wire::protobuf::put_bytes;

pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const LOGIN: &str = "/etcdserverpb.Auth/Authenticate";
pub const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";

/// The secret of Consul's management token.
pub const SECRET: &str = "5d1c2f0e-7b1a-4c55-9f3e-0a6b8c4d2e10";

fn connect(addr: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// A protocol buffer with the fields 1 and 2.
pub fn encode_pair(first: &[u8], second: &[u8]) -> Vec<u8> {
    let mut message = Vec::new();
    put_bytes(&mut message, 1, first);
    put_bytes(&mut message, 2, second);
    message
}

pub fn http_request(request: &str, token: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("{request} HTTP/1.1\r\nX-Consul-Token: {token}\r\nContent-Length: {length}\r\n\r\n{body}").into()
}

/// Sends a request with the management token. Returns whether it succeeded.
pub fn consul_call(addr: SocketAddr, request: &str, body: &str) -> bool {
    let (mut stream, mut status) = (connect(addr), [0; 12]);
    stream.write_all(&http_request(request, SECRET, body)).unwrap();
    stream.read_exact(&mut status).unwrap();
    status.ends_with(b"200")
}

/// The record of a ZooKeeper request: a path, then the other fields.
pub fn record(path: &str, rest: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_bytes(path.as_bytes());
    out.extend_from_slice(rest);
    out
}

pub fn multi(parts: impl IntoIterator<Item = (i32, Vec<u8>)>) -> Vec<u8> {
    let mut out = Vec::new();
    for (code, record) in parts.into_iter().chain([(-1, Vec::new())]) {
        out.put_i32(code);
        out.put_bool(code == -1);
        out.put_i32(-1);
        out.extend(record);
    }
    out
}

pub struct EtcdClient {
    stream: TcpStream,
    pub grpc: GrpcClient,
}

impl EtcdClient {
    pub fn connect(addr: SocketAddr) -> EtcdClient {
        let (mut stream, mut grpc) = (connect(addr), GrpcClient::default());
        stream.write_all(&grpc.connect()).unwrap();
        EtcdClient { stream, grpc }
    }

    /// Returns the response or the text of the error. Panics if the connection ends.
    pub fn call(&mut self, path: &str, message: &[u8]) -> Result<Vec<u8>, String> {
        let (mut out, mut response, mut buffer) = (Vec::new(), Vec::new(), [0; 4096]);
        self.grpc.call(&mut out, path, message);
        loop {
            self.stream.write_all(&std::mem::take(&mut out)).unwrap();
            let count = self.stream.read(&mut buffer).unwrap();
            assert!(count > 0, "the node has disconnected the well-behaved client");
            for event in self.grpc.receive(&buffer[..count], &mut out).unwrap() {
                match event {
                    GrpcEvent::Message(_, message) => response = message,
                    GrpcEvent::Ended(_, 0, _) => return Ok(response),
                    GrpcEvent::Ended(_, _, text) => return Err(text),
                    _ => {}
                }
            }
        }
    }
}
