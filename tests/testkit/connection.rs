//! Login, put and linearizable get in the protocols of etcd, Consul and ZooKeeper, on a blocking socket.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use quorate_doors::zk::wire::{write_frame, xid};
use quorate_realms::tree::jute::{Reader, Write as _};
use quorate_realms::tree::ops::{code, op};
use quorate_tls::Socket;
use quorate_wire::client::{GrpcClient, GrpcEvent};
use quorate_wire::protobuf::{bytes_field, put_bytes};
use quorate_wire::response::take_response;

use super::{Protocol, Target};

const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_MAX: usize = 1 << 16;
const ZK_ALL_PERMISSIONS: i32 = 31;

pub type Failure = Box<dyn std::error::Error>;

pub struct Connection {
    protocol: Protocol,
    socket: Socket,
    secret: String,
    grpc: GrpcClient,
}

impl Connection {
    pub fn open(target: &Target, address: SocketAddr) -> Result<Connection, Failure> {
        let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let socket = Socket::new(stream, &address.ip().to_string(), target.tls.as_ref())?;
        let (protocol, secret) = (target.protocol, target.account.secret.clone());
        let mut connection = Connection { protocol, socket, secret, grpc: GrpcClient::default() };
        connection.log_in(&target.account.name, &target.account.secret)?;
        Ok(connection)
    }

    fn log_in(&mut self, name: &str, secret: &str) -> Result<(), Failure> {
        match self.protocol {
            Protocol::Etcd => {
                self.socket.write_all(&self.grpc.connect())?;
                self.grpc.token = bytes_field(&self.etcd("Auth/Authenticate", [name, secret])?, 2).to_vec();
            }
            Protocol::Consul => {}
            Protocol::Zk => {
                self.zk_frame(|out| {
                    out.put_i32(0); // Protocol version.
                    out.put_i64(0); // Last zxid.
                    out.put_i32(3 * TIMEOUT.as_millis() as i32);
                    out.put_i64(0); // A new session.
                    out.put_bytes(&[0; 16]);
                })?;
                self.zk_frame(|out| {
                    [xid::AUTH, op::AUTH, 0].into_iter().for_each(|number| out.put_i32(number));
                    out.put_bytes(b"digest");
                    out.put_bytes(format!("{name}:{secret}").as_bytes());
                })?;
            }
        }
        Ok(())
    }

    pub fn put(&mut self, key: &str, value: &str) -> Result<(), Failure> {
        let is_written = match self.protocol {
            Protocol::Etcd => !self.etcd("KV/Put", [key, value])?.is_empty(),
            Protocol::Consul => self.consul("PUT", key, value)?.starts_with(b"true"),
            Protocol::Zk => {
                let set = |out: &mut Vec<u8>| {
                    out.put_bytes(value.as_bytes());
                    out.put_i32(-1); // Any version.
                };
                let create = |out: &mut Vec<u8>| {
                    out.put_bytes(value.as_bytes());
                    out.put_i32(1); // One ACL entry, for the creator.
                    out.put_i32(ZK_ALL_PERMISSIONS);
                    out.put_bytes(b"auth");
                    out.put_bytes(b"");
                    out.put_i32(0); // Persistent.
                };
                self.zk(op::SET_DATA, key, set)?.is_some() || self.zk(op::CREATE, key, create)?.is_some()
            }
        };
        if is_written { Ok(()) } else { Err("the server did not write the key".into()) }
    }

    /// Reads a key linearizably. Returns an empty vector if the key is missing.
    pub fn get(&mut self, key: &str) -> Result<Vec<u8>, Failure> {
        match self.protocol {
            Protocol::Etcd => Ok(bytes_field(bytes_field(&self.etcd("KV/Range", [key, ""])?, 2), 5).to_vec()),
            Protocol::Consul => self.consul("GET", &format!("{key}?raw&consistent"), ""),
            Protocol::Zk => {
                self.zk(op::SYNC, key, |_| {})?;
                let Some(record) = self.zk(op::GET_DATA, key, |out| out.put_bool(false))? else {
                    return Ok(Vec::new());
                };
                Ok(Reader::new(&record).bytes()?.unwrap_or_default().to_vec())
            }
        }
    }

    fn receive(&mut self) -> Result<Vec<u8>, Failure> {
        let mut buffer = [0; 4096];
        match self.socket.read(&mut buffer)? {
            0 => Err("the server closed the connection".into()),
            count => Ok(buffer[..count].to_vec()),
        }
    }

    /// Calls a gRPC method with a request that has `fields` as fields 1 and 2.
    fn etcd(&mut self, method: &str, fields: [&str; 2]) -> Result<Vec<u8>, Failure> {
        let (mut request, mut response, mut out) = (Vec::new(), Vec::new(), Vec::new());
        (1..).zip(fields).for_each(|(number, field)| put_bytes(&mut request, number, field.as_bytes()));
        self.grpc.call(&mut out, &format!("/etcdserverpb.{method}"), &request);
        self.socket.write_all(&out)?;
        loop {
            let (bytes, mut out) = (self.receive()?, Vec::new());
            let events = self.grpc.receive(&bytes, &mut out)?;
            self.socket.write_all(&out)?;
            for event in events {
                match event {
                    GrpcEvent::Ready => {}
                    GrpcEvent::Message(_, message) => response = message,
                    GrpcEvent::Ended(_, 0, _) => return Ok(response),
                    GrpcEvent::Ended(_, code, text) => {
                        return Err(format!("gRPC status {code}: {text}").into());
                    }
                }
            }
        }
    }

    fn consul(&mut self, method: &str, target: &str, body: &str) -> Result<Vec<u8>, Failure> {
        let token = format!("X-Consul-Token: {}\r\n", self.secret);
        let request = quorate_calls::responses::format_request(method, &format!("/v1/kv/{target}"), &token, body);
        self.socket.write_all(request.as_bytes())?;
        let mut input = Vec::new();
        loop {
            input.extend(self.receive()?);
            if let Some(response) = take_response(&mut &input[..], RESPONSE_MAX).map_err(|error| error.0)? {
                return match response.status {
                    200 | 404 => Ok(response.body.into_owned()),
                    status => Err(format!("HTTP status {status}: {}", response.body.escape_ascii()).into()),
                };
            }
        }
    }

    /// Sends a request whose record starts with a path. Returns `None` if the znode does not exist.
    fn zk(&mut self, op: i32, key: &str, write_rest: impl FnOnce(&mut Vec<u8>)) -> Result<Option<Vec<u8>>, Failure> {
        let frame = self.zk_frame(|out| {
            out.put_i32(1); // Only one request is pending, so the xid can repeat.
            out.put_i32(op);
            out.put_bytes(format!("/{key}").as_bytes());
            write_rest(out);
        })?;
        let mut reader = Reader::new(&frame);
        let (_xid, _zxid, error) = (reader.i32()?, reader.i64()?, reader.i32()?);
        match error {
            code::OK => Ok(Some(reader.rest().to_vec())),
            code::NO_NODE => Ok(None),
            _ => Err(format!("ZooKeeper error {error}").into()),
        }
    }

    fn zk_frame(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Result<Vec<u8>, Failure> {
        let (mut frame, mut length) = (Vec::new(), [0; 4]);
        write_frame(&mut frame, write);
        self.socket.write_all(&frame)?;
        self.socket.read_exact(&mut length)?;
        frame.resize(RESPONSE_MAX.min(u32::from_be_bytes(length) as usize), 0);
        self.socket.read_exact(&mut frame)?;
        Ok(frame)
    }
}
