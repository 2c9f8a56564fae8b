//! `quorate export`: writes data for another system. `etcd FILE` saves a running cluster's keys, leases, users and roles, in the
//! format of `etcdctl snapshot save`. `etcdutl snapshot restore` makes an etcd cluster from that file.

mod zookeeper;

use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_base::host_of;
use quorate_tls::{self as tls, Socket};
use quorate_wire::client::{Grpc, Heard};
use quorate_wire::protobuf::{Value, fields, put_bytes};
use ring::digest::{Context, SHA256};

use crate::tools::snapshot::publish;

#[derive(clap::Subcommand)]
pub enum Export {
    /// Save a snapshot of a running cluster for etcd.
    Etcd(Args),
    /// Make the data directory of a ZooKeeper server, from a snapshot of quorate.
    Zookeeper(zookeeper::Args),
}

#[derive(clap::Args)]
pub struct Args {
    /// Must not exist.
    file: PathBuf,
    /// The etcd door of one node.
    #[arg(long, default_value = "127.0.0.1:2379", value_name = "ADDRESS:PORT")]
    endpoint: String,
    /// NAME:PASSWORD of a user with the role root, if authentication is on.
    #[arg(long)]
    user: Option<String>,
    /// PEM file of the authorities of the door's certificate, if it uses TLS.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// PEM files of the client certificate for this door, and of its key.
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    tls_cert: Option<PathBuf>,
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

/// The time limit for the next bytes.
const PATIENCE: Duration = Duration::from_secs(30);

/// Length of the checksum at the end of the snapshot.
const SUM: usize = 32;

pub fn run(export: Export) -> Result<(), String> {
    match export {
        Export::Etcd(args) => etcd(args),
        Export::Zookeeper(args) => zookeeper::run(&args),
    }
}

fn etcd(args: Args) -> Result<(), String> {
    let (path, part) = (&args.file, args.file.with_added_extension("part"));
    if path.exists() {
        return Err(format!("{}: it exists; name another file", path.display()));
    }
    let bytes = Caller::connect(&args).and_then(|mut caller| {
        let bytes = caller.save(&part)?;
        publish(&part, path).map_err(|why| format!("{}: {why}", path.display()))?;
        Ok(bytes)
    });
    let bytes = bytes.inspect_err(|_| drop(std::fs::remove_file(&part)))?;
    println!(
        "{}: {bytes} bytes, checksum verified; restore it with `etcdutl snapshot restore`",
        path.display()
    );
    Ok(())
}

/// A connection to an etcd door.
struct Caller {
    socket: Socket,
    grpc: Grpc,
    endpoint: String,
}

impl Caller {
    fn connect(args: &Args) -> Result<Caller, String> {
        let endpoint =
            args.endpoint.split_once("://").map_or(&args.endpoint[..], |(_, place)| place).to_owned();
        let own = args.tls_cert.as_deref().zip(args.tls_key.as_deref());
        let tls =
            args.tls_ca.as_ref().map(|ca| tls::client(ca, own)).transpose().map_err(|e| e.to_string())?;
        let open = || {
            let at = endpoint.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
            let stream = TcpStream::connect_timeout(&at.ok_or(io::ErrorKind::NotFound)?, PATIENCE)?;
            stream.set_read_timeout(Some(PATIENCE))?;
            Socket::new(stream, host_of(&endpoint), tls.as_ref())
        };
        let socket = open()
            .map_err(|why| format!("{endpoint}: {why}; check --endpoint, and whether it needs --tls-ca"))?;
        let mut caller = Caller { socket, grpc: Grpc::default(), endpoint };
        let hello = caller.grpc.connect();
        caller.send(&hello)?;
        if let Some(user) = &args.user {
            let (name, password) = user.split_once(':').ok_or("--user must be NAME:PASSWORD")?;
            let mut request = Vec::new();
            put_bytes(&mut request, 1, name.as_bytes());
            put_bytes(&mut request, 2, password.as_bytes());
            let mut token = Vec::new();
            caller.call("/etcdserverpb.Auth/Authenticate", &request, |response| {
                token.extend_from_slice(bytes_of(response, 2));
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

    /// Writes the snapshot to a file as it arrives. Returns its length after checking the checksum at its end.
    fn save(&mut self, part: &Path) -> Result<u64, String> {
        let at = |why: io::Error| format!("{}: {why}", part.display());
        let mut options = OpenOptions::new();
        let mut out = options.write(true).create(true).truncate(true).mode(0o600).open(part).map_err(at)?;
        let (mut sum, mut length, mut last) = (Context::new(&SHA256), 0, Vec::new());
        self.call("/etcdserverpb.Maintenance/Snapshot", &[], |response| {
            let blob = bytes_of(response, 3);
            out.write_all(blob).map_err(at)?;
            length += blob.len() as u64;
            // The last bytes received so far may be the checksum.
            last.extend_from_slice(blob);
            sum.update(&last[..last.len().saturating_sub(SUM)]);
            last.drain(..last.len().saturating_sub(SUM));
            Ok(())
        })?;
        if last != sum.finish().as_ref() {
            return Err(format!(
                "the snapshot from {} does not match its checksum; try again",
                self.endpoint
            ));
        }
        out.sync_all().map_err(at)?;
        Ok(length)
    }
}

fn bytes_of(message: &[u8], number: u64) -> &[u8] {
    let found = fields(message).find_map(|field| match field {
        (at, Value::Bytes(bytes)) if at == number => Some(bytes),
        _ => None,
    });
    found.unwrap_or_default()
}
