//! Restores keys from an archive over Consul's HTTP API.

use std::io::Read;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_api::keyspace::{Content, Entry};
use quorate_cli::archive::live::{KeyProtocol, LiveKey, LiveKeys, PutOutcome, Server, open_socket};
use quorate_cli::http_client::{self, HttpRequest, Limits};
use quorate_consul::realm::CatalogKeyspace;
use serde_json::Value;

pub const PROTOCOL: KeyProtocol = KeyProtocol {
    name: "consul",
    listener: "consul",
    default_server: "127.0.0.1:8500",
    keyspace: &CatalogKeyspace,
    connect,
};

/// A response holds one value of at most 512 KiB.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

struct ConsulKeys {
    address: String,
    tls: Option<Arc<rustls::ClientConfig>>,
    token: Option<String>,
}

fn connect(server: &Server<'_>) -> Result<Box<dyn LiveKeys>> {
    ensure!(server.user.is_none(), "Consul has no passwords; set CONSUL_HTTP_TOKEN instead");

    let token = std::env::var("CONSUL_HTTP_TOKEN").ok();
    let keys = ConsulKeys { address: server.address.into(), tls: server.tls_config()?, token };
    keys.request("GET", "/v1/status/leader", Vec::new())?.with_context(|| keys.wrong_port())?;
    Ok(Box::new(keys))
}

impl ConsulKeys {
    fn wrong_port(&self) -> String {
        format!("{} does not speak Consul's protocol; check --server", self.address)
    }

    /// Returns the body of the response, or `None` for status 404.
    fn request(&self, method: &str, target: &str, body: Vec<u8>) -> Result<Option<Vec<u8>>> {
        let address = &self.address;
        let mut request = HttpRequest { body, ..HttpRequest::new(method, address, target) };
        request.headers.extend(self.token.clone().map(|token| ("X-Consul-Token".into(), token)));

        let socket = open_socket(address, self.tls.as_ref())?;
        let limits = Limits { received_bytes: Some(RESPONSE_BYTES_MAX), deadline: None };
        let mut response = http_client::send(socket, &request, limits).context(address.clone())?;
        let mut body = Vec::new();
        response.body_mut().as_reader().read_to_end(&mut body).context(address.clone())?;

        match response.status().as_u16() {
            200 => Ok(Some(body)),
            404 => Ok(None),
            _ => bail!("{address} rejected the request: {}", String::from_utf8_lossy(&body).trim()),
        }
    }
}

fn key_path(key: &[u8]) -> String {
    let encode = |&byte: &u8| match byte.is_ascii_alphanumeric() {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    format!("/v1/kv/{}", String::from_iter(key.iter().map(encode)))
}

fn parse_entry(body: &[u8]) -> Option<LiveKey> {
    let entries: Value = serde_json::from_slice(body).ok()?;
    let entry = &entries[0];

    let value = STANDARD.decode(entry["Value"].as_str().unwrap_or_default()).ok()?;
    let metadata = entry["Flags"].as_u64()?.to_string().into_bytes();
    Some(LiveKey {
        content: Content { value: Some(value), metadata },
        version: [entry["ModifyIndex"].as_u64()?, 0],
        protection: entry["Session"].is_string().then_some("a session holds it now"),
    })
}

impl LiveKeys for ConsulKeys {
    fn get(&mut self, key: &[u8]) -> Result<Option<LiveKey>> {
        let body = self.request("GET", &key_path(key), Vec::new())?;
        body.map(|body| parse_entry(&body).with_context(|| self.wrong_port())).transpose()
    }

    fn put(&mut self, entry: &Entry, expected: Option<&LiveKey>) -> Result<PutOutcome> {
        let index = expected.map_or(0, |live_key| live_key.version[0]);
        let flags = String::from_utf8_lossy(&entry.content.metadata);
        let target = format!("{}?cas={index}&flags={flags}", key_path(&entry.key));

        let value = entry.content.value.clone().unwrap_or_default();
        let body = self.request("PUT", &target, value)?;
        let body = body.with_context(|| format!("{} has no key-value store", self.address))?;
        Ok(PutOutcome::from_condition(body.trim_ascii() == b"true"))
    }
}
