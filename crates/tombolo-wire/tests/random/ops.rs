//! Frames of ops: what survives the encoding, when a frame is full, and what a receiver refuses.

use crate::decoders::decode_frames;
use crate::garbage::validate;
use crate::strategies::{Op, SENDER, sent_ops};
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::{Dot, EntryRef, Incarnation, Millis, OpRef, TableId, Timestamp, WriteMeta};
use tombolo_wire::{
    Commit, DecodeProblem, MAX_FRAME, OpsBuffer, OpsEncoder, OpsFrame, PACKET_HEAD, decode_ops,
};

const TABLE: TableId = TableId(1);

fn parse(frame: &[u8]) -> OpsFrame<'_> {
    OpsFrame::parse(frame).unwrap().unwrap()
}

fn record<'a>(seq: u64, key: &'a [u8], value: Option<&'a [u8]>) -> OpRef<'a> {
    let dot = Dot { origin: SENDER, seq };
    let entry = EntryRef {
        dot,
        timestamp: Timestamp(seq),
        meta: WriteMeta::default(),
        expires: None,
        value,
    };
    OpRef { key, entry, replaces: &[], after: &[], request: None }
}

/// Returns the frame of one commit, without its length.
fn encode(records: &[OpRef<'_>], is_atomic: bool) -> Vec<u8> {
    let mut encoder = OpsEncoder::new(TABLE);
    records.iter().for_each(|record| encoder.add(record));
    encoder.end_commit(is_atomic);
    encoder.finish()[PACKET_HEAD + 4..].to_vec()
}

/// Returns a frame that announces `count` records from the sequence number `first` on.
fn forged(count: u64, first: u64, body: &[u8]) -> Vec<u8> {
    [&[1][..], &[0; 8], &count.to_le_bytes(), &first.to_le_bytes(), body].concat()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn the_commits_of_several_frames_arrive_unchanged(all in vec(sent_ops(), 1..3)) {
        let mut buffer = OpsBuffer::default();
        let frames = Vec::from_iter(all.iter().map(|sent| parse(&sent.bytes[4..])));
        for (sent, frame) in all.iter().zip(&frames) {
            prop_assert_eq!(frame.table(), sent.table);
            prop_assert_eq!(frame.relayed_for(), sent.is_relayed.then_some(SENDER));
            // The origin is the peer that the frame came from, unless the frame names another.
            let decoded = decode_ops(&[*frame], Incarnation::NOBODY, usize::MAX, &mut buffer);
            if let Ok(decoded) = decoded {
                let origin = decoded.records()[0].entry.dot.origin;
                prop_assert_eq!(origin, frame.relayed_for().unwrap_or(Incarnation::NOBODY));
            }
        }
        let decoded = decode_ops(&frames, SENDER, usize::MAX, &mut buffer).unwrap();
        let mut commits = decoded.commits();
        for (records, is_atomic) in all.iter().flat_map(|sent| &sent.commits) {
            let records = Vec::from_iter(records.iter().map(Op::as_ref));
            let is_atomic = *is_atomic && records.len() > 1;
            prop_assert_eq!(commits.next(), Some(Commit { records: &records, is_atomic }));
        }
        prop_assert_eq!(commits.next(), None);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn random_records_after_a_good_header_do_not_panic(
        count in 1u64..5,
        first in 0u64..3,
        flags in any::<u8>(),
        rest in vec(prop_oneof![4 => 0u8..4, 1 => any::<u8>()], 0..14),
    ) {
        decode_frames(&forged(count, first, &[&[flags | 2][..], &rest].concat()));
    }
}

#[test]
fn empty_values_and_missing_ones_differ_and_so_do_expiry_times() {
    for value in [None, Some(&b""[..])] {
        for expires in [None, Some(Millis(0))] {
            let mut sent = record(1, b"k", value);
            sent.entry.expires = expires;
            let frame = encode(&[sent], false);
            let mut buffer = OpsBuffer::default();
            let decoded = decode_ops(&[parse(&frame)], SENDER, usize::MAX, &mut buffer).unwrap();
            assert_eq!(decoded.records(), [sent]);
        }
    }
}

#[test]
fn only_an_atomic_commit_is_applied_as_one_transaction() {
    let records = [record(1, b"a", None), record(2, b"b", None), record(3, b"b", None)];
    for (is_atomic, sizes) in [(true, vec![3]), (false, vec![1, 1, 1])] {
        let frame = encode(&records, is_atomic);
        let mut buffer = OpsBuffer::default();
        let decoded = decode_ops(&[parse(&frame)], SENDER, usize::MAX, &mut buffer).unwrap();
        assert_eq!(Vec::from_iter(decoded.transactions().map(<[_]>::len)), sizes);
    }
}

#[test]
fn a_frame_is_full_only_between_commits() {
    let large = vec![0; 10_000];
    for (value, fitting) in [(&large[..0], 256), (&large[..], 1)] {
        let mut encoder = OpsEncoder::new(TABLE);
        for seq in 0..fitting {
            assert!(encoder.can_append(&record(seq, b"k", Some(value))));
            encoder.end_commit(false);
            encoder.add(&record(seq, b"k", Some(value)));
        }
        let next = record(fitting, b"k", Some(value));
        assert!(encoder.can_append(&next), "the commit is open");
        encoder.end_commit(true);
        assert!(!encoder.can_append(&next));
    }
    let mut encoder = OpsEncoder::new(TABLE);
    encoder.add(&record(1, b"k", None));
    encoder.end_commit(false);
    assert!(!encoder.can_append(&record(3, b"k", None)), "the dots would have a gap");
}

#[test]
fn a_long_key_is_sent_again_instead_of_expanding_without_bound() {
    let key = vec![7; 10_000];
    let records = Vec::from_iter((1..=100).map(|seq| record(seq, &key, None)));
    let frame = encode(&records, true);
    let mut buffer = OpsBuffer::default();
    let decoded = decode_ops(&[parse(&frame)], SENDER, usize::MAX, &mut buffer).unwrap();
    assert_eq!(decoded.count_ops(), 100_usize.div_ceil(17));
    assert_eq!(decoded.records(), records);

    // The key of 10,000 bytes, and then a million records of one byte.
    let body = [&[3, 0x90, 0x4e][..], &key, &vec![0; 1_000_000]].concat();
    let error = validate(&forged(1_000_001, 1, &body)).unwrap_err();
    assert_eq!(
        (error.field, error.problem),
        ("op", DecodeProblem::TooManyItems { count: 18, limit: 17 })
    );
}

#[test]
fn records_are_refused_as_soon_as_they_exceed_the_limit() {
    let problem = |frame: &[u8], limit| {
        let mut buffer = OpsBuffer::default();
        decode_ops(&[parse(frame)], SENDER, limit, &mut buffer).err().map(|error| error.problem)
    };
    let many_records = forged(1_000, 1, &[&[3, 0][..], &[0; 999]].concat());
    assert_eq!(problem(&many_records, 48_000), None);
    assert_eq!(problem(&many_records, 100), Some(DecodeProblem::Expands { size: 144 }));
    let many_dots = forged(1, 9, &[&[18, 0, 100][..], &[1; 100]].concat());
    assert_eq!(problem(&many_dots, 1_648), None);
    assert_eq!(problem(&many_dots, 100), Some(DecodeProblem::Expands { size: 1_600 }));
}

#[test]
fn a_record_above_the_largest_size_is_refused() {
    let frame = encode(&[record(1, b"k", Some(&vec![0; MAX_FRAME]))], false);
    let problem = DecodeProblem::Length { length: MAX_FRAME + 1, limit: MAX_FRAME };
    assert_eq!(validate(&frame).unwrap_err().problem, problem);
}

#[test]
fn invalid_and_redundant_fields_are_refused() {
    assert_eq!(validate(&forged(2, 5, b"\x03\x01k\x00")), Ok(()));
    let own_dot_in_full = [&b"\x12\x00\x01\x00"[..], &SENDER.0.to_le_bytes(), b"\x04"].concat();
    let cases: [(u64, &[u8], &str, DecodeProblem); 17] = [
        (0, b"", "records", DecodeProblem::Unknown(0)),
        (u64::MAX, b"\x02\x00", "records", DecodeProblem::Count { count: u64::MAX }),
        (2, b"\x02\x00", "flags", DecodeProblem::Truncated),
        (1, b"\x02\x00\x00", "end", DecodeProblem::Trailing(1)),
        (1, b"\x00", "flags of the first record", DecodeProblem::Unknown(0)),
        (1, b"\x01\x00", "flags of the first record", DecodeProblem::Unknown(1)),
        (1, b"\x03\x00", "atomic commit", DecodeProblem::Redundant),
        (2, b"\x03\x00\x02\x00", "atomic commit", DecodeProblem::Redundant),
        (2, b"\x03\x01k\x01\x01k", "key", DecodeProblem::Redundant),
        (1, b"\x02\x06\xffT\xff\x01\x01h", "key", DecodeProblem::Redundant),
        (1, b"\x82\x00\x00", "rare flags", DecodeProblem::Unknown(0)),
        (1, b"\x82\x40\x00", "rare flags", DecodeProblem::Unknown(64)),
        (1, b"\x82\x02\x00\x00", "config version", DecodeProblem::Redundant),
        (1, b"\x22\x00\x01\0\0\0\0\0\0\0", "timestamp", DecodeProblem::Redundant),
        (1, b"\x12\x00\x00", "replaces", DecodeProblem::Redundant),
        (1, b"\x12\x00\x01\x06", "replaces", DecodeProblem::Unknown(6)),
        (1, &own_dot_in_full, "replaces", DecodeProblem::Redundant),
    ];
    for (count, body, field, problem) in cases {
        let error = validate(&forged(count, 5, body)).unwrap_err();
        assert_eq!((error.field, error.problem), (field, problem), "{body:?}");
    }
    let error = validate(&forged(2, u64::MAX, b"\x03\x01k\x00")).unwrap_err();
    assert_eq!(error.problem, DecodeProblem::Implausible(u64::MAX));
}
