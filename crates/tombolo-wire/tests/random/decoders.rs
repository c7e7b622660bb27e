//! All decoders of what other nodes send, for random bytes. `fuzz/` runs the same code.

use tombolo_core::{
    ConfigHistory, Incarnation, Message, SyncBody, SyncPurpose, SyncRequest, TableConfig,
};
use tombolo_wire::hello::{PROTOCOLS, decode_handshake, encode_handshake, split_opening};
use tombolo_wire::{
    Frame, MAX_FRAME, OpsBuffer, OpsEncoder, OpsFrame, PACKET_HEAD, decode_frame, decode_ops,
    encode_dump_part, encode_dump_request, encode_message, encode_published, encode_subscribers,
    split_frame,
};

/// Passes `bytes` to every decoder. Checks that whatever is accepted has only one encoding, except
/// for the compressed sets inside.
pub fn decode_all(bytes: &[u8]) {
    let _ = split_opening(bytes);
    if let Ok(Some((frame, consumed))) = split_frame(bytes, MAX_FRAME) {
        assert!(consumed <= bytes.len());
        decode_frames(frame);
    }
    decode_frames(bytes);
}

/// Passes the content of a frame to every decoder.
pub fn decode_frames(frame: &[u8]) {
    let mut again = Vec::new();
    match decode_frame(frame) {
        Ok(Frame::Ops(ops)) => decode_records(ops, frame),
        Ok(Frame::Message(message)) => {
            encode_message(&mut again, &message);
            assert_invariants(&message);
            if !matches!(message, Message::Sync { .. }) {
                assert_eq!(&again[4..], frame);
            }
        }
        Ok(Frame::Ping { .. } | Frame::Pong { .. } | Frame::SyncProcessed { .. }) => {
            assert_eq!(frame.len(), 9)
        }
        Ok(Frame::Memory { .. }) => assert_eq!(frame.len(), 17),
        Ok(Frame::Functions(tables)) => {
            tombolo_wire::encode_functions(&mut again, &tables);
            assert_eq!(&again[4..], frame);
        }
        Ok(Frame::Busy) => assert_eq!(frame.len(), 1),
        Ok(Frame::Strict(message)) => assert_eq!(message, &frame[1..]),
        Ok(Frame::Releases(releases)) => {
            tombolo_wire::encode_releases(&mut again, &releases);
            assert_eq!(&again[4..], frame);
        }
        Ok(Frame::KeyUsage { table, uses }) => {
            tombolo_wire::encode_key_usage(&mut again, table, &uses);
            assert_eq!(&again[4..], frame);
        }
        Ok(Frame::DumpRequest(request)) => {
            encode_dump_request(&mut again, &request);
            assert_eq!(&again[4..], frame);
        }
        Ok(Frame::DumpPart(part)) => {
            encode_dump_part(&mut again, &part);
            assert_eq!(&again[4..], frame);
        }
        Ok(Frame::Published { topic, message }) => {
            encode_published(&mut again, topic, message);
            assert_eq!(&again[4..], frame);
        }
        Ok(Frame::Subscribers(subscribers)) => {
            encode_subscribers(&mut again, subscribers);
            assert_eq!(&again[4..], frame);
        }
        Err(error) => assert!(error.to_string().contains(error.field)),
    }
    if let Ok(handshake) = decode_handshake(frame, &PROTOCOLS) {
        let mut again = Vec::new();
        encode_handshake(&mut again, &handshake);
        assert_eq!(&again[4..], frame);
    }
}

/// Decodes the records of `frame`, whose header is `ops`.
fn decode_records(ops: OpsFrame<'_>, frame: &[u8]) {
    let mut buffer = OpsBuffer::default();
    let decoded = match decode_ops(&[ops], Incarnation::NOBODY, usize::MAX, &mut buffer) {
        Ok(decoded) => decoded,
        Err(error) => return assert!(error.to_string().contains(error.field)),
    };
    let key_bytes: usize = decoded.records().iter().map(|record| record.key.len()).sum();
    assert!(key_bytes <= 32 * frame.len(), "{} bytes have become {key_bytes}", frame.len());
    let mut encoder = match ops.relayed_for() {
        Some(_) => OpsEncoder::relaying(ops.table()),
        None => OpsEncoder::new(ops.table()),
    };
    for commit in decoded.commits() {
        commit.records.iter().for_each(|record| encoder.add(record));
        encoder.end_commit(commit.is_atomic);
    }
    assert_eq!(&encoder.finish()[PACKET_HEAD + 4..], frame);
}

/// Checks the invariants that the core relies on in every decoded message.
fn assert_invariants(message: &Message) {
    match message {
        Message::TableConfig { config: TableConfig { policy, .. }, history, .. } => {
            assert_eq!(policy.to_string().parse().as_ref(), Ok(policy));
            assert!(history.past().len() <= ConfigHistory::MAX_ALTERATIONS);
        }
        Message::Sync { body: SyncBody::Request(SyncRequest { purpose, .. }), .. } => {
            assert!(!matches!(purpose, SyncPurpose::InitialSync { index, of } if index >= of));
        }
        _ => {}
    }
}
