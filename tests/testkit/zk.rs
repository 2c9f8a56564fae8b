//! A blocking ZooKeeper client. Its methods return `None` if the connection fails.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use quorate_tls::Socket;
use quorate_zookeeper::realm::acl::OPEN;
use quorate_zookeeper::realm::jute::Write as _;
use quorate_zookeeper::realm::ops::op;

use crate::TlsConfig;

/// The timeout for one response. It is also the session timeout.
const TIMEOUT: Duration = Duration::from_secs(40);

const EVENT_XID: i32 = -1;
const ALL_PERMISSIONS: i32 = 31;

pub struct ZkClient {
    pub socket: Socket,
    last_sent_xid: i32,
    last_received_xid: i32,
    /// The type and path of each watch event received so far.
    pub events: Vec<(i32, String)>,
}

impl ZkClient {
    /// Opens a new session.
    pub fn connect(address: SocketAddr) -> Option<ZkClient> {
        ZkClient::connect_with(address, None)
    }

    pub fn connect_with(address: SocketAddr, tls: Option<&TlsConfig>) -> Option<ZkClient> {
        let socket = crate::connect(address, tls, TIMEOUT).ok()?;
        let mut client =
            ZkClient { socket, last_sent_xid: 0, last_received_xid: 0, events: Vec::new() };
        let mut request = Vec::new();
        request.put_i32(0); // The protocol version.
        request.put_i64(0); // The last zxid.
        request.put_i32(TIMEOUT.as_millis() as i32);
        request.put_i64(0); // A new session.
        request.put_bytes(&[0; 16]);
        client.write_frame(&request)?;
        let session_id = &client.read_frame()?[8..16];
        (session_id != [0; 8]).then_some(client)
    }

    fn write_frame(&mut self, frame: &[u8]) -> Option<()> {
        self.socket.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat()).ok()
    }

    fn read_frame(&mut self) -> Option<Vec<u8>> {
        let mut length = [0; 4];
        self.socket.read_exact(&mut length).ok()?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.socket.read_exact(&mut frame).ok()?;
        Some(frame)
    }

    pub fn send(&mut self, opcode: i32, record: &[u8]) -> Option<()> {
        self.last_sent_xid += 1;
        self.write_frame(
            &[&self.last_sent_xid.to_be_bytes()[..], &opcode.to_be_bytes(), record].concat(),
        )
    }

    /// Returns the error code and the body of the next response. Watch events that arrive before it
    /// are added to `events`.
    pub fn receive(&mut self) -> Option<(i32, Vec<u8>)> {
        loop {
            let frame = self.read_frame()?;
            let int_at =
                |offset: usize| i32::from_be_bytes(frame[offset..offset + 4].try_into().unwrap());
            if int_at(0) == EVENT_XID {
                self.events.push((int_at(16), data_of(&frame[24..])));
                continue;
            }
            self.last_received_xid += 1;
            assert_eq!(int_at(0), self.last_received_xid, "responses arrive in order");
            return Some((int_at(12), frame[16..].to_vec()));
        }
    }

    pub fn call(&mut self, opcode: i32, record: &[u8]) -> Option<(i32, Vec<u8>)> {
        self.send(opcode, record)?;
        self.receive()
    }

    /// Logs in with the scheme `digest`. Returns the error code.
    pub fn log_in(&mut self, name: &str, password: &str) -> Option<i32> {
        let record = [vec![0; 4], string("digest"), string(&format!("{name}:{password}"))].concat();
        Some(self.call(op::AUTH, &record)?.0)
    }

    /// Creates a persistent znode that all clients may use. Returns the error code.
    pub fn create(&mut self, path: &str, data: &str) -> Option<i32> {
        Some(self.call(op::CREATE, &create_record(path, data, OPEN))?.0)
    }

    /// Returns the znode's data as text, or the error code.
    pub fn get(&mut self, path: &str, watch: bool) -> Option<Result<String, i32>> {
        let (error, body) = self.call(op::GET_DATA, &record(path, &[watch.into()]))?;
        Some(if error == 0 { Ok(data_of(&body)) } else { Err(error) })
    }
}

/// Encodes a string with a length prefix.
pub fn string(text: &str) -> Vec<u8> {
    record(text, &[])
}

/// Encodes the body of a request that consists of `path`, followed by the encoded fields in `rest`.
pub fn record(path: &str, rest: &[u8]) -> Vec<u8> {
    [&(path.len() as i32).to_be_bytes(), path.as_bytes(), rest].concat()
}

pub fn create_record(path: &str, data: &str, acl: &[u8]) -> Vec<u8> {
    record(path, &[&string(data), acl, &[0; 4]].concat())
}

/// Encodes a `setData` request that applies regardless of the znode's version.
pub fn set_record(path: &str, data: &str) -> Vec<u8> {
    record(path, &record(data, &(-1i32).to_be_bytes()))
}

/// Encodes an ACL that grants all permissions to one id.
pub fn acl(scheme: &str, id: &str) -> Vec<u8> {
    [[1, ALL_PERMISSIONS].map(i32::to_be_bytes).concat(), string(scheme), string(id)].concat()
}

/// Decodes the length-prefixed data at the start of a response record.
pub fn data_of(body: &[u8]) -> String {
    let length = i32::from_be_bytes(body[..4].try_into().unwrap()).max(0) as usize;
    String::from_utf8_lossy(&body[4..4 + length]).into_owned()
}
