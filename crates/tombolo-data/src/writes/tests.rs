//! Tests of the buffer of writes.

use super::{Kind, Writes};

fn put_in_attempt(writes: &mut Writes, value: u8) {
    let outer = writes.begin_attempt();
    writes.set(b"k", false, Kind::Put(None), &[value], None);
    writes.end_attempt(outer);
}

#[test]
fn attempts_keep_only_the_value_that_a_rollback_needs() {
    let mut writes = Writes::default();
    put_in_attempt(&mut writes, 0);
    let outer = writes.begin_attempt();
    (1..100).for_each(|value| put_in_attempt(&mut writes, value));
    assert_eq!(writes.replaced.len(), 1);
    writes.roll_back();
    writes.end_attempt(outer);
    assert_eq!(writes.get(b"k").unwrap().value, [0]);
    put_in_attempt(&mut writes, 1);
    assert!(writes.replaced.is_empty());
}
