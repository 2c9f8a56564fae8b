//! Tests of the requests that wait for their fair share.

use super::*;
use crate::admission::{LARGE_VALUE, WRITE_COUNT};

#[test]
fn overdue_writes_are_rejected_and_not_logged() {
    let mut world = world();
    let conns = Vec::from_iter((0..WRITE_COUNT as u32).map(|slot| connect(&mut world, slot)));
    world.add_light_client();

    let value = str::from_utf8(&LARGE_VALUE).unwrap();
    conns.iter().for_each(|conn| send(&mut world, *conn, "PUT /v1/kv/k", value));
    let logged_count = world.overload();

    let responses = Vec::from_iter(conns.iter().map(|conn| receive(&mut world, *conn)));
    let is_rejection = |text: &&String| parse(text).0 == 503 && text.contains("Retry-After: 1");
    assert!((2..WRITE_COUNT).contains(&logged_count), "{logged_count}");
    assert_eq!(responses.iter().filter(is_rejection).count(), WRITE_COUNT - logged_count);
}
