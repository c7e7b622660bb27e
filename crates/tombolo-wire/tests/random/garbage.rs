//! Invalid frames: decoders must return an error with a name, and never panic or allocate much
//! memory.

use crate::decoders::{decode_all, decode_frames};
use crate::strategies::{SENDER, bytes, dump_part, dump_request, handshake, message, sent_ops};
use proptest::collection::vec;
use proptest::prelude::*;
use tombolo_core::{ConfigHistory, Message, Policy, TableConfig, Versioned};
use tombolo_wire::hello::{Handshake, PROTOCOLS, decode_handshake, encode_handshake};
use tombolo_wire::{
    DecodeError, DecodeProblem, Frame, OpsBuffer, Subscribers, decode_frame, decode_ops,
    encode_dump_part, encode_dump_request, encode_message, encode_published, encode_subscribers,
};

/// Policies with unchecked words. Most of them are valid.
fn unchecked_policy() -> impl Strategy<Value = Policy> {
    let word = || prop_oneof!["[a-z/]{0,3}[ ,=()\\n]?[a-z/]{0,3}", ".{0,6}", "[a-z]{199,201}"];
    prop_oneof![
        (word(), prop::option::of(word()))
            .prop_map(|(field, per)| Policy::LastVersion(Versioned { field, per })),
        prop::option::of(word()).prop_map(|per| Policy::LastModified { per }),
        word().prop_map(Policy::Resolve),
    ]
}

/// A valid frame of any kind.
fn sent() -> impl Strategy<Value = Vec<u8>> {
    let ops = sent_ops().prop_map(|ops| ops.bytes);
    let message = message().prop_map(|message| {
        let mut out = Vec::new();
        encode_message(&mut out, &message);
        out
    });
    let handshake = handshake().prop_map(|handshake| {
        let mut out = Vec::new();
        encode_handshake(&mut out, &handshake);
        out
    });
    let dump = (dump_request(), dump_part()).prop_flat_map(|(request, part)| {
        let mut request_frame = Vec::new();
        let mut response_frame = Vec::new();
        encode_dump_request(&mut request_frame, &request);
        encode_dump_part(&mut response_frame, &part);
        prop_oneof![Just(request_frame), Just(response_frame)]
    });
    let topics = (bytes(), any::<bool>(), any::<u64>()).prop_flat_map(|(name, pattern, count)| {
        let mut published = Vec::new();
        let mut subscribers_frame = Vec::new();
        encode_published(&mut published, &name, b"message");
        encode_subscribers(&mut subscribers_frame, Subscribers { name: &name, pattern, count });
        prop_oneof![Just(published), Just(subscribers_frame)]
    });
    prop_oneof![2 => ops, 3 => message, 1 => handshake, 1 => dump, 1 => topics]
}

/// Bytes that are often 0 or 1, because these are valid counts and flags.
fn likely_byte() -> impl Strategy<Value = u8> {
    prop_oneof![3 => Just(0), 1 => Just(1), 1 => Just(0xff), 3 => any::<u8>()]
}

/// Decodes a frame, with its records if it has ops.
pub fn validate(frame: &[u8]) -> Result<(), DecodeError> {
    let Frame::Ops(ops) = decode_frame(frame)? else { return Ok(()) };
    decode_ops(&[ops], SENDER, usize::MAX, &mut OpsBuffer::default()).map(drop)
}

fn refusal_of(frame: &[u8]) -> DecodeError {
    validate(frame).unwrap_err()
}

/// True for the encrypted part of a handshake, which ends with any number of bytes. All other
/// frames are refused if they lack a byte or have one too many.
fn reaches_to_the_end(frame: &[u8]) -> bool {
    frame.first() == Some(&38)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    fn random_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..300)) {
        decode_all(&bytes);
    }

    #[test]
    fn random_bytes_after_a_good_kind_do_not_panic(
        kind in prop_oneof![1u8..=15, 32u8..=38],
        step in 0u8..10,
        rest in vec(likely_byte(), 0..200),
    ) {
        let mut frame = vec![kind];
        frame.extend_from_slice(&rest);
        decode_frames(&frame);
        // The steps of a sync follow the table and the session.
        if let Some(byte) = frame.get_mut(10) {
            *byte = step;
        }
        decode_frames(&frame);
    }

    #[test]
    fn changed_frames_do_not_panic(
        mut frame in sent(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        for (index, byte) in changes {
            let at = index.index(frame.len());
            frame[at] = byte;
        }
        decode_all(&frame);
        decode_frames(&frame[4..]);
    }

    #[test]
    fn frames_cut_short_are_refused(frame in sent(), cut in any::<prop::sample::Index>()) {
        let entire = &frame[4..];
        let part = &entire[..cut.index(entire.len())];
        decode_frames(part);
        if !reaches_to_the_end(part) {
            prop_assert!(validate(part).is_err());
            prop_assert!(decode_handshake(part, &PROTOCOLS).is_err());
        }
    }

    #[test]
    fn a_policy_is_accepted_exactly_if_its_text_parses_to_it(policy in unchecked_policy()) {
        let good = policy.to_string().parse::<Policy>().as_ref() == Ok(&policy);
        let config = TableConfig { policy, ..TableConfig::default() };
        let name = "t".to_owned();
        let history = ConfigHistory::default();
        let mut out = Vec::new();
        encode_message(&mut out, &Message::TableConfig { name, config, history });
        prop_assert_eq!(decode_frame(&out[4..]).is_ok(), good);
    }

    #[test]
    fn frames_with_bytes_left_over_are_refused(frame in sent(), extensions in 1usize..5) {
        let mut longer = frame[4..].to_vec();
        longer.resize(longer.len() + extensions, 0);
        if !reaches_to_the_end(&longer) {
            prop_assert!(validate(&longer).is_err());
            prop_assert!(decode_handshake(&longer, &PROTOCOLS).is_err());
        }
    }
}

#[test]
fn an_error_names_the_kind_the_field_and_the_problem() {
    let mut out = Vec::new();
    let handshake = Handshake::Confirm { nodes: Vec::new() };
    encode_handshake(&mut out, &handshake);
    let cases: [(&[u8], &str); 6] = [
        (b"", "cannot read a frame (unknown kind): kind: the frame ends too early"),
        (&out[4..], "cannot read a frame (unknown kind): kind: the value 37 is unknown"),
        (b"\x01abc", "cannot read a frame (ops): table: the frame ends too early"),
        (
            b"\x04\0\0\0\0\0\0\0\0\x80\0",
            "cannot read a frame (ack): seq: it is not a number of at \
          most 64 bits in its shortest form",
        ),
        (b"\x02\x01\xff", "cannot read a frame (declare): name: it is not UTF-8"),
        (b"\x09\0\0\0\0\0\0\0\0\0", "cannot read a frame (ping): end: 1 bytes are left over"),
    ];
    for (frame, text) in cases {
        assert_eq!(refusal_of(frame).to_string(), text);
    }
}

#[test]
fn sets_with_empty_or_duplicate_parts_are_refused() {
    // The end of a sync, for table 0 and session 0, with the live dots of one origin.
    let done = |set: &[u8]| {
        let mut frame = b"\x05\0\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0\0\0\0\0".to_vec();
        frame.extend_from_slice(set);
        frame.extend([0, 0]);
        frame
    };
    let part = |high: u8, bitmap: &[u8]| [&[high, 0, 0, 0], bitmap].concat();
    let empty = b"\x3a\x30\0\0\0\0\0\0";
    let one = b"\x3a\x30\0\0\x01\0\0\0\0\0\0\0\x10\0\0\0\x07\0";
    let set = |parts: &[Vec<u8>]| {
        let mut set = (parts.len() as u64).to_le_bytes().to_vec();
        parts.iter().for_each(|part| set.extend_from_slice(part));
        done(&set)
    };
    let good = set(&[part(0, one), part(1, one)]);
    assert!(decode_frame(&good).is_ok());
    let problem = |frame: &[u8]| {
        let error = refusal_of(frame);
        assert_eq!((error.frame, error.field), ("sync end", "live"));
        error.problem
    };
    assert_eq!(problem(&set(&[part(0, empty)])), DecodeProblem::Set);
    assert_eq!(problem(&set(&[part(1, one), part(1, one)])), DecodeProblem::Order);
    assert_eq!(problem(&done(&[0xff; 8])), DecodeProblem::Truncated);
}

/// The encoding of a number of up to 14 bits.
fn number(number: usize) -> Vec<u8> {
    match number {
        0..128 => vec![number as u8],
        _ => vec![number as u8 | 0x80, (number >> 7) as u8],
    }
}

/// The error in the table configuration of a table named `t` with these bytes.
fn config_refused(config: &[u8]) -> (&'static str, DecodeProblem) {
    let error = refusal_of(&[b"\x02\x01t", config].concat());
    assert_eq!(error.frame, "declare");
    (error.field, error.problem)
}

#[test]
fn unknown_values_in_a_table_config_are_refused() {
    let good = b"\x02\x01t\x01\x01\x01\x01\0\0\0\0\0\0\x01";
    assert!(decode_frame(good).is_ok());
    let cases: [(&[u8], &str); 5] = [
        (b"\x01\x01\x01\x01\0\0\0\0\x03", "encoding"),
        (b"\x04\x01\x01\x01\0\0\0", "kind of table"),
        (b"\x01\x0a\x01\x01\0\0\0", "policy"),
        (b"\x01\x01\x03\x01\0\0\0", "owner down"),
        (b"\x01\x01\x01\x03\0\0\0", "merge"),
    ];
    for (config, field) in cases {
        let (refused, problem) = config_refused(config);
        assert_eq!(refused, field);
        assert!(matches!(problem, DecodeProblem::Unknown(3 | 4 | 10)));
    }
    let (field, problem) = config_refused(b"\x01\x05\x02\x01\x01\0\0\0");
    assert_eq!((field, problem), ("second key of the policy", DecodeProblem::Unknown(2)));
}

#[test]
fn a_policy_whose_text_parses_to_another_one_is_refused() {
    let string = |text: &str| [&number(text.len())[..], text.as_bytes()].concat();
    let end = b"\x01\x01\0\0\0\0\0\0\x01";
    let resolve = |name: &str| [b"\x01\x06", &string(name)[..], end].concat();
    let version = |field: &str, per: &str| {
        [b"\x01\x04", &string(field)[..], b"\x01", &string(per), end].concat()
    };
    let words = ["", " ", "a b", "a,per=b", "a)", "(a", "a=b", "a\n", "\u{2003}", "\u{7f}"];
    for word in words {
        for config in [resolve(word), version(word, "p"), version("f", word)] {
            assert_eq!(config_refused(&config), ("policy", DecodeProblem::Policy), "{word:?}");
        }
    }
    let long = "x".repeat(200);
    for config in [resolve(&long), version(&long, &long)] {
        let frame = [b"\x02\x01t", &config[..]].concat();
        assert!(decode_frame(&frame).is_ok());
    }
    let longer = "x".repeat(201);
    let problem = DecodeProblem::Length { length: 201, limit: 200 };
    let cases = [
        (resolve(&longer), "argument of the policy"),
        (version(&longer, "p"), "argument of the policy"),
        (version("f", &longer), "second key of the policy"),
    ];
    for (config, field) in cases {
        assert_eq!(config_refused(&config), (field, problem));
    }
    let text = refusal_of(&[b"\x02\x01t", &resolve("a b")[..]].concat()).to_string();
    assert!(text.ends_with(
        "policy: a name in it is empty, or has a character that is not allowed in a policy"
    ));
}

#[test]
fn a_table_with_too_many_alterations_is_refused() {
    let altered = |count: usize| {
        let config = b"\x01\x01\x01\x01\0\0\0\0\0";
        [config, &number(count)[..], &vec![0; 9 * count], b"\x01"].concat()
    };
    let most = [b"\x02\x01t", &altered(255)[..]].concat();
    assert!(decode_frame(&most).is_ok());
    let problem = DecodeProblem::TooManyItems { count: 256, limit: 255 };
    assert_eq!(config_refused(&altered(256)), ("config history", problem));
    assert_eq!(problem.to_string(), "it has 256 items, more than the 255 allowed");
    let past = b"\x01\x01\x01\x01\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x04";
    assert_eq!(config_refused(past), ("config history", DecodeProblem::Unknown(4)));
}

#[test]
fn an_invalid_part_of_a_sync_is_refused() {
    // A request for table 0 and session 0, with an empty version vector and a purpose.
    let sync_request = |purpose: &[u8]| [b"\x05\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0", purpose].concat();
    let fill = |index: u32, of: u32| {
        sync_request(&[&[2], &index.to_le_bytes()[..], &of.to_le_bytes()].concat())
    };
    assert!(decode_frame(&fill(1, 2)).is_ok());
    let cases = [
        (fill(0, 0), "parts", 0),
        (fill(7, 0), "parts", 0),
        (fill(2, 2), "part", 2),
        (fill(u32::MAX, 1), "part", u32::MAX.into()),
        (sync_request(&[0]), "purpose", 0),
        (sync_request(&[4]), "purpose", 4),
    ];
    for (frame, field, value) in cases {
        let error = refusal_of(&frame);
        assert_eq!((error.frame, error.field), ("sync request", field));
        assert_eq!(error.problem, DecodeProblem::Unknown(value));
    }
    assert_eq!(refusal_of(b"\x05\0\0\0\0\0\0\0\0\0\x01\0\0\x02").field, "origin digest");
}

#[test]
fn the_dots_of_a_small_key_are_limited_and_have_one_encoding() {
    // A chunk with one record that has no entries. Each run begins with the dot 1 of the origin 0.
    let chunk = |runs: &[&[u8]]| {
        let head = b"\x05\0\0\0\0\0\0\0\0\0\x03\0\0\0\x01\0\0\0\x01";
        let encoded: Vec<_> = runs.iter().map(|run| [&[0; 8][..], &[1], run].concat()).collect();
        [&head[..], &[runs.len() as u8], &encoded.concat(), &[0]].concat()
    };
    let longest = [&[0xff, 0x01][..], &[1; 255]].concat();
    assert!(decode_frame(&chunk(&[&longest])).is_ok());
    assert_eq!(refusal_of(&chunk(&[&longest, &[0]])).field, "rest of a key");
    assert_eq!(refusal_of(&chunk(&[&[0], &[0]])).problem, DecodeProblem::Unknown(1));
}

#[test]
fn an_entry_with_unknown_flags_or_an_explicit_first_config_version_is_refused() {
    // A chunk with one key and one entry. The entry's flags and what they announce come last,
    // except for the flag of a small key and the number of requests.
    let chunk = |flags: &[u8]| {
        let head = b"\x05\0\0\0\0\0\0\0\0\0\x03\0\0\0\x01\0\0\x01";
        [&head[..], &[0; 17], flags, &[0, 0]].concat()
    };
    for good in [&[0][..], &[4], &[8, 1], &[12, 255]] {
        assert!(decode_frame(&chunk(good)).is_ok());
    }
    let refused = |flags: &[u8]| {
        let error = refusal_of(&chunk(flags));
        (error.field, error.problem)
    };
    assert_eq!(refused(&[64]), ("entry's flags", DecodeProblem::Unknown(64)));
    assert_eq!(refused(&[8, 0]), ("entry's config version", DecodeProblem::Unknown(0)));
    assert_eq!(refused(&[8]), ("entry's config version", DecodeProblem::Unknown(0)));
}

#[test]
fn the_beginning_of_a_sync_may_have_the_number_0_but_no_duplicate_origin() {
    // For table 0 and session 0: the origins with their numbers, clock, fingerprint, and number of
    // missing records.
    let begin = |origins: &[u8]| {
        let head = b"\x05\0\0\0\0\0\0\0\0\0\x02\x02";
        let parts = origins.iter().flat_map(|origin| [*origin, 0, 0, 0, 0, 0, 0, 0, 0]);
        [&head[..], &parts.collect::<Vec<u8>>(), &[0; 17]].concat()
    };
    assert!(decode_frame(&begin(&[1, 2])).is_ok());
    for origins in [[2, 2], [2, 1]] {
        let error = refusal_of(&begin(&origins));
        assert_eq!(
            (error.frame, error.field, error.problem),
            ("sync begin", "seen", DecodeProblem::Order)
        );
    }
}

#[test]
fn a_name_above_the_limit_is_refused_in_merge_blocked() {
    let merge_blocked = |length: usize| {
        let head = b"\x0b\0\0\0\0\0\0\0\0\x01\0\0\0";
        [&head[..], &number(length), &vec![b'n'; length], &[0]].concat()
    };
    assert!(decode_frame(&merge_blocked(512)).is_ok());
    let error = refusal_of(&merge_blocked(513));
    assert_eq!((error.frame, error.field), ("merge blocked", "lowest name"));
    assert_eq!(error.problem, DecodeProblem::Length { length: 513, limit: 512 });
}
