//! Tests the gate with a reader on another thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, TryRecvError};

use quorate_api::{ApplyContext, CurrentViews, Effects, Machine, Meter};
use quorate_base::Index;
use quorate_frames::reply::Reply;
use quorate_kv::ops::{RangeParams, RangeResult};
use quorate_kv::{Kv, ops};
use quorate_pipeline::gate::{Gate, ViewHandle};
use quorate_tables::{Command, Envelope};

fn put(machine: &mut Machine, value: u64) {
    let mut payload = Vec::new();
    ops::write_put(&mut payload, b"k", &value.to_le_bytes(), 0, 0);
    let envelope = Envelope { realm: Kv::ID, kind: ops::WRITE, ..Envelope::default() };
    let command = Command { envelope, payload: &payload };
    let _ = machine
        .apply(
            &ApplyContext::default(),
            &command,
            false,
            &mut Effects::default(),
            &Meter::unlimited(),
        )
        .unwrap();
}

fn get(view: &CurrentViews) -> u64 {
    let mut query = Vec::new();
    let mut buffer = Vec::new();
    ops::write_range(&mut query, b"k", b"", &RangeParams::default());
    let view = view.get(Kv::ID).unwrap();
    assert!(view.read(&quorate_api::Query::new(&query, &Meter::unlimited()), &mut buffer));
    let record = RangeResult::parse(Reply::parse(&buffer).unwrap().body).unwrap().first().unwrap();
    u64::from_le_bytes(record.value.try_into().unwrap())
}

/// `scripts/miri` also runs this test, to find data races.
#[test]
fn an_open_view_shows_every_acknowledged_write() {
    let acknowledged = &AtomicU64::new(0);
    let last_seen = &AtomicU64::new(0);
    let (sender, receiver) = mpsc::channel();
    std::thread::scope(move |scope| {
        let reader = scope.spawn(move || {
            let mut handle = ViewHandle::default();
            loop {
                let min_value = acknowledged.load(Ordering::Acquire);
                if let Some(view) = handle.acquire() {
                    last_seen.store(handle.index.0, Ordering::Relaxed);
                    // Let the writer change the page that this view shares.
                    std::thread::yield_now();
                    assert_eq!(get(&view.lock().unwrap()), handle.index.0);
                    assert!(handle.index.0 >= min_value, "an outdated view is open");
                    continue;
                }
                match receiver.try_recv() {
                    Ok(next_handle) => handle = next_handle,
                    Err(TryRecvError::Empty) => std::thread::yield_now(),
                    Err(TryRecvError::Disconnected) => return,
                }
            }
        });
        let mut gate = Gate::new(Machine::new(&quorate_all_protocols::realms()));
        for value in 1..if cfg!(miri) { 30 } else { 300 } {
            put(&mut gate, value);
            acknowledged.store(value, Ordering::Release);
            sender
                .send(gate.open_view(0, Index(value)).expect("the write has closed the view"))
                .unwrap();
            while last_seen.load(Ordering::Relaxed) < value && !reader.is_finished() {
                std::thread::yield_now();
            }
        }
    });
}
