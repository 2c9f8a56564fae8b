//! The exchange with a check's target for each protocol, and the status that results from it.

use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{HealthCheckRequest, HealthCheckResponse, ServingStatus, rpc};
use quorate_codecs::http2::{PREFACE, frame, parse_frame, put_frame_header, put_settings};
use quorate_codecs::protobuf::Message;

use super::http::{HttpProbe, tail};
use crate::door::host::ALIVE_OUTPUT;
use crate::door::records::UNREACHABLE_OUTPUT;
use crate::probe::{Endpoint, Event, ProbeProtocol, Step};
use crate::realm::records::{CRITICAL, PASSING};

const WARNING: &str = "warning";

/// The protocol and target of a probe.
#[derive(Clone, Debug, Default)]
pub struct Protocol {
    pub kind: String,
    /// The target as written in the definition, for the check's output.
    pub target: String,
    pub args: Vec<String>,
    pub http: HttpProbe,
    pub destination: Endpoint,
}

impl Protocol {
    pub fn new_exchange(&self) -> Box<dyn ProbeProtocol> {
        let destination = self.destination.clone();
        let target = self.target.clone();
        match &self.kind[..] {
            "http" => Box::new(self.http.clone()),
            "grpc" => Box::new(GrpcHealth {
                destination,
                target,
                client: GrpcClient::default(),
                received_bytes: 0,
            }),
            "h2ping" => Box::new(H2Ping { destination, input: Vec::new() }),
            "script" => Box::new(ScriptProbe(self.args.clone())),
            "host" => Box::new(HostProbe(destination)),
            _ => Box::new(ConnectProbe { destination, target }),
        }
    }
}

fn critical(output: impl Into<String>) -> Step {
    Step::Done(CRITICAL, output.into())
}

/// A TCP or UDP probe. A TCP check passes if the connection is accepted. A UDP check passes unless
/// the datagram is refused.
struct ConnectProbe {
    destination: Endpoint,
    target: String,
}

impl ProbeProtocol for ConnectProbe {
    fn on_event(&mut self, event: Event<'_>) -> Step {
        let kind = if self.destination.is_udp { "UDP" } else { "TCP" };
        match event {
            Event::Started => Step::Connect(self.destination.clone()),
            Event::Connected if self.destination.is_udp => Step::Send(Vec::new()),
            Event::Failed { reason: error, .. } => critical(error),
            _ => Step::Done(PASSING, format!("{kind} connect {}: Success", self.target)),
        }
    }
}

/// Tests whether a host is reachable. A refused connection counts as reachable.
struct HostProbe(Endpoint);

impl ProbeProtocol for HostProbe {
    fn on_event(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Started => Step::Connect(self.0.clone()),
            Event::Failed { is_reachable: false, .. } => critical(UNREACHABLE_OUTPUT),
            _ => Step::Done(PASSING, ALIVE_OUTPUT.into()),
        }
    }
}

struct GrpcHealth {
    destination: Endpoint,
    /// The check's target, in the form `HOST:PORT` or `HOST:PORT/SERVICE`.
    target: String,
    client: GrpcClient,
    received_bytes: usize,
}

const GRPC_RESPONSE_MAX: usize = 64 << 10;

impl GrpcHealth {
    fn on_grpc_event(&mut self, grpc_event: GrpcEvent) -> Option<Step> {
        match grpc_event {
            GrpcEvent::Ready => None,
            GrpcEvent::Message(_, message) => {
                Some(match HealthCheckResponse::decode(&message[..]).unwrap_or_default().status() {
                    ServingStatus::Serving => {
                        Step::Done(PASSING, format!("gRPC check {}: success", self.target))
                    }
                    other => {
                        let status = ServingStatus::NAMES[other as usize];
                        critical(format!("gRPC {} serving status: {status}", self.target))
                    }
                })
            }
            GrpcEvent::Ended(_, code, error) => {
                Some(critical(format!("rpc error: code = {} desc = {error}", code_name(code))))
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

impl ProbeProtocol for GrpcHealth {
    fn on_event(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Started => Step::Connect(self.destination.clone()),
            Event::Connected => {
                let (address, service) = self.target.split_once('/').unwrap_or((&self.target, ""));
                self.client.authority = address.into();
                let mut out = self.client.connect();

                let request = HealthCheckRequest { service: service.into() };
                self.client.call(&mut out, rpc::HEALTH_CHECK.path, &request.encode_to_vec());
                Step::Send(out)
            }
            Event::Received(bytes) => {
                self.received_bytes += bytes.len();
                if self.received_bytes > GRPC_RESPONSE_MAX {
                    return critical(
                        "rpc error: code = ResourceExhausted desc = the response is too large",
                    );
                }

                let mut out = Vec::new();
                match self.client.receive(bytes, &mut out) {
                    Err(error) => critical(error.to_string()),
                    Ok(events) => {
                        let result = events
                            .into_iter()
                            .find_map(|grpc_event| self.on_grpc_event(grpc_event));
                        result.unwrap_or(if out.is_empty() {
                            Step::Receive
                        } else {
                            Step::Send(out)
                        })
                    }
                }
            }
            Event::TimedOut => {
                critical("rpc error: code = DeadlineExceeded desc = context deadline exceeded")
            }
            Event::Failed { reason: error, .. } => critical(format!(
                "rpc error: code = Unavailable desc = connection error: desc = \"transport: Error \
                 while dialing: {error}\""
            )),
            _ => critical("rpc error: code = Unavailable desc = the server closed the connection"),
        }
    }
}

struct H2Ping {
    destination: Endpoint,
    input: Vec<u8>,
}

impl ProbeProtocol for H2Ping {
    fn on_event(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Started => Step::Connect(self.destination.clone()),
            Event::Connected => {
                let mut out = PREFACE.to_vec();
                put_settings(&mut out, &[]);
                put_frame_header(&mut out, 8, frame::PING, 0, 0);
                out.extend_from_slice(b"quorate!");
                Step::Send(out)
            }
            Event::Received(bytes) => {
                self.input.extend_from_slice(bytes);
                let mut rest = &self.input[..];
                loop {
                    match parse_frame(rest) {
                        Err(error) => return critical(format!("HTTP2 ping failed: {error}")),
                        Ok(Some(frame))
                            if frame.kind == frame::PING && frame.flags & frame::ACK != 0 =>
                        {
                            return Step::Done(PASSING, "HTTP2 ping was successful".into());
                        }
                        Ok(Some(frame)) => rest = &rest[frame::HEADER_BYTES + frame.body.len()..],
                        Ok(None) => break,
                    }
                }

                self.input = rest.to_vec();
                Step::Receive
            }
            Event::Failed { reason: error, .. } => {
                let Endpoint { host, port, .. } = &self.destination;
                critical(format!("Failed to dial to {host}:{port}: {error}"))
            }
            Event::TimedOut => critical("HTTP2 ping failed: context deadline exceeded"),
            _ => critical("HTTP2 ping failed: the server closed the connection"),
        }
    }
}

struct ScriptProbe(Vec<String>);

impl ProbeProtocol for ScriptProbe {
    fn on_event(&mut self, event: Event<'_>) -> Step {
        match event {
            Event::Started => Step::Exec(std::mem::take(&mut self.0)),
            Event::Exited(code, output) => {
                let status = match code {
                    Some(0) => PASSING,
                    Some(1) => WARNING,
                    _ => CRITICAL,
                };
                Step::Done(status, tail(output))
            }
            Event::Failed { reason: error, .. } => critical(error),
            _ => critical("Timed out running check"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grpc_check_stops_reading_an_endless_message() {
        let mut check = Protocol { kind: "grpc".into(), ..Protocol::default() }.new_exchange();
        check.on_event(Event::Connected);
        let data =
            [&quorate_codecs::http2::frame_header(10_000, 0, 0, 1)[..], &[0], &[0x7f; 9_999]]
                .concat();
        assert!((0..10).any(|_| !matches!(
            check.on_event(Event::Received(&data)),
            Step::Receive | Step::Send(_)
        )));
    }
}
