//! Every message survives encoding and decoding.

use crate::strategies::{bytes, dump_part, dump_request, handshake, message, number, sent_ops};
use proptest::prelude::*;
use tombolo_wire::hello::{
    PROTOCOLS, decode_handshake, encode_handshake, encode_opening, split_opening,
};
use tombolo_wire::{
    Frame, MAX_FRAME, Subscribers, decode_frame, encode_dump_part, encode_dump_request,
    encode_message, encode_ping, encode_pong, encode_published, encode_subscribers, split_frame,
};

/// The only frame in `buffer`.
fn only(buffer: &[u8]) -> &[u8] {
    let (frame, consumed) = split_frame(buffer, MAX_FRAME).unwrap().unwrap();
    assert_eq!(consumed, buffer.len());
    frame
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn a_message_is_unchanged(message in message()) {
        let mut bytes = Vec::new();
        encode_message(&mut bytes, &message);
        let frame = only(&bytes);
        let decoded = decode_frame(frame);
        prop_assert_eq!(decoded, Ok(Frame::Message(message)));
    }

    #[test]
    fn a_handshake_is_unchanged(handshake in handshake()) {
        let mut bytes = Vec::new();
        encode_handshake(&mut bytes, &handshake);
        prop_assert_eq!(decode_handshake(only(&bytes), &PROTOCOLS), Ok(handshake.clone()));

        let mut opening = Vec::new();
        encode_opening(&mut opening, &handshake);
        let (frame, consumed) = split_opening(&opening).unwrap().unwrap();
        prop_assert_eq!(consumed, opening.len());
        prop_assert_eq!(decode_handshake(frame, &PROTOCOLS), Ok(handshake));
    }

    #[test]
    fn a_dump_is_unchanged(request in dump_request(), part in dump_part()) {
        let mut request_frame = Vec::new();
        let mut response_frame = Vec::new();
        encode_dump_request(&mut request_frame, &request);
        encode_dump_part(&mut response_frame, &part);
        let frame = decode_frame(only(&request_frame));
        prop_assert_eq!(frame, Ok(Frame::DumpRequest(request)));
        let frame = decode_frame(only(&response_frame));
        prop_assert_eq!(frame, Ok(Frame::DumpPart(part)));
    }

    #[test]
    fn published_messages_and_subscriber_counts_round_trip(
        topic in bytes(),
        message in bytes(),
        pattern in any::<bool>(),
        count in number(),
    ) {
        let mut published = Vec::new();
        encode_published(&mut published, &topic, &message);
        let expected = Frame::Published { topic: &topic, message: &message };
        prop_assert_eq!(decode_frame(only(&published)), Ok(expected));

        let subscribers = Subscribers { name: &topic, pattern, count };
        let mut subscribers_frame = Vec::new();
        encode_subscribers(&mut subscribers_frame, subscribers);
        let expected = Frame::Subscribers(subscribers);
        prop_assert_eq!(decode_frame(only(&subscribers_frame)), Ok(expected));
    }

    #[test]
    fn consecutive_frames_are_split_correctly(
        ops in proptest::collection::vec(sent_ops(), 0..3),
        message in message(),
        sent in any::<u64>(),
    ) {
        let mut buffer = Vec::new();
        ops.iter().for_each(|ops| buffer.extend_from_slice(&ops.bytes));
        encode_message(&mut buffer, &message);
        encode_ping(&mut buffer, sent);
        encode_pong(&mut buffer, sent);

        let mut rest = &buffer[..];
        let mut tables = Vec::new();
        let mut others = Vec::new();
        while let Some((frame, consumed)) = split_frame(rest, MAX_FRAME).unwrap() {
            match decode_frame(frame).unwrap() {
                Frame::Ops(ops) => tables.push(ops.table()),
                Frame::Message(message) => others.push(Frame::Message(message)),
                Frame::Ping { sent } => others.push(Frame::Ping { sent }),
                Frame::Pong { sent } => others.push(Frame::Pong { sent }),
                other => panic!("{other:?} was not sent"),
            }
            rest = &rest[consumed..];
        }
        prop_assert!(rest.is_empty());
        prop_assert_eq!(tables, Vec::from_iter(ops.iter().map(|ops| ops.table)));
        let expected = vec![Frame::Message(message), Frame::Ping { sent }, Frame::Pong { sent }];
        prop_assert_eq!(others, expected);
    }
}
