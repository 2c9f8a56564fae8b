//! A blocking client for the unary gRPC calls of etcd.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{AuthenticateResponse, PutRequest, RangeResponse, rpc};
use quorate_codecs::protobuf::Message;
use quorate_tls::Socket;

use crate::TlsConfig;

pub const PUT: &str = rpc::PUT.path;
pub const RANGE: &str = rpc::RANGE.path;
pub const LOGIN: &str = rpc::AUTHENTICATE.path;

/// The timeout for one response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The error of a call that the server has ended with a gRPC error status. Errors of any other type
/// mean that the connection has failed.
#[derive(Debug)]
pub struct Status(pub String);

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

pub struct EtcdClient {
    socket: Socket,
    pub grpc: GrpcClient,
}

impl EtcdClient {
    pub fn connect(address: SocketAddr, tls: Option<&TlsConfig>) -> Result<EtcdClient> {
        let mut socket = crate::connect(address, tls, TIMEOUT)?;
        let mut grpc = GrpcClient::default();
        socket.write_all(&grpc.connect())?;
        Ok(EtcdClient { socket, grpc })
    }

    pub fn call(&mut self, path: &str, message: &[u8]) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        let mut response = Vec::new();
        let mut buffer = [0; 4096];
        self.grpc.call(&mut out, path, message);
        self.socket.write_all(&std::mem::take(&mut out))?;
        loop {
            let count = self.socket.read(&mut buffer)?;
            ensure!(count > 0, "the server closed the connection");
            let events = self.grpc.receive(&buffer[..count], &mut out)?;
            self.socket.write_all(&std::mem::take(&mut out))?;
            for event in events {
                match event {
                    GrpcEvent::Ready => {}
                    GrpcEvent::Message(_, message) => response = message,
                    GrpcEvent::Ended(_, 0, _) => return Ok(response),
                    GrpcEvent::Ended(_, code, text) => {
                        return Err(anyhow!(Status(format!("status {code}: {text}"))));
                    }
                }
            }
        }
    }

    pub fn log_in(&mut self, name: &str, password: &str) -> Result<()> {
        let response = self.call(LOGIN, &encode_pair(name.as_bytes(), password.as_bytes()))?;
        self.grpc.token = AuthenticateResponse::decode(&response[..])?.token.into();
        Ok(())
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.call(PUT, &encode_pair(key, value)).map(drop)
    }

    /// Reads a key linearizably. Returns an empty vector if the key does not exist.
    pub fn get(&mut self, key: &[u8]) -> Result<Vec<u8>> {
        let response = self.call(RANGE, &encode_pair(key, b""))?;
        Ok(RangeResponse::decode(&response[..])?.kvs.pop().unwrap_or_default().value)
    }
}

/// Encodes a protobuf message whose fields 1 and 2 are these two strings. It serves as a put, a
/// range or a login request.
pub fn encode_pair(first: &[u8], second: &[u8]) -> Vec<u8> {
    PutRequest { key: first.into(), value: second.into(), ..PutRequest::default() }.encode_to_vec()
}
