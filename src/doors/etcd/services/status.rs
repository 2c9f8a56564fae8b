//! Status, alarms, quota, downgrades, and gRPC's health service.

use quorate_door::{Cx, Write};
use quorate_realms::kv::ops::{self, Alarm, Allowance, Maintain};
use quorate_wire::protobuf::{number_in, put_bytes, put_field, put_message, put_number, within};

use crate::codec::calls::Method;
use crate::codec::grpc::{BAD_TARGET, BAD_TARGET_FORMAT, Refusal, code, refusal};
use crate::codec::records::{Header, member_id};
use crate::config::{VERSION, minor};
use crate::realm::{ALARMS, Totals, alarms, kv_command, ok_reply};
use crate::state::session::Session;

/// Values of `ServingStatus` in gRPC's health service.
const SERVING: u64 = 1;
const SERVICE_UNKNOWN: u64 = 3;

/// Proposes this node's quota and history retention for the cluster.
pub fn allow(cx: &mut Cx<'_>, allowance: Allowance) {
    let allowance = Allowance { member: Header::of(cx.standing()).member, ..allowance };
    maintain(cx, ops::ITSELF, 0, &Maintain::Allow(allowance));
}

pub fn maintain(cx: &mut Cx<'_>, user: u32, token: u64, request: &Maintain) {
    let (write, payload) = (Write { principal: user, ..kv_command(ops::MAINTAIN) }, request.encode());
    cx.write(&write, token, |out| out.extend_from_slice(&payload));
}

/// Translates an `AlarmRequest` or a `DowngradeRequest` into the realm's operation.
pub fn parse(method: Method, message: &[u8]) -> Result<Maintain, Refusal> {
    let [action, member, kind] = [1, 2, 3].map(|field| number_in(message, field));
    match (method, action) {
        (Method::Alarm, 0) => Ok(Maintain::Alarms { kind }),
        (Method::Alarm, 1) => Ok(Maintain::Raise(Alarm { kind, member })),
        (Method::Alarm, 2) => Ok(Maintain::Clear(Alarm { kind, member })),
        (Method::Downgrade, 0 | 1) => {
            let target = std::str::from_utf8(within(message, 2)).ok().and_then(release);
            let target = target.ok_or(BAD_TARGET_FORMAT)?;
            let own = release(VERSION).expect("a release has three numbers");
            let is_next = target == (own.0, own.1 - 1);
            is_next.then_some(Maintain::Downgrade { minor: target.1, tries: action == 0 }).ok_or(BAD_TARGET)
        }
        (Method::Downgrade, 2) => Ok(Maintain::Downgrade { minor: 0, tries: false }),
        _ => Err(refusal(code::UNKNOWN, "etcdserver: unknown method")),
    }
}

/// Parses the major and minor version from `3.6`, or from `3.6.0` with an optional suffix.
fn release(text: &str) -> Option<(u64, u64)> {
    let numbers = text.split(['-', '+']).next()?;
    let all: Vec<u64> = numbers.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    match all[..] {
        [major, minor] if numbers == text => Some((major, minor)),
        [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

/// Appends the fields of an `AlarmResponse` or a `DowngradeResponse`. `body` is that of the realm's reply.
pub fn put_maintained(out: &mut Vec<u8>, method: Method, body: &[u8]) {
    if method == Method::Downgrade {
        return put_bytes(out, 2, minor().trim_end_matches(".0").as_bytes());
    }
    for Alarm { kind, member } in alarms(body.as_chunks().0) {
        put_message(out, 2, |out| {
            put_number(out, 1, member);
            put_number(out, 2, kind);
        });
    }
}

impl Session {
    /// Responds to a `Status` call.
    pub(crate) fn on_totals(&mut self, cx: &mut Cx<'_>, stream: u32, bytes: &[u8]) -> Result<(), Refusal> {
        let reply = ok_reply(bytes)?;
        let totals = Totals::of(reply.body);
        let standing = cx.standing().clone();
        let header = Header::of(&standing);
        let [size, quota, downgrade] = [6, 7, 8].map(|at| totals.word(at));
        let size = size.max(1); // etcdctl divides by it.
        let learns = standing.members.iter().any(|member| member.node == standing.me && !member.votes);
        let applied = cx.applied().0;
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            let leader = standing.leader.map_or(0, |leader| member_id(header.cluster, leader.0));
            put_bytes(out, 2, VERSION.as_bytes());
            put_number(out, 3, size);
            put_number(out, 4, leader);
            put_number(out, 5, applied);
            put_number(out, 6, header.term);
            put_number(out, 7, applied);
            if leader == 0 {
                put_field(out, 8, b"etcdserver: no leader");
            }
            for Alarm { kind, member } in totals.alarms() {
                let name = ALARMS.iter().find(|(known, _)| *known == kind).map_or("", |(_, name)| name);
                let of = if member == 0 { String::new() } else { format!("memberID:{member} ") };
                put_field(out, 8, format!("{of}alarm:{name}").as_bytes());
            }
            put_number(out, 9, size);
            put_number(out, 10, u64::from(learns));
            put_bytes(out, 11, minor().as_bytes());
            put_number(out, 12, quota);
            put_message(out, 13, |out| {
                if downgrade != 0 {
                    put_number(out, 1, 1);
                    put_bytes(out, 2, format!("3.{downgrade}.0").as_bytes());
                }
            });
        });
        Ok(())
    }

    /// Serves `conn.health.v1.Health`. The only known service is the empty name, which stands for the whole server.
    pub(crate) fn execute_health(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) -> Result<(), Refusal> {
        let is_known = within(message, 1).is_empty();
        match method {
            Method::HealthWatch => {
                // The stream stays open. The status never changes while the server runs.
                let state = if is_known { SERVING } else { SERVICE_UNKNOWN };
                self.send_message(cx, stream, |out| put_number(out, 1, state));
            }
            Method::HealthList => self.respond(cx, stream, |out| {
                put_message(out, 1, |out| {
                    put_message(out, 1, |_| {});
                    put_message(out, 2, |out| put_number(out, 1, SERVING));
                });
            }),
            _ if is_known => self.respond(cx, stream, |out| put_number(out, 1, SERVING)),
            _ => return Err(refusal(code::NOT_FOUND, "unknown service")),
        }
        Ok(())
    }
}
