//! A client of ZooKeeper's protocol on a plain socket.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use quorate_realms::tree::jute::Write as _;

/// The timeout for one answer.
const PATIENCE: Duration = Duration::from_secs(30);

pub struct Keeper {
    stream: TcpStream,
    xid: i32,
    /// The type and path of each event so far.
    pub events: Vec<(i32, String)>,
}

impl Keeper {
    /// Connects with a new session. `None`: there is no server.
    pub fn connect(at: SocketAddr) -> Option<Keeper> {
        let stream = TcpStream::connect(at).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut keeper = Keeper { stream, xid: 0, events: Vec::new() };
        let mut connect = Vec::new();
        connect.put_i32(0);
        connect.put_i64(0);
        connect.put_i32(30_000);
        connect.put_i64(0);
        connect.put_bytes(&[0; 16]);
        keeper.send(&connect)?;
        keeper.frame().map(|_| keeper)
    }

    pub fn into_stream(self) -> TcpStream {
        self.stream
    }

    fn send(&mut self, frame: &[u8]) -> Option<()> {
        self.stream.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat()).ok()
    }

    fn frame(&mut self) -> Option<Vec<u8>> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).ok()?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut frame).ok()?;
        Some(frame)
    }

    /// Sends a request. Returns the error code and the record of the answer. `None`: the connection has ended.
    pub fn call(&mut self, code: i32, record: &[u8]) -> Option<(i32, Vec<u8>)> {
        self.xid += 1;
        let head = [self.xid.to_be_bytes(), code.to_be_bytes()].concat();
        self.send(&[&head, record].concat())?;
        loop {
            let frame = self.frame()?;
            let word = |at: usize| i32::from_be_bytes(frame[at..at + 4].try_into().unwrap());
            if word(0) == -1 {
                self.events.push((word(16), String::from_utf8_lossy(&frame[28..]).into_owned()));
                continue;
            }
            assert_eq!(word(0), self.xid, "answers come in order");
            return Some((word(12), frame[16..].to_vec()));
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

/// The data that a record begins with.
pub fn data_of(body: &[u8]) -> String {
    let length = i32::from_be_bytes(body[..4].try_into().unwrap()).max(0) as usize;
    String::from_utf8_lossy(&body[4..4 + length]).into_owned()
}
