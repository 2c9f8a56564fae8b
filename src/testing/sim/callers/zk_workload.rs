//! Generates random ZooKeeper requests. All clients create, read, change and delete znodes under
//! the same few parents, so that their requests conflict.

use quorate_base::Rng;
use quorate_tables::large_values::INLINE_VALUE_MAX;
use quorate_zookeeper::realm::jute::Write;
use quorate_zookeeper::realm::ops::op;
use quorate_zookeeper::realm::{acl, multi};

use crate::zk_session::{create_record, path_and_int_record, read_record, set_data_record};

/// The path of a znode that the client has seen, and its last seen version.
pub type KnownZnode = (Vec<u8>, i32);

/// The request generator of one client.
pub struct ZkGenerator<'a> {
    pub rng: &'a mut Rng,
    pub client_id: usize,
    pub known_znodes: &'a [KnownZnode],
    /// The maximum number of znodes that one request creates.
    pub bulk_count_max: u64,
    /// A factor for the probability that a write has data of the maximum size, and that size in
    /// bytes.
    pub large_data: (f64, usize),
}

pub enum ZkAction {
    Write(i32, Vec<u8>),
    /// A read. The fields are its opcode, its request record, and whether it sets a watch.
    Read(i32, Vec<u8>, bool),
    /// Adds a persistent watch. The fields are its path, and whether it is recursive.
    PersistentWatch(Vec<u8>, bool),
    Sync,
    CloseSession,
}

/// An ACL that gives all permissions to the creator's identities and read permission to all
/// clients.
const CREATOR_WRITE_ACL: &[u8] =
    b"\0\0\0\x02\0\0\0\x1f\0\0\0\x04auth\0\0\0\0\0\0\0\x01\0\0\0\x05world\0\0\0\x06anyone";
/// An ACL that gives permissions only to the creator's identities.
const CREATOR_ONLY_ACL: &[u8] = b"\0\0\0\x01\0\0\0\x1f\0\0\0\x04auth\0\0\0\0";

impl ZkGenerator<'_> {
    fn random_parent(&mut self) -> Vec<u8> {
        format!("/{}", self.rng.pick(&["a", "b", "c"])).into_bytes()
    }

    fn random_quota_path(&mut self) -> Vec<u8> {
        [&b"/zookeeper/quota"[..], &self.random_parent()[..]].concat()
    }

    /// Picks a path that may exist, and a plausible version.
    fn random_znode(&mut self) -> KnownZnode {
        let (path, version) = match self.rng.chance(0.5) && !self.known_znodes.is_empty() {
            true => self.rng.pick(self.known_znodes).clone(),
            false if self.rng.chance(0.3) => (self.random_parent(), 0),
            false => (
                [&self.random_parent()[..], format!("/x{}", self.rng.below(5)).as_bytes()].concat(),
                0,
            ),
        };
        (path, if self.rng.chance(0.5) { -1 } else { version })
    }

    fn random_data(&mut self) -> Vec<u8> {
        let size_bytes = if self.rng.chance(self.large_data.0 * 0.05) {
            self.large_data.1
        } else if self.large_data.0 > 0.0 && self.rng.chance(0.2) {
            // Data of these sizes moves between the znode's record and the table of large values.
            INLINE_VALUE_MAX - 1 + self.rng.below(5) as usize
        } else {
            self.rng.below(200) as usize
        };
        vec![b'd'; size_bytes]
    }

    /// Generates a create request of a random mode. Returns its opcode and record.
    fn random_create(&mut self) -> (i32, Vec<u8>) {
        if self.rng.chance(0.2) {
            let parent = self.random_parent();
            let is_persistent = self.rng.chance(0.7);
            return self.create_at(&parent, if is_persistent { 0 } else { 4 });
        }
        let flags = *self.rng.pick(&[0, 0, 1, 1, 2, 3, 3, 4, 5, 5, 6]);
        let name = if matches!(flags, 2 | 3 | 6) {
            "/n-".into()
        } else {
            format!("/x{}", self.rng.below(5))
        };
        let path = [&self.random_parent()[..], name.as_bytes()].concat();
        self.create_at(&path, flags)
    }

    fn create_at(&mut self, path: &[u8], flags: i32) -> (i32, Vec<u8>) {
        let code = match flags {
            4 => op::CREATE_CONTAINER,
            5 | 6 => op::CREATE_TTL,
            _ => *self.rng.pick(&[op::CREATE, op::CREATE2]),
        };
        let acl_bytes = match self.rng.below(20) {
            0 => acl::READ_ONLY,
            1 | 2 => CREATOR_WRITE_ACL,
            _ => acl::OPEN,
        };
        let mut record = create_record(path, &self.random_data(), acl_bytes, flags);
        if code == op::CREATE_TTL {
            record.put_i64(self.rng.between(50, 1_500) as i64);
        }
        (code, record)
    }

    /// Generates the opcode and record of a write, which can be sent alone or as part of a `multi`
    /// request.
    fn random_write(&mut self) -> (i32, Vec<u8>) {
        let (path, version) = self.random_znode();
        match self.rng.below(10) {
            0..4 => self.random_create(),
            4..7 => (op::DELETE, path_and_int_record(&path, version)),
            _ => (op::SET_DATA, set_data_record(&path, &self.random_data(), version)),
        }
    }

    fn random_multi(&mut self) -> Vec<(i32, Vec<u8>)> {
        let mut ops = Vec::new();
        if self.rng.chance(0.5) {
            let (path, version) = self.random_znode();
            ops.push((op::CHECK, path_and_int_record(&path, version)));
        }
        (0..self.rng.between(1, 6)).for_each(|_| ops.push(self.random_write()));
        ops
    }

    /// Generates the operations of a `multi` request that creates many znodes, usually ephemeral
    /// ones.
    fn bulk_create(&mut self) -> Vec<(i32, Vec<u8>)> {
        let parent = self.random_parent();
        let flags = i32::from(self.rng.chance(0.8));
        let znode_count = self.rng.between(1, self.bulk_count_max);
        let first_number = self.rng.below(10_000);
        let path = |offset| {
            [&parent[..], format!("/e{}-{:05}", self.client_id, first_number + offset).as_bytes()]
                .concat()
        };
        (0..znode_count)
            .map(|offset| (op::CREATE, create_record(&path(offset), b"", acl::OPEN, flags)))
            .collect()
    }

    /// Generates the operations that create or delete the znodes that define the quota of a random
    /// parent znode.
    fn quota_ops(&mut self) -> Vec<(i32, Vec<u8>)> {
        let quota_path = self.random_quota_path();
        let path_suffixes = ["", "/zookeeper_limits", "/zookeeper_stats"];
        let mut paths = path_suffixes.map(|name| [&quota_path[..], name.as_bytes()].concat());
        if self.rng.chance(0.4) {
            paths.reverse();
            return paths.map(|path| (op::DELETE, path_and_int_record(&path, -1))).into();
        }
        let count_limit = self.rng.below(60);
        let byte_limit = self.rng.below(6_000);
        let limits =
            format!("count=-1,bytes=-1=;byteHardLimit={byte_limit};countHardLimit={count_limit}");
        let data = ["", &limits, "count=0,bytes=0"];
        let create_op = |(path, data): (&Vec<u8>, &str)| {
            (op::CREATE, create_record(path, data.as_bytes(), acl::OPEN, 0))
        };
        paths.iter().zip(data).map(create_op).collect()
    }

    /// Creates or writes a znode whose TTL is a few milliseconds. Some of these writes race with
    /// the znode's expiry.
    fn short_ttl_write(&mut self) -> ZkAction {
        let path = b"/short-lived";
        if self.rng.chance(0.75) {
            return ZkAction::Write(op::SET_DATA, set_data_record(path, b"", -1));
        }
        let mut record = create_record(path, b"", acl::OPEN, 5);
        record.put_i64(self.rng.between(2, 20) as i64);
        ZkAction::Write(op::CREATE_TTL, record)
    }

    fn keeper_write(&mut self) -> (i32, Vec<u8>) {
        let (path, version) = self.random_znode();
        match self.rng.below(7) {
            0 => (op::CHECK_NOT_EXISTS, path_and_int_record(&path, version)),
            1 => (op::TRY_REMOVE, path_and_int_record(&path, version)),
            2 => (
                op::REMOVE_RECURSIVE,
                path_and_int_record(&path, *self.rng.pick(&[0, 1, 5, 1_000])),
            ),
            3 => {
                // A field of -1 matches any value. Sometimes expect a `cversion` of 0.
                let mut stat = [0xff; 68];
                stat[36..40].fill(*self.rng.pick(&[0, 0xff]));
                (op::CHECK_STAT, [&path_and_int_record(&path, version)[..], &stat].concat())
            }
            _ => {
                let path = [&path, self.rng.pick(&["", "/deep"]).as_bytes()].concat();
                (op::CREATE_IF_NOT_EXISTS, create_record(&path, &self.random_data(), acl::OPEN, 0))
            }
        }
    }

    fn keeper_request(&mut self) -> ZkAction {
        let parent = self.random_parent();
        let watch = self.rng.chance(0.4);
        // The filter, and whether the response has stats and data.
        let options = [3, 2, 2].map(|count| self.rng.below(count) as u8);
        let list = |code, options: &[u8]| {
            ZkAction::Read(code, [&read_record(&parent, watch), options].concat(), watch)
        };
        match self.rng.below(8) {
            0 => list(op::FILTERED_LIST, &options[..1]),
            1 => list(op::LIST_WITH_DATA, &options),
            2 => ZkAction::Read(
                op::LIST_RECURSIVE,
                path_and_int_record(&parent, *self.rng.pick(&[0, 3, -1])),
                false,
            ),
            3 | 4 => multi_action(&[self.keeper_write(), self.random_write(), self.keeper_write()]),
            _ => {
                let (code, record) = self.keeper_write();
                ZkAction::Write(code, record)
            }
        }
    }

    pub fn generate(&mut self, has_keeper_requests: bool) -> ZkAction {
        if has_keeper_requests && self.rng.chance(0.4) {
            return self.keeper_request();
        }
        if self.rng.chance(0.15) {
            return self.short_ttl_write();
        }
        let read_action =
            |code, path: &[u8], watch| ZkAction::Read(code, read_record(path, watch), watch);
        let watch = self.rng.chance(0.4);
        match self.rng.below(100) {
            0..28 => {
                let (code, record) = self.random_write();
                ZkAction::Write(code, record)
            }
            28..38 => multi_action(&self.random_multi()),
            38..42 => multi_action(&self.bulk_create()),
            42..44 => {
                // Delete the znodes that the client has seen most recently.
                let recent_znodes =
                    self.known_znodes.iter().rev().take(self.bulk_count_max as usize);
                multi_action(
                    &recent_znodes
                        .map(|(path, _)| (op::DELETE, path_and_int_record(path, -1)))
                        .collect::<Vec<_>>(),
                )
            }
            44..47 => multi_action(&self.quota_ops()),
            47..50 => {
                let (path, version) = self.random_znode();
                let mut record = Vec::new();
                record.put_bytes(&path);
                let acl_bytes: &&[u8] =
                    self.rng.pick(&[acl::OPEN, acl::OPEN, acl::READ_ONLY, CREATOR_ONLY_ACL]);
                record.extend_from_slice(acl_bytes);
                record.put_i32(version);
                ZkAction::Write(op::SET_ACL, record)
            }
            50..62 => read_action(op::EXISTS, &self.random_znode().0, watch),
            62..74 => read_action(op::GET_DATA, &self.random_znode().0, watch),
            74..84 => read_action(
                *self.rng.pick(&[op::GET_CHILDREN, op::GET_CHILDREN2]),
                &self.random_parent(),
                watch,
            ),
            84 => read_action(op::GET_CHILDREN2, b"/", watch),
            85 => read_action(op::GET_DATA, b"/zookeeper/config", watch),
            86 => read_action(
                op::GET_DATA,
                &[&self.random_quota_path()[..], b"/zookeeper_stats"].concat(),
                false,
            ),
            87..89 => read_action(op::GET_ACL, &self.random_znode().0, false),
            89 => read_action(op::GET_EPHEMERALS, b"/", false),
            90 => read_action(op::GET_ALL_CHILDREN_NUMBER, &self.random_parent(), false),
            91..95 => ZkAction::Sync,
            95..99 => ZkAction::PersistentWatch(self.random_znode().0, self.rng.chance(0.5)),
            _ => ZkAction::CloseSession,
        }
    }
}

fn multi_action(ops: &[(i32, Vec<u8>)]) -> ZkAction {
    let mut record = Vec::new();
    for (code, part) in ops {
        multi::write_header(*code, -1, &mut record);
        record.extend_from_slice(part);
    }
    multi::write_end(&mut record);
    ZkAction::Write(op::MULTI, record)
}
