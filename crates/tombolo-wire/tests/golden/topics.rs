//! The frames of pub/sub.

use crate::assert_bytes;
use tombolo_wire::{
    Frame, MAX_FRAME, Subscribers, decode_frame, encode_published, encode_subscribers, split_frame,
};

#[test]
fn published() {
    let mut out = Vec::new();
    encode_published(&mut out, b"news", b"hi");
    assert_bytes(&out, "09000000 14 04 6e657773 02 6869");
    let frame = split_frame(&out, MAX_FRAME).unwrap().unwrap().0;
    let expected = Frame::Published { topic: b"news", message: b"hi" };
    assert_eq!(decode_frame(frame), Ok(expected));
}

#[test]
fn subscribers() {
    let subscribers = Subscribers { name: b"n*", pattern: true, count: 300 };
    let mut out = Vec::new();
    encode_subscribers(&mut out, subscribers);
    assert_bytes(&out, "07000000 15 01 02 6e2a ac02");
    let frame = split_frame(&out, MAX_FRAME).unwrap().unwrap().0;
    let expected = Frame::Subscribers(subscribers);
    assert_eq!(decode_frame(frame), Ok(expected));
}
