//! A null Consul server with constant responses.

use super::responder::Responder;
use crate::drivers::consul::find_bytes;

const PUT_RESPONSE: &[u8] =
    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 4\r\n\r\ntrue";
const SESSION_RESPONSE: &[u8] =
    b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 10\r\n\r\n\
      {\"ID\":\"s\"}";

pub struct ConsulResponder {
    has_seen_op: bool,
    get_response: Vec<u8>,
}

impl Responder for ConsulResponder {
    fn new(value_size: usize) -> ConsulResponder {
        // The value is `value_size` times the letter v, in base64.
        let full_groups = "dnZ2".repeat(value_size / 3);
        let last_group = ["", "dg==", "dnY="][value_size % 3];
        let json = format!(
            "[{{\"LockIndex\":0,\"Key\":\"k\",\"Flags\":0,\"Value\":\"{full_groups}{last_group}\",\
             \"CreateIndex\":2,\"ModifyIndex\":3}}]"
        );

        let get_response = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nX-Consul-Index: 3\r\n\
             X-Consul-Knownleader: true\r\n\
             X-Consul-Lastcontact: 0\r\nContent-Length: {}\r\n\r\n{json}",
            json.len()
        );
        ConsulResponder { has_seen_op: false, get_response: get_response.into_bytes() }
    }

    fn respond(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut consumed_bytes = 0;
        while let Some(header_len) = find_bytes(&input[consumed_bytes..], b"\r\n\r\n") {
            let header = &input[consumed_bytes..consumed_bytes + header_len];
            let body_len = content_length(header)?;
            if input.len() - consumed_bytes < header_len + 4 + body_len {
                break;
            }

            match header {
                _ if header.starts_with(b"PUT /v1/session/create") => {
                    out.extend_from_slice(SESSION_RESPONSE)
                }
                [b'P', b'U', b'T', ..] => out.extend_from_slice(PUT_RESPONSE),
                [b'G', b'E', b'T', ..] => out.extend_from_slice(&self.get_response),
                _ => return None,
            }
            self.has_seen_op = true;
            consumed_bytes += header_len + 4 + body_len;
        }
        Some(consumed_bytes)
    }

    fn has_seen_op(&self) -> bool {
        self.has_seen_op
    }
}

/// Returns 0 if the request has no such header, and `None` if its value is not a number.
fn content_length(header: &[u8]) -> Option<usize> {
    const NAME: &[u8] = b"Content-Length: ";
    let Some(offset) = find_bytes(header, NAME) else { return Some(0) };
    let digits = header[offset + NAME.len()..].split(|byte| !byte.is_ascii_digit()).next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}
