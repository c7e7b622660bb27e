//! Frames of ops.

use super::{ORIGINAL, OTHER, SENDER, TABLE, assert_bytes};
use tombolo_core::{
    Dot, EntryRef, Incarnation, Millis, OpRef, RequestId, RequestRef, Timestamp, WriteMeta,
};
use tombolo_wire::{Commit, OpsBuffer, OpsEncoder, OpsFrame, decode_ops, split_packet};

fn record<'a>(seq: u64, key: &'a [u8], value: Option<&'a [u8]>) -> OpRef<'a> {
    let dot = Dot { origin: SENDER, seq };
    let timestamp = Timestamp(0x0003_0000 + seq);
    let entry = EntryRef { dot, timestamp, meta: WriteMeta::default(), expires: None, value };
    OpRef { key, entry, replaces: &[], after: &[], request: None }
}

/// Checks that `commits` are encoded to these bytes, which the peer `from` decodes to `commits`.
#[track_caller]
fn check(mut encoder: OpsEncoder, from: Incarnation, commits: &[Commit<'_>], golden: &str) {
    for commit in commits {
        commit.records.iter().for_each(|record| encoder.add(record));
        encoder.end_commit(commit.is_atomic);
    }
    let packet = encoder.finish();
    let (frames, _) = split_packet(&packet).unwrap().unwrap();
    assert_bytes(frames, golden);
    let frame = OpsFrame::parse(&frames[4..]).unwrap().unwrap();
    assert_eq!(frame.table(), TABLE);
    let mut buffer = OpsBuffer::default();
    let decoded = decode_ops(&[frame], from, usize::MAX, &mut buffer).unwrap();
    assert_eq!(decoded.commits().collect::<Vec<_>>(), commits);
}

#[track_caller]
fn check_record(record: OpRef<'_>, golden: &str) {
    let commit = Commit { records: &[record], is_atomic: false };
    check(OpsEncoder::new(TABLE), SENDER, &[commit], golden);
}

#[test]
fn a_record_with_everything() {
    let mut record = record(9, b"key", Some(b"value"));
    record.entry.meta = WriteMeta {
        config_version: 0xe1,
        is_resolution: true,
        owner: Some(OTHER),
        original: Some(ORIGINAL),
    };
    record.entry.expires = Some(Millis(0x0405));
    let id = RequestId { origin: OTHER, number: 4 };
    record.request =
        Some(RequestRef { id, floor: 3, payload: Some(b"was"), is_payload_lost: false });
    record.after = &[Dot { origin: OTHER, seq: 7 }];
    record.replaces = &[Dot { origin: OTHER, seq: 300 }, Dot { origin: SENDER, seq: 4 }];
    check_record(
        record,
        "83000000 01 a100000000000000 0100000000000000 0900000000000000 \
         f6 3f 03 6b6579 0900030000000000 0504000000000000 e1 5200000000000000 \
         6300000000000000 6400000000000000 \
         5200000000000000 0400000000000000 0300000000000000 0300 776173 \
         01 00 5200000000000000 07 02 00 5200000000000000 ac02 05 05 76616c7565",
    );
}

#[test]
fn a_record_that_deletes() {
    check_record(
        record(9, b"k", None),
        "24000000 01 a100000000000000 0100000000000000 0900000000000000 22 01 6b 0900030000000000",
    );
}

#[test]
fn a_record_that_reclaims() {
    let mut record = record(9, b"k", None);
    record.entry.meta.original = Some(ORIGINAL);
    record.entry.expires = Some(Millis(2));
    record.replaces = &[Dot { origin: OTHER, seq: 3 }];
    check_record(
        record,
        "48000000 01 a100000000000000 0100000000000000 0900000000000000 \
         f2 08 01 6b 0900030000000000 0200000000000000 6300000000000000 6400000000000000 \
         01 00 5200000000000000 03",
    );
}

/// `HSET h f 1 g 2` and `SET y 3` in one transaction, and then `SET x 4`.
#[test]
fn commits_share_a_frame_and_the_records_of_a_key_share_an_op() {
    let transaction = [
        record(7, b"\xffT\xff\x01\x01hf", Some(b"1")),
        record(8, b"\xffT\xff\x01\x01hg", Some(b"2")),
        record(9, b"y", Some(b"3")),
    ];
    check(
        OpsEncoder::new(TABLE),
        SENDER,
        &[
            Commit { records: &transaction, is_atomic: true },
            Commit { records: &[record(10, b"x", Some(b"4"))], is_atomic: false },
        ],
        "39000000 01 a100000000000000 0400000000000000 0700000000000000 \
         2f 01 68 01 01 66 0700030000000000 01 31 \
         0c 01 01 67 01 32 \
         05 01 79 01 33 \
         06 01 78 01 34",
    );
}

#[test]
fn relayed_ops_name_their_origin() {
    check(
        OpsEncoder::relaying(TABLE),
        OTHER,
        &[Commit { records: &[record(9, b"k", None)], is_atomic: false }],
        "2c000000 18 a100000000000000 0100000000000000 0900000000000000 5100000000000000 \
         22 01 6b 0900030000000000",
    );
}
