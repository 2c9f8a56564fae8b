//! A client of ZooKeeper's protocol on a plain socket.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use quorate_realms::tree::jute::Write as _;

/// The timeout for one response.
const TIMEOUT: Duration = Duration::from_secs(30);

pub struct ZkClient {
    stream: TcpStream,
    xid: i32,
    /// The type and path of each event so far.
    pub events: Vec<(i32, String)>,
}

impl ZkClient {
    /// Opens a new session. Returns `None` if the connection or the handshake fails.
    pub fn connect(addr: SocketAddr) -> Option<ZkClient> {
        let stream = TcpStream::connect(addr).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut client = ZkClient { stream, xid: 0, events: Vec::new() };
        let mut connect = Vec::new();
        connect.put_i32(0);
        connect.put_i64(0);
        connect.put_i32(30_000);
        connect.put_i64(0);
        connect.put_bytes(&[0; 16]);
        client.send(&connect)?;
        client.read_frame().map(|_| client)
    }

    pub fn into_stream(self) -> TcpStream {
        self.stream
    }

    fn send(&mut self, frame: &[u8]) -> Option<()> {
        self.stream.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat()).ok()
    }

    fn read_frame(&mut self) -> Option<Vec<u8>> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).ok()?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut frame).ok()?;
        Some(frame)
    }

    /// Sends a request. Returns the response's error code and record, or `None` if the connection fails.
    pub fn call(&mut self, code: i32, record: &[u8]) -> Option<(i32, Vec<u8>)> {
        self.xid += 1;
        let header = [self.xid.to_be_bytes(), code.to_be_bytes()].concat();
        self.send(&[&header, record].concat())?;
        loop {
            let frame = self.read_frame()?;
            let int_at = |offset: usize| i32::from_be_bytes(frame[offset..offset + 4].try_into().unwrap());
            if int_at(0) == -1 {
                self.events.push((int_at(16), String::from_utf8_lossy(&frame[28..]).into_owned()));
                continue;
            }
            assert_eq!(int_at(0), self.xid, "answers come in order");
            return Some((int_at(12), frame[16..].to_vec()));
        }
    }

    pub fn create(&mut self, path: &str, data: &str) -> Option<i32> {
        let mut record = Vec::new();
        record.put_bytes(path.as_bytes());
        record.put_bytes(data.as_bytes());
        record.extend_from_slice(quorate_realms::tree::acl::OPEN);
        record.put_i32(0);
        self.call(1, &record).map(|(error, _)| error)
    }

    /// Returns the node's data as text, or the error code.
    pub fn get(&mut self, path: &str, watch: bool) -> Option<Result<String, i32>> {
        let mut record = Vec::new();
        record.put_bytes(path.as_bytes());
        record.put_bool(watch);
        let (error, body) = self.call(4, &record)?;
        Some(if error == 0 { Ok(data_of(&body)) } else { Err(error) })
    }
}

/// Decodes the length-prefixed data at the start of a response record.
pub fn data_of(body: &[u8]) -> String {
    let length = i32::from_be_bytes(body[..4].try_into().unwrap()).max(0) as usize;
    String::from_utf8_lossy(&body[4..4 + length]).into_owned()
}
