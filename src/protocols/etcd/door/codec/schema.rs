//! The gateway's path for each method, and the schemas of its messages.

use quorate_codecs::etcd::*;
use quorate_codecs::schema::{HasSchema, Schema};

use crate::door::codec::methods::Method;

#[derive(Clone, Copy)]
pub struct GatewayRoute {
    pub method: Method,
    pub request: &'static Schema,
    pub response: &'static Schema,
}

macro_rules! paths {
    ($($($path:literal)|+ => $Method:ident($Request:ident) -> $Response:ident,)*) => {
        /// All paths of the gateway, without the leading `/v3/`.
        pub const PATHS: &[&str] = &[$($($path,)+)*];

        /// Finds the route for a path under `/v3` or `/v3beta`.
        pub fn call(path: &str) -> Option<GatewayRoute> {
            let path = ["/v3", "/v3beta"]
                .iter()
                .find_map(|version| path.strip_prefix(version)?.strip_prefix('/'));
            Some(match path? {
                $($($path)|+ => GatewayRoute {
                    method: Method::$Method,
                    request: $Request::schema(),
                    response: $Response::schema(),
                },)*
                _ => return None,
            })
        }

        /// The request schema of a method, if the gateway serves that method.
        pub fn request(method: Method) -> Option<&'static Schema> {
            Some(match method {
                $(Method::$Method => $Request::schema(),)*
                _ => return None,
            })
        }
    };
}

paths! {
    "kv/range" => Range(RangeRequest) -> RangeResponse,
    "kv/put" => Put(PutRequest) -> PutResponse,
    "kv/deleterange" => DeleteRange(DeleteRangeRequest) -> DeleteRangeResponse,
    "kv/txn" => Txn(TxnRequest) -> TxnResponse,
    "kv/compaction" => Compact(CompactionRequest) -> EmptyResponse,
    "watch" => Watch(WatchRequest) -> WatchResponse,
    "lease/grant" => Grant(LeaseGrantRequest) -> LeaseGrantResponse,
    "lease/revoke" | "kv/lease/revoke" => Revoke(LeaseId) -> EmptyResponse,
    "lease/keepalive" => KeepAlive(LeaseId) -> LeaseKeepAliveResponse,
    "lease/timetolive" | "kv/lease/timetolive" =>
        TimeToLive(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse,
    "lease/leases" | "kv/lease/leases" => Leases(EmptyRequest) -> LeaseLeasesResponse,
    "lock/lock" => Lock(LockRequest) -> LockResponse,
    "lock/unlock" => Unlock(UnlockRequest) -> EmptyResponse,
    "election/campaign" => Campaign(CampaignRequest) -> CampaignResponse,
    "election/proclaim" => Proclaim(ProclaimRequest) -> EmptyResponse,
    "election/leader" => Leader(LeaderRequest) -> LeaderResponse,
    "election/observe" => Observe(LeaderRequest) -> LeaderResponse,
    "election/resign" => Resign(ProclaimRequest) -> EmptyResponse,
    "cluster/member/list" => MemberList(MemberListRequest) -> MemberListResponse,
    "cluster/member/add" => MemberAdd(MemberAddRequest) -> MemberAddResponse,
    "cluster/member/remove" => MemberRemove(MemberId) -> MemberListResponse,
    "cluster/member/update" => MemberUpdate(MemberUpdateRequest) -> MemberListResponse,
    "cluster/member/promote" => MemberPromote(MemberId) -> MemberListResponse,
    "maintenance/transfer-leadership" => MoveLeader(MoveLeaderRequest) -> EmptyResponse,
    "maintenance/status" => Status(EmptyRequest) -> StatusResponse,
    "maintenance/alarm" => Alarm(AlarmRequest) -> AlarmResponse,
    "maintenance/defragment" => Defragment(EmptyRequest) -> EmptyResponse,
    "maintenance/downgrade" => Downgrade(DowngradeRequest) -> DowngradeResponse,
    "maintenance/hash" => Hash(EmptyRequest) -> HashKvResponse,
    "maintenance/hashkv" => HashKv(HashKvRequest) -> HashKvResponse,
    "maintenance/snapshot" => Snapshot(EmptyRequest) -> SnapshotResponse,
    "auth/status" => AuthStatus(EmptyRequest) -> AuthStatusResponse,
    "auth/authenticate" => Authenticate(AuthenticateRequest) -> AuthenticateResponse,
    "auth/enable" => AuthEnable(EmptyRequest) -> EmptyResponse,
    "auth/disable" => AuthDisable(EmptyRequest) -> EmptyResponse,
    "auth/user/add" => UserAdd(AuthUserAddRequest) -> EmptyResponse,
    "auth/user/get" => UserGet(AuthNameRequest) -> AuthRoleListResponse,
    "auth/user/list" => UserList(EmptyRequest) -> AuthUserListResponse,
    "auth/user/delete" => UserDelete(AuthNameRequest) -> EmptyResponse,
    "auth/user/changepw" => UserChangePassword(AuthUserChangePasswordRequest) -> EmptyResponse,
    "auth/user/grant" => UserGrantRole(AuthUserGrantRoleRequest) -> EmptyResponse,
    "auth/user/revoke" => UserRevokeRole(AuthUserRevokeRoleRequest) -> EmptyResponse,
    "auth/role/add" => RoleAdd(AuthNameRequest) -> EmptyResponse,
    "auth/role/get" => RoleGet(AuthRoleRequest) -> AuthRoleGetResponse,
    "auth/role/list" => RoleList(EmptyRequest) -> AuthRoleListResponse,
    "auth/role/delete" => RoleDelete(AuthRoleRequest) -> EmptyResponse,
    "auth/role/grant" => RoleGrantPermission(AuthRoleGrantPermissionRequest) -> EmptyResponse,
    "auth/role/revoke" => RoleRevokePermission(AuthRoleRevokePermissionRequest) -> EmptyResponse,
}
