//! Tests of SASL logins and the permissions that they grant.

use std::sync::Arc;

use md5::{Digest, Md5};
use quorate_zookeeper::door::sasl::Users;
use quorate_zookeeper::door::{Config, ServerStats};
use quorate_zookeeper::realm::acl::Scheme;
use quorate_zookeeper::realm::jute::Reader;
use quorate_zookeeper::realm::ops::{code, op};

use super::records::*;
use super::requests::{Client, Frame, parse_frames};
use super::setup::{door, world_with_door};
use crate::world::World;

fn world(config: Config) -> World {
    let mut door = door(config, &Arc::new(ServerStats::new(1)), 0);
    let users = [("chris", "secret"), ("jürgen", "paß"), ("super", "all")];
    let users = users.map(|(user, password)| (user.to_owned(), password.to_owned()));
    door.set_sasl_users(Some(Arc::new(Users::new(users.into(), || 7))));
    world_with_door(door, 0)
}

fn md5(bytes: &[u8]) -> String {
    hex::encode(Md5::digest(bytes))
}

/// Builds an RFC 2831 response with the realm and service names of ZooKeeper clients.
fn digest_response(user: &str, password: &str, nonce: &str, authzid: Option<&str>) -> String {
    let secret: Vec<u8> =
        format!("{user}:zk-sasl-md5:{password}").chars().map(|char| char as u8).collect();
    let mut a1 = Md5::digest(&secret).to_vec();
    a1.extend(format!(":{nonce}:abc").bytes());
    a1.extend(authzid.iter().flat_map(|id| format!(":{id}").into_bytes()));
    let a2_hash = md5(b"AUTHENTICATE:zookeeper/zk-sasl-md5");
    let digest = md5(format!("{}:{nonce}:00000001:abc:auth:{a2_hash}", md5(&a1)).as_bytes());
    let authzid = authzid.map_or(String::new(), |id| format!(",authzid=\"{id}\""));
    format!(
        "charset=utf-8,username=\"{user}\",realm=\"zk-sasl-md5\",nonce=\"{nonce}\",nc=00000001,\
         cnonce=\"abc\",digest-uri=\"zookeeper/zk-sasl-md5\",maxbuf=65536,response={digest},\
         qop=auth{authzid}"
    )
}

fn sasl_token(reply: &Frame) -> Option<String> {
    let token = Reader::new(&reply.body).bytes().unwrap();
    token.map(|token| String::from_utf8(token.to_vec()).unwrap())
}

/// Runs both steps of a login and returns the last reply. `build_response` builds the response from
/// the challenge's nonce.
fn login(
    client: &mut Client,
    world: &mut World,
    build_response: impl FnOnce(&str) -> String,
) -> Frame {
    let challenge = sasl_token(&client.call(world, op::SASL, &buffer(""))).unwrap();
    assert!(challenge.starts_with("realm=\"zk-sasl-md5\",nonce=\""), "{challenge}");
    let nonce = challenge.split('"').nth(3).unwrap();
    let xid = client.send(world, op::SASL, &buffer(build_response(nonce)));
    let reply = client.receive(world).pop().unwrap();
    assert_eq!((reply.xid, reply.zxid), (xid, 0));
    reply
}

#[test]
fn a_login_needs_the_right_password() {
    let mut world = world(Config::default());
    for (user, password, authzid) in [("chris", "secret", None), ("jürgen", "paß", Some("jürgen"))]
    {
        let mut client = Client::new(&mut world);
        let reply =
            login(&mut client, &mut world, |nonce| digest_response(user, password, nonce, authzid));
        assert!(reply.err == 0 && sasl_token(&reply).unwrap().starts_with("rspauth="), "{reply:?}");
        let identities = client.call(&mut world, op::WHO_AM_I, &[]).body;
        assert!(
            identities.ends_with(&[&buffer("sasl")[..], &buffer(user)].concat()),
            "{identities:?}"
        );
    }
    type Mutation = fn(String) -> String;
    let bad_logins: [(&str, &str, Mutation); 6] = [
        ("chris", "no", |response| response),
        ("eve", "", |response| response),
        ("chris", "secret", |response| response.replace("qop=auth", "qop=auth-int")),
        ("chris", "secret", |response| response.replace("zookeeper/", "imap/")),
        ("chris", "secret", |response| response.replace("nonce=\"", "nonce=\"0")),
        ("chris", "secret", |response| response + ",,"),
    ];
    for (user, password, mutate) in bad_logins {
        let mut client = Client::new(&mut world);
        let reply = login(&mut client, &mut world, |nonce| {
            mutate(digest_response(user, password, nonce, None))
        });
        assert_eq!((reply.err, sasl_token(&reply)), (code::AUTH_FAILED, None), "{user}");
        assert!(world.take_output(client.conn).1, "the connection ends");
    }
}

#[test]
fn an_acl_can_name_a_sasl_user() {
    let mut world = world(Config { sasl_super: Some("jürgen".into()), ..Config::default() });
    let mut chris = Client::new(&mut world);
    login(&mut chris, &mut world, |nonce| digest_response("chris", "secret", nonce, None));
    let record = create_with("/his", b"", &encode_acl(&[("sasl", "chris")]), 0);
    assert_eq!(chris.call(&mut world, op::CREATE, &record).err, 0);
    let mut anonymous_client = Client::new(&mut world);
    assert_eq!(
        anonymous_client.call(&mut world, op::GET_DATA, &read_record("/his", false)).err,
        code::NO_AUTH
    );
    for (user, password) in [("chris", "secret"), ("super", "all"), ("jürgen", "paß")] {
        let mut client = Client::new(&mut world);
        login(&mut client, &mut world, |nonce| digest_response(user, password, nonce, None));
        assert_eq!(
            client.call(&mut world, op::GET_DATA, &read_record("/his", false)).err,
            0,
            "{user}"
        );
    }
}

#[test]
fn requests_are_rejected_until_the_client_authenticates() {
    let mut world =
        world(Config { required_schemes: vec![Scheme::Sasl, Scheme::Digest], ..Config::default() });
    for (code, record) in [(op::PING, vec![]), (op::EXISTS, read_record("/", false)), (99, vec![])]
    {
        let mut client = Client::new(&mut world);
        client.send(&mut world, code, &record);
        let (output, is_closing) = world.take_output(client.conn);
        let reply = parse_frames(&output).pop().unwrap();
        assert_eq!(
            (reply.err, reply.zxid, reply.body.len(), is_closing),
            (code::AUTH_REQUIRED, 0, 0, true)
        );
    }
    let mut client = Client::new(&mut world);
    login(&mut client, &mut world, |nonce| digest_response("chris", "secret", nonce, None));
    assert_eq!(client.call(&mut world, op::EXISTS, &read_record("/", false)).err, 0);
    let mut client = Client::new(&mut world);
    let reply = login(&mut client, &mut world, |nonce| digest_response("chris", "no", nonce, None));
    assert_eq!(reply.err, code::AUTH_REQUIRED);
}
