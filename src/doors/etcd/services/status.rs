//! Status, alarms, quota, downgrades, and gRPC's health service.

use quorate_door::{Cx, WriteHeader};
use quorate_realms::kv::ops::{self, Alarm, MaintenanceOp, StoragePolicy};
use quorate_wire::protobuf::{bytes_field, number_in, put_bytes, put_field, put_message, put_number};

use crate::codec::grpc::{BAD_TARGET, BAD_TARGET_FORMAT, Rejection, code, rpc_error};
use crate::codec::methods::Method;
use crate::codec::records::{Header, member_id};
use crate::config::{VERSION, cluster_version};
use crate::realm::{ALARMS, Totals, decode_alarms, kv_command, ok_reply};
use crate::state::session::Session;

/// Values of `ServingStatus` in gRPC's health service.
const SERVING: u64 = 1;
const SERVICE_UNKNOWN: u64 = 3;

/// Proposes this node's quota and history retention for the cluster.
pub fn propose_storage_policy(cx: &mut Cx<'_>, policy: StoragePolicy) {
    let policy = StoragePolicy { member: Header::new(cx.cluster_view()).member, ..policy };
    propose_maintenance(cx, ops::INTERNAL_USER, 0, &MaintenanceOp::SetPolicy(policy));
}

pub fn propose_maintenance(cx: &mut Cx<'_>, user: u32, token: u64, request: &MaintenanceOp) {
    let (write, payload) = (WriteHeader { principal: user, ..kv_command(ops::MAINTAIN) }, request.encode());
    cx.write(&write, token, |out| out.extend_from_slice(&payload));
}

/// Translates an `AlarmRequest` or a `DowngradeRequest` into the realm's operation.
pub fn parse(method: Method, message: &[u8]) -> Result<MaintenanceOp, Rejection> {
    let [action, member, kind] = [1, 2, 3].map(|field| number_in(message, field));
    match (method, action) {
        (Method::Alarm, 0) => Ok(MaintenanceOp::ListAlarms { kind }),
        (Method::Alarm, 1) => Ok(MaintenanceOp::RaiseAlarm(Alarm { kind, member })),
        (Method::Alarm, 2) => Ok(MaintenanceOp::ClearAlarm(Alarm { kind, member })),
        (Method::Downgrade, 0 | 1) => {
            let target = std::str::from_utf8(bytes_field(message, 2)).ok().and_then(parse_version);
            let target = target.ok_or(BAD_TARGET_FORMAT)?;
            let current = parse_version(VERSION).expect("a release has three numbers");
            let is_previous_minor = target == (current.0, current.1 - 1);
            is_previous_minor
                .then_some(MaintenanceOp::Downgrade { minor: target.1, validate_only: action == 0 })
                .ok_or(BAD_TARGET)
        }
        (Method::Downgrade, 2) => Ok(MaintenanceOp::Downgrade { minor: 0, validate_only: false }),
        _ => Err(rpc_error(code::UNKNOWN, "etcdserver: unknown method")),
    }
}

/// Parses the major and minor version from `3.6`, or from `3.6.0` with an optional suffix.
fn parse_version(text: &str) -> Option<(u64, u64)> {
    let numbers = text.split(['-', '+']).next()?;
    let parts: Vec<u64> = numbers.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    match parts[..] {
        [major, minor] if numbers == text => Some((major, minor)),
        [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

/// Appends the fields of an `AlarmResponse` or a `DowngradeResponse`, given the body of the realm's reply.
pub fn put_maintenance_reply(out: &mut Vec<u8>, method: Method, body: &[u8]) {
    if method == Method::Downgrade {
        return put_bytes(out, 2, cluster_version().trim_end_matches(".0").as_bytes());
    }
    for Alarm { kind, member } in decode_alarms(body.as_chunks().0) {
        put_message(out, 2, |out| {
            put_number(out, 1, member);
            put_number(out, 2, kind);
        });
    }
}

impl Session {
    /// Responds to a `Status` call.
    pub(crate) fn on_totals(&mut self, cx: &mut Cx<'_>, stream: u32, bytes: &[u8]) -> Result<(), Rejection> {
        let reply = ok_reply(bytes)?;
        let totals = Totals::new(reply.body);
        let cluster_view = cx.cluster_view().clone();
        let header = Header::new(&cluster_view);
        let [size, quota, downgrade] = [6, 7, 8].map(|index| totals.word(index));
        let size = size.max(1); // etcdctl divides by the size.
        let is_learner =
            cluster_view.members.iter().any(|member| member.node == cluster_view.node_id && !member.is_voter);
        let applied_index = cx.applied().0;
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            let leader = cluster_view.leader.map_or(0, |leader| member_id(header.cluster, leader.0));
            put_bytes(out, 2, VERSION.as_bytes());
            put_number(out, 3, size);
            put_number(out, 4, leader);
            put_number(out, 5, applied_index);
            put_number(out, 6, header.term);
            put_number(out, 7, applied_index);
            if leader == 0 {
                put_field(out, 8, b"etcdserver: no leader");
            }
            for Alarm { kind, member } in totals.alarms() {
                let name = ALARMS.iter().find(|(alarm_kind, _)| *alarm_kind == kind).map_or("", |(_, name)| name);
                let member_prefix = if member == 0 { String::new() } else { format!("memberID:{member} ") };
                put_field(out, 8, format!("{member_prefix}alarm:{name}").as_bytes());
            }
            put_number(out, 9, size);
            put_number(out, 10, u64::from(is_learner));
            put_bytes(out, 11, cluster_version().as_bytes());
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

    /// Serves `grpc.health.v1.Health`. The only known service is the empty name, which stands for the whole server.
    pub(crate) fn execute_health(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) -> Result<(), Rejection> {
        let is_known = bytes_field(message, 1).is_empty();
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
            _ => return Err(rpc_error(code::NOT_FOUND, "unknown service")),
        }
        Ok(())
    }
}
