//! Restores znodes from an archive over ZooKeeper's protocol. `TreeKeyspace` describes the entries.

use std::io::{self, Read, Write as _};

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_api::keyspace::{Content, Entry};
use quorate_cli::archive::live::{
    IO_TIMEOUT, KeyProtocol, LiveKey, LiveKeys, PutOutcome, Server, open_socket,
};
use quorate_tls::Socket;
use quorate_zookeeper::realm::TreeKeyspace;
use quorate_zookeeper::realm::jute::{Reader, Stat, Write};
use quorate_zookeeper::realm::ops::{code, op};

pub const PROTOCOL: KeyProtocol = KeyProtocol {
    name: "zookeeper",
    listener: "zk",
    default_server: "127.0.0.1:2181",
    keyspace: &TreeKeyspace,
    connect,
};

const FRAME_BYTES_MAX: usize = 4 << 20;
const AUTH_XID: i32 = -4;

/// The xid and the zxid, which precede the error code of a response.
const CODE_OFFSET: usize = 12;

struct Session {
    socket: Socket,
    address: String,
    last_xid: i32,
}

fn connect(server: &Server<'_>) -> Result<Box<dyn LiveKeys>> {
    let socket = open_socket(server.address, server.tls_config()?.as_ref())?;
    let mut session = Session { socket, address: server.address.into(), last_xid: 0 };

    let mut request = Vec::new();
    request.put_i32(0); // The protocol version.
    request.put_i64(0); // The last zxid.
    request.put_i32(IO_TIMEOUT.as_millis() as i32);
    request.put_i64(0); // A new session.
    request.put_bytes(&[0; 16]);
    session.exchange(&request)?;

    if let Some((name, password)) = server.user {
        let mut record = vec![0; 4];
        record.put_bytes(b"digest");
        record.put_bytes(format!("{name}:{password}").as_bytes());
        let result = session.call_with_xid(AUTH_XID, op::AUTH, &record)?;
        ensure!(result.is_ok(), "{} refuses the login; check --user", server.address);
    }
    Ok(Box::new(session))
}

/// The body of a response, or its error code.
type Response = Result<Vec<u8>, i32>;

impl Session {
    fn exchange(&mut self, frame: &[u8]) -> Result<Vec<u8>> {
        let mut exchange = || {
            self.socket.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat())?;

            let mut length = [0; 4];
            self.socket.read_exact(&mut length)?;
            let length = u32::from_be_bytes(length) as usize;
            if length > FRAME_BYTES_MAX {
                return Err(io::Error::other("it does not speak ZooKeeper's protocol"));
            }

            let mut response = vec![0; length];
            self.socket.read_exact(&mut response).map(|()| response)
        };
        exchange().map_err(|error| anyhow!("{}: {error}; check --server", self.address))
    }

    fn call_with_xid(&mut self, xid: i32, opcode: i32, record: &[u8]) -> Result<Response> {
        let request = [&xid.to_be_bytes()[..], &opcode.to_be_bytes(), record].concat();
        let response = self.exchange(&request)?;

        let mut reader = Reader::new(response.get(CODE_OFFSET..).unwrap_or_default());
        Ok(match reader.i32().with_context(|| self.address.clone())? {
            code::OK => Ok(reader.rest().to_vec()),
            error => Err(error),
        })
    }

    /// Sends a request that consists of a path, and of what `put_rest` appends.
    fn call(
        &mut self,
        opcode: i32,
        path: &[u8],
        put_rest: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Response> {
        let mut record = Vec::new();
        record.put_bytes(path);
        put_rest(&mut record);

        self.last_xid += 1;
        self.call_with_xid(self.last_xid, opcode, &record)
    }

    fn create(&mut self, Entry { key, content, creation, .. }: &Entry) -> Result<Response> {
        let mut creation = Reader::new(creation);
        self.call(creation.i32()?, key, |record| {
            record.put_nullable(content.value.as_deref());
            record.extend_from_slice(&content.metadata);
            record.extend_from_slice(creation.rest());
        })
    }

    /// Writes the data first, because the old ACL may forbid that.
    fn update(&mut self, Entry { key, content, .. }: &Entry, live: &LiveKey) -> Result<Response> {
        let [version, acl_version] = live.version.map(|version| version as i32);
        let mut response = Ok(Vec::new());

        if content.value != live.content.value {
            response = self.call(op::SET_DATA, key, |record| {
                record.put_nullable(content.value.as_deref());
                record.put_i32(version);
            })?;
        }
        if content.metadata != live.content.metadata && response.is_ok() {
            response = self.call(op::SET_ACL, key, |record| {
                record.extend_from_slice(&content.metadata);
                record.put_i32(acl_version);
            })?;
        }
        Ok(response)
    }
}

/// Decodes the responses to `getData` and `getACL`.
fn parse_znode(data: &[u8], acl: &[u8]) -> Result<LiveKey> {
    let mut reader = Reader::new(data);
    let value = reader.bytes()?.map(<[u8]>::to_vec);
    let stat = Stat::read(&mut reader)?;
    let metadata = Reader::new(acl).acl_vector()?.unwrap_or_default().to_vec();

    Ok(LiveKey {
        content: Content { value, metadata },
        version: [stat.version as u64, stat.aversion as u64],
        protection: (stat.ephemeral_owner != 0).then_some("it is ephemeral now"),
    })
}

impl LiveKeys for Session {
    fn get(&mut self, path: &[u8]) -> Result<Option<LiveKey>> {
        let responses = match self.call(op::GET_DATA, path, |record| record.put_bool(false))? {
            Ok(data) => self.call(op::GET_ACL, path, |_| ())?.map(|acl| (data, acl)),
            Err(error) => Err(error),
        };

        match responses {
            Ok((data, acl)) => parse_znode(&data, &acl).map(Some),
            Err(code::NO_NODE) => Ok(None),
            Err(code::NO_AUTH) => {
                let protection = Some("it exists, and its ACL does not let this user read it");
                Ok(Some(LiveKey { protection, ..LiveKey::default() }))
            }
            Err(error) => bail!("{} rejected a read with the code {error}", self.address),
        }
    }

    fn put(&mut self, entry: &Entry, expected: Option<&LiveKey>) -> Result<PutOutcome> {
        let response = match expected {
            Some(live) => self.update(entry, live)?,
            None => self.create(entry)?,
        };

        Ok(PutOutcome::Refused(match response {
            Ok(_) => return Ok(PutOutcome::Written),
            Err(code::NODE_EXISTS | code::BAD_VERSION) => return Ok(PutOutcome::Conflict),
            Err(code::NO_NODE) if expected.is_some() => return Ok(PutOutcome::Conflict),
            Err(code::NO_NODE) => "its parent is missing".into(),
            Err(code::NO_AUTH) => "an ACL forbids it; name the superuser with --user".into(),
            Err(code::NO_CHILDREN_FOR_EPHEMERALS) => "its parent is ephemeral now".into(),
            Err(error) => format!("the server rejected it with the code {error}"),
        }))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.call_with_xid(self.last_xid + 1, op::CLOSE_SESSION, &[]);
    }
}
