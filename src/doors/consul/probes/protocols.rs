//! The exchange with a check's target for each protocol, and the status that results from it.

use quorate_door::probe::{Event, Place, Step, Talk};
use quorate_realms::catalog::records::{CRITICAL, PASSING};
use quorate_wire::client::{Grpc, Heard};
use quorate_wire::http2::{PREFACE, frame, put_head, put_settings, take_frame};
use quorate_wire::protobuf::{number_in, put_bytes};

use super::http::{Http, tail};
use crate::host::ALIVE;
use crate::records::SILENT;

const WARNING: &str = "warning";

/// The protocol and target of a probe.
#[derive(Clone, Debug, Default)]
pub struct Protocol {
    pub kind: String,
    /// The target as written in the definition, for the check's output.
    pub target: String,
    pub args: Vec<String>,
    pub http: Http,
    pub place: Place,
}

impl Protocol {
    pub fn talk(&self) -> Box<dyn Talk> {
        let (place, target) = (self.place.clone(), self.target.clone());
        match &self.kind[..] {
            "http" => Box::new(self.http.clone()),
            "grpc" => Box::new(GrpcHealth { place, target, client: Grpc::default(), received: 0 }),
            "h2ping" => Box::new(H2Ping { place, inbox: Vec::new() }),
            "script" => Box::new(Script(self.args.clone())),
            "host" => Box::new(Host(place)),
            _ => Box::new(Connect { place, target }),
        }
    }
}

fn critical(output: impl Into<String>) -> Step {
    Step::Done(CRITICAL, output.into())
}

/// A TCP check passes if the connection is accepted. A UDP check passes unless the datagram is refused.
struct Connect {
    place: Place,
    target: String,
}

impl Talk for Connect {
    fn go_on(&mut self, event: Event<'_>) -> Step {
        let kind = if self.place.is_udp { "UDP" } else { "TCP" };
        match event {
            Event::Begins => Step::Connect(self.place.clone()),
            Event::Connected if self.place.is_udp => Step::Say(Vec::new()),
            Event::Failed { why, .. } => critical(why),
            _ => Step::Done(PASSING, format!("{kind} connect {}: Success", self.target)),
        }
    }
}

/// Tests whether a host is reachable. A refused connection counts as reachable.
struct Host(Place);

impl Talk for Host {
    fn go_on(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Begins => Step::Connect(self.0.clone()),
            Event::Failed { answers: false, .. } => critical(SILENT),
            _ => Step::Done(PASSING, ALIVE.into()),
        }
    }
}

struct GrpcHealth {
    place: Place,
    /// `HOST:PORT`, or `HOST:PORT/SERVICE`.
    target: String,
    client: Grpc,
    received: usize,
}

const GRPC_RESPONSE_MAX: usize = 64 << 10;
const SERVING: u64 = 1;
const SERVING_WORDS: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];

impl GrpcHealth {
    fn take(&mut self, heard: Heard) -> Option<Step> {
        match heard {
            Heard::Ready => None,
            Heard::Message(_, message) => Some(match number_in(&message, 1) {
                SERVING => Step::Done(PASSING, format!("gRPC check {}: success", self.target)),
                other => {
                    let word = SERVING_WORDS.get(other as usize).copied().unwrap_or("UNKNOWN");
                    critical(format!("gRPC {} serving status: {word}", self.target))
                }
            }),
            Heard::Ended(_, code, why) => {
                Some(critical(format!("rpc error: code = {} desc = {why}", code_name(code))))
            }
        }
    }
}

fn code_name(code: u8) -> String {
    match code {
        5 => "NotFound".into(),
        12 => "Unimplemented".into(),
        14 => "Unavailable".into(),
        other => format!("Code({other})"),
    }
}

impl Talk for GrpcHealth {
    fn go_on(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Begins => Step::Connect(self.place.clone()),
            Event::Connected => {
                let (address, service) = self.target.split_once('/').unwrap_or((&self.target, ""));
                self.client.authority = address.into();
                let (mut out, mut request) = (self.client.connect(), Vec::new());
                put_bytes(&mut request, 1, service.as_bytes());
                self.client.call(&mut out, "/grpc.health.v1.Health/Check", &request);
                Step::Say(out)
            }
            Event::Heard(bytes) => {
                self.received += bytes.len();
                if self.received > GRPC_RESPONSE_MAX {
                    return critical("rpc error: code = ResourceExhausted desc = the response is too large");
                }
                let mut out = Vec::new();
                match self.client.hear(bytes, &mut out) {
                    Err(why) => critical(why),
                    Ok(all) => {
                        all.into_iter().find_map(|heard| self.take(heard)).unwrap_or(match out.len() {
                            0 => Step::Listen,
                            _ => Step::Say(out),
                        })
                    }
                }
            }
            Event::Silence => critical("rpc error: code = DeadlineExceeded desc = context deadline exceeded"),
            Event::Failed { why, .. } => critical(format!(
                "rpc error: code = Unavailable desc = connection error: desc = \"transport: Error while dialing: {why}\""
            )),
            _ => critical("rpc error: code = Unavailable desc = the server has hung up"),
        }
    }
}

struct H2Ping {
    place: Place,
    inbox: Vec<u8>,
}

const PING: u8 = 6;

impl Talk for H2Ping {
    fn go_on(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Begins => Step::Connect(self.place.clone()),
            Event::Connected => {
                let mut out = PREFACE.to_vec();
                put_settings(&mut out, &[]);
                put_head(&mut out, 8, PING, 0, 0);
                out.extend_from_slice(b"quorate!");
                Step::Say(out)
            }
            Event::Heard(bytes) => {
                self.inbox.extend_from_slice(bytes);
                let inbox = std::mem::take(&mut self.inbox);
                let mut rest = &inbox[..];
                loop {
                    match take_frame(rest) {
                        Err(why) => return critical(format!("HTTP2 ping failed: {why}")),
                        Ok(Some(found)) if found.kind == PING && found.flags & frame::ACK != 0 => {
                            return Step::Done(PASSING, "HTTP2 ping was successful".into());
                        }
                        Ok(Some(found)) => rest = &rest[frame::HEAD + found.body.len()..],
                        Ok(None) => break,
                    }
                }
                self.inbox = rest.to_vec();
                Step::Listen
            }
            Event::Failed { why, .. } => {
                let Place { host, port, .. } = &self.place;
                critical(format!("Failed to dial to {host}:{port}: {why}"))
            }
            Event::Silence => critical("HTTP2 ping failed: context deadline exceeded"),
            _ => critical("HTTP2 ping failed: the server has hung up"),
        }
    }
}

struct Script(Vec<String>);

impl Talk for Script {
    fn go_on(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Begins => Step::Run(std::mem::take(&mut self.0)),
            Event::Exited(code, output) => {
                let status = match code {
                    Some(0) => PASSING,
                    Some(1) => WARNING,
                    _ => CRITICAL,
                };
                Step::Done(status, tail(output))
            }
            Event::Failed { why, .. } => critical(why),
            _ => critical("Timed out running check"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grpc_check_stops_reading_an_endless_message() {
        let mut check = Protocol { kind: "grpc".into(), ..Protocol::default() }.talk();
        check.go_on(Event::Connected);
        let data = [&quorate_wire::http2::head(10_000, 0, 0, 1)[..], &[0], &[0x7f; 9_999]].concat();
        assert!((0..10).any(|_| !matches!(check.go_on(Event::Heard(&data)), Step::Listen | Step::Say(_))));
    }
}
