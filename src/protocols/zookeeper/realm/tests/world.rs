//! Test helpers: a tree with one client, and encoders for requests.

use std::sync::Arc;

use quorate_api::testing::MemoryDisk;
use quorate_api::{ApplyContext, Effects, Meter, Paging, Progress, Realm};
use quorate_base::meter::Footprint;
use quorate_base::work::TURN_BUDGET;
use quorate_base::{BootCount, Index, Nanos, NodeId, Origin};
use quorate_tables::access::Fallible;
use quorate_tables::{Command, Envelope, Paged, Table};

use super::super::acl::{self, AuthIdSet, Scheme};
use super::super::changes::{self, Change as Event};
use super::super::jute::{Reader, Stat, Write, strings};
use super::super::model::Model;
use super::super::ops::{code, kind, op};
use super::super::read::{Query, internal_op};
use super::super::store::Slice;
use super::super::{Tree, precheck};

pub struct World {
    pub tree: Tree,
    pub ctx: ApplyContext,
    pub session: u64,
    pub origin: Origin,
    pub ids: AuthIdSet,
    pub events: Vec<String>,
    /// The length of a turn of a command or a query.
    pub slice: usize,
    /// What the last command has cost.
    pub work: usize,
    pub footprint: Footprint,
    pub turns: usize,
    /// If set, each reply must equal that of this model.
    pub model: Option<Model>,
    /// The evicted table and its simulated disk. `None` if all leaves are in memory.
    disk: Option<(Paged, Arc<MemoryDisk>)>,
}

/// A reply's error code and body.
pub type Reply = (i32, Vec<u8>);

pub fn origin(node: u8) -> Origin {
    Origin::new(NodeId(node), 0, BootCount(1))
}

impl World {
    /// Creates a fresh tree with one open session.
    pub fn new() -> World {
        World::build(None)
    }

    pub fn with_model() -> World {
        World::build(Some(Model::default()))
    }

    fn build(model: Option<Model>) -> World {
        let ctx = ApplyContext {
            index: Index(1),
            wall_ms: 1_700_000_000_000,
            ticks: Nanos(0),
            ..ApplyContext::default()
        };
        let mut ids = AuthIdSet::default();
        assert!(ids.add(Scheme::Ip, b"127.0.0.1"));
        let mut world = World {
            tree: Tree::new(),
            ctx,
            session: 0,
            origin: origin(1),
            ids,
            events: Vec::new(),
            slice: TURN_BUDGET,
            work: 0,
            footprint: Footprint::default(),
            turns: 0,
            model,
            disk: None,
        };
        world.session = world.open_session();
        world
    }

    pub fn evict(&mut self, table: Paged) {
        let disk = MemoryDisk::evict(&mut self.tree.tables_mut()[table.position()]);
        self.disk = Some((table, disk));
    }

    pub fn open_session(&mut self) -> u64 {
        let (err, body) = self.apply_command(kind::OPEN_SESSION, &10_000i32.to_be_bytes());
        assert_eq!(err, 0);
        u64::from_be_bytes(body[..8].try_into().unwrap())
    }

    /// Moves a session to the edge `self.origin`. Returns the error code.
    pub fn attach_session(&mut self, id: u64) -> i32 {
        self.apply_command(
            kind::ATTACH_SESSION,
            &[&id.to_be_bytes()[..], &10_000i32.to_be_bytes()].concat(),
        )
        .0
    }

    /// Advances time by the session's timeout and expires it.
    pub fn expire(&mut self, id: u64) {
        self.ctx.ticks = self.ctx.ticks.plus(Nanos::from_millis(10_000));
        self.apply_command(kind::EXPIRE_SESSION, &id.to_be_bytes());
    }

    pub fn apply_command(&mut self, kind: u8, payload: &[u8]) -> Reply {
        self.ctx.index = self.ctx.index.next();
        self.ctx.wall_ms += 1;
        let envelope =
            Envelope { kind, session: self.session, origin: self.origin, ..Envelope::default() };
        let command = Command { envelope, payload };
        let effects = self.apply_in_turns(&command);
        if let Some(model) = &mut self.model {
            model.apply(&self.ctx, &command);
            if let Some(outcome) = model.outcomes.get(&model.zxid) {
                assert_eq!(effects.reply[8..], outcome.reply);
            }
        }

        if !effects.changes.is_empty() {
            for change in changes::parse(&effects.changes).1 {
                self.events.push(match change {
                    Event::Created { path, .. } => format!("+{}", String::from_utf8_lossy(path)),
                    Event::Deleted { path, .. } => format!("-{}", String::from_utf8_lossy(path)),
                    Event::DataChanged { path, .. } => {
                        format!("={}", String::from_utf8_lossy(path))
                    }
                    Event::SessionEnded { .. } => "ended".into(),
                    Event::SessionMoved { .. } => "moved".into(),
                });
            }
        }
        let Some(header) = effects.reply.get(..12) else { return (0, Vec::new()) };
        let err = i32::from_be_bytes(header[8..].try_into().unwrap());
        let reply = if err == code::NO_AUTH {
            acl::split_denied_path(&effects.reply).0
        } else {
            &effects.reply
        };
        assert!(err == 0 || reply.len() == 12, "an error has no body");
        (err, reply[12..].to_vec())
    }

    fn apply_in_turns(&mut self, command: &Command<'_>) -> Effects {
        let mut effects = Effects::new(true);
        let mut meter = Meter::for_command();
        let mut progress = Progress::Pending;
        self.turns = 0;

        while progress == Progress::Pending {
            if let Some((table, disk)) = &self.disk {
                let mut requests = Vec::new();
                self.tree.request_leaves(command, &mut requests, &Meter::unlimited());
                disk.load_leaves(&mut self.tree.tables_mut()[table.position()], requests);
            }

            meter.begin_turn(self.slice);
            progress = self.tree.apply(&self.ctx, command, &mut effects, &meter);
            self.disk.iter().for_each(|(_, disk)| disk.end_turn());
            self.turns += 1;
        }

        self.work = meter.work();
        self.footprint = meter.footprint();
        effects
    }

    pub fn apply_request(&mut self, opcode: i32, record: &[u8]) -> Reply {
        let payload = [self.ids.bytes(), record].concat();
        // Every write of every test also checks that the precheck predicts the result of applying
        // the write.
        let (_, precheck_reply) =
            self.query(internal_op::PRECHECK, &precheck::encode_record(opcode, record));
        let (err, body) = self.apply_command(opcode as u8, &payload);
        if precheck_reply.is_empty() {
            assert!(
                err != code::NO_AUTH || opcode == op::REMOVE_RECURSIVE,
                "a denied write passes its precheck"
            );
        } else if ![code::SESSION_EXPIRED, code::SESSION_MOVED, code::MARSHALLING_ERROR]
            .contains(&err)
        {
            let precheck_reply = if err == code::NO_AUTH {
                acl::split_denied_path(&precheck_reply).0
            } else {
                &precheck_reply
            };
            assert_eq!(precheck_reply[8..], [&err.to_be_bytes(), &body[..]].concat());
        }
        (err, body)
    }

    pub fn create(&mut self, path: &str, flags: i32) -> Result<String, i32> {
        let (err, body) =
            self.apply_request(op::CREATE, &create_record(path, b"data", acl::OPEN, flags));
        match err {
            0 => {
                Ok(String::from_utf8(Reader::new(&body).bytes().unwrap().unwrap().to_vec())
                    .unwrap())
            }
            err => Err(err),
        }
    }

    pub fn create_all(&mut self, paths: &[&str], flags: i32) {
        for path in paths {
            self.create(path, flags).unwrap();
        }
    }

    pub fn delete(&mut self, path: &str, version: i32) -> i32 {
        self.apply_request(op::DELETE, &versioned_record(path, version)).0
    }

    pub fn set(&mut self, path: &str, data: &[u8], version: i32) -> Result<Stat, i32> {
        let (err, body) =
            self.apply_request(op::SET_DATA, &set_data_record(path, Some(data), version));
        if err == 0 { Ok(Stat::read(&mut Reader::new(&body)).unwrap()) } else { Err(err) }
    }

    pub fn query(&self, opcode: i32, record: &[u8]) -> Reply {
        self.metered_query(opcode, record, &Meter::unlimited())
    }

    pub fn metered_query(&self, opcode: i32, record: &[u8], meter: &Meter) -> Reply {
        let mut query = Vec::new();
        Query { session: self.session, ids: self.ids.bytes(), opcode, record }.write(&mut query);
        // Give a precheck the shortest slice, to test that it resumes correctly.
        let length = if opcode == internal_op::PRECHECK { 0 } else { self.slice };

        let mut out = Vec::new();
        let mut resume = None;
        let mut progress = Progress::Pending;
        while progress == Progress::Pending {
            // A view stands in for the engine, which clears the read cache between two turns.
            let view = self.disk.is_some().then(|| self.tree.view());
            let tree = view.as_ref().unwrap_or(&self.tree);
            let slice = Slice::with_length(meter, length);
            progress = tree
                .execute_query(&query, &mut resume, slice, Fallible::wait(meter), &mut out)
                .unwrap();
            self.disk.iter().for_each(|(_, disk)| disk.end_turn());
        }
        (i32::from_be_bytes(out[8..12].try_into().unwrap()), out[12..].to_vec())
    }

    pub fn stat(&self, path: &str) -> Result<Stat, i32> {
        let (err, body) = self.query(op::EXISTS, &read_record(path));
        if err == 0 { Ok(Stat::read(&mut Reader::new(&body)).unwrap()) } else { Err(err) }
    }

    pub fn children(&self, path: &str) -> Vec<String> {
        let (err, body) = self.query(op::GET_CHILDREN, &read_record(path));
        assert_eq!(err, 0);
        strings(&body).map(|name| String::from_utf8(name.to_vec()).unwrap()).collect()
    }

    pub fn data(&self, path: &str) -> String {
        let (err, body) = self.query(op::GET_DATA, &read_record(path));
        assert_eq!(err, 0);
        String::from_utf8(Reader::new(&body).bytes().unwrap().unwrap_or_default().to_vec()).unwrap()
    }

    pub fn multi(&mut self, parts: &[(i32, Vec<u8>)]) -> Reply {
        self.apply_request(op::MULTI, &multi_record(parts))
    }
}

pub fn multi_record(parts: &[(i32, Vec<u8>)]) -> Vec<u8> {
    let mut record = Vec::new();
    for (opcode, part) in parts {
        crate::realm::multi::write_header(*opcode, -1, &mut record);
        record.extend_from_slice(part);
    }
    crate::realm::multi::write_end(&mut record);
    record
}

pub fn create_record(path: &str, data: &[u8], acl: &[u8], flags: i32) -> Vec<u8> {
    [&encode_path(path)[..], &encode_bytes(data), acl, &flags.to_be_bytes()].concat()
}

pub fn set_data_record(path: &str, data: Option<&[u8]>, version: i32) -> Vec<u8> {
    let mut record = encode_path(path);
    record.put_nullable(data);
    record.put_i32(version);
    record
}

pub fn set_acl_record(path: &str, acl: &[u8], version: i32) -> Vec<u8> {
    [&encode_path(path)[..], acl, &version.to_be_bytes()].concat()
}

pub fn versioned_record(path: &str, version: i32) -> Vec<u8> {
    [&encode_path(path)[..], &version.to_be_bytes()].concat()
}

/// Encodes the request record of a read that sets no watch.
pub fn read_record(path: &str) -> Vec<u8> {
    [encode_path(path), vec![0]].concat()
}

fn encode_path(path: &str) -> Vec<u8> {
    encode_bytes(path.as_bytes())
}

fn encode_bytes(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as i32).to_be_bytes(), bytes].concat()
}

pub fn encode_acl(perms: i32, scheme: &str, id: &str) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i32(1);
    out.put_i32(perms);
    out.put_bytes(scheme.as_bytes());
    out.put_bytes(id.as_bytes());
    out
}

/// Returns the error code of each part in the reply body of a failed multi.
pub fn multi_errors(body: &[u8]) -> Vec<i32> {
    let mut reader = Reader::new(body);
    let mut errors = Vec::new();
    loop {
        let opcode = reader.i32().unwrap();
        let is_done = reader.bool().unwrap();
        let err = reader.i32().unwrap();
        if is_done {
            return errors;
        }
        assert_eq!(opcode, op::ERROR);
        assert_eq!(reader.i32(), Ok(err));
        errors.push(err);
    }
}

pub fn digest(tree: &mut Tree) -> Vec<u128> {
    tree.flush(&Meter::unlimited());
    tree.tables().iter().map(Table::digest).collect()
}
