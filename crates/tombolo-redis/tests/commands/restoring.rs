//! `RESTORE` of dumps that are damaged, or that expand to more than the free memory.

use crc::{CRC_64_REDIS, Crc};
use tombolo_redis::protocol::Failure;

use crate::support::{Database, quote};

/// Returns a RESTORE of the key `k`, with the right version and checksum after `body`.
fn restore(body: &[u8]) -> String {
    let checked = [body, &[10, 0]].concat();
    let checksum = Crc::<u64>::new(&CRC_64_REDIS).checksum(&checked).to_le_bytes();
    format!("restore k 0 {} replace", quote(&[&checked[..], &checksum].concat()))
}

#[test]
fn a_short_dump_with_millions_of_members_fails_on_the_memory_limit() {
    // A listpack's header and the element 1, references that repeat it 132 times each, and the end.
    let references = 250_000;
    let packed =
        [&[7, 0, 0, 0, 0, 0, 0, 1, 1][..], &[0xe0, 0xff, 1].repeat(references), &[0, 0xff]]
            .concat();
    let length = |bytes: usize| [&[0x80][..], &(bytes as u32).to_be_bytes()].concat();
    let list =
        [&[18, 1, 2, 0xc3][..], &length(packed.len()), &length(9 + 264 * references), &packed]
            .concat();
    let mut database = Database::new();
    database.free_memory = 1 << 20;
    database.run("set k old");
    assert_eq!(database.run(&restore(&list)), format!("-{} ", Failure::MemoryFull));
    assert_eq!(database.run("get k"), "$3 old ");
}

#[test]
fn a_dump_that_is_damaged_after_its_first_members_changes_nothing() {
    let mut database = Database::new();
    database.run("set k old");
    assert_eq!(database.run(&restore(b"\x02\x03\x01a\x01b")), "-ERR Bad data format ");
    assert_eq!(database.run("get k"), "$3 old ");
    assert_eq!(database.run(&restore(b"\x02\x02\x01a\x01b")), "+OK ");
    assert_eq!(database.run("scard k"), ":2 ");
}
