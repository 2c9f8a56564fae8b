//! Tests of SASL logins and the permissions that they grant.

use std::sync::Arc;

use md5::{Digest, Md5};
use quorate_doors::zk::sasl::Users;
use quorate_doors::zk::{Board, Config};
use quorate_realms::tree::acl::{Scheme, perm};
use quorate_realms::tree::jute::{Reader, Write};
use quorate_realms::tree::ops::{code, op};

use super::bench::Bench;
use super::talks::{Client, Frame, frames, path, read};

fn bench(config: Config) -> Bench {
    let mut bench = Bench::beside(config, Arc::new(Board::new(1)), 0);
    let users = [("chris", "secret"), ("jürgen", "paß"), ("super", "all")];
    let users = users.map(|(user, password)| (user.to_owned(), password.to_owned()));
    bench.door.admit(Some(Arc::new(Users::new(users.into(), || 7))));
    bench
}

fn md5(bytes: &[u8]) -> String {
    hex::encode(Md5::digest(bytes))
}

/// Builds an RFC 2831 response with the realm and service names of ZooKeeper clients.
fn response(user: &str, password: &str, nonce: &str, authzid: Option<&str>) -> String {
    let secret: Vec<u8> = format!("{user}:zk-sasl-md5:{password}").chars().map(|char| char as u8).collect();
    let mut first = Md5::digest(&secret).to_vec();
    first.extend(format!(":{nonce}:abc").bytes());
    first.extend(authzid.iter().flat_map(|id| format!(":{id}").into_bytes()));
    let second = md5(b"AUTHENTICATE:zookeeper/zk-sasl-md5");
    let proof = md5(format!("{}:{nonce}:00000001:abc:auth:{second}", md5(&first)).as_bytes());
    let authzid = authzid.map_or(String::new(), |id| format!(",authzid=\"{id}\""));
    format!(
        "charset=utf-8,username=\"{user}\",realm=\"zk-sasl-md5\",nonce=\"{nonce}\",nc=00000001,cnonce=\"abc\",\
         digest-uri=\"zookeeper/zk-sasl-md5\",maxbuf=65536,response={proof},qop=auth{authzid}"
    )
}

fn token(reply: &Frame) -> Option<String> {
    let token = Reader::new(&reply.body).bytes().unwrap();
    token.map(|token| String::from_utf8(token.to_vec()).unwrap())
}

/// Runs both steps of a login and returns the last reply. `with` builds the response from the challenge's nonce.
fn login(client: &mut Client, bench: &mut Bench, with: impl FnOnce(&str) -> String) -> Frame {
    let challenge = token(&client.call(bench, op::SASL, &path(""))).unwrap();
    assert!(challenge.starts_with("realm=\"zk-sasl-md5\",nonce=\""), "{challenge}");
    let nonce = challenge.split('"').nth(3).unwrap();
    let xid = client.send(bench, op::SASL, &path(&with(nonce)));
    let reply = client.hear(bench).pop().unwrap();
    assert_eq!((reply.xid, reply.zxid), (xid, 0));
    reply
}

#[test]
fn a_login_needs_the_right_password() {
    let mut bench = bench(Config::default());
    for (user, password, authzid) in [("chris", "secret", None), ("jürgen", "paß", Some("jürgen"))] {
        let mut client = Client::new(&mut bench);
        let reply = login(&mut client, &mut bench, |nonce| response(user, password, nonce, authzid));
        assert!(reply.err == 0 && token(&reply).unwrap().starts_with("rspauth="), "{reply:?}");
        let who = client.call(&mut bench, op::WHO_AM_I, &[]).body;
        assert!(who.ends_with(&[&path("sasl")[..], &path(user)].concat()), "{who:?}");
    }
    type Change = fn(String) -> String;
    let wrong: [(&str, &str, Change); 6] = [
        ("chris", "no", |said| said),
        ("eve", "", |said| said),
        ("chris", "secret", |said| said.replace("qop=auth", "qop=auth-int")),
        ("chris", "secret", |said| said.replace("zookeeper/", "imap/")),
        ("chris", "secret", |said| said.replace("nonce=\"", "nonce=\"0")),
        ("chris", "secret", |said| said + ",,"),
    ];
    for (user, password, change) in wrong {
        let mut client = Client::new(&mut bench);
        let reply = login(&mut client, &mut bench, |nonce| change(response(user, password, nonce, None)));
        assert_eq!((reply.err, token(&reply)), (code::AUTH_FAILED, None), "{user}");
        assert!(bench.take(client.conn).1, "the connection ends");
    }
}

#[test]
fn an_acl_can_name_a_sasl_user() {
    let mut bench = bench(Config { sasl_super: Some("jürgen".into()), ..Config::default() });
    let mut chris = Client::new(&mut bench);
    login(&mut chris, &mut bench, |nonce| response("chris", "secret", nonce, None));
    let mut record = path("/his");
    record.put_bytes(b"");
    record.put_i32(1);
    record.put_i32(perm::ALL);
    [&b"sasl"[..], b"chris"].iter().for_each(|text| record.put_bytes(text));
    record.put_i32(0);
    assert_eq!(chris.call(&mut bench, op::CREATE, &record).err, 0);
    let mut stranger = Client::new(&mut bench);
    assert_eq!(stranger.call(&mut bench, op::GET_DATA, &read("/his", false)).err, code::NO_AUTH);
    for (user, password) in [("chris", "secret"), ("super", "all"), ("jürgen", "paß")] {
        let mut client = Client::new(&mut bench);
        login(&mut client, &mut bench, |nonce| response(user, password, nonce, None));
        assert_eq!(client.call(&mut bench, op::GET_DATA, &read("/his", false)).err, 0, "{user}");
    }
}

#[test]
fn requests_are_refused_until_the_required_authentication() {
    let mut bench = bench(Config { demanded: vec![Scheme::Sasl, Scheme::Digest], ..Config::default() });
    for (code, record) in [(op::PING, vec![]), (op::EXISTS, read("/", false)), (99, vec![])] {
        let mut client = Client::new(&mut bench);
        client.send(&mut bench, code, &record);
        let (heard, ends) = bench.take(client.conn);
        let refused = frames(&heard).pop().unwrap();
        assert_eq!((refused.err, refused.zxid, refused.body.len(), ends), (code::AUTH_REQUIRED, 0, 0, true));
    }
    let mut client = Client::new(&mut bench);
    login(&mut client, &mut bench, |nonce| response("chris", "secret", nonce, None));
    assert_eq!(client.call(&mut bench, op::EXISTS, &read("/", false)).err, 0);
    let mut client = Client::new(&mut bench);
    let reply = login(&mut client, &mut bench, |nonce| response("chris", "no", nonce, None));
    assert_eq!(reply.err, code::AUTH_REQUIRED);
}
