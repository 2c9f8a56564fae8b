//! Hashes and snapshots of all keys. They are computed from a picture, in slices, at the client's pace.

use std::sync::Arc;

use quorate_bolt::records::{self, Change, Pair, Revision};
use quorate_bolt::{HashKv, Plan, Writer};
use quorate_door::Cx;
use quorate_door::watch::UNREAD_MAX;
use quorate_realms::kv::ops::Permission;
use quorate_realms::kv::{Past, Picture, Walk};
use quorate_wire::protobuf::{put_bytes, put_number};

use super::calls::Method;
use super::cluster;
use super::grpc::{Refusal, code, refusal};
use super::minor;
use super::records::Header;
use super::session::{Doing, Session};

/// The maximum number of changes that one turn visits.
const VISITS: usize = 1_000;
/// The size of a snapshot message. The checksum follows in a message of its own.
const PIECE: usize = 32 << 10;
const SUM: usize = 32;
/// The storage version of exported snapshots.
const STORAGE: &str = "3.6.0";

/// A hash or snapshot in progress: a walk over the retained history.
pub struct Work {
    picture: Arc<Picture>,
    walk: Walk,
    what: What,
}

enum What {
    Hash(HashKv, u64),
    /// The first walk of a snapshot computes the file's layout.
    Plan(Box<Export>, Box<Plan>),
    Write(Box<Export>, Box<Writer>, u64),
    /// A placeholder while the phase is being replaced.
    Nothing,
}

/// The buckets before and after the key bucket.
struct Export {
    before: Vec<(&'static str, Vec<Pair>)>,
    after: Vec<(&'static str, Vec<Pair>)>,
    /// Whether the writer has reached the key bucket.
    begun: bool,
}

fn change_of<'a>(past: &Past<'a>) -> Change<'a> {
    let (main, sub) = (past.revision.0, u64::from(past.revision.1));
    let revision = Revision { main, sub };
    let key = past.record.key;
    if past.is_deletion {
        return Change { revision, is_deletion: true, key, ..Change::default() };
    }
    Change {
        revision,
        is_deletion: false,
        key,
        create_revision: past.record.create,
        mod_revision: main,
        version: past.record.version,
        value: past.record.value,
        lease: past.record.lease,
    }
}

impl Work {
    /// Starts a hash of all keys at `revision`, or at the current revision if it is 0.
    pub fn hash(picture: &Arc<Picture>, revision: u64) -> Result<Work, Refusal> {
        let revision = picture.readable(revision)?;
        let hash = HashKv::new(compacted(picture), revision);
        Ok(Work { picture: picture.clone(), walk: Walk::default(), what: What::Hash(hash, revision) })
    }

    pub fn snapshot(picture: &Arc<Picture>, cx: &Cx<'_>) -> Work {
        let (mut plan, export) = (Plan::default(), Export::new(picture, cx));
        for (name, pairs) in &export.before {
            plan.bucket(name);
            pairs.iter().for_each(|(key, value)| plan.put(key, value.len()));
        }
        plan.bucket(records::KEY);
        Work {
            picture: picture.clone(),
            walk: Walk::default(),
            what: What::Plan(Box::new(export), Box::new(plan)),
        }
    }
}

/// The compaction revision, or `None` if there has been no compaction.
fn compacted(picture: &Picture) -> Option<u64> {
    Some(picture.compacted()).filter(|revision| *revision > 0)
}

impl Export {
    fn new(picture: &Picture, cx: &Cx<'_>) -> Export {
        let auth = picture.auth().unwrap_or_default();
        let settings = records::Auth { enabled: auth.is_on(), revision: auth.revision() };
        let users = auth.users().map(|(name, password, roles)| {
            let roles = roles.iter().map(Vec::as_slice).collect();
            records::User { name, password, roles, no_password: Some(password.is_empty()) }.encode()
        });
        let roles = auth.roles().map(|(name, permissions)| role(name, permissions));
        let standing = cx.standing();
        let meta = records::Meta {
            conf_state: Some(cluster::conf_state(standing)),
            consistent_index: cx.applied().0.max(1),
            term: standing.epoch.0.max(1),
            finished_compact: compacted(picture),
            scheduled_compact: compacted(picture),
            storage_version: STORAGE.to_owned(),
        };
        let versions = records::Cluster { version: minor(), downgrade: None };
        let mut leases: Vec<Pair> = picture
            .all_leases()
            .map(|(id, ttl)| records::Lease { id, ttl, remaining_ttl: 0 }.encode())
            .collect();
        leases.sort();
        let mut members = cluster::members(standing);
        members.sort();
        Export {
            before: vec![
                (records::ALARM, Vec::new()),
                (records::AUTH, settings.encode()),
                (records::AUTH_ROLES, roles.collect()),
                (records::AUTH_USERS, users.collect()),
                (records::CLUSTER, versions.encode()),
            ],
            after: vec![
                (records::LEASE, leases),
                (records::MEMBERS, members),
                (records::MEMBERS_REMOVED, Vec::new()),
                (records::META, meta.encode()),
            ],
            begun: false,
        }
    }
}

fn role(name: &[u8], permissions: &[Permission]) -> Pair {
    let permissions = permissions.iter().map(|given| records::Permission {
        kind: u64::from(given.kind),
        key: &given.key,
        range_end: &given.end,
    });
    records::Role { name, permissions: permissions.collect() }.encode()
}

impl Session {
    /// Runs one slice of a hash or snapshot. Returns true when the call has ended.
    pub(super) fn go_on_work(&mut self, cx: &mut Cx<'_>, stream: u32, work: &mut Work) -> bool {
        let Work { picture, walk, what } = work;
        match std::mem::replace(what, What::Nothing) {
            What::Hash(mut hash, revision) => {
                let add = |past: &Past<'_>| hash.add(&change_of(past), || picture.is_newest(past, revision));
                if !picture.walk(walk, &mut { VISITS }, add) {
                    *what = What::Hash(hash, revision);
                    return false;
                }
                let header = Header::of(cx.standing());
                let is_bare = self.grpc().server.call(stream).is_some_and(|call| call.method == Method::Hash);
                self.respond(cx, stream, |out| {
                    header.put(out, picture.revision());
                    put_number(out, 2, u64::from(hash.finish()));
                    if is_bare {
                        return;
                    }
                    put_number(out, 3, compacted(picture).unwrap_or(u64::MAX));
                    put_number(out, 4, revision);
                });
                true
            }
            What::Plan(export, mut plan) => {
                let mut key = Vec::new();
                let put = |past: &Past<'_>| {
                    let change = change_of(past);
                    key.clear();
                    change.put_key(&mut key);
                    plan.put(&key, change.value_len());
                };
                if !picture.walk(walk, &mut { VISITS }, put) {
                    *what = What::Plan(export, plan);
                    return false;
                }
                for (name, pairs) in &export.after {
                    plan.bucket(name);
                    pairs.iter().for_each(|(key, value)| plan.put(key, value.len()));
                }
                walk.rewind();
                let layout = plan.finish();
                *what = What::Write(export, Box::new(Writer::new(layout)), layout.length());
                false
            }
            What::Write(export, writer, left) => self.write_on(cx, stream, work, export, writer, left),
            What::Nothing => true,
        }
    }

    fn write_on(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        work: &mut Work,
        mut export: Box<Export>,
        mut writer: Box<Writer>,
        mut left: u64,
    ) -> bool {
        if !std::mem::replace(&mut export.begun, true) {
            write_buckets(&mut writer, &export.before);
            writer.bucket(records::KEY);
        }
        let (mut key, mut value) = (Vec::new(), Vec::new());
        let is_last = work.picture.walk(&mut work.walk, &mut { VISITS }, |past| {
            let change = change_of(past);
            key.clear();
            value.clear();
            change.put_key(&mut key);
            change.put_value(&mut value);
            writer.put(&key, &value);
        });
        if !is_last {
            let ready = writer.out().len() / PIECE * PIECE;
            let pieces: Vec<u8> = writer.out().drain(..ready).collect();
            pieces.chunks(PIECE).for_each(|piece| self.say_piece(cx, stream, piece, &mut left));
            work.what = What::Write(export, writer, left);
            return false;
        }
        write_buckets(&mut writer, &export.after);
        match writer.finish() {
            Ok(rest) => {
                let (rest, sum) = rest.split_at(rest.len().saturating_sub(SUM));
                rest.chunks(PIECE).for_each(|piece| self.say_piece(cx, stream, piece, &mut left));
                self.say_piece(cx, stream, sum, &mut left);
                self.end(cx, stream);
            }
            Err(why) => self.refuse(cx, stream, &refusal(code::INTERNAL, why.to_string())),
        }
        true
    }

    fn say_piece(&mut self, cx: &mut Cx<'_>, stream: u32, piece: &[u8], left: &mut u64) {
        *left = left.saturating_sub(piece.len() as u64);
        self.say(cx, stream, |out| {
            put_number(out, 2, *left);
            put_bytes(out, 3, piece);
            put_bytes(out, 4, STORAGE.as_bytes());
        });
    }

    /// Whether the client has read enough output for the next slice to run.
    pub(super) fn may_work(&mut self, cx: &Cx<'_>, stream: u32) -> bool {
        self.grpc().server.unsent_of(stream) + cx.out_len() <= UNREAD_MAX
    }

    pub(super) fn begin_work(&mut self, cx: &mut Cx<'_>, stream: u32, work: Work) {
        if let Some(call) = self.grpc().server.call(stream) {
            call.doing = Doing::Work(Box::new(work));
            self.grpc().long.push_back(stream);
            self.set_alarm(cx);
        }
    }
}

fn write_buckets(writer: &mut Writer, buckets: &[(&'static str, Vec<Pair>)]) {
    for (name, pairs) in buckets {
        writer.bucket(name);
        pairs.iter().for_each(|(key, value)| writer.put(key, value));
    }
}
