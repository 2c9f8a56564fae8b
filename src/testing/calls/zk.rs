//! Random ZooKeeper requests for all operations in `op::ALL`.

use quorate_base::Rng;
use quorate_zookeeper::door::wire::{write_frame, xid};
use quorate_zookeeper::realm::jute::{Reader, Write};
use quorate_zookeeper::realm::ops::op;

use crate::{Account, Dictionary, RandomClient, ReceiveError, ResponseCounts};

const TIMEOUT_MS: i32 = 30_000;
const ALL_PERMISSIONS: i32 = 31;

/// A ZooKeeper client with one session. If its account has a name, it logs in with the `digest`
/// scheme.
#[derive(Default)]
pub struct ZkClient {
    account: Account,
    input: Vec<u8>,
    is_ready: bool,
    xid: i32,
    counts: ResponseCounts,
}

impl ZkClient {
    pub fn new(account: Account) -> ZkClient {
        ZkClient { account, ..ZkClient::default() }
    }
}

impl RandomClient for ZkClient {
    fn connect(&mut self, _: &mut Rng) -> Vec<u8> {
        *self = ZkClient::new(self.account.clone());
        let mut out = Vec::new();
        write_frame(&mut out, |out| {
            out.put_i32(0); // The version of the protocol.
            out.put_i64(0); // The last zxid seen.
            out.put_i32(TIMEOUT_MS);
            out.put_i64(0); // The session id. 0 requests a new session.
            out.put_bytes(&[0; 16]);
            out.put_bool(false);
        });
        if !self.account.name.is_empty() {
            put_login(&mut out, &self.account);
        }
        out
    }

    fn is_ready(&self) -> bool {
        self.is_ready
    }

    fn write_call(&mut self, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) -> String {
        let (mut code, mut name) = *dict.pick_call(rng, op::ALL);
        // These operations make the server close the connection, so pick once more to make them
        // rarer.
        if code < 0 || matches!(code, op::CHECK | op::DELETE_CONTAINER | op::SASL) {
            (code, name) = *dict.pick_call(rng, op::ALL);
        }
        self.xid += 1;
        write_frame(out, |out| {
            out.put_i32(match code {
                op::PING => xid::PING,
                op::AUTH => xid::AUTH,
                _ => self.xid,
            });
            out.put_i32(code);
            put_record(code, rng, dict, out);
        });
        name.into()
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _: &mut Vec<u8>,
        decoded: &mut Vec<u8>,
    ) -> Result<(), ReceiveError> {
        decoded.extend_from_slice(bytes);
        self.input.extend_from_slice(bytes);
        let mut frames = Reader::new(&self.input);
        let mut unparsed_bytes = self.input.len();
        while let Ok(Some(frame)) = frames.bytes() {
            unparsed_bytes = frames.rest().len();
            let mut header = Reader::new(frame);
            // Count only the responses to calls and pings. This excludes the first frame, which
            // opens the session, as well as watch events and login responses, whose xids are
            // negative.
            if self.is_ready
                && let (Ok(1.. | xid::PING), Ok(_), Ok(code)) =
                    (header.i32(), header.i64(), header.i32())
            {
                self.counts.record(code == 0);
            }
            self.is_ready = true;
        }
        self.input.drain(..self.input.len() - unparsed_bytes);
        Ok(())
    }

    fn response_counts(&self) -> ResponseCounts {
        self.counts
    }

    fn call_names(&self) -> Vec<String> {
        op::ALL.iter().map(|(_, name)| name.to_string()).collect()
    }
}

fn put_record(code: i32, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) {
    match code {
        op::PING | op::WHO_AM_I | op::CLOSE_SESSION => {}
        op::AUTH => put_digest(out, dict.text(rng), b"guess"),
        op::SASL => out.put_bytes(dict.text(rng)),
        op::MULTI => {
            let mut codes =
                vec![op::CREATE, op::CREATE2, op::CREATE_TTL, op::DELETE, op::SET_DATA, op::CHECK];
            codes.extend((op::CHECK_NOT_EXISTS..=op::TRY_REMOVE).filter(|_| rng.chance(0.7)));
            put_multi(&codes, rng, dict, out);
        }
        op::MULTI_READ => {
            let list_codes =
                [op::GET_CHILDREN, op::FILTERED_LIST, op::LIST_WITH_DATA, op::LIST_RECURSIVE];
            put_multi(
                &[[op::GET_DATA, op::GET_DATA, op::EXISTS, op::GET_CHILDREN2], list_codes].concat(),
                rng,
                dict,
                out,
            );
        }
        // Reading this znode makes the server use ClickHouse Keeper's variant of `multiRead` on
        // this connection.
        op::GET_DATA if rng.chance(0.05) => {
            out.put_bytes(b"/keeper/feature_flags");
            out.put_bool(false);
        }
        op::RECONFIG => {
            let leaving_ids = dict.list(rng, 2, |rng, _| rng.between(1, 5).to_string()).join(",");
            out.put_nullable(rng.chance(0.3).then_some(b"server.9=127.0.0.1:1:2:observer;3"));
            out.put_bytes(leaving_ids.as_bytes());
            out.put_nullable(None);
            out.put_i64(-1);
        }
        op::SET_WATCHES | op::SET_WATCHES2 => {
            out.put_i64(if rng.chance(0.5) { 0 } else { dict.number(rng) as i64 });
            for _ in 0..if code == op::SET_WATCHES { 3 } else { 5 } {
                let paths = dict.list(rng, 2, random_path);
                out.put_i32(paths.len() as i32);
                paths.iter().for_each(|path| out.put_bytes(path));
            }
        }
        _ => {
            out.put_bytes(&random_path(rng, dict));
            put_after_path(code, rng, dict, out);
        }
    }
}

fn put_after_path(code: i32, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) {
    let version = *rng.pick(&[-1, -1, -1, 0, 1]);
    match code {
        op::CREATE
        | op::CREATE2
        | op::CREATE_CONTAINER
        | op::CREATE_TTL
        | op::CREATE_IF_NOT_EXISTS => {
            out.put_bytes(dict.payload(rng));
            put_acl(rng, dict, out);
            out.put_i32(match code {
                op::CREATE_CONTAINER => 4,
                op::CREATE_TTL => rng.between(5, 6) as i32,
                op::CREATE_IF_NOT_EXISTS => rng.below(2) as i32,
                _ => rng.below(4) as i32,
            });
            if code == op::CREATE_TTL {
                out.put_i64(rng.between(1, 60_000) as i64);
            }
        }
        op::DELETE | op::CHECK | op::CHECK_NOT_EXISTS | op::TRY_REMOVE => out.put_i32(version),
        op::REMOVE_RECURSIVE | op::LIST_RECURSIVE => {
            let random_limit = dict.number(rng) as i32;
            out.put_i32(*rng.pick(&[1, 100, -1, i32::MAX, random_limit]));
        }
        op::CHECK_STAT => {
            out.put_i32(version);
            out.extend([0xff; 56]);
            out.put_i32(*rng.pick(&[-1, 0, 1])); // The number of children.
            out.put_i64(-1);
        }
        op::FILTERED_LIST => out.extend([2, 3].map(|end| rng.below(end) as u8)),
        op::LIST_WITH_DATA => out.extend([2, 3, 2, 2].map(|end| rng.below(end) as u8)),
        op::SET_DATA => {
            out.put_bytes(dict.payload(rng));
            out.put_i32(version);
        }
        op::SET_ACL => {
            put_acl(rng, dict, out);
            out.put_i32(version);
        }
        op::EXISTS | op::GET_DATA | op::GET_CHILDREN | op::GET_CHILDREN2 => {
            out.put_bool(rng.chance(0.5))
        }
        op::ADD_WATCH => out.put_i32(rng.below(2) as i32),
        op::CHECK_WATCHES | op::REMOVE_WATCHES => out.put_i32(rng.between(1, 5) as i32),
        op::GET_ACL | op::SYNC | op::GET_EPHEMERALS | op::GET_ALL_CHILDREN_NUMBER => {}
        // For any other operation, send zeros, which decode as valid numbers, flags, strings and
        // vectors.
        _ => out.extend_from_slice(&[0; 32]),
    }
}

fn put_multi(codes: &[i32], rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) {
    let put_header = |out: &mut Vec<u8>, code| {
        out.put_i32(code);
        out.put_bool(code == op::ERROR);
        out.put_i32(-1);
    };
    dict.list(rng, 3, |rng, dict| {
        let code = *rng.pick(codes);
        put_header(out, code);
        put_record(code, rng, dict, out);
    });
    put_header(out, op::ERROR);
}

/// Appends the frame of a login with the scheme `digest`.
pub fn put_login(out: &mut Vec<u8>, account: &Account) {
    write_frame(out, |out| {
        out.put_i32(xid::AUTH);
        out.put_i32(op::AUTH);
        put_digest(out, account.name.as_bytes(), account.secret.as_bytes());
    });
}

fn put_digest(out: &mut Vec<u8>, name: &[u8], password: &[u8]) {
    out.put_i32(0);
    out.put_bytes(b"digest");
    out.put_bytes(&[name, b":", password].concat());
}

fn put_acl(rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) {
    let mut entries = dict.list(rng, 1, |rng, dict| {
        let permissions = rng.between(1, ALL_PERMISSIONS as u64) as i32;
        match rng.below(4) {
            0 => (permissions, "auth", Vec::new()),
            1 => (permissions, "ip", format!("10.0.{}.0/24", dict.number(rng) % 256).into_bytes()),
            _ => (permissions, "digest", [dict.text(rng), b":hash"].concat()),
        }
    });
    if rng.chance(0.9) {
        entries.push((ALL_PERMISSIONS, "world", b"anyone".to_vec()));
    }
    put_acl_entries(out, &entries);
}

/// Appends an ACL. Each entry consists of permissions, a scheme and an id.
pub fn put_acl_entries(out: &mut Vec<u8>, entries: &[(i32, &str, impl AsRef<[u8]>)]) {
    out.put_i32(entries.len() as i32);
    for (permissions, scheme, id) in entries {
        out.put_i32(*permissions);
        out.put_bytes(scheme.as_bytes());
        out.put_bytes(id.as_ref());
    }
}

/// Turns a random text of the dictionary into an absolute path. Sometimes returns the parent or a
/// child of that path instead.
fn random_path(rng: &mut Rng, dict: &Dictionary) -> Vec<u8> {
    let random_segments =
        |rng: &mut Rng| dict.text(rng).split(|byte| *byte == b'/').filter(|part| !part.is_empty());
    let mut segments: Vec<&[u8]> = random_segments(rng).collect();
    match rng.below(6) {
        0 => drop(segments.pop()),
        1 => segments.extend(random_segments(rng).next_back()),
        _ => {}
    }
    [b"/", &segments.join(&b'/')[..]].concat()
}
