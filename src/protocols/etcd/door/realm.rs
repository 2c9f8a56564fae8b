//! Helpers that send writes and queries to the realms and decode their replies.
//!
//! Each write or query carries a 64-bit token, which comes back with the reply. The low 32 bits
//! hold the stream id, and the higher bits select the function that handles the reply. These tokens
//! are unrelated to auth tokens.

use quorate_api::core::{self, Announcement};
use quorate_api::door::{Consistency, Cx, Outcome, WriteHeader};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::ops::{self, Alarm, Op, Query, alarm};
use quorate_tables::RealmId;

use crate::door::codec::grpc::{Rejection, RpcResult, code, rpc_error};
use crate::door::codec::write;
use crate::door::config::Config;

/// Marks the token of a write whose outcome is ignored.
pub(crate) const TOKEN_IGNORED: u64 = 1 << 32;
/// Marks the token of a read for a health check or a metrics scrape.
pub(crate) const TOKEN_PROBE: u64 = 1 << 33;
/// Marks the token of a read or write that looks up the user of an auth token or of a certificate.
pub(crate) const TOKEN_RESOLVE: u64 = 1 << 34;
/// Marks the token of a write that logs a user in.
pub(crate) const TOKEN_LOGIN: u64 = 1 << 35;
/// Marks the token of a read or write of the v2 API.
pub(crate) const TOKEN_V2_API: u64 = 1 << 36;
/// Marks the token of a read or write that the mover has requested. The low 32 bits hold the
/// mover's request id.
pub(crate) const TOKEN_MOVER: u64 = 1 << 37;
/// Marks the token of a precheck: a read that checks the permission for a write before the write
/// enters the log. If `TOKEN_RESOLVE` is also set, that write is the lookup of a simple (non-JWT)
/// auth token.
pub(crate) const TOKEN_PRECHECK: u64 = 1 << 38;
/// Marks the token of the door's own write to the key of a lock or election. The low 32 bits
/// identify its `KeyWrite`.
pub(crate) const TOKEN_RECIPE_KEY: u64 = 1 << 39;
/// Marks the token of a request to the leader's lease timers.
pub(crate) const TOKEN_LEASE: u64 = 1 << 40;
/// Marks the token of a job.
pub(crate) const TOKEN_JOB: u64 = 1 << 41;

/// The kinds of alarms and their names.
pub const ALARMS: [(u64, &str); 2] = [(alarm::NO_SPACE, "NOSPACE"), (alarm::CORRUPT, "CORRUPT")];

/// Returns the header for a key-value write on behalf of `user`.
pub(crate) fn kv_write(user: u32) -> WriteHeader {
    WriteHeader { principal: user, ..kv_command(ops::WRITE) }
}

/// Requests a read view of the key space. The realm checks that `cx.user` may read the given range.
pub(crate) fn request_view(
    cx: &mut Cx<'_>,
    consistency: Consistency,
    token: u64,
    key: &[u8],
    end: &[u8],
) {
    cx.read(Kv::ID, consistency, token, |out| {
        out.push(ops::READ_VIEW);
        ops::write_range(out, key, end, &ops::RangeParams::default());
    });
}

/// Requests a read view of all keys. The realm grants such a view only to root.
pub(crate) fn request_full_view(cx: &mut Cx<'_>, token: u64) {
    cx.read(Kv::ID, Consistency::Local, token, |out| out.push(ops::READ_VIEW));
}

pub(crate) fn read(cx: &mut Cx<'_>, consistency: Consistency, token: u64, query: Query) {
    let query = query.encode();
    cx.read(Kv::ID, consistency, token, |out| out.extend_from_slice(&query));
}

/// The realm's reply to a write, or `None` if the outcome is unknown.
pub(crate) fn reply_of(outcome: Outcome<'_>) -> Option<&[u8]> {
    if let Outcome::Done { reply, .. } = outcome { Some(reply) } else { None }
}

/// Validates `op` (see `write::encode`) and proposes it on behalf of `cx.user`.
pub(crate) fn propose(cx: &mut Cx<'_>, token: u64, op: Op) -> RpcResult {
    let payload = write::encode(op)?;
    cx.write(&kv_write(cx.user), token, |out| out.extend_from_slice(&payload));
    Ok(())
}

pub fn malformed_reply() -> Rejection {
    rpc_error(code::INTERNAL, "the state machine returned a malformed reply")
}

pub(crate) fn ok_reply(mut bytes: &[u8]) -> RpcResult<Reply<'_>> {
    match Reply::decode(&mut bytes).ok_or(malformed_reply())? {
        reply if reply.status == Status::Ok => Ok(reply),
        Reply { status: Status::Lost, body: text @ [_, ..], .. } => {
            Err(rpc_error(code::DATA_LOSS, String::from_utf8_lossy(text).into_owned()))
        }
        reply => Err(reply.status.into()),
    }
}

/// The body of the reply to `Query::Totals`, as a sequence of 64-bit words. The module `ops`
/// documents the layout.
pub struct Totals<'a>(&'a [[u8; 8]]);

impl<'a> Totals<'a> {
    /// The index of each value in the reply, as an argument for `word`.
    pub const COMPACT_REVISION: usize = 0;
    pub const KEYS: usize = 1;
    pub const LEASES: usize = 4;
    pub const DB_SIZE: usize = 6;
    pub const QUOTA: usize = 7;
    pub const DOWNGRADE_MINOR: usize = 8;
    const WORDS_BEFORE_ALARMS: usize = 9;

    pub fn new(body: &'a [u8]) -> Totals<'a> {
        Totals(body.as_chunks().0)
    }

    /// Returns word `index`, or 0 if the reply is shorter.
    pub fn word(&self, index: usize) -> u64 {
        self.0.get(index).map_or(0, |word| u64::from_le_bytes(*word))
    }

    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        decode_alarms(self.0.get(Totals::WORDS_BEFORE_ALARMS..).unwrap_or_default())
    }

    /// The names of the active alarms.
    pub fn alarm_names(&self) -> impl Iterator<Item = &'static str> {
        self.alarms().filter_map(|alarm| {
            ALARMS.iter().find(|(kind, _)| *kind == alarm.kind).map(|(_, name)| *name)
        })
    }
}

pub fn decode_alarms(words: &[[u8; 8]]) -> impl Iterator<Item = Alarm> {
    let decode_alarm = |[kind, member]: &[[u8; 8]; 2]| Alarm {
        kind: u64::from_le_bytes(*kind),
        member: u64::from_le_bytes(*member),
    };
    words.as_chunks().0.iter().map(decode_alarm)
}

pub fn auth_command(user: u32) -> WriteHeader {
    WriteHeader { principal: user, ..kv_command(ops::AUTH) }
}

/// Writes this node's client URLs and name to the log, so that every member can list them. Both are
/// optional.
pub fn announce(cx: &mut Cx<'_>, config: &Config) {
    let header = WriteHeader { realm: RealmId::CORE, ..kv_command(core::ANNOUNCE) };
    let node = cx.cluster_view().node_id;
    let mut text = config.client_urls.clone().unwrap_or_default();
    text.extend(config.name.iter().flat_map(|name| ["\n", name]));
    cx.write(&header, 0, |out| Announcement { node, text: text.as_bytes() }.write(out));
}

/// Returns the header for a `kv` command without a user.
pub fn kv_command(kind: u8) -> WriteHeader {
    WriteHeader { realm: Kv::ID, kind, feature: 0, principal: 0, session: 0, request: 0 }
}
