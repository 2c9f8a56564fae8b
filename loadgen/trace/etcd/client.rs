//! Sends recorded requests to etcd.

use std::collections::BTreeMap;

use quorate_codecs::DecodeError;
use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{AuthenticateRequest, AuthenticateResponse, rpc};
use quorate_codecs::protobuf::bytes_field;

use super::calls::Calls;
use super::{Request, wire};
use crate::bindings::Bindings;
use crate::client::{Client, Login, Received};
use crate::record;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    AwaitingSettings,
    LoggingIn,
    Ready,
}

pub struct EtcdClient {
    user: Option<(String, String)>,
    grpc: GrpcClient,
    phase: Phase,
    calls: Calls,
    /// The live stream for each recorded one that carries watches or renewals.
    streams: BTreeMap<u32, u32>,
}

impl EtcdClient {
    pub fn new(login: &Login) -> EtcdClient {
        let mut grpc = GrpcClient::default();
        grpc.authority = "loadgen".into();
        EtcdClient {
            user: login.user.clone(),
            grpc,
            phase: Phase::AwaitingSettings,
            calls: Calls::default(),
            streams: BTreeMap::new(),
        }
    }

    fn live_stream(&self, request: &Request) -> Option<u32> {
        let stream = *self.streams.get(&request.stream()?)?;
        self.calls.is_open(stream).then_some(stream)
    }

    fn log_in(&mut self, out: &mut Vec<u8>) -> Phase {
        let Some((name, password)) = self.user.clone() else { return Phase::Ready };
        let (path, message) = rpc::AUTHENTICATE.encode(&AuthenticateRequest { name, password });

        self.grpc.token.clear();
        self.grpc.call(out, path, &message);
        Phase::LoggingIn
    }

    fn on_event(
        &mut self,
        event: GrpcEvent,
        out: &mut Vec<u8>,
        received: &mut Vec<Received>,
    ) -> Result<(), DecodeError> {
        match (event, self.phase) {
            (GrpcEvent::Ready, Phase::AwaitingSettings) => self.phase = self.log_in(out),
            (GrpcEvent::Ready, _) => {}
            (GrpcEvent::Message(_, message), Phase::LoggingIn) => {
                self.grpc.token = bytes_field(&message, AuthenticateResponse::TOKEN).to_vec();
            }
            (GrpcEvent::Ended(_, 0, _), Phase::LoggingIn) => self.phase = Phase::Ready,
            (GrpcEvent::Ended(_, _, text), Phase::LoggingIn) => {
                return Err(DecodeError(format!("the server refuses --user: {text}")));
            }
            (GrpcEvent::Message(stream, message), _) => {
                let size_bytes = message.len();
                received.extend(self.calls.on_message(stream, message, size_bytes));
            }
            (GrpcEvent::Ended(stream, code, _), _) => {
                let replies = self.calls.on_end(stream, code.into());
                received
                    .extend(replies.into_iter().map(|(tag, reply)| Received::Reply(tag, reply)));
            }
        }
        Ok(())
    }
}

impl Client for EtcdClient {
    fn connect(&mut self, out: &mut Vec<u8>) {
        out.extend(self.grpc.connect());
        self.phase = Phase::AwaitingSettings;
        self.calls = Calls::default();
        self.streams.clear();
    }

    fn prepare(&mut self, request: &record::Request, _out: &mut Vec<u8>) -> bool {
        let record::Request::Etcd(request) = request else { return true };
        match (request, self.live_stream(request)) {
            // A client learns the id of a watch from the response.
            (Request::EndStream { .. } | Request::CancelWatch { .. }, stream) => {
                !stream.is_some_and(|stream| self.calls.awaits_reply(stream))
            }
            (_, Some(_)) => true,
            (_, None) => self.phase == Phase::Ready && self.grpc.can_start_call(),
        }
    }

    fn send(
        &mut self,
        tag: u64,
        request: &record::Request,
        bindings: &Bindings,
        out: &mut Vec<u8>,
    ) {
        let record::Request::Etcd(request) = request else { return };
        if let Request::EndStream { stream } = request {
            if let Some(stream) = self.streams.remove(stream) {
                self.grpc.cancel(out, stream);
                self.calls.on_end(stream, 0);
            }
            return;
        }

        let (path, message) = wire::encode(request, bindings);
        let stream = self.live_stream(request).unwrap_or_else(|| self.grpc.start_call(out, path));
        if let Some(recorded_stream) = request.stream() {
            self.streams.insert(recorded_stream, stream);
        }

        self.grpc.send(out, stream, &[message], request.stream().is_none());
        self.calls.on_request(stream, tag, request);
    }

    fn receive(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
        received: &mut Vec<Received>,
    ) -> Result<(), DecodeError> {
        let events = self.grpc.receive(std::mem::take(input), out);
        let events = events.map_err(|error| DecodeError(error.to_string()))?;
        events.into_iter().try_for_each(|event| self.on_event(event, out, received))
    }
}
