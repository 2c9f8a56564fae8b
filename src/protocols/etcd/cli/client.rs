//! A blocking client of etcd's protocol, for etcd or for quorate.

use std::io::{Read, Write};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use quorate_cli::archive::live::open_socket;
use quorate_cli::nodes::TlsFiles;
use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{AuthenticateRequest, EmptyRequest, Rpc, SnapshotResponse, rpc};
use quorate_codecs::protobuf::Message;
use quorate_etcd::mover::snapshot::ChecksumVerifier;
use quorate_tls::{self as tls, Socket};

pub struct EtcdClient {
    socket: Socket,
    grpc: GrpcClient,
    endpoint: String,
}

/// A call has ended with a gRPC status other than OK.
#[derive(Debug, thiserror::Error)]
#[error("{endpoint} rejected the request: {text} (code {code})")]
pub struct Rejection {
    endpoint: String,
    pub code: u8,
    pub text: String,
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

        let socket = open_socket(endpoint, tls.as_ref())?;
        let mut client =
            EtcdClient { socket, grpc: GrpcClient::default(), endpoint: endpoint.to_owned() };
        client.grpc.authority = endpoint.to_owned();
        let preface = client.grpc.connect();
        client.send(&preface)?;

        if let Some((name, password)) = user {
            let request = AuthenticateRequest { name: name.into(), password: password.into() };
            client.grpc.token = client.call_once(rpc::AUTHENTICATE, &request)?.token.into();
        }
        Ok(client)
    }

    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.socket.write_all(bytes).with_context(|| self.endpoint.to_string())
    }

    /// Makes a gRPC call that has one response.
    pub fn call_once<Request: Message, Response: Message + Default>(
        &mut self,
        rpc: Rpc<Request, Response>,
        request: &Request,
    ) -> Result<Response> {
        let mut response = None;
        self.call(rpc, request, |message| {
            response = Some(message);
            Ok(())
        })?;
        response.with_context(|| format!("{} sent no response", self.endpoint))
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
                        bail!(Rejection { endpoint: self.endpoint.clone(), code, text });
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
