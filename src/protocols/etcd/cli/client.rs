//! Fetches a snapshot over etcd's protocol, from etcd or from quorate.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::host_of;
use quorate_cli::nodes::TlsFiles;
use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{AuthenticateRequest, EmptyRequest, Rpc, SnapshotResponse, rpc};
use quorate_codecs::protobuf::Message;
use quorate_etcd::mover::snapshot::ChecksumVerifier;
use quorate_tls::{self as tls, Socket};

/// The timeout for connecting and for each read.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

pub struct EtcdClient {
    socket: Socket,
    grpc: GrpcClient,
    endpoint: String,
}

impl EtcdClient {
    /// Connects to `endpoint`, which is `HOST:PORT`. If `user` gives a name and a password, also
    /// logs in.
    pub fn connect(
        endpoint: &str,
        tls: Option<TlsFiles<'_>>,
        user: Option<(&str, &str)>,
    ) -> Result<EtcdClient> {
        let mut tls =
            tls.map(|(ca, client_cert)| tls::client_config(ca, client_cert)).transpose()?;
        tls.iter_mut().for_each(|tls| Arc::make_mut(tls).alpn_protocols = vec![b"h2".to_vec()]);

        let open = || {
            let address = endpoint.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
            let stream =
                TcpStream::connect_timeout(&address.ok_or(io::ErrorKind::NotFound)?, IO_TIMEOUT)?;
            stream.set_read_timeout(Some(IO_TIMEOUT))?;
            Socket::new(stream, host_of(endpoint), tls.as_ref())
        };
        let socket = open().map_err(|error| {
            anyhow!("{endpoint}: {error}; check the address, and whether it needs TLS")
        })?;

        let mut client =
            EtcdClient { socket, grpc: GrpcClient::default(), endpoint: endpoint.to_owned() };
        client.grpc.authority = endpoint.to_owned();
        let preface = client.grpc.connect();
        client.send(&preface)?;

        if let Some((name, password)) = user {
            let request = AuthenticateRequest { name: name.into(), password: password.into() };
            let mut token = Vec::new();
            client.call(rpc::AUTHENTICATE, &request, |response| {
                token = response.token.into();
                Ok(())
            })?;
            client.grpc.token = token;
        }
        Ok(client)
    }

    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.socket.write_all(bytes).with_context(|| self.endpoint.to_string())
    }

    /// Makes a gRPC call and passes each response message to `on_message`.
    fn call<Request: Message, Response: Message + Default>(
        &mut self,
        rpc: Rpc<Request, Response>,
        request: &Request,
        mut on_message: impl FnMut(Response) -> Result<()>,
    ) -> Result<()> {
        let mut out = Vec::new();
        let mut buf = vec![0; 256 << 10];
        self.grpc.call(&mut out, rpc.path, &request.encode_to_vec());

        loop {
            self.send(&out)?;
            out.clear();

            let endpoint_error =
                |error: &dyn std::fmt::Display| anyhow!("{}: {error}; try again", self.endpoint);
            let count = self.socket.read(&mut buf).map_err(|error| endpoint_error(&error))?;
            if count == 0 {
                return Err(endpoint_error(&"it closed the connection"));
            }

            for event in self
                .grpc
                .receive(&buf[..count], &mut out)
                .map_err(|error| endpoint_error(&error))?
            {
                match event {
                    GrpcEvent::Ready => {}
                    GrpcEvent::Message(_, message) => on_message(
                        Response::decode(&message[..]).map_err(|error| endpoint_error(&error))?,
                    )?,
                    GrpcEvent::Ended(_, 0, _) => return Ok(()),
                    GrpcEvent::Ended(_, code, text) => {
                        bail!("{} rejected the request: {text} (code {code})", self.endpoint);
                    }
                }
            }
        }
    }

    /// Passes a snapshot to `write` as it arrives. Verifies the snapshot's checksum, and returns
    /// the snapshot's length.
    pub fn snapshot(&mut self, mut write: impl FnMut(&[u8]) -> Result<()>) -> Result<u64> {
        let mut checksum = ChecksumVerifier::default();
        let mut length = 0;
        self.call(rpc::SNAPSHOT, &EmptyRequest {}, |SnapshotResponse { blob, .. }| {
            checksum.update(&blob);
            length += blob.len() as u64;
            write(&blob)
        })?;

        match checksum.is_valid() {
            true => Ok(length),
            false => {
                bail!("the snapshot from {} does not match its checksum; try again", self.endpoint)
            }
        }
    }
}
