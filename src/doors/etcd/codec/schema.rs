//! The schemas of etcd's messages, and the gateway's path for each method.

use quorate_wire::json::Message;
use quorate_wire::messages;

use crate::codec::methods::Method;

messages! {
    HEADER { 1 cluster_id u64, 2 member_id u64, 3 revision i64, 4 raft_term u64 }
    RECORD { 1 key bytes, 2 create_revision i64, 3 mod_revision i64, 4 version i64, 5 value bytes, 6 lease i64 }
    EVENT { 1 type (PUT DELETE), 2 kv RECORD, 3 prev_kv RECORD }
    BARE { 1 header HEADER }

    RANGE { 1 key bytes, 2 range_end bytes, 3 limit i64, 4 revision i64, 5 sort_order (NONE ASCEND DESCEND),
        6 sort_target (KEY VERSION CREATE MOD VALUE), 7 serializable bool, 8 keys_only bool, 9 count_only bool,
        10 min_mod_revision i64, 11 max_mod_revision i64, 12 min_create_revision i64, 13 max_create_revision i64 }
    RANGED { 1 header HEADER, 2 kvs [RECORD], 3 more bool, 4 count i64 }
    PUT { 1 key bytes, 2 value bytes, 3 lease i64, 4 prev_kv bool, 5 ignore_value bool, 6 ignore_lease bool }
    DONE_PUT { 1 header HEADER, 2 prev_kv RECORD }
    DELETE { 1 key bytes, 2 range_end bytes, 3 prev_kv bool }
    DELETED { 1 header HEADER, 2 deleted i64, 3 prev_kvs [RECORD] }
    COMPARE one_of 4 8 { 1 result (EQUAL GREATER LESS NOT_EQUAL), 2 target (VERSION CREATE MOD VALUE LEASE), 3 key bytes,
        4 version i64, 5 create_revision i64, 6 mod_revision i64, 7 value bytes, 8 lease i64, 64 range_end bytes }
    REQUEST_OP one_of 1 4 { 1 request_range RANGE, 2 request_put PUT, 3 request_delete_range DELETE, 4 request_txn TXN }
    RESPONSE_OP { 1 response_range RANGED, 2 response_put DONE_PUT, 3 response_delete_range DELETED, 4 response_txn TXN_DONE }
    TXN { 1 compare [COMPARE], 2 success [REQUEST_OP], 3 failure [REQUEST_OP] }
    TXN_DONE { 1 header HEADER, 2 succeeded bool, 3 responses [RESPONSE_OP] }
    COMPACT { 1 revision i64, 2 physical bool }

    WATCH_CREATE { 1 key bytes, 2 range_end bytes, 3 start_revision i64, 4 progress_notify bool,
        5 filters [(NOPUT NODELETE)], 6 prev_kv bool, 7 watch_id i64, 8 fragment bool }
    WATCH_CANCEL { 1 watch_id i64 }
    NOTHING {}
    WATCH one_of 1 3 { 1 create_request WATCH_CREATE, 2 cancel_request WATCH_CANCEL, 3 progress_request NOTHING }
    WATCHED { 1 header HEADER, 2 watch_id i64, 3 created bool, 4 canceled bool, 5 compact_revision i64, 6 cancel_reason text,
        7 fragment bool, 11 events [EVENT] }

    GRANT { 1 TTL i64, 2 ID i64 }
    GRANTED { 1 header HEADER, 2 ID i64, 3 TTL i64, 4 error text }
    LEASE { 1 ID i64 }
    RENEWED { 1 header HEADER, 2 ID i64, 3 TTL i64 }
    TIME_TO_LIVE { 1 ID i64, 2 keys bool }
    TIME_LEFT { 1 header HEADER, 2 ID i64, 3 TTL i64, 4 grantedTTL i64, 5 keys [bytes] }
    LEASES { 1 header HEADER, 2 leases [LEASE] }

    LOCK { 1 name bytes, 2 lease i64 }
    LOCKED { 1 header HEADER, 2 key bytes }
    UNLOCK { 1 key bytes }
    CAMPAIGN { 1 name bytes, 2 lease i64, 3 value bytes }
    LEADER_KEY { 1 name bytes, 2 key bytes, 3 rev i64, 4 lease i64 }
    CAMPAIGNED { 1 header HEADER, 2 leader LEADER_KEY }
    PROCLAIM { 1 leader LEADER_KEY, 2 value bytes }
    ELECTION { 1 name bytes }
    ELECTED { 1 header HEADER, 2 kv RECORD }

    MEMBER { 1 ID u64, 2 name text, 3 peerURLs [text], 4 clientURLs [text], 5 isLearner bool }
    MEMBER_LIST { 1 linearizable bool }
    MEMBERS { 1 header HEADER, 2 members [MEMBER] }
    MEMBER_ADD { 1 peerURLs [text], 2 isLearner bool }
    MEMBER_ADDED { 1 header HEADER, 2 member MEMBER, 3 members [MEMBER] }
    MEMBER_ID { 1 ID u64 }
    MEMBER_UPDATE { 1 ID u64, 2 peerURLs [text] }
    MOVE_LEADER { 1 targetID u64 }
    DOWNGRADE_INFO { 1 enabled bool, 2 targetVersion text }
    STATUS { 1 header HEADER, 2 version text, 3 dbSize i64, 4 leader u64, 5 raftIndex u64, 6 raftTerm u64,
        7 raftAppliedIndex u64, 8 errors [text], 9 dbSizeInUse i64, 10 isLearner bool, 11 storageVersion text,
        12 dbSizeQuota i64, 13 downgradeInfo DOWNGRADE_INFO }
    ALARM { 1 action (GET ACTIVATE DEACTIVATE), 2 memberID u64, 3 alarm (NONE NOSPACE CORRUPT) }
    ALARM_MEMBER { 1 memberID u64, 2 alarm (NONE NOSPACE CORRUPT) }
    ALARMS { 1 header HEADER, 2 alarms [ALARM_MEMBER] }
    DOWNGRADE { 1 action (VALIDATE ENABLE CANCEL), 2 version text }
    DOWNGRADED { 1 header HEADER, 2 version text }
    HASH_KV { 1 revision i64 }
    HASHED { 1 header HEADER, 2 hash u32, 3 compact_revision i64, 4 hash_revision i64 }
    SNAPSHOT { 1 header HEADER, 2 remaining_bytes u64, 3 blob bytes, 4 version text }
    AUTH_STATUS { 1 header HEADER, 2 enabled bool, 3 authRevision u64 }
    AUTHENTICATE { 1 name text, 2 password text }
    TOKEN { 1 header HEADER, 2 token text }
    NAME { 1 name text }
    ROLE_NAME { 1 role text }
    USER_OPTIONS { 1 no_password bool }
    USER_ADD { 1 name text, 2 password text, 3 options USER_OPTIONS, 4 hashedPassword text }
    USER_PASSWORD { 1 name text, 2 password text, 3 hashedPassword text }
    USER_GRANT { 1 user text, 2 role text }
    USER_REVOKE { 1 name text, 2 role text }
    ROLES { 1 header HEADER, 2 roles [text] }
    USERS { 1 header HEADER, 2 users [text] }
    PERMISSION { 1 permType (READ WRITE READWRITE), 2 key bytes, 3 range_end bytes }
    ROLE { 1 header HEADER, 2 perm [PERMISSION] }
    ROLE_GRANT { 1 name text, 2 perm PERMISSION }
    ROLE_REVOKE { 1 role text, 2 key bytes, 3 range_end bytes }
}

/// A gateway route: the method and the schemas of its request and response.
pub type GatewayRoute = (Method, &'static Message, &'static Message);

macro_rules! paths {
    ($($($path:literal)|+ => (Method::$Method:ident, $request:expr, $response:expr),)*) => {
        /// All paths of the gateway, without the leading `/v3/`.
        pub const PATHS: &[&str] = &[$($($path,)+)*];

        /// Finds the route for a path under `/v3` or `/v3beta`.
        pub fn call(path: &str) -> Option<GatewayRoute> {
            let path = ["/v3", "/v3beta"].iter().find_map(|version| path.strip_prefix(version)?.strip_prefix('/'));
            Some(match path? {
                $($($path)|+ => (Method::$Method, $request, $response),)*
                _ => return None,
            })
        }

        /// The request schema of a method, if the gateway serves that method.
        pub fn request(method: Method) -> Option<&'static Message> {
            Some(match method {
                $(Method::$Method => $request,)*
                _ => return None,
            })
        }
    };
}

paths! {
        "kv/range" => (Method::Range, &RANGE, &RANGED),
        "kv/put" => (Method::Put, &PUT, &DONE_PUT),
        "kv/deleterange" => (Method::DeleteRange, &DELETE, &DELETED),
        "kv/txn" => (Method::Txn, &TXN, &TXN_DONE),
        "kv/compaction" => (Method::Compact, &COMPACT, &BARE),
        "watch" => (Method::Watch, &WATCH, &WATCHED),
        "lease/grant" => (Method::Grant, &GRANT, &GRANTED),
        "lease/revoke" | "kv/lease/revoke" => (Method::Revoke, &LEASE, &BARE),
        "lease/keepalive" => (Method::KeepAlive, &LEASE, &RENEWED),
        "lease/timetolive" | "kv/lease/timetolive" => (Method::TimeToLive, &TIME_TO_LIVE, &TIME_LEFT),
        "lease/leases" | "kv/lease/leases" => (Method::Leases, &NOTHING, &LEASES),
        "lock/lock" => (Method::Lock, &LOCK, &LOCKED),
        "lock/unlock" => (Method::Unlock, &UNLOCK, &BARE),
        "election/campaign" => (Method::Campaign, &CAMPAIGN, &CAMPAIGNED),
        "election/proclaim" => (Method::Proclaim, &PROCLAIM, &BARE),
        "election/leader" => (Method::Leader, &ELECTION, &ELECTED),
        "election/observe" => (Method::Observe, &ELECTION, &ELECTED),
        "election/resign" => (Method::Resign, &PROCLAIM, &BARE),
        "cluster/member/list" => (Method::MemberList, &MEMBER_LIST, &MEMBERS),
        "cluster/member/add" => (Method::MemberAdd, &MEMBER_ADD, &MEMBER_ADDED),
        "cluster/member/remove" => (Method::MemberRemove, &MEMBER_ID, &MEMBERS),
        "cluster/member/update" => (Method::MemberUpdate, &MEMBER_UPDATE, &MEMBERS),
        "cluster/member/promote" => (Method::MemberPromote, &MEMBER_ID, &MEMBERS),
        "maintenance/transfer-leadership" => (Method::MoveLeader, &MOVE_LEADER, &BARE),
        "maintenance/status" => (Method::Status, &NOTHING, &STATUS),
        "maintenance/alarm" => (Method::Alarm, &ALARM, &ALARMS),
        "maintenance/defragment" => (Method::Defragment, &NOTHING, &BARE),
        "maintenance/downgrade" => (Method::Downgrade, &DOWNGRADE, &DOWNGRADED),
        "maintenance/hash" => (Method::Hash, &NOTHING, &HASHED),
        "maintenance/hashkv" => (Method::HashKv, &HASH_KV, &HASHED),
        "maintenance/snapshot" => (Method::Snapshot, &NOTHING, &SNAPSHOT),
        "auth/status" => (Method::AuthStatus, &NOTHING, &AUTH_STATUS),
        "auth/authenticate" => (Method::Authenticate, &AUTHENTICATE, &TOKEN),
        "auth/enable" => (Method::AuthEnable, &NOTHING, &BARE),
        "auth/disable" => (Method::AuthDisable, &NOTHING, &BARE),
        "auth/user/add" => (Method::UserAdd, &USER_ADD, &BARE),
        "auth/user/get" => (Method::UserGet, &NAME, &ROLES),
        "auth/user/list" => (Method::UserList, &NOTHING, &USERS),
        "auth/user/delete" => (Method::UserDelete, &NAME, &BARE),
        "auth/user/changepw" => (Method::UserChangePassword, &USER_PASSWORD, &BARE),
        "auth/user/grant" => (Method::UserGrantRole, &USER_GRANT, &BARE),
        "auth/user/revoke" => (Method::UserRevokeRole, &USER_REVOKE, &BARE),
        "auth/role/add" => (Method::RoleAdd, &NAME, &BARE),
        "auth/role/get" => (Method::RoleGet, &ROLE_NAME, &ROLE),
        "auth/role/list" => (Method::RoleList, &NOTHING, &ROLES),
        "auth/role/delete" => (Method::RoleDelete, &ROLE_NAME, &BARE),
        "auth/role/grant" => (Method::RoleGrantPermission, &ROLE_GRANT, &BARE),
        "auth/role/revoke" => (Method::RoleRevokePermission, &ROLE_REVOKE, &BARE),
}
