//! A client connection that offers puts and linearizable gets over any of the four protocols.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_client::{Client, Config};
use quorate_codecs::response::take_response;
use quorate_tls::Socket;
use quorate_zookeeper::realm::ops::{code, op};

use crate::TlsConfig;
use crate::etcd::EtcdClient;
use crate::zk::{self, ZkClient};

const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_MAX: usize = 1 << 16;
const DISCONNECTED: &str = "the connection has failed";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The native protocol, without TLS and without a login.
    Native,
    Etcd,
    Consul,
    Zk,
}

/// The cluster that one client connects to, and the protocol and credentials that it uses.
pub struct Target {
    pub protocol: Protocol,
    /// The address of each member.
    pub addresses: Vec<SocketAddr>,
    pub tls: Option<TlsConfig>,
    /// A user name with its password or Consul token.
    pub login: Option<(String, String)>,
}

pub enum Connection {
    Native(Box<Client>),
    Etcd(Box<EtcdClient>),
    Consul { socket: Socket, token: String },
    Zk { client: ZkClient, acl: Vec<u8> },
}

impl Connection {
    pub fn open(target: &Target, address: SocketAddr) -> Result<Connection> {
        let tls = target.tls.as_ref();
        Ok(match target.protocol {
            Protocol::Native => {
                // Use a short timeout, because the native client keeps retrying a dead server until
                // the timeout has passed.
                let config = Config::new([address.to_string()]).timeout(Duration::from_secs(1));
                Connection::Native(Box::new(Client::connect(config)?))
            }
            Protocol::Etcd => {
                let mut client = EtcdClient::connect(address, tls)?;
                if let Some((name, password)) = &target.login {
                    client.log_in(name, password)?;
                }
                Connection::Etcd(Box::new(client))
            }
            Protocol::Consul => {
                let token = target.login.clone().unwrap_or_default().1;
                Connection::Consul { socket: crate::connect(address, tls, TIMEOUT)?, token }
            }
            Protocol::Zk => {
                let mut client = ZkClient::connect_with(address, tls).context(DISCONNECTED)?;
                let mut acl = zk::acl("world", "anyone");
                if let Some((name, password)) = &target.login {
                    client.log_in(name, password).context(DISCONNECTED)?;
                    acl = zk::acl("auth", "");
                }
                Connection::Zk { client, acl }
            }
        })
    }

    /// Writes a key. For ZooKeeper, the parent of the znode must exist.
    pub fn put(&mut self, key: &str, value: &str) -> Result<()> {
        match self {
            Connection::Native(client) => _ = client.put(key.as_bytes(), value.as_bytes())?,
            Connection::Etcd(client) => client.put(key.as_bytes(), value.as_bytes())?,
            Connection::Consul { socket, token } => {
                let response = call_consul(socket, &format!("PUT /v1/kv/{key}"), token, value)?;
                ensure!(response.starts_with(b"true"), "the server did not write the key");
            }
            Connection::Zk { client, acl } => {
                let path = format!("/{key}");
                let mut error = client
                    .call(op::SET_DATA, &zk::set_record(&path, value))
                    .context(DISCONNECTED)?
                    .0;
                if error == code::NO_NODE {
                    error = client
                        .call(op::CREATE, &zk::create_record(&path, value, acl))
                        .context(DISCONNECTED)?
                        .0;
                }
                ensure!(error == code::OK, "ZooKeeper error {error}");
            }
        }
        Ok(())
    }

    /// Reads a key linearizably. Returns an empty vector if the key does not exist.
    pub fn get(&mut self, key: &str) -> Result<Vec<u8>> {
        match self {
            Connection::Native(client) => {
                Ok(client.get(key.as_bytes())?.map(|kv| kv.value).unwrap_or_default())
            }
            Connection::Etcd(client) => client.get(key.as_bytes()),
            Connection::Consul { socket, token } => {
                call_consul(socket, &format!("GET /v1/kv/{key}?raw&consistent"), token, "")
            }
            Connection::Zk { client, .. } => {
                let path = format!("/{key}");
                let (error, _) = client.call(op::SYNC, &zk::string(&path)).context(DISCONNECTED)?;
                ensure!(error == code::OK, "ZooKeeper error {error}");
                match client.get(&path, false).context(DISCONNECTED)? {
                    Ok(data) => Ok(data.into()),
                    Err(code::NO_NODE) => Ok(Vec::new()),
                    Err(error) => bail!("ZooKeeper error {error}"),
                }
            }
        }
    }
}

/// Encodes a Consul request that keeps the connection open. `call` is the method and the path, such
/// as `GET /v1/kv/a`.
pub fn consul_request(call: &str, token: &str, body: &str) -> Vec<u8> {
    format!(
        "{call} HTTP/1.1\r\nX-Consul-Token: {token}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .into()
}

fn call_consul(socket: &mut Socket, call: &str, token: &str, body: &str) -> Result<Vec<u8>> {
    socket.write_all(&consul_request(call, token, body))?;
    let mut input = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let count = socket.read(&mut buffer)?;
        ensure!(count > 0, DISCONNECTED);
        input.extend_from_slice(&buffer[..count]);
        if let Some(response) =
            take_response(&mut &input[..], RESPONSE_MAX).ok().context("invalid HTTP response")?
        {
            let status = response.status;
            ensure!(
                matches!(status, 200 | 404),
                "status {status}: {}",
                response.body.escape_ascii()
            );
            return Ok(response.body.into_owned());
        }
    }
}
