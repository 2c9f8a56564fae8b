//! Fetches a snapshot over etcd's protocol, from etcd or from quorate.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::host_of;
use quorate_mover::snapshot::{Checksum, SNAPSHOT};
use quorate_tls::{self as tls, Socket};
use quorate_wire::client::{Grpc, Heard};
use quorate_wire::protobuf::{put_bytes, within};

/// The time limit for the next bytes.
const PATIENCE: Duration = Duration::from_secs(30);

/// The files of the authority, and of the client's certificate and key.
pub type Tls<'a> = (&'a Path, Option<(&'a Path, &'a Path)>);

pub struct Caller {
    socket: Socket,
    grpc: Grpc,
    endpoint: String,
}

impl Caller {
    /// `endpoint` is `HOST:PORT`. `user` is a name and a password.
    pub fn connect(
        endpoint: &str,
        tls: Option<Tls<'_>>,
        user: Option<(&str, &str)>,
    ) -> Result<Caller, String> {
        let mut tls = tls.map(|(ca, own)| tls::client(ca, own)).transpose().map_err(|e| e.to_string())?;
        tls.iter_mut().for_each(|tls| Arc::make_mut(tls).alpn_protocols = vec![b"h2".to_vec()]);
        let open = || {
            let at = endpoint.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
            let stream = TcpStream::connect_timeout(&at.ok_or(io::ErrorKind::NotFound)?, PATIENCE)?;
            stream.set_read_timeout(Some(PATIENCE))?;
            Socket::new(stream, host_of(endpoint), tls.as_ref())
        };
        let socket = open()
            .map_err(|why| format!("{endpoint}: {why}; check the address, and whether it needs TLS"))?;
        let mut caller = Caller { socket, grpc: Grpc::default(), endpoint: endpoint.to_owned() };
        caller.grpc.authority = endpoint.to_owned();
        let hello = caller.grpc.connect();
        caller.send(&hello)?;
        if let Some((name, password)) = user {
            let (mut request, mut token) = (Vec::new(), Vec::new());
            put_bytes(&mut request, 1, name.as_bytes());
            put_bytes(&mut request, 2, password.as_bytes());
            caller.call("/etcdserverpb.Auth/Authenticate", &request, |response| {
                token.extend_from_slice(within(response, 2));
                Ok(())
            })?;
            caller.grpc.token = token;
        }
        Ok(caller)
    }

    fn send(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.socket.write_all(bytes).map_err(|why| format!("{}: {why}", self.endpoint))
    }

    /// Passes every message of the response to `each`.
    fn call(
        &mut self,
        path: &str,
        request: &[u8],
        mut each: impl FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        let (mut out, mut part) = (Vec::new(), vec![0; 256 << 10]);
        self.grpc.call(&mut out, path, request);
        loop {
            self.send(&out)?;
            out.clear();
            let at = |why: &dyn std::fmt::Display| format!("{}: {why}; try again", self.endpoint);
            let count = self.socket.read(&mut part).map_err(|why| at(&why))?;
            if count == 0 {
                return Err(at(&"it closed the connection"));
            }
            for heard in self.grpc.hear(&part[..count], &mut out).map_err(|why| at(&why))? {
                match heard {
                    Heard::Ready => {}
                    Heard::Message(_, message) => each(&message)?,
                    Heard::Ended(_, 0, _) => return Ok(()),
                    Heard::Ended(_, code, text) => {
                        return Err(format!("{} refuses: {text} (code {code})", self.endpoint));
                    }
                }
            }
        }
    }

    /// Passes a snapshot to `write` as it arrives. Returns its length after checking the checksum at its end.
    pub fn snapshot(&mut self, mut write: impl FnMut(&[u8]) -> Result<(), String>) -> Result<u64, String> {
        let (mut sum, mut length) = (Checksum::default(), 0);
        self.call(SNAPSHOT, &[], |response| {
            let blob = within(response, 3);
            sum.add(blob);
            length += blob.len() as u64;
            write(blob)
        })?;
        match sum.is_right() {
            true => Ok(length),
            false => {
                Err(format!("the snapshot from {} does not match its checksum; try again", self.endpoint))
            }
        }
    }
}
