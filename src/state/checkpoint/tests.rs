use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex};

use quorate_base::{Block, Rng};

use super::*;
use crate::snapshot::{Loaded, TRAIL};
use crate::table::Span;
use crate::trail::Turn;

const STRIP: u64 = 4096;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Two tables and a trail. The first table has notes: of the values that begin with 0.
#[derive(Default)]
struct State {
    tables: [Table; 2],
    trail: Trail,
}

impl Parts for State {
    fn tables(&self) -> Vec<(PartId, Option<Note>)> {
        vec![([0, 0], Some(|_, value| (value.first() == Some(&0)).then_some(1))), ([1, 0], None)]
    }

    fn table(&mut self, id: PartId) -> &mut Table {
        &mut self.tables[usize::from(id[0])]
    }

    fn trails(&self) -> Vec<(PartId, &Trail)> {
        vec![([0, TRAIL], &self.trail)]
    }

    fn is_busy(&self) -> bool {
        false
    }
}

/// The strips by number. It keeps only those of the newest checkpoint and of the one in progress.
#[derive(Clone, Default)]
struct Disk(Arc<Mutex<BTreeMap<u64, Block>>>);

impl Disk {
    fn bytes(&self, (at, len): (u64, usize)) -> Vec<u8> {
        let strips = self.0.lock().unwrap();
        let all: Vec<u8> =
            (at / STRIP..(at + len as u64).div_ceil(STRIP)).flat_map(|n| strips[&n].to_vec()).collect();
        all[(at % STRIP) as usize..][..len].to_vec()
    }
}

impl Fetch for Disk {
    fn read(&self, home: Home) -> Vec<u8> {
        self.bytes((home.at, home.len as usize))
    }

    fn give_up(&self, _why: &Damaged) {}
}

struct Node {
    rng: Rng,
    state: State,
    models: [Model; 2],
    ledger: Ledger,
    disk: Disk,
    /// The manifest and the strips of the newest checkpoint.
    root: (Vec<u8>, Vec<u64>),
    written: u64,
    room: u64,
}

impl Node {
    fn new(seed: u64) -> Node {
        let (state, models, disk, root) = Default::default();
        Node {
            rng: Rng::new(seed),
            state,
            models,
            ledger: Ledger::new(STRIP),
            disk,
            root,
            written: 0,
            room: u64::MAX,
        }
    }

    fn put(&mut self, table: usize, key: Vec<u8>, value: Vec<u8>) {
        self.state.tables[table].put(&key, &value);
        self.models[table].insert(key, value);
    }

    /// Changes random records, and sometimes rolls a change back.
    fn change(&mut self, count: u64, space: u64, removes: f64) {
        for _ in 0..count {
            let (table, n) = (self.rng.below(2) as usize, self.rng.below(space));
            let key = [vec![b'k'; (n % 3 * 20) as usize], n.to_be_bytes()[5..].to_vec()].concat();
            let length = *self.rng.pick(&[0, 5, 40, 40, 40, 200, 200, 1100])
                << (7 * u32::from(self.rng.chance(0.001)));
            let value = vec![self.rng.below(8) as u8; length];
            if self.rng.chance(0.02) {
                let view = self.state.tables[table].view();
                self.state.tables[table].put(&key, &[1; 3000]);
                self.state.tables[table].roll_back(&view);
            } else if self.rng.chance(removes) {
                assert_eq!(self.state.tables[table].remove(&key), self.models[table].remove(&key).is_some());
            } else {
                self.state.trail.push(None, Turn::Came, &[&value]);
                self.put(table, key, value);
            }
        }
        self.state.trail.let_go(self.state.trail.end().saturating_sub(3_000));
    }

    /// Writes a checkpoint, and calls `between` after each slice. If that returns false, abandons the checkpoint.
    fn save(&mut self, mut between: impl FnMut(&mut Node) -> bool) -> bool {
        while self.ledger.is_merging() {
            self.ledger.merge();
        }
        let mut writing = Writing::begin(&mut self.ledger, &mut self.state, self.room);
        while between(self) {
            match writing.step(&mut self.ledger, &mut self.state) {
                Step::More | Step::Planned(_) => {}
                Step::Strip(number, block) => {
                    self.written += STRIP;
                    self.disk.0.lock().unwrap().insert(number, block);
                }
                Step::Done { manifest, strips } => {
                    writing.commit(&mut self.ledger);
                    self.disk.0.lock().unwrap().retain(|number, _| strips.binary_search(number).is_ok());
                    self.root = (manifest, strips);
                    return true;
                }
                Step::Overtaken => break,
            }
        }
        writing.abandon(&mut self.ledger);
        false
    }

    fn open(&self, is_lazy: bool) -> Result<(State, Ledger, Missing), Damaged> {
        let fetch = is_lazy.then(|| Box::new(self.disk.clone()) as Box<dyn Fetch>);
        let mut opening = Opening::new(&self.root.0, STRIP, self.root.1.iter().copied(), true, fetch)?;
        while !opening.is_ready() {
            let jobs: Vec<Job> = std::iter::from_fn(|| opening.next_job()).collect();
            jobs.iter()
                .rev()
                .try_for_each(|job| opening.take(job, Block::copy_of(&self.disk.bytes(job.span()))))?;
            if opening.has_work() {
                opening.work()?;
            }
        }
        let Opened { parts, ledger, missing } = opening.finish()?;
        let mut state = State::default();
        for (realm, _, part) in parts {
            match part {
                Loaded::Table(table) => state.tables[usize::from(realm)] = table,
                Loaded::Trail(trail) => state.trail = trail,
            }
        }
        Ok((state, ledger.unwrap(), missing))
    }
}

fn records(table: &Table) -> Model {
    table.ascend(Bound::Unbounded).map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

#[test]
fn a_checkpoint_holds_the_state_of_its_beginning_whatever_happens_later() {
    for seed in 0..12 {
        let mut node = Node::new(seed);
        let space = *node.rng.pick(&[30, 2_000, 12_000]);
        node.room = *node.rng.pick(&[0, u64::MAX]);
        let mut missing: Option<Missing> = None;
        for round in 0..24 {
            // Tables grow and shrink, so that leaves split, merge and vanish.
            let removes = if round % 8 < 5 { 0.1 } else { 0.9 };
            let count = *node.rng.pick(&[0, 20, 300, space]);
            node.change(count, space, removes);
            if node.rng.chance(0.05) {
                (node.state.tables[1], node.models[1]) = Default::default();
            }
            if node.rng.chance(0.3) {
                // The cleaner then visits every leaf, while writes remove some of them.
                node.root.1.iter().for_each(|strip| node.ledger.on_damaged(*strip));
            }
            let (models, trail) = (node.models.clone(), node.state.trail.digest());
            let fails = *node.rng.pick(&[0.0, 0.0, 0.003, 0.02, 0.1]);
            let is_saved = node.save(|node| {
                node.change(5, space, removes);
                !node.rng.chance(fails)
            });
            if !is_saved {
                continue;
            }
            let (mut state, _, _) = node.open(false).unwrap();
            assert!(state.tables.iter().map(records).eq(models.iter().cloned()), "seed {seed} round {round}");
            assert_eq!(state.trail.digest(), trail);
            let noted = models[0].iter().filter(|(_, value)| value.first() == Some(&0));
            assert_eq!(
                records(&state.tables[0].take_notes().unwrap()),
                noted.map(|(key, _)| (key.clone(), vec![0])).collect()
            );
            if node.rng.chance(0.3) {
                // The node starts again, and continues while its leaves are on disk.
                let (state, ledger, rest) = node.open(true).unwrap();
                (node.state, node.ledger, node.models, missing) = (state, ledger, models, Some(rest));
            } else if let Some(mut rest) = missing.take_if(|_| node.rng.chance(0.3)) {
                while rest.sort() {}
                while let Some(group) = rest.next_group() {
                    rest.bring(&group, &node.disk.bytes(group.span())).unwrap();
                }
                assert_eq!((rest.count(), rest.verify()), (0, Ok(())));
                while !rest.settle(&mut node.state) {}
            }
        }
        assert!(node.state.tables.iter().map(records).eq(node.models), "seed {seed}");
    }
}

fn key(n: u64) -> Vec<u8> {
    n.to_be_bytes().to_vec()
}

fn filled(records: u64, length: usize) -> Node {
    let mut node = Node::new(1);
    (0..records).for_each(|n| node.put(0, key(n), vec![1; length]));
    assert!(node.save(|_| true));
    node
}

#[test]
fn writes_follow_the_changes_and_space_follows_the_state() {
    let mut node = filled(10_000, 1_000);
    let mut most = 0;
    for round in 0..200 {
        if round == 100 {
            node.written = 0; // The cleaner has reached its steady state.
        }
        for _ in 0..200 {
            let n = node.rng.below(10_000);
            node.put(0, key(n), vec![2; 1_000]);
        }
        assert!(node.save(|_| true));
        most = most.max(node.ledger.bytes());
    }
    let changed = 100 * 200 * 1_000;
    assert!(node.written < changed / 2 * 3, "{} bytes were written for {changed}", node.written);
    assert!(most < 20_000_000, "the checkpoint has taken {most} bytes");
}

#[test]
fn the_cleaner_frees_strips_that_hold_little() {
    let mut node = filled(4_000, 1_000);
    (0..4_000).filter(|n| n % 4 > 0).for_each(|n| _ = node.state.tables[0].remove(&key(n)));
    (0..12).for_each(|_| assert!(node.save(|_| true)));
    assert!(node.ledger.bytes() < 2_000_000, "{} bytes hold a state of a million", node.ledger.bytes());
    assert_eq!(node.open(false).unwrap().0.tables[0].digest(), node.state.tables[0].digest());
}

/// Regression: a checkpoint that changed half of the leaves took twice the size of the state, so no peer's image fitted beside it.
#[test]
fn a_checkpoint_stays_near_its_room_however_much_has_changed() {
    for count in [50, 400, 1_000, 3_000, 10_000] {
        let mut node = filled(4_000, 1_000);
        node.room = node.ledger.bytes() / 7 * 9;
        for round in 0..8 {
            for _ in 0..count {
                let n = node.rng.below(4_000);
                node.put(0, key(n), vec![2; 1_000]);
            }
            assert!(node.save(|_| true));
            let bytes = node.ledger.bytes();
            assert!(
                bytes < node.room / 9 * 10,
                "{count} writes, round {round}: {bytes} bytes, room for {}",
                node.room
            );
        }
    }
}

#[test]
fn wanted_leaves_need_no_blocking_read_and_counts_need_no_leaves() {
    let node = filled(5_000, 100);
    let (state, _, mut missing) = node.open(true).unwrap();
    let (table, all) = (&state.tables[0], missing.count());
    let mut wants = Vec::new();
    [10, 4_000].into_iter().for_each(|n| table.want(&key(n), &mut wants));
    table.want_range(Span { from: &key(1_000), end: Some(&key(1_300)), back: false }, usize::MAX, &mut wants);
    table.want_range(Span { from: &key(2_000), end: None, back: false }, 50, &mut wants);
    for group in wants.into_iter().filter_map(|leaf| Group::of(vec![leaf])) {
        missing.bring(&group, &node.disk.bytes(group.span())).unwrap();
    }
    assert_eq!(table.rank(&key(4_000)) - table.rank(&key(10)), 3_990);
    assert_eq!(table.ascend(Bound::Included(&key(1_000))).take(301).count(), 301);
    assert_eq!(table.ascend(Bound::Included(&key(2_000))).take(50).count(), 50);
    assert!(missing.blocking_reads() == 0 && missing.count() > all - 20);
    assert!(table.contains(&key(3_000)) && missing.blocking_reads() == 1);
}

#[test]
fn damage_in_any_strip_is_noticed_and_repaired_from_memory() {
    for nth in 0.. {
        let mut node = filled(300, 100);
        node.state.trail.push(None, Turn::Came, &[&[3; 9_000]]);
        assert!(node.save(|_| true));
        let Some(&number) = node.root.1.get(nth) else { return assert!(nth > 10) };
        node.disk.0.lock().unwrap().insert(number, Block::copy_of(&[0xdd; STRIP as usize]));
        assert!(matches!(node.open(false), Err(Damaged::Check { .. })), "strip {number}");
        node.ledger.on_damaged(number);
        assert!(node.ledger.damaged() == 1 && node.save(|_| true) && node.ledger.damaged() == 0);
        assert_eq!(records(&node.open(false).unwrap().0.tables[0]), node.models[0]);
    }
}

#[test]
fn a_table_that_is_replaced_before_it_is_collected_ends_the_checkpoint() {
    let mut node = filled(300, 100);
    assert!(!node.save(|node| {
        node.state.tables[0] = Table::new();
        true
    }));
    assert!(node.save(|_| true) && node.open(false).unwrap().0.tables[0].is_empty());
}

/// Regression: the neighbour was written twice in one slice, so an abandoned checkpoint restored the wrong entry for it.
#[test]
fn the_cleaner_does_not_take_a_neighbour_for_a_leaf_that_was_removed_meanwhile() {
    for slices in 0.. {
        let mut node = filled(100, 1_000);
        node.root.1.iter().for_each(|strip| node.ledger.on_damaged(*strip));
        let mut left = 0..slices;
        let is_saved = node.save(|node| {
            node.state.tables[0].remove(&key(50));
            node.models[0].remove(&key(50));
            left.next().is_some()
        });
        assert!(node.save(|_| true));
        assert_eq!(records(&node.open(false).unwrap().0.tables[0]), node.models[0], "after {slices} slices");
        if is_saved {
            break;
        }
    }
}
