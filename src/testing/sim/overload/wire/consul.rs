//! A Consul connection. It has no session, because the shortest one outlasts a world.

use anyhow::Result;
use quorate_codecs::response::take_response;
use serde_json::{Value, json};

use super::{FOLDER, HEAVY_KEY, LIGHT_KEY, Request, Response, Wire, numbered_key};
use crate::callers::encode_consul_request as encode_request;

#[derive(Default)]
pub struct ConsulWire {
    sent_count: u64,
    received_count: u64,
    input: Vec<u8>,
}

impl Wire for ConsulWire {
    fn connect(&mut self, _: &mut Vec<u8>) -> Option<Response> {
        Some(Response::Ready)
    }

    fn encode(&self, request: &Request) -> Vec<u8> {
        match request {
            Request::Prepare => txn([LIGHT_KEY, HEAVY_KEY].map(String::from)),
            Request::Create(numbers) | Request::Update(numbers) => {
                txn(numbers.clone().map(numbered_key))
            }
            Request::Put { key, value_bytes } => {
                encode_request("PUT", &format!("kv{key}"), &"v".repeat(*value_bytes))
            }
            Request::Get { key } => encode_request("GET", &format!("kv{key}"), ""),
            Request::List => encode_request("GET", &format!("kv{FOLDER}/?recurse"), ""),
            Request::Scan | Request::Watch(_) => unreachable!("Consul has no {request:?}"),
        }
    }

    fn send(&mut self, _: &Request, encoded: &[u8], out: &mut Vec<u8>) -> u64 {
        out.extend_from_slice(encoded);
        self.sent_count += 1;
        self.sent_count
    }

    fn receive(&mut self, bytes: &[u8], _: &mut Vec<u8>) -> Result<Vec<Response>> {
        self.input.extend_from_slice(bytes);

        let mut responses = Vec::new();
        let mut rest = &self.input[..];
        while let Some(response) = take_response(&mut rest, 1 << 30)? {
            self.received_count += 1;
            let id = self.received_count;
            responses.push(match response.status {
                200 => Response::Done(id),
                status => Response::Failed(id, format!("status {status}")),
            });
        }

        self.input.drain(..self.input.len() - rest.len());
        Ok(responses)
    }
}

/// A transaction that sets these keys, without their leading slash.
fn txn(keys: impl IntoIterator<Item = String>) -> Vec<u8> {
    let set = |key: String| json!({ "KV": { "Verb": "set", "Key": key[1..], "Value": "dg==" } });
    encode_request("PUT", "txn", &Value::from_iter(keys.into_iter().map(set)).to_string())
}
