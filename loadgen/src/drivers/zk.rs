//! The driver for ZooKeeper. It pipelines reads and writes of znodes and matches replies by xid.

pub mod session;

use std::sync::Arc;

use session::{
    CREATE, CREATE2, GET_CHILDREN, GET_DATA, PERSISTENT, PING, Reply, SET_DATA, SYNC, Session,
    XID_PING, begin_frame, end_frame, i32_at, i64_at, put_acl, put_bytes, put_i32,
};

use super::{
    Completion, DecodeError, DecodeResult, Driver, Op, OpKind, RequestSpec, RmwState, Verdict,
    stamp_of,
};
use crate::types::ReadMode;

/// A flag in the xid of the `sync` that precedes a linearizable read. The other bits equal the
/// read's xid.
const SYNC_BIT: i32 = 1 << 30;
/// A flag in the xid of a scan's requests. All requests of one scan have the same xid.
const SCAN_BIT: i32 = 1 << 29;

const CONNECTION_LOSS: i32 = -4;
const OPERATION_TIMEOUT: i32 = -7;
const NO_NODE: i32 = -101;
const BAD_VERSION: i32 = -103;
const NODE_EXISTS: i32 = -110;

const SESSION_MS: i32 = 30_000;
const STAT_LEN: usize = 68;
/// The byte offset of the `version` field within ZooKeeper's `Stat` structure.
const VERSION_OFFSET: usize = 32;

/// The progress of a scan, which consists of several requests.
#[derive(Clone, Copy)]
struct ScanState {
    remaining_replies: u32,
    /// The verdict of the first request that failed, or `Ok`.
    verdict: Verdict,
}

pub struct ZkDriver {
    spec: Arc<RequestSpec>,
    op_kinds: Vec<OpKind>,
    rmw_states: Vec<RmwState>,
    /// The state of each outstanding scan, indexed by tag.
    scans: Vec<ScanState>,
    /// The xids of pending reads whose preceding `sync` failed.
    failed_syncs: Vec<i32>,
    session: Session,
}

impl Driver for ZkDriver {
    fn new(spec: &Arc<RequestSpec>, depth: usize) -> ZkDriver {
        assert!(depth < SCAN_BIT as usize);
        ZkDriver {
            spec: spec.clone(),
            op_kinds: vec![OpKind::Read; depth],
            rmw_states: vec![RmwState::default(); depth],
            scans: vec![ScanState { remaining_replies: 0, verdict: Verdict::Ok }; depth],
            failed_syncs: Vec::new(),
            session: Session::new(&spec.security, SESSION_MS),
        }
    }

    /// Returns the number of ancestor directories of the keys.
    fn root_count(spec: &RequestSpec) -> u64 {
        spec.prefix.bytes().skip(1).filter(|&byte| byte == b'/').count() as u64
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.failed_syncs.clear();
        self.session.handshake(out);
    }

    fn is_ready(&self) -> bool {
        self.session.is_ready
    }

    fn encode(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        let xid = tag as i32;
        self.op_kinds[tag as usize] = op.kind;

        let frame = match op.kind {
            OpKind::CreateRoot => {
                let frame = begin_frame(out, xid, CREATE);
                put_bytes(out, nth_parent(&self.spec.prefix, op.key));
                put_bytes(out, b"");
                put_acl(out, &self.spec.security, PERSISTENT);
                frame
            }
            OpKind::Create => {
                let frame = begin_frame(out, xid, CREATE2);
                self.put_path(op.key, out);
                self.put_value(op.key, op.stamp, out);
                put_acl(out, &self.spec.security, PERSISTENT);
                frame
            }
            OpKind::Write => {
                let frame = begin_frame(out, xid, SET_DATA);
                self.put_path(op.key, out);
                self.put_value(op.key, op.stamp, out);
                put_i32(out, -1);
                frame
            }
            OpKind::Read | OpKind::VerifyRead => {
                if op.kind == OpKind::VerifyRead || self.spec.read_mode == ReadMode::Linearizable {
                    self.put_sync(op.key, xid, out);
                }
                self.begin_get_data(op.key, xid, out)
            }
            OpKind::Scan => return self.encode_scan(op, tag, out),
            OpKind::CompareAndSwap => {
                unreachable!("the plan rejects this operation for this protocol")
            }
            OpKind::Rmw => {
                self.rmw_states[tag as usize] = RmwState::new(op);
                self.begin_get_data(op.key, xid, out)
            }
        };
        end_frame(out, frame);
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        completions: &mut Vec<Completion>,
    ) -> DecodeResult<usize> {
        let mut rest = input;
        while let Some(reply) = self.session.next_reply(&mut rest)? {
            completions.extend(self.on_reply(&reply, out)?);
        }
        Ok(input.len() - rest.len())
    }

    fn heartbeat(&mut self, out: &mut Vec<u8>) {
        let frame = begin_frame(out, XID_PING, PING);
        end_frame(out, frame);
    }
}

impl ZkDriver {
    fn put_path(&self, key: u64, out: &mut Vec<u8>) {
        put_i32(out, self.spec.key_len() as i32);
        self.spec.push_key(key, out);
    }

    fn put_value(&self, key: u64, stamp: u64, out: &mut Vec<u8>) {
        put_i32(out, self.spec.value_len(key, stamp) as i32);
        self.spec.push_value(key, stamp, out);
    }

    fn put_sync(&self, key: u64, read_xid: i32, out: &mut Vec<u8>) {
        let frame = begin_frame(out, read_xid | SYNC_BIT, SYNC);
        self.put_path(key, out);
        end_frame(out, frame);
    }

    /// A scan reads the znodes and also lists their parent's children. loadgen already knows the
    /// names, but a real client would have to list them.
    fn encode_scan(&mut self, op: &Op, tag: u32, out: &mut Vec<u8>) {
        let xid = tag as i32 | SCAN_BIT;
        self.scans[tag as usize] =
            ScanState { remaining_replies: op.stamp as u32 + 1, verdict: Verdict::Ok };

        for index in 0..op.stamp {
            let frame = self.begin_get_data((op.key + index) % self.spec.key_count, xid, out);
            end_frame(out, frame);
        }

        let frame = begin_frame(out, xid, GET_CHILDREN);
        let depth = ZkDriver::root_count(&self.spec).checked_sub(1);
        put_bytes(out, depth.map_or(b"/", |depth| nth_parent(&self.spec.prefix, depth)));
        out.push(0);
        end_frame(out, frame);
    }

    /// Handles a reply. Returns a completion if no further reply belongs to the same operation.
    fn on_reply(
        &mut self,
        reply: &Reply<'_>,
        out: &mut Vec<u8>,
    ) -> DecodeResult<Option<Completion>> {
        let Reply { xid, err, body } = *reply;
        let unexpected_reply =
            || DecodeError(format!("a reply to xid {xid}, which was never sent"));

        if xid < 0 {
            return Ok(None); // Ignore the reply to a ping.
        }
        if xid & SYNC_BIT != 0 {
            if err != 0 {
                self.failed_syncs.push(xid & !SYNC_BIT);
            }
            return Ok(None);
        }

        if xid & SCAN_BIT != 0 {
            let tag = (xid & !SCAN_BIT) as u32;
            let scan = self.scans.get_mut(tag as usize).filter(|scan| scan.remaining_replies > 0);
            let scan = scan.ok_or_else(unexpected_reply)?;
            scan.remaining_replies -= 1;
            if scan.verdict == Verdict::Ok {
                scan.verdict = verdict_of(OpKind::Scan, err);
            }
            return Ok((scan.remaining_replies == 0).then(|| Completion::new(tag, scan.verdict)));
        }

        let kind = *self.op_kinds.get(xid as usize).ok_or_else(unexpected_reply)?;
        if kind == OpKind::Rmw {
            return self.on_rmw(reply, out);
        }

        let mut completion = Completion::new(xid as u32, verdict_of(kind, err));
        if let Some(index) = self.failed_syncs.iter().position(|&failed_xid| failed_xid == xid) {
            self.failed_syncs.swap_remove(index);
            completion.verdict = Verdict::Unknown(CONNECTION_LOSS);
        }
        if err == 0 {
            read_body(kind, body, &mut completion)?;
        }
        Ok(Some(completion))
    }

    fn begin_get_data(&self, key: u64, xid: i32, out: &mut Vec<u8>) -> usize {
        let frame = begin_frame(out, xid, GET_DATA);
        self.put_path(key, out);
        out.push(0);
        frame
    }

    /// Handles a reply within a read-modify-write. Returns a completion if the operation has ended,
    /// and otherwise sends the next request.
    fn on_rmw(&mut self, reply: &Reply<'_>, out: &mut Vec<u8>) -> DecodeResult<Option<Completion>> {
        let Reply { xid, err, body } = *reply;
        let rmw = self.rmw_states[xid as usize];

        if err == 0 && !rmw.is_writing {
            let short_body_error =
                || DecodeError(format!("the body of a read has {} bytes, too few", body.len()));
            let (_, stat) = split_data_and_stat(body).ok_or_else(short_body_error)?;

            let frame = begin_frame(out, xid, SET_DATA);
            self.put_path(rmw.key, out);
            self.put_value(rmw.key, rmw.stamp, out);
            put_i32(out, i32_at(stat, VERSION_OFFSET));
            end_frame(out, frame);
            self.rmw_states[xid as usize].is_writing = true;
        } else if err == BAD_VERSION {
            let frame = self.begin_get_data(rmw.key, xid, out);
            end_frame(out, frame);
            self.rmw_states[xid as usize] =
                RmwState { is_writing: false, retries: rmw.retries + 1, ..rmw };
        } else {
            let verdict = verdict_of(OpKind::Write, err);
            let completion = Completion::new(xid as u32, verdict);
            return Ok(Some(Completion { stamp: rmw.retries, ..completion }));
        }
        Ok(None)
    }
}

/// Copies the revision and the stamp from the body of a successful reply to `completion`.
fn read_body(kind: OpKind, body: &[u8], completion: &mut Completion) -> DecodeResult<()> {
    let short_body_error =
        || DecodeError(format!("the body of a {kind:?} reply has {} bytes, too few", body.len()));
    match kind {
        OpKind::CreateRoot | OpKind::Rmw | OpKind::CompareAndSwap | OpKind::Scan => {}
        OpKind::Write => {
            completion.revision = mzxid(body.get(..STAT_LEN).ok_or_else(short_body_error)?)
        }
        OpKind::Read | OpKind::VerifyRead | OpKind::Create => {
            let (data, stat) = split_data_and_stat(body).ok_or_else(short_body_error)?;
            completion.revision = mzxid(stat);
            completion.stamp = if kind.is_read() { stamp_of(data) } else { 0 };
        }
    }
    Ok(())
}

/// Splits a reply body into a length-prefixed buffer and the Stat that follows it.
fn split_data_and_stat(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = body.split_first_chunk()?;
    let (data, stat) = rest.split_at_checked(i32::from_be_bytes(*length).max(0) as usize)?;
    Some((data, stat.get(..STAT_LEN)?))
}

fn verdict_of(kind: OpKind, err: i32) -> Verdict {
    match err {
        0 => Verdict::Ok,
        // A read of a missing znode succeeds, as in the other protocols. If the znode should exist,
        // the history check reports a lost write.
        NO_NODE if kind.is_read() => Verdict::Ok,
        NODE_EXISTS if matches!(kind, OpKind::Create | OpKind::CreateRoot) => Verdict::Ok,
        CONNECTION_LOSS | OPERATION_TIMEOUT => Verdict::Unknown(err),
        _ => Verdict::Failed(err),
    }
}

fn mzxid(stat: &[u8]) -> u64 {
    i64_at(stat, 8) as u64
}

/// Returns the ancestor of `prefix` at depth `index`. For `/a/b/k`, index 0 is `/a` and index 1 is
/// `/a/b`.
fn nth_parent(prefix: &str, index: u64) -> &[u8] {
    let slash =
        prefix.bytes().enumerate().skip(1).filter(|&(_, byte)| byte == b'/').nth(index as usize);
    let (end, _) = slash.expect("the index is below `root_count`");
    &prefix.as_bytes()[..end]
}

#[cfg(test)]
pub mod tests {
    use super::session::{XID_AUTH, put_i64};
    use super::*;
    use crate::types::Protocol;

    fn driver(read_mode: ReadMode) -> ZkDriver {
        let spec = RequestSpec { read_mode, ..RequestSpec::for_test(Protocol::Zk, "/a/b/k", 4, 8) };
        ZkDriver::new(&Arc::new(spec), 4)
    }

    pub fn reply(xid: i32, err: i32, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_i32(&mut out, 16 + body.len() as i32);
        put_i32(&mut out, xid);
        put_i64(&mut out, 0x77);
        put_i32(&mut out, err);
        out.extend_from_slice(body);
        out
    }

    fn connected_driver(read_mode: ReadMode) -> ZkDriver {
        let mut zk = driver(read_mode);
        let mut out = Vec::new();
        zk.handshake(&mut out);
        let mut response = vec![0, 0, 0, 36, 0, 0, 0, 0, 0, 0, 0x75, 0x30];
        response.extend_from_slice(&5i64.to_be_bytes());
        put_bytes(&mut response, &[9; 16]);
        assert!(!zk.is_ready());
        assert_eq!(zk.decode(&response, &mut out, &mut Vec::new()), Ok(response.len()));
        assert!(zk.is_ready());
        zk
    }

    #[test]
    fn connect_request_matches_the_specification() {
        let mut out = Vec::new();
        driver(ReadMode::Local).handshake(&mut out);
        let mut expected =
            vec![0, 0, 0, 0x2d, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x75, 0x30];
        expected.extend_from_slice(&[0; 8]);
        expected.extend_from_slice(&[0, 0, 0, 16]);
        expected.extend_from_slice(&[0; 17]);
        assert_eq!(out, expected);
    }

    #[test]
    fn authentication_precedes_all_requests() {
        let mut zk = driver(ReadMode::Local);
        let user = Some(("bob".to_string(), "secret".to_string()));
        Arc::make_mut(&mut zk.spec).security.user = user;
        zk = ZkDriver::new(&zk.spec, 4);
        let mut out = Vec::new();
        zk.handshake(&mut out);
        let auth = [
            &[0, 0, 0, 36, 0xff, 0xff, 0xff, 0xfc, 0, 0, 0, 100, 0, 0, 0, 0][..],
            b"\0\0\0\x06digest",
            b"\0\0\0\x0abob:secret",
        ];
        assert!(out.ends_with(&auth.concat()), "{out:?}");
        let mut response = vec![0, 0, 0, 36, 0, 0, 0, 0, 0, 0, 0x75, 0x30, 0, 0, 0, 0, 0, 0, 0, 5];
        put_bytes(&mut response, &[9; 16]);
        assert!(zk.decode(&response, &mut out, &mut Vec::new()).is_ok() && !zk.is_ready());
        assert!(zk.decode(&reply(XID_AUTH, -115, &[]), &mut out, &mut Vec::new()).is_err());
        assert!(
            zk.decode(&reply(XID_AUTH, 0, &[]), &mut out, &mut Vec::new()).is_ok() && zk.is_ready()
        );
        out.clear();
        zk.encode(&Op { kind: OpKind::Create, key: 1, stamp: 1 }, 0, &mut out);
        assert!(out.windows(4).any(|window| window == b"auth"), "only that user may touch it");
    }

    #[test]
    fn every_directory_above_the_keys_is_a_root() {
        let zk = driver(ReadMode::Local);
        assert_eq!(ZkDriver::root_count(&zk.spec), 2);
        assert_eq!(nth_parent(&zk.spec.prefix, 0), b"/a");
        assert_eq!(nth_parent(&zk.spec.prefix, 1), b"/a/b");
    }

    #[test]
    fn a_reply_in_pieces_completes_once_with_its_revision_and_stamp() {
        let mut zk = connected_driver(ReadMode::Local);
        let mut out = Vec::new();
        zk.encode(&Op { kind: OpKind::Read, key: 3, stamp: 0 }, 2, &mut out);
        let mut body = Vec::new();
        put_bytes(&mut body, &77u64.to_le_bytes());
        put_i64(&mut body, 1);
        put_i64(&mut body, 0x2_0000_0001);
        body.resize(body.len() + STAT_LEN - 16, 0);
        let frame = reply(2, 0, &body);
        let mut completions = Vec::new();
        assert_eq!(zk.decode(&frame[..30], &mut out, &mut completions), Ok(0));
        assert_eq!(zk.decode(&frame, &mut out, &mut completions), Ok(frame.len()));
        assert_eq!(completions.len(), 1);
        assert_eq!((completions[0].tag, completions[0].verdict), (2, Verdict::Ok));
        assert_eq!((completions[0].revision, completions[0].stamp), (0x2_0000_0001, 77));
    }

    #[test]
    fn a_read_fails_if_its_sync_failed() {
        let mut zk = connected_driver(ReadMode::Linearizable);
        let mut out = Vec::new();
        zk.encode(&Op { kind: OpKind::Read, key: 3, stamp: 0 }, 1, &mut out);
        let mut body = Vec::new();
        put_bytes(&mut body, b"12345678");
        body.resize(body.len() + STAT_LEN, 0);
        let mut frames = reply(1 | SYNC_BIT, CONNECTION_LOSS, &[]);
        frames.extend(reply(1, 0, &body));
        let mut completions = Vec::new();
        assert_eq!(zk.decode(&frames, &mut out, &mut completions), Ok(frames.len()));
        assert_eq!(completions[0].verdict, Verdict::Unknown(CONNECTION_LOSS));
    }

    #[test]
    fn a_scan_fails_if_any_of_its_requests_failed() {
        const NO_AUTH: i32 = -102;
        let mut zk = connected_driver(ReadMode::Local);
        // Both scans use the same tag, so the second scan also shows that the failure of the first
        // is forgotten.
        for (codes, expected) in
            [([0, NO_AUTH, 0], Verdict::Failed(NO_AUTH)), ([0, NO_NODE, 0], Verdict::Ok)]
        {
            let mut out = Vec::new();
            let mut completions = Vec::new();
            zk.encode(&Op { kind: OpKind::Scan, key: 3, stamp: 2 }, 1, &mut out);
            let replies = codes.map(|code| reply(1 | SCAN_BIT, code, &[])).concat();
            assert_eq!(zk.decode(&replies, &mut out, &mut completions), Ok(replies.len()));
            assert_eq!((completions.len(), completions[0].verdict), (1, expected));
        }
    }

    #[test]
    fn a_write_with_a_stale_version_reads_again() {
        let mut zk = connected_driver(ReadMode::Local);
        let mut out = Vec::new();
        let mut completions = Vec::new();
        zk.encode(&Op { kind: OpKind::Rmw, key: 3, stamp: 7 }, 2, &mut out);
        let read_reply = |version: i32| {
            let mut body = Vec::new();
            put_bytes(&mut body, b"12345678");
            body.resize(body.len() + VERSION_OFFSET, 0);
            put_i32(&mut body, version);
            body.resize(12 + STAT_LEN, 0);
            reply(2, 0, &body)
        };
        for (response, kind, version) in [
            (read_reply(41), SET_DATA, Some(41)),
            (reply(2, BAD_VERSION, &[]), GET_DATA, None),
            (read_reply(42), SET_DATA, Some(42)),
        ] {
            out.clear();
            assert_eq!(zk.decode(&response, &mut out, &mut completions), Ok(response.len()));
            assert_eq!((i32_at(&out, 4), i32_at(&out, 8), completions.len()), (2, kind, 0));
            if let Some(version) = version {
                assert_eq!(
                    i32_at(&out, out.len() - 4),
                    version,
                    "the write uses the version that was read"
                );
            }
        }
        let last_reply = reply(2, 0, &[0; STAT_LEN]);
        assert_eq!(zk.decode(&last_reply, &mut out, &mut completions), Ok(last_reply.len()));
        assert_eq!(
            (completions.len(), completions[0].verdict, completions[0].stamp),
            (1, Verdict::Ok, 1)
        );
    }

    #[test]
    fn wrong_protocol_is_rejected_with_a_reason() {
        let mut zk = connected_driver(ReadMode::Local);
        let error = zk
            .decode(b"HTTP/1.1 400 Bad Request\r\n", &mut Vec::new(), &mut Vec::new())
            .unwrap_err();
        assert!(error.0.contains("not ZooKeeper"), "{error}");
        let unexpected_reply = reply(9, 0, &[]);
        assert!(zk.decode(&unexpected_reply, &mut Vec::new(), &mut Vec::new()).is_err());
    }
}
