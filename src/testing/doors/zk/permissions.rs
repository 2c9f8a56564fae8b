//! Runs every operation, as every kind of client, on a znode with a restrictive ACL.

use std::io;
use std::sync::{Arc, Mutex};

use quorate_zookeeper::door::{Config, auth};
use quorate_zookeeper::realm::jute::Write;
use quorate_zookeeper::realm::ops::{code, op};

use super::records::*;
use super::requests::{Client, Frame};
use super::setup::world_with;
use crate::world::World;

const SECRET: &[u8] = b"the secret";
const PASSWORDS: [&[u8]; 2] = [b"ann:sesame", b"eve:guessed"];

/// Captures log output.
#[derive(Clone, Default)]
struct LogCapture(Arc<Mutex<Vec<u8>>>);

impl io::Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogCapture {
    /// Runs `action` and returns its log output.
    fn capture(action: impl FnOnce()) -> String {
        // `tracing` caches whether a log statement is enabled, and all threads share that cache.
        // Without a global subscriber, a parallel test that reaches the statement first would
        // disable it for this thread too.
        _ = tracing::subscriber::set_global_default(
            tracing_subscriber::fmt().with_writer(std::io::sink).finish(),
        );
        let log = LogCapture::default();
        let writer = log.clone();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
        tracing::subscriber::with_default(subscriber.finish(), action);
        let bytes = log.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }
}

/// A request's record, and its expected result for a client without permissions.
enum TestCase {
    /// The request is denied. The string is the target that the audit log must record.
    Denied(Vec<u8>, &'static str),
    /// The request reveals only public data or data about the client itself.
    Harmless(Vec<u8>),
}

/// Returns an ACL that grants access only to the user `ann`, by password or by certificate.
fn owner_acl() -> Vec<u8> {
    encode_acl(&[("digest", &auth::digest(PASSWORDS[0])[..]), ("x509", b"CN=ann")])
}

pub(super) fn create(path: &str, ttl: Option<i64>) -> Vec<u8> {
    let mut record = create_with(path, SECRET, &owner_acl(), if ttl.is_some() { 5 } else { 0 });
    ttl.into_iter().for_each(|ttl| record.put_i64(ttl));
    record
}

/// Encodes a `setWatches` record that restores the first `list_count` kinds of watch on `/hers`,
/// with a last seen zxid of 0.
fn restore_record(list_count: usize) -> Vec<u8> {
    set_watches_record(0, &vec![&["/hers"][..]; list_count])
}

fn test_case(code: i32) -> TestCase {
    use TestCase::{Denied, Harmless};
    match code {
        op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_IF_NOT_EXISTS => {
            Denied(create("/hers/new", None), "/hers/new")
        }
        op::CREATE_TTL => Denied(create("/hers/new", Some(1000)), "/hers/new"),
        op::DELETE | op::TRY_REMOVE | op::REMOVE_RECURSIVE => {
            Denied(path_and_int("/hers/child", -1), "/hers/child")
        }
        op::CHECK_NOT_EXISTS | op::LIST_RECURSIVE => Denied(path_and_int("/hers", -1), "/hers"),
        op::CHECK_STAT => Denied([path_and_int("/hers", -1), vec![0xff; 68]].concat(), "/hers"),
        op::FILTERED_LIST | op::LIST_WITH_DATA => {
            Denied([read_record("/hers", true), vec![0, 1, 1]].concat(), "/hers")
        }
        op::EXISTS | op::GET_DATA | op::GET_CHILDREN | op::GET_CHILDREN2 => {
            Denied(read_record("/hers", true), "/hers")
        }
        op::GET_ACL | op::GET_ALL_CHILDREN_NUMBER => Denied(buffer("/hers"), "/hers"),
        op::SET_DATA => Denied(set_record("/hers"), "/hers"),
        op::SET_ACL => Denied([buffer("/hers"), owner_acl(), int(-1)].concat(), "/hers"),
        op::MULTI => Denied(multi_record(&[(op::SET_DATA, set_record("/hers"))]), "/hers"),
        op::MULTI_READ => {
            Denied(multi_record(&[(op::GET_DATA, read_record("/hers", false))]), "/hers")
        }
        op::RECONFIG => Denied([&[0xff; 12][..], &[0; 8]].concat(), ""),
        op::SASL => Denied(buffer("token"), ""),
        op::AUTH => Denied(auth_record(b"digest", b"super:guessed"), "super"),
        op::SET_WATCHES => Harmless(restore_record(3)),
        op::SET_WATCHES2 => Harmless(restore_record(5)),
        op::ADD_WATCH => Harmless(path_and_int("/hers", 1)),
        op::CHECK_WATCHES | op::REMOVE_WATCHES => Harmless(path_and_int("/hers", 3)),
        op::GET_EPHEMERALS | op::SYNC => Harmless(buffer("/")),
        op::PING | op::WHO_AM_I | op::CLOSE_SESSION => Harmless(Vec::new()),
        // Clients cannot send these as standalone requests.
        op::CHECK | op::DELETE_CONTAINER | op::OPEN_SESSION | op::ERROR => {
            Harmless(path_and_int("/hers", -1))
        }
        unknown_op => panic!("add a test case for {}", op::name(unknown_op)),
    }
}

/// A client's credentials, its name in the audit log, and whether it may access the znode.
struct Caller {
    subject: Option<&'static str>,
    password: Option<&'static [u8]>,
    audit_name: &'static str,
    is_allowed: bool,
}

const CALLERS: [Caller; 7] = [
    Caller { subject: None, password: None, audit_name: "anybody", is_allowed: false },
    Caller {
        subject: None,
        password: Some(PASSWORDS[1]),
        audit_name: "user:eve",
        is_allowed: false,
    },
    Caller { subject: Some("CN=eve"), password: None, audit_name: "CN=eve", is_allowed: false },
    Caller {
        subject: Some("CN=eve"),
        password: Some(PASSWORDS[1]),
        audit_name: "CN=eve user:eve",
        is_allowed: false,
    },
    Caller {
        subject: None,
        password: Some(PASSWORDS[0]),
        audit_name: "user:ann",
        is_allowed: true,
    },
    Caller { subject: Some("CN=ann"), password: None, audit_name: "CN=ann", is_allowed: true },
    Caller {
        subject: None,
        password: Some(b"super:test"),
        audit_name: "super user:super",
        is_allowed: true,
    },
];

impl Caller {
    fn connect(&self, world: &mut World) -> Client {
        let conn = world.connect_zk_as("10.0.0.66:6".parse().unwrap(), self.subject);
        let mut client = Client::handshake(world, conn);
        if let Some(password) = self.password {
            assert_eq!(client.call(world, op::AUTH, &auth_record(b"digest", password)).err, 0);
        }
        client
    }

    /// Sends one request as this caller, then lets the user `ann` change the znode. Returns all
    /// frames that the caller has received.
    fn try_request(&self, code: i32, record: &[u8]) -> Vec<Frame> {
        let digest = Some("super:D/InIHSb7yEEbrWz8b9l71RjZJU=".into());
        let mut world = world_with(Config { super_digest: digest, ..Config::default() });
        let mut ann = CALLERS[4].connect(&mut world);
        for path in ["/hers", "/hers/child"] {
            assert_eq!(ann.call(&mut world, op::CREATE, &create(path, None)).err, 0);
        }
        let mut client = self.connect(&mut world);
        client.send(&mut world, code, record);
        let mut frames = client.receive_all(&mut world);
        ann.call(&mut world, op::SET_DATA, &set_record("/hers"));
        ann.call(&mut world, op::CREATE, &create("/hers/later", None));
        ann.call(&mut world, op::DELETE, &path_and_int("/hers/later", -1));
        frames.extend(client.receive(&mut world));
        frames
    }
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

#[test]
fn protected_nodes_stay_hidden_and_each_denial_is_audited() {
    let hash = auth::digest(PASSWORDS[0]);
    for &(code, name) in op::ALL {
        for caller in &CALLERS {
            let case = format!("{name} by {}", caller.audit_name);
            let (record, denied_path) = match test_case(code) {
                TestCase::Denied(record, action) => (record, Some(action)),
                TestCase::Harmless(record) => (record, None),
            };
            let mut frames = Vec::new();
            let log = LogCapture::capture(|| frames = caller.try_request(code, &record));
            let secrets = [&b"sesame"[..], b"guessed", b"test", &hash[4..], SECRET];
            assert!(
                !secrets.iter().any(|secret| contains(log.as_bytes(), secret)),
                "{case}: {log}"
            );
            let is_always_denied = matches!(code, op::RECONFIG | op::SASL | op::AUTH);
            if let Some(denied_path) =
                denied_path.filter(|_| is_always_denied || !caller.is_allowed)
            {
                // The auth request has added `user:super` to the caller's identities.
                let suffix = if code == op::AUTH { " user:super" } else { "" };
                let audit_name =
                    format!("{}{suffix}", caller.audit_name).replace("anybody user", "user");
                let action = format!("{name} {denied_path}");
                let line = format!(
                    "audit user=\"{audit_name}\" from=10.0.0.66:6 protocol=zk action=\"{}\" \
                     result=denied",
                    action.trim_end()
                );
                assert_eq!(log.matches(&line).count(), 1, "{case}: {line}: {log}");
            } else {
                assert!(!log.contains("result=denied"), "{case}: {log}");
            }
            if caller.is_allowed {
                assert!(
                    frames.iter().all(|frame| frame.err != code::NO_AUTH),
                    "{case}: {frames:?}"
                );
                continue;
            }
            // An unauthorized caller receives at most one response, no events, and none of the
            // protected data.
            assert!(frames.len() <= 1, "{case}: {frames:?}");
            let body = frames.first().map_or(&[][..], |frame| &frame.body);
            for needle in [SECRET, &hash[4..], b"hers", b"child", b"ann"] {
                assert!(!contains(body, needle), "{case}: {frames:?}");
            }
            if denied_path.is_some()
                && !is_always_denied
                && !matches!(code, op::MULTI | op::MULTI_READ)
            {
                assert_eq!((frames[0].err, body), (code::NO_AUTH, &[][..]), "{case}");
            }
        }
    }
}

/// Checks that restored watches report missed changes only for znodes that the client may read.
#[test]
fn restored_watches_do_not_reveal_hidden_nodes() {
    let count_frames =
        |caller: &Caller| caller.try_request(op::SET_WATCHES, &restore_record(3)).len();
    assert_eq!(count_frames(&CALLERS[0]), 1);
    assert!(count_frames(&CALLERS[4]) > 3);
}
