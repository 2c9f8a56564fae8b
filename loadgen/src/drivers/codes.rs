//! Descriptions of the protocols' error codes.

use quorate_frames::wire::ErrorCode;

use crate::drivers::dns::INCOMPLETE_RESPONSE;
use crate::types::Protocol;

/// ZooKeeper's `KeeperException.Code`.
const ZK_CODES: [(i32, &str); 24] = [
    (-1, "system error"),
    (-2, "runtime inconsistency"),
    (-3, "data inconsistency"),
    (-4, "connection loss"),
    (-5, "marshalling error"),
    (-6, "unimplemented: the server is older than this request"),
    (-7, "operation timeout"),
    (-8, "bad arguments"),
    (-101, "no node"),
    (-102, "no permission: pass --user"),
    (-103, "bad version"),
    (-108, "no children for ephemerals"),
    (-110, "node exists"),
    (-111, "not empty"),
    (-112, "session expired"),
    (-114, "invalid access list"),
    (-115, "authentication failed"),
    (-118, "session moved"),
    (-119, "read-only server"),
    (-121, "no watcher"),
    (-122, "request timeout"),
    (-124, "reconfiguration disabled"),
    (-125, "quota exceeded"),
    (-127, "throttled"),
];

/// The descriptions of the gRPC status codes, starting at code 1.
const GRPC_CODES: [&str; 16] = [
    "cancelled",
    "unknown",
    "invalid argument: no credentials, or wrong ones?",
    "deadline exceeded",
    "not found",
    "already exists",
    "permission denied: pass --user",
    "resource exhausted",
    "failed precondition",
    "aborted",
    "out of range",
    "unimplemented: is this etcd 3?",
    "internal",
    "unavailable",
    "data loss",
    "unauthenticated: pass --user",
];

const HTTP_CODES: [(i32, &str); 7] = [
    (400, "bad request"),
    (401, "no permission: pass --token"),
    (403, "no permission: pass --token"),
    (404, "not found: is this a Consul agent?"),
    (429, "too many requests"),
    (500, "internal error"),
    (503, "unavailable"),
];

const DNS_CODES: [(i32, &str); 5] = [
    (1, "format error"),
    (2, "server failure"),
    (3, "no such name"),
    (5, "refused"),
    (INCOMPLETE_RESPONSE, "empty or truncated answer"),
];

pub fn describe(protocol: Protocol, code: i32) -> Option<String> {
    let look_up = |table: &[(i32, &str)]| {
        let (_, description) = table.iter().find(|(known_code, _)| *known_code == code)?;
        Some((*description).into())
    };
    match protocol {
        Protocol::Zk => look_up(&ZK_CODES),
        Protocol::Etcd => {
            GRPC_CODES.get(usize::try_from(code - 1).ok()?).map(|description| (*description).into())
        }
        Protocol::Consul => look_up(&HTTP_CODES),
        Protocol::Nats | Protocol::Frames | Protocol::Map => Some("not acknowledged".into()),
        Protocol::Dns => look_up(&DNS_CODES),
        Protocol::Native => {
            ErrorCode::from_code(u16::try_from(code).ok()?).map(|error_code| error_code.to_string())
        }
    }
}

/// Whether a server responds with this code if it is too busy. The request may succeed later.
pub fn is_overload(protocol: Protocol, code: i32) -> bool {
    match protocol {
        Protocol::Zk => code == -127,
        Protocol::Etcd => code == 8,
        Protocol::Consul => matches!(code, 429 | 503),
        Protocol::Native => code == ErrorCode::Overloaded as i32,
        Protocol::Nats | Protocol::Frames | Protocol::Map | Protocol::Dns => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_have_descriptions() {
        assert_eq!(describe(Protocol::Zk, -101).as_deref(), Some("no node"));
        assert_eq!(describe(Protocol::Etcd, 14).as_deref(), Some("unavailable"));
        assert_eq!(describe(Protocol::Etcd, 0), None);
        assert!(describe(Protocol::Consul, 403).expect("known").contains("--token"));
        assert!(describe(Protocol::Native, 1024).expect("known").contains("frame"));
    }
}
