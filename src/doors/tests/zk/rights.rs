//! Runs every operation, as every kind of client, on a znode with a restrictive ACL.

use std::io;
use std::sync::{Arc, Mutex};

use quorate_base::Identity;
use quorate_doors::zk::{Config, auth};
use quorate_realms::tree::jute::Write;
use quorate_realms::tree::ops::{code, op};

use super::bench::Bench;
use super::talks::{Client, Frame, number, path, read, set};

const SECRET: &[u8] = b"the secret";
const PASSWORDS: [&[u8]; 2] = [b"ann:sesame", b"eve:guessed"];

/// Captures log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    /// Runs `f` and returns its log output.
    fn of(f: impl FnOnce()) -> String {
        let log = Log::default();
        let writer = log.clone();
        let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
        tracing::subscriber::with_default(lines.finish(), f);
        let bytes = log.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }
}

/// A request's record, and its expected result for a client without permissions.
enum Trial {
    /// The request is denied, and the audit log names this target.
    Refused(Vec<u8>, &'static str),
    /// The request reveals only public data or data about the client itself.
    Harmless(Vec<u8>),
}

pub(super) fn auth_record(scheme: &[u8], shown: &[u8]) -> Vec<u8> {
    let mut out = vec![0; 4];
    out.put_bytes(scheme);
    out.put_bytes(shown);
    out
}

/// An ACL that admits only Ann, by password or by certificate.
fn list() -> Vec<u8> {
    let digest = auth::digest(PASSWORDS[0]);
    let mut out = Vec::new();
    out.put_i32(2);
    for (scheme, id) in [(&b"digest"[..], &digest[..]), (b"x509", b"CN=ann")] {
        out.put_i32(31);
        out.put_bytes(scheme);
        out.put_bytes(id);
    }
    out
}

pub(super) fn create(path: &str, ttl: Option<i64>) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_bytes(path.as_bytes());
    out.put_bytes(SECRET);
    out.extend_from_slice(&list());
    out.put_i32(if ttl.is_some() { 5 } else { 0 });
    ttl.into_iter().for_each(|ttl| out.put_i64(ttl));
    out
}

fn multi(code: i32, record: &[u8]) -> Vec<u8> {
    super::talks::multi(&[(code, record.to_vec())])
}

/// A record that restores every kind of watch on `/hers`, with a last seen zxid of 0.
fn watches(vectors: usize) -> Vec<u8> {
    let mut out = vec![0; 8];
    for _ in 0..vectors {
        out.put_i32(1);
        out.put_bytes(b"/hers");
    }
    out
}

fn trial(code: i32) -> Trial {
    use Trial::{Harmless, Refused};
    match code {
        op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_IF_NOT_EXISTS => {
            Refused(create("/hers/new", None), "/hers/new")
        }
        op::CREATE_TTL => Refused(create("/hers/new", Some(1000)), "/hers/new"),
        op::DELETE | op::TRY_REMOVE | op::REMOVE_RECURSIVE => {
            Refused(number("/hers/child", -1), "/hers/child")
        }
        op::CHECK_NOT_EXISTS | op::LIST_RECURSIVE => Refused(number("/hers", -1), "/hers"),
        op::CHECK_STAT => Refused([number("/hers", -1), vec![0xff; 68]].concat(), "/hers"),
        op::FILTERED_LIST | op::LIST_WITH_DATA => {
            Refused([read("/hers", true), vec![0, 1, 1]].concat(), "/hers")
        }
        op::EXISTS | op::GET_DATA | op::GET_CHILDREN | op::GET_CHILDREN2 => {
            Refused(read("/hers", true), "/hers")
        }
        op::GET_ACL | op::GET_ALL_CHILDREN_NUMBER => Refused(path("/hers"), "/hers"),
        op::SET_DATA => Refused(set("/hers"), "/hers"),
        op::SET_ACL => {
            let mut record = path("/hers");
            record.extend_from_slice(&list());
            record.put_i32(-1);
            Refused(record, "/hers")
        }
        op::MULTI => Refused(multi(op::SET_DATA, &set("/hers")), "/hers"),
        op::MULTI_READ => Refused(multi(op::GET_DATA, &read("/hers", false)), "/hers"),
        op::RECONFIG => Refused([&[0xff; 12][..], &[0; 8]].concat(), ""),
        op::SASL => Refused(path("token"), ""),
        op::AUTH => Refused(auth_record(b"digest", b"super:guessed"), "super"),
        op::SET_WATCHES => Harmless(watches(3)),
        op::SET_WATCHES2 => Harmless(watches(5)),
        op::ADD_WATCH => Harmless(number("/hers", 1)),
        op::CHECK_WATCHES | op::REMOVE_WATCHES => Harmless(number("/hers", 3)),
        op::GET_EPHEMERALS | op::SYNC => Harmless(path("/")),
        op::PING | op::WHO_AM_I | op::CLOSE_SESSION => Harmless(Vec::new()),
        // Clients cannot send these as standalone requests.
        op::CHECK | op::DELETE_CONTAINER | op::OPEN_SESSION | op::ERROR => Harmless(number("/hers", -1)),
        new => panic!("say here how {} is tried, and what is to come of it", op::name(new)),
    }
}

/// A client's credentials, its name in the audit log, and whether it may access the znode.
struct Somebody {
    subject: Option<&'static str>,
    password: Option<&'static [u8]>,
    known_as: &'static str,
    may: bool,
}

const fn somebody(
    subject: Option<&'static str>,
    password: Option<&'static [u8]>,
    known_as: &'static str,
    may: bool,
) -> Somebody {
    Somebody { subject, password, known_as, may }
}

const EVERYBODY: [Somebody; 7] = [
    somebody(None, None, "anybody", false),
    somebody(None, Some(PASSWORDS[1]), "user:eve", false),
    somebody(Some("CN=eve"), None, "CN=eve", false),
    somebody(Some("CN=eve"), Some(PASSWORDS[1]), "CN=eve user:eve", false),
    somebody(None, Some(PASSWORDS[0]), "user:ann", true),
    somebody(Some("CN=ann"), None, "CN=ann", true),
    somebody(None, Some(b"super:test"), "super user:super", true),
];

impl Somebody {
    fn come(&self, bench: &mut Bench) -> Client {
        let by = self.subject.map(|subject| Identity { subject: subject.into(), ..Identity::default() });
        let conn = bench.connect_as("10.0.0.66:6".parse().unwrap(), by.as_ref());
        let mut client = Client::at(bench, conn);
        if let Some(password) = self.password {
            assert_eq!(client.call(bench, op::AUTH, &auth_record(b"digest", password)).err, 0);
        }
        client
    }

    /// Sends one request, lets Ann change the znode, and returns all frames that this client has received.
    fn tries(&self, code: i32, record: &[u8]) -> Vec<Frame> {
        let digest = Some("super:D/InIHSb7yEEbrWz8b9l71RjZJU=".into());
        let mut bench = Bench::new(Config { super_digest: digest, ..Config::default() });
        let mut ann = EVERYBODY[4].come(&mut bench);
        for path in ["/hers", "/hers/child"] {
            assert_eq!(ann.call(&mut bench, op::CREATE, &create(path, None)).err, 0);
        }
        let mut client = self.come(&mut bench);
        client.send(&mut bench, code, record);
        bench.settle();
        let mut heard = client.hear(&mut bench);
        ann.call(&mut bench, op::SET_DATA, &set("/hers"));
        ann.call(&mut bench, op::CREATE, &create("/hers/later", None));
        ann.call(&mut bench, op::DELETE, &number("/hers/later", -1));
        heard.extend(client.hear(&mut bench));
        heard
    }
}

fn holds(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn protected_nodes_stay_hidden_and_each_refusal_is_audited() {
    let hash = auth::digest(PASSWORDS[0]);
    for &(code, name) in op::ALL {
        for who in &EVERYBODY {
            let case = format!("{name} by {}", who.known_as);
            let (record, refused) = match trial(code) {
                Trial::Refused(record, what) => (record, Some(what)),
                Trial::Harmless(record) => (record, None),
            };
            let mut heard = Vec::new();
            let log = Log::of(|| heard = who.tries(code, &record));
            let secrets = [&b"sesame"[..], b"guessed", b"test", &hash[4..], SECRET];
            assert!(!secrets.iter().any(|secret| holds(log.as_bytes(), secret)), "{case}: {log}");
            let anyone = matches!(code, op::RECONFIG | op::SASL | op::AUTH);
            if let Some(refused) = refused.filter(|_| anyone || !who.may) {
                // The auth request has added another name.
                let more = if code == op::AUTH { " user:super" } else { "" };
                let known_as = format!("{}{more}", who.known_as).replace("anybody user", "user");
                let what = format!("{name} {refused}");
                let line = format!(
                    "audit who=\"{known_as}\" from=10.0.0.66:6 door=zk what=\"{}\" result=refused",
                    what.trim_end()
                );
                assert_eq!(log.matches(&line).count(), 1, "{case}: {line}: {log}");
            } else {
                assert!(!log.contains("result=refused"), "{case}: {log}");
            }
            if who.may {
                assert!(heard.iter().all(|frame| frame.err != code::NO_AUTH), "{case}: {heard:?}");
                continue;
            }
            // At most one response, no events, and none of Ann's data.
            assert!(heard.len() <= 1, "{case}: {heard:?}");
            let body = heard.first().map_or(&[][..], |frame| &frame.body);
            for part in [SECRET, &hash[4..], b"hers", b"child", b"ann"] {
                assert!(!holds(body, part), "{case}: {heard:?}");
            }
            if refused.is_some() && !anyone && !matches!(code, op::MULTI | op::MULTI_READ) {
                assert_eq!((heard[0].err, body), (code::NO_AUTH, &[][..]), "{case}");
            }
        }
    }
}

/// Restored watches report missed changes only for znodes that the client may read.
#[test]
fn restored_watches_do_not_reveal_hidden_nodes() {
    let heard = |who: &Somebody| who.tries(op::SET_WATCHES, &watches(3)).len();
    assert_eq!(heard(&EVERYBODY[0]), 1);
    assert!(heard(&EVERYBODY[4]) > 3);
}
