//! Status, alarms, quota, downgrades, and gRPC's health service.

use quorate_api::Meter;
use quorate_api::door::{Cx, WriteHeader};
use quorate_codecs::etcd::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, DowngradeAction, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HealthCheckRequest, HealthCheckResponse, HealthListEntry,
    HealthListResponse, ServingStatus, StatusResponse,
};
use quorate_codecs::protobuf::put_fields;
use quorate_kv::ops::{self, Alarm, MaintenanceOp, StoragePolicy};

use crate::door::codec::grpc::{BAD_TARGET, BAD_TARGET_FORMAT, RpcResult, code, decode, rpc_error};
use crate::door::codec::methods::Method;
use crate::door::codec::records::{Header, member_id};
use crate::door::config::{VERSION, cluster_version};
use crate::door::realm::{ALARMS, Totals, decode_alarms, kv_command, ok_reply};
use crate::door::state::call::Request;
use crate::door::state::session::Session;

/// Proposes this node's quota and history retention for the cluster.
pub fn propose_storage_policy(cx: &mut Cx<'_>, policy: StoragePolicy) {
    let policy = StoragePolicy { member: Header::new(cx.cluster_view()).member, ..policy };
    propose_maintenance(cx, ops::INTERNAL_USER, 0, &MaintenanceOp::SetPolicy(policy));
}

pub fn propose_maintenance(cx: &mut Cx<'_>, user: u32, token: u64, op: &MaintenanceOp) {
    let header = WriteHeader { principal: user, ..kv_command(ops::MAINTAIN) };
    let payload = op.encode();
    cx.write(&header, token, |out| out.extend_from_slice(&payload));
}

/// Translates an `AlarmRequest` or a `DowngradeRequest` into the realm's operation.
pub fn parse(method: Method, message: &[u8], meter: &Meter) -> RpcResult<MaintenanceOp> {
    let unknown_action_error = |_| rpc_error(code::UNKNOWN, "etcdserver: unknown method");
    if method == Method::Alarm {
        let AlarmRequest { action, member_id: member, alarm } = decode(message, meter)?;
        let kind = alarm as u64;
        return Ok(match AlarmAction::try_from(action).map_err(unknown_action_error)? {
            AlarmAction::Get => MaintenanceOp::ListAlarms { kind },
            AlarmAction::Activate => MaintenanceOp::RaiseAlarm(Alarm { kind, member }),
            AlarmAction::Deactivate => MaintenanceOp::ClearAlarm(Alarm { kind, member }),
        });
    }
    let DowngradeRequest { action, version } = decode(message, meter)?;
    let action = DowngradeAction::try_from(action).map_err(unknown_action_error)?;
    if action == DowngradeAction::Cancel {
        return Ok(MaintenanceOp::Downgrade { minor: 0, validate_only: false });
    }
    let (major, minor) = parse_version(&version).ok_or(BAD_TARGET_FORMAT)?;
    let current_version = parse_version(VERSION).expect("the version has three parts");
    if (major, minor) != (current_version.0, current_version.1 - 1) {
        return Err(BAD_TARGET);
    }
    Ok(MaintenanceOp::Downgrade { minor, validate_only: action == DowngradeAction::Validate })
}

/// Parses the major and minor version from `3.6`, or from `3.6.0` with an optional suffix.
fn parse_version(text: &str) -> Option<(u64, u64)> {
    let version_core = text.split(['-', '+']).next()?;
    let parts: Vec<u64> =
        version_core.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
    match parts[..] {
        [major, minor] if version_core == text => Some((major, minor)),
        [major, minor, _] => Some((major, minor)),
        _ => None,
    }
}

/// Appends the fields of an `AlarmResponse` or a `DowngradeResponse`, given the body of the realm's
/// reply.
pub fn put_maintenance_reply(out: &mut Vec<u8>, method: Method, body: &[u8]) {
    if method == Method::Downgrade {
        let version = cluster_version().trim_end_matches(".0").into();
        return put_fields(out, &DowngradeResponse { header: None, version });
    }
    let alarms = decode_alarms(body.as_chunks().0)
        .map(|Alarm { kind, member }| AlarmMember { member_id: member, alarm: kind as i32 });
    put_fields(out, &AlarmResponse { header: None, alarms: alarms.collect() });
}

impl Session {
    /// Responds to a `Status` call.
    pub(crate) fn on_totals(&mut self, cx: &mut Cx<'_>, stream: u32, bytes: &[u8]) -> RpcResult {
        let reply = ok_reply(bytes)?;
        let totals = Totals::new(reply.body);
        let cluster_view = cx.cluster_view();
        let header = Header::new(cluster_view);
        let [size, quota, downgrade_minor] =
            [Totals::DB_SIZE, Totals::QUOTA, Totals::DOWNGRADE_MINOR]
                .map(|index| totals.word(index));
        let size = size.max(1); // etcdctl divides by the size.

        let is_learner = cluster_view
            .members
            .iter()
            .any(|member| member.node == cluster_view.node_id && !member.is_voter);
        let leader = cluster_view.leader.map_or(0, |leader| member_id(header.cluster, leader.0));

        let mut errors = Vec::from_iter((leader == 0).then(|| "etcdserver: no leader".to_owned()));
        for Alarm { kind, member } in totals.alarms() {
            let name = ALARMS
                .iter()
                .find(|(alarm_kind, _)| *alarm_kind == kind)
                .map_or("", |(_, name)| name);
            let member_prefix =
                if member == 0 { String::new() } else { format!("memberID:{member} ") };
            errors.push(format!("{member_prefix}alarm:{name}"));
        }

        let downgrade_info = match downgrade_minor {
            0 => DowngradeInfo::default(),
            minor => DowngradeInfo { enabled: true, target_version: format!("3.{minor}.0") },
        };

        let response = StatusResponse {
            header: header.to_message(reply.revision),
            version: VERSION.into(),
            db_size: size,
            leader,
            raft_index: cx.applied().0,
            raft_term: header.term,
            raft_applied_index: cx.applied().0,
            errors,
            db_size_in_use: size,
            is_learner,
            storage_version: cluster_version(),
            db_size_quota: quota,
            downgrade_info: Some(downgrade_info),
        };
        self.respond_with(cx, stream, &response);
        Ok(())
    }

    /// Serves `grpc.health.v1.Health`. It knows only the empty service name, which stands for the
    /// whole server.
    pub(crate) fn execute_health(&mut self, cx: &mut Cx<'_>, request: Request<'_>) -> RpcResult {
        let Request { stream, method, message } = request;
        let is_known = method == Method::HealthList
            || decode::<HealthCheckRequest>(message, cx.meter())?.service.is_empty();
        let status = if is_known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
        let response = HealthCheckResponse { status: status.into() };
        match method {
            // The stream stays open. The status never changes while the server runs.
            Method::HealthWatch => self.send_message(cx, stream, |out| put_fields(out, &response)),
            Method::HealthList => {
                let statuses =
                    vec![HealthListEntry { key: Some(Vec::new()), value: Some(response) }];
                self.respond_with(cx, stream, &HealthListResponse { statuses });
            }
            _ if is_known => self.respond_with(cx, stream, &response),
            _ => return Err(rpc_error(code::NOT_FOUND, "unknown service")),
        }
        Ok(())
    }
}
