use std::sync::{Arc, Mutex};

use quorate_api::Machine;
use quorate_base::Index;
use quorate_base::channel::channel;
use quorate_tables::checkpoint::SavedTables;
use quorate_wal::message::Base;
use quorate_wal::pages::Root;
use quorate_wal::test_disk::TestDisk;

use super::*;
use crate::BackgroundTask;
use crate::message::StateProgress;

/// A checkpoint stage whose neighbours are played by the test.
struct Harness {
    stage: CheckpointStage,
    disk: TestDisk,
    order: (Tx<CheckpointIn>, Rx<CheckpointOut>),
    apply: (Tx<StateEvent>, Rx<StateRequest>),
}

fn base(index: u64) -> Base {
    Base { index: Index(index), ..Base::default() }
}

impl Harness {
    fn new() -> Harness {
        let inputs = channel(64);
        let outputs = channel(64);
        let events = channel(64);
        let requests = channel(64);
        let channels =
            CheckpointChannels { order: (outputs.0, inputs.1), apply: (requests.0, events.1) };
        let stage = CheckpointStage::new(
            CheckpointConfig::default(),
            ClusterId(1),
            PageFiles::default(),
            0,
            channels,
        );
        Harness {
            stage,
            disk: TestDisk::default(),
            order: (inputs.0, outputs.1),
            apply: (events.0, requests.1),
        }
    }

    /// Runs the stage until it is idle, and returns its messages.
    fn settle(&mut self) -> (Vec<CheckpointOut>, Vec<StateRequest>) {
        while self.stage.turn(Nanos(1), &mut self.disk).has_more_work
            || !self.disk.in_flight.is_empty()
        {
            (0..self.disk.in_flight.len()).for_each(|_| self.stage.on_disk(self.disk.complete(0)));
        }
        let requests = std::iter::from_fn(|| self.apply.1.try_recv());
        let requests = requests
            .filter(|request| {
                !matches!(request, StateRequest::DirtyLimit(_) | StateRequest::Lost(_))
            })
            .collect();
        (std::iter::from_fn(|| self.order.1.try_recv()).collect(), requests)
    }

    /// Hands over an empty state for a checkpoint.
    fn begin_checkpoint(&mut self, index: u64) {
        let mut machine = Machine::new(&CheckpointConfig::default().realms);
        let mut tables = SavedTables::default();
        self.apply.0.send(StateEvent::CheckpointBegun(
            base(index),
            Box::new(tables.begin_checkpoint(&mut machine)),
        ));
        while tables.can_collect(&machine) {
            self.apply.0.send(StateEvent::Changed(tables.collect(&mut machine)));
        }
    }

    fn confirm_checkpoint(&mut self) -> Arc<Root> {
        self.order.0.send(CheckpointIn::Unthrottle); // Time stands still here.
        self.order.0.send(CheckpointIn::CheckpointConfirmed { is_sole_voter: false });
        let Some(CheckpointOut::CheckpointSaved { root, .. }) = self.settle().0.pop() else {
            panic!("not saved")
        };
        root
    }

    fn load(&mut self, root: Arc<Root>) -> (Vec<CheckpointOut>, Vec<StateRequest>) {
        self.order.0.send(CheckpointIn::Load {
            base: base(root.index.0),
            root,
            kind: LoadKind::Local,
        });
        assert!(matches!(self.settle().1[..], [StateRequest::Pause(_)]));
        self.apply.0.send(StateEvent::Paused { has_state: true });
        self.settle()
    }
}

#[test]
fn a_checkpoint_is_deferred_until_replay_ends() {
    let mut harness = Harness::new();
    harness.order.0.send(CheckpointIn::Checkpoint { newer_than: Index(0) });
    assert!(harness.settle().1.is_empty());
    harness.apply.0.send(StateEvent::Progress(StateProgress {
        has_replayed: true,
        ..StateProgress::default()
    }));
    assert!(matches!(harness.settle().1[..], [StateRequest::BeginCheckpoint { .. }]));
}

#[test]
fn a_removal_that_precedes_the_confirmation_spares_the_new_root() {
    let mut harness = Harness::new();
    harness.begin_checkpoint(7);
    assert!(matches!(harness.settle().0[..], [CheckpointOut::CheckpointStarted { .. }]));
    harness.order.0.send(CheckpointIn::RemoveRoot(Index(7)));
    harness.confirm_checkpoint();
    assert!(harness.disk.files.keys().any(|file| file.snapshot_index() == Some(Index(7))));
}

#[test]
fn a_checkpoint_that_begins_during_a_transfer_is_dropped() {
    let mut harness = Harness::new();
    harness.order.0.send(CheckpointIn::ReceiveDelta { attempt_id: 1, base: base(9) });
    harness.settle();
    harness.begin_checkpoint(7);
    assert!(harness.settle().0.is_empty());
}

#[test]
fn a_failed_load_resumes_the_old_state() {
    let root =
        Root { index: Index(7), extent_bytes: 4096, extents: Vec::new(), manifest: vec![9; 3] };
    let (outputs, requests) = Harness::new().load(Arc::new(root));
    assert!(matches!(outputs[..], [CheckpointOut::LoadFailed { has_dropped_state: false, .. }]));
    assert!(matches!(requests[..], [StateRequest::Resume]));
}

#[test]
fn the_stage_does_not_wait_while_the_realms_rebuild_their_indexes() {
    static TASK: Mutex<Option<BackgroundTask>> = Mutex::new(None);

    let mut harness = Harness::new();
    harness.stage.cx.config.limits.spawn = |task| *TASK.lock().unwrap() = Some(task);
    harness.begin_checkpoint(7);
    let root = harness.confirm_checkpoint();
    assert!(harness.load(root).1.is_empty());
    assert!(harness.stage.turn(Nanos(1), &mut harness.disk).deadline < Nanos::from_millis(2));

    TASK.lock().unwrap().take().unwrap()();
    assert!(matches!(harness.settle().1[..], [StateRequest::Replace(Some(_))]));
}

#[test]
fn events_of_a_replaced_state_are_ignored() {
    let mut harness = Harness::new();
    harness.begin_checkpoint(7);
    let root = harness.confirm_checkpoint();
    assert!(matches!(harness.load(root).1[..], [StateRequest::Replace(Some(_))]));
    harness.apply.0.send(StateEvent::Cold(ColdLeaves::default()));
    harness.apply.0.send(StateEvent::Replaced);
    assert!(harness.settle().1.is_empty());
    harness.apply.0.send(StateEvent::Cold(ColdLeaves::default()));
    assert!(matches!(harness.settle().1[..], [StateRequest::Evict(_)]));
}

#[test]
fn a_transfer_outlasts_a_local_load_and_waits_for_it() {
    let mut harness = Harness::new();
    harness.begin_checkpoint(7);
    let root = harness.confirm_checkpoint();
    harness.order.0.send(CheckpointIn::ReceiveDelta { attempt_id: 1, base: base(9) });
    assert!(harness.load(root).0.is_empty());
    harness.apply.0.send(StateEvent::Replaced);
    assert!(matches!(harness.settle().0[..], [CheckpointOut::ReceiveProgress(1, _)]));
}

#[test]
fn an_older_checkpoint_does_not_satisfy_a_request() {
    let mut harness = Harness::new();
    harness.order.0.send(CheckpointIn::Checkpoint { newer_than: Index(8) });
    harness.settle();
    harness.begin_checkpoint(7);
    harness.confirm_checkpoint();
    harness.apply.0.send(StateEvent::Progress(StateProgress {
        has_replayed: true,
        ..StateProgress::default()
    }));
    assert!(matches!(harness.settle().1[..], [StateRequest::BeginCheckpoint { .. }]));
}

#[test]
fn a_full_disk_ends_the_transfer_of_a_removed_checkpoint() {
    let mut harness = Harness::new();
    let [root, _] = [7, 8].map(|index| {
        harness.begin_checkpoint(index);
        harness.settle();
        harness.confirm_checkpoint()
    });
    let old_root = Arc::downgrade(&root);
    harness.order.0.send(CheckpointIn::SendDeltaPart {
        to: quorate_base::NodeId(2),
        root,
        since: Index(0),
        part: 0,
    });
    harness.order.0.send(CheckpointIn::RemoveRoot(Index(7)));
    for is_full in [false, true] {
        harness.stage.cx.pages.volume.lacks_page_space.set(is_full.into());
        harness.settle();
        assert_eq!(old_root.upgrade().is_none(), is_full);
    }
}

#[test]
fn a_checkpoint_pauses_beside_a_busy_log_unless_it_must_hurry() {
    for (log_bytes, is_memory_low, pauses) in
        [(0, false, true), (0, true, false), (1 << 30, false, false)]
    {
        let mut harness = Harness::new();
        harness.stage.cx.config.volume.pacer.on_log_write(Nanos(1), Nanos(1000), 0);
        harness.begin_checkpoint(7);
        harness.settle();
        let mut progress = StateProgress { log_bytes, is_memory_low, ..StateProgress::default() };
        progress.dirty.bytes = harness.stage.cx.config.limits.dirty_bytes_max / 2;
        harness.apply.0.send(StateEvent::Progress(progress));
        harness.order.0.send(CheckpointIn::CheckpointConfirmed { is_sole_voter: false });
        assert_eq!(harness.settle().0.is_empty(), pauses);
    }
}

#[test]
fn a_failed_checkpoint_is_repeated_as_soon_as_an_older_one_is_removed() {
    let mut harness = Harness::new();
    harness.begin_checkpoint(7);
    harness.confirm_checkpoint();
    harness.begin_checkpoint(8);
    harness.settle();
    harness.stage.checkpointer.abandon(&mut harness.stage.cx);
    harness.apply.0.send(StateEvent::Progress(StateProgress {
        has_replayed: true,
        ..StateProgress::default()
    }));
    assert!(harness.settle().1.is_empty());

    harness.order.0.send(CheckpointIn::RemoveRoot(Index(6)));
    assert!(matches!(harness.settle().1[..], [StateRequest::BeginCheckpoint { .. }]));
}
