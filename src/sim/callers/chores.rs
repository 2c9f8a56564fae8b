//! Generates random ZooKeeper requests. All clients create, read, change and delete znodes in the same few folders, so that they
//! conflict.

use quorate_base::Rng;
use quorate_realms::tree::jute::Write;
use quorate_realms::tree::ops::op;
use quorate_realms::tree::{acl, multi};

/// The path of a znode that the client has seen, and its version then.
pub type Known = (Vec<u8>, i32);

/// The request generator of one client.
pub struct Chores<'a> {
    pub rng: &'a mut Rng,
    pub at: usize,
    pub known: &'a [Known],
    /// The maximum number of znodes that one request creates.
    pub bulk: u64,
    /// The probability of maximum-size data, and that size.
    pub huge: (f64, usize),
}

pub enum Chore {
    Write(i32, Vec<u8>),
    /// The flag sets a watch.
    Read(i32, Vec<u8>, bool),
    /// A persistent watch. The flag makes it recursive.
    Lasting(Vec<u8>, bool),
    Sync,
    Goodbye,
}

/// An ACL that gives all permissions to the creator's identities and read permission to all clients.
const OWN: &[u8] = b"\0\0\0\x02\0\0\0\x1f\0\0\0\x04auth\0\0\0\0\0\0\0\x01\0\0\0\x05world\0\0\0\x06anyone";
/// An ACL that gives permissions only to the creator's identities.
const HIDDEN: &[u8] = b"\0\0\0\x01\0\0\0\x1f\0\0\0\x04auth\0\0\0\0";

impl Chores<'_> {
    fn folder(&mut self) -> Vec<u8> {
        format!("/{}", self.rng.pick(&["a", "b", "c"])).into_bytes()
    }

    /// Draws a path that may exist, and a plausible version.
    fn node(&mut self) -> Known {
        let (path, version) = match self.rng.chance(0.5) && !self.known.is_empty() {
            true => self.rng.pick(self.known).clone(),
            false if self.rng.chance(0.3) => (self.folder(), 0),
            false => ([&self.folder()[..], format!("/x{}", self.rng.below(5)).as_bytes()].concat(), 0),
        };
        (path, if self.rng.chance(0.5) { -1 } else { version })
    }

    fn data(&mut self) -> Vec<u8> {
        let size =
            if self.rng.chance(self.huge.0 * 0.05) { self.huge.1 } else { self.rng.below(200) as usize };
        vec![b'd'; size]
    }

    /// Draws any kind of create. Returns its opcode and record.
    fn create(&mut self) -> (i32, Vec<u8>) {
        if self.rng.chance(0.2) {
            let folder = self.folder();
            let lasts = self.rng.chance(0.7);
            return self.create_at(&folder, if lasts { 0 } else { 4 });
        }
        let flags = *self.rng.pick(&[0, 0, 1, 1, 2, 3, 3, 4, 5, 5, 6]);
        let name = if matches!(flags, 2 | 3 | 6) { "/n-".into() } else { format!("/x{}", self.rng.below(5)) };
        let path = [&self.folder()[..], name.as_bytes()].concat();
        self.create_at(&path, flags)
    }

    fn create_at(&mut self, path: &[u8], flags: i32) -> (i32, Vec<u8>) {
        let code = match flags {
            4 => op::CREATE_CONTAINER,
            5 | 6 => op::CREATE_TTL,
            _ => *self.rng.pick(&[op::CREATE, op::CREATE2]),
        };
        let list = match self.rng.below(20) {
            0 => acl::READ_ONLY,
            1 | 2 => OWN,
            _ => acl::OPEN,
        };
        let mut record = create(path, &self.data(), list, flags);
        if code == op::CREATE_TTL {
            record.put_i64(self.rng.between(50, 1_500) as i64);
        }
        (code, record)
    }

    /// Draws a write that may also be part of a multi.
    fn change(&mut self) -> (i32, Vec<u8>) {
        let (path, version) = self.node();
        match self.rng.below(10) {
            0..4 => self.create(),
            4..7 => (op::DELETE, versioned(&path, version)),
            _ => {
                let mut record = Vec::new();
                record.put_bytes(&path);
                record.put_bytes(&self.data());
                record.put_i32(version);
                (op::SET_DATA, record)
            }
        }
    }

    fn several(&mut self) -> Vec<(i32, Vec<u8>)> {
        let mut parts = Vec::new();
        if self.rng.chance(0.5) {
            let (path, version) = self.node();
            parts.push((op::CHECK, versioned(&path, version)));
        }
        (0..self.rng.between(1, 6)).for_each(|_| parts.push(self.change()));
        parts
    }

    /// Creates many znodes at once, usually ephemeral ones.
    fn fill(&mut self) -> Vec<(i32, Vec<u8>)> {
        let (folder, flags) = (self.folder(), i32::from(self.rng.chance(0.8)));
        let (count, from) = (self.rng.between(1, self.bulk), self.rng.below(10_000));
        let path = |n| [&folder[..], format!("/e{}-{:05}", self.at, from + n).as_bytes()].concat();
        (0..count).map(|n| (op::CREATE, create(&path(n), b"", acl::OPEN, flags))).collect()
    }

    /// Creates or deletes the znodes that define a folder's quota.
    fn limit(&mut self) -> Vec<(i32, Vec<u8>)> {
        let at = [&b"/zookeeper/quota"[..], &self.folder()[..]].concat();
        let names = ["", "/zookeeper_limits", "/zookeeper_stats"];
        let mut paths = names.map(|name| [&at[..], name.as_bytes()].concat());
        if self.rng.chance(0.4) {
            paths.reverse();
            return paths.map(|path| (op::DELETE, versioned(&path, -1))).into();
        }
        let (count, bytes) = (self.rng.below(60), self.rng.below(6_000));
        let limits = format!("count=-1,bytes=-1=;byteHardLimit={bytes};countHardLimit={count}");
        let data = ["", &limits, "count=0,bytes=0"];
        paths
            .iter()
            .zip(data)
            .map(|(path, data)| (op::CREATE, create(path, data.as_bytes(), acl::OPEN, 0)))
            .collect()
    }

    pub fn draw(&mut self) -> Chore {
        let read = |code, path: &[u8], watch: bool| {
            let mut record = Vec::new();
            record.put_bytes(path);
            record.put_bool(watch);
            Chore::Read(code, record, watch)
        };
        let watch = self.rng.chance(0.4);
        match self.rng.below(100) {
            0..28 => {
                let (code, record) = self.change();
                Chore::Write(code, record)
            }
            28..38 => together(&self.several()),
            38..42 => together(&self.fill()),
            42..44 => {
                // Delete the znodes that the client has seen most recently.
                let gone = self.known.iter().rev().take(self.bulk as usize);
                together(&gone.map(|(path, _)| (op::DELETE, versioned(path, -1))).collect::<Vec<_>>())
            }
            44..47 => together(&self.limit()),
            47..50 => {
                let (path, version) = self.node();
                let mut record = Vec::new();
                record.put_bytes(&path);
                let list: &&[u8] = self.rng.pick(&[acl::OPEN, acl::OPEN, acl::READ_ONLY, HIDDEN]);
                record.extend_from_slice(list);
                record.put_i32(version);
                Chore::Write(op::SET_ACL, record)
            }
            50..62 => read(op::EXISTS, &self.node().0, watch),
            62..74 => read(op::GET_DATA, &self.node().0, watch),
            74..84 => read(*self.rng.pick(&[op::GET_CHILDREN, op::GET_CHILDREN2]), &self.folder(), watch),
            84 => read(op::GET_CHILDREN2, b"/", watch),
            85 => read(op::GET_DATA, b"/zookeeper/config", watch),
            86 => read(
                op::GET_DATA,
                &[&b"/zookeeper/quota"[..], &self.folder()[..], b"/zookeeper_stats"].concat(),
                false,
            ),
            87..89 => read(op::GET_ACL, &self.node().0, false),
            89 => read(op::GET_EPHEMERALS, b"/", false),
            90 => read(op::GET_ALL_CHILDREN_NUMBER, &self.folder(), false),
            91..95 => Chore::Sync,
            95..99 => Chore::Lasting(self.node().0, self.rng.chance(0.5)),
            _ => Chore::Goodbye,
        }
    }
}

fn create(path: &[u8], data: &[u8], list: &[u8], flags: i32) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_bytes(data);
    record.extend_from_slice(list);
    record.put_i32(flags);
    record
}

fn versioned(path: &[u8], version: i32) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_i32(version);
    record
}

fn together(parts: &[(i32, Vec<u8>)]) -> Chore {
    let mut record = Vec::new();
    for (code, part) in parts {
        multi::header(*code, -1, &mut record);
        record.extend_from_slice(part);
    }
    multi::end(&mut record);
    Chore::Write(op::MULTI, record)
}
