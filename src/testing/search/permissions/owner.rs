//! The owner is the client with all permissions. It sets up the cluster and reads the protected
//! state, one request at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use quorate_calls::Account;
use quorate_calls::responses::format_request;
use quorate_calls::zk::put_login;
use quorate_codecs::response::take_response;
use quorate_zookeeper::door::wire::write_frame;
use quorate_zookeeper::realm::jute::{Reader, Write};
use quorate_zookeeper::realm::ops::op;
use serde_json::{Value, json};

use super::MEMBERS;
use super::roles::Role;
use crate::cluster::{Cluster, Conn, Port};

/// The time limit for one attempt of a request. `REQUEST_TIMEOUT` limits all attempts together.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub const ZK_TIMEOUT: Duration = Duration::from_secs(4);

/// The xid that the owner uses for all its ZooKeeper requests, so that it can recognize their
/// responses.
const XID: i32 = 0x0777_7777;

/// The errors that a repeated request can get if its first attempt has succeeded.
const ALREADY_DONE: [&str; 4] =
    ["already exists", "user name not found", "role name not found", "is not granted"];

pub struct Owner<'a> {
    pub cluster: &'a mut dyn Cluster,
    conns: BTreeMap<Port, Conn>,
    /// The number of connections opened so far. It selects the member for the next connection,
    /// round-robin.
    dial_count: usize,
    etcd_auth_header: String,
}

impl<'a> Owner<'a> {
    pub fn new(cluster: &'a mut dyn Cluster) -> Owner<'a> {
        Owner { cluster, conns: BTreeMap::new(), dial_count: 0, etcd_auth_header: String::new() }
    }

    /// Enables etcd's authentication, and logs in.
    pub fn enable_auth(&mut self) -> Result<()> {
        self.etcd("auth/enable", json!({}))?;
        let Account { name, secret } = Role::Owner.account();
        self.etcd_auth_header = self.authenticate(&name, &secret)?;
        Ok(())
    }

    /// Logs in as an etcd user, and returns the header line with the token.
    pub fn authenticate(&mut self, name: &str, password: &str) -> Result<String> {
        let response =
            self.etcd("auth/authenticate", json!({ "name": name, "password": password }))?;
        Ok(format!("Authorization: {}\r\n", response["token"].as_str().unwrap_or_default()))
    }

    /// Calls etcd's HTTP gateway. `path` is the part of the URL path after `/v3/`.
    pub fn etcd(&mut self, path: &str, body: Value) -> Result<Value> {
        self.http(
            Port::Etcd,
            &format_request(
                "POST",
                &format!("/v3/{path}"),
                &self.etcd_auth_header,
                &body.to_string(),
            ),
        )
    }

    /// Calls Consul's HTTP API. `path` is the part of the URL path after `/v1/`.
    pub fn consul(&mut self, method: &str, path: &str, body: Value) -> Result<Value> {
        let token_header = format!("X-Consul-Token: {}\r\n", Role::Owner.account().secret);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.http(
            Port::Consul,
            &format_request(method, &format!("/v1/{path}"), &token_header, &body),
        )
    }

    /// Sends an HTTP request and returns the JSON response. Returns JSON `null` for status 404, and
    /// for the errors in `ALREADY_DONE`.
    fn http(&mut self, port: Port, request: &str) -> Result<Value> {
        let result = self.exchange(port, &[], request.as_bytes(), |mut input| {
            let response = take_response(&mut input, 1 << 30).ok()??;
            let body = String::from_utf8_lossy(&response.body);
            Some(match response.status {
                200 => Ok(serde_json::from_str(&body).unwrap_or_default()),
                404 => Ok(Value::Null),
                _ if ALREADY_DONE.iter().any(|error| body.contains(error)) => Ok(Value::Null),
                status => Err(anyhow!("{status} {body}")),
            })
        });
        result.with_context(|| {
            format!("the owner's request {} failed", request.lines().next().unwrap_or_default())
        })
    }

    /// Sends a ZooKeeper request whose body is `path` followed by `rest`. The inner result is the
    /// response's body or its error code.
    pub fn zk(&mut self, operation: i32, path: &str, rest: &[u8]) -> Result<Result<Vec<u8>, i32>> {
        let mut request = Vec::new();
        write_frame(&mut request, |out| {
            out.put_i32(XID);
            out.put_i32(operation);
            out.put_bytes(path.as_bytes());
            out.extend_from_slice(rest);
        });
        let result =
            self.exchange(Port::Zk, &zk_handshake(&Role::Owner.account()), &request, |input| {
                let mut frames = Reader::new(input);
                loop {
                    let mut frame = Reader::new(frames.bytes().ok()??);
                    if let (Ok(XID), Ok(_), Ok(code)) = (frame.i32(), frame.i64(), frame.i32()) {
                        return Some(Ok(if code == 0 {
                            Ok(frame.rest().to_vec())
                        } else {
                            Err(code)
                        }));
                    }
                }
            });
        result
            .with_context(|| format!("the owner's ZooKeeper request {operation} for {path} failed"))
    }

    /// Closes the connection to this port, so that the next request reconnects to the next member.
    /// A ZooKeeper session is left to expire.
    pub fn disconnect(&mut self, port: Port) {
        if let Some(conn) = self.conns.remove(&port) {
            self.cluster.close(conn);
        }
    }

    /// Sends `request`, and retries at the next member until it succeeds or `REQUEST_TIMEOUT` has
    /// passed. `handshake` is sent first on each new connection. `parse` must return `None` while
    /// the response is incomplete.
    fn exchange<T>(
        &mut self,
        port: Port,
        handshake: &[u8],
        request: &[u8],
        parse: impl Fn(&[u8]) -> Option<Result<T>>,
    ) -> Result<T> {
        let deadline = self.cluster.now() + REQUEST_TIMEOUT;
        loop {
            let conn = *self.conns.entry(port).or_insert_with(|| {
                self.dial_count += 1;
                let conn = self.cluster.connect(MEMBERS[self.dial_count % MEMBERS.len()], port);
                self.cluster.send(conn, handshake);
                conn
            });
            self.cluster.send(conn, request);
            let sent_at = self.cluster.now();
            let mut input = Vec::new();
            let result = loop {
                self.cluster.wait(Duration::from_micros(200))?;
                match self.cluster.receive(conn) {
                    None => break Err(anyhow!("the connection has ended")),
                    Some(bytes) => input.extend(bytes),
                }
                match parse(&input) {
                    Some(result) => break result,
                    None if self.cluster.now() > sent_at + ATTEMPT_TIMEOUT => {
                        break Err(anyhow!("no response"));
                    }
                    None => {}
                }
            };
            if result.is_ok() || self.cluster.now() > deadline {
                return result;
            }
            self.disconnect(port);
            self.cluster.wait(Duration::from_millis(50))?;
        }
    }
}

/// The requests that open a session, log in, and sync the member with the leader.
pub fn zk_handshake(account: &Account) -> Vec<u8> {
    let mut out = Vec::new();
    write_frame(&mut out, |out| {
        out.extend([0; 12]); // The protocol version and the last zxid.
        out.put_i32(ZK_TIMEOUT.as_millis() as i32);
        out.put_i64(0);
        out.put_bytes(&[0; 16]);
    });
    put_login(&mut out, account);
    write_frame(&mut out, |out| {
        out.put_i32(1);
        out.put_i32(op::SYNC);
        out.put_bytes(b"/");
    });
    out
}
