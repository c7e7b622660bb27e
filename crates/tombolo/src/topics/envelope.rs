//! Envelopes: the frames of the topics lane that can be repeated and relayed.
//!
//! An envelope is a published message whose topic is [`PREFIX`] and a head.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;

pub(super) const PREFIX: &[u8] = b"\0tombolo:>";

/// The head of an envelope. Processes are named by their incarnations.
#[derive(Serialize, Deserialize, PartialEq, Debug)]
pub(super) struct Head<'a> {
    /// All processes from the sender to the receiver.
    pub(super) path: Cow<'a, [u64]>,
    /// A step of the stream between the first and the last process of `path`.
    pub(super) step: Step,
}

/// A step of a stream, whose items are numbered from 0.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Debug)]
pub(super) enum Step {
    /// An item. The message of the envelope has its bytes.
    Item { number: u64, kind: Kind },
    /// Asks for an acknowledgement. It follows all items below `sent` on their path.
    Probe { sent: u64, attempt: u64 },
    /// The items below `received` have arrived. The next one was lost in the attempt `failed`.
    Ack { received: u64, failed: Option<u64> },
    /// An [early copy](super::early) of a control item. It follows the control items below `after`.
    Early { number: u64, after: u64 },
}

/// The meaning of an item's bytes.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A frame with a published message.
    Message,
    /// A frame with a number of subscribers, a ping or its answer.
    Control,
    /// The name of a topic or pattern whose subscribers miss a message.
    Gap { pattern: bool },
    /// No bytes. The sender has dropped all earlier items, and the receiver's subscriptions.
    Restart,
}

impl Head<'_> {
    /// Appends the frame of an envelope.
    pub(super) fn encode(&self, out: &mut Vec<u8>, bytes: &[u8]) {
        let mut prefix = Vec::with_capacity(64);
        prefix.extend_from_slice(PREFIX);
        let topic = postcard::to_extend(self, prefix).expect("a vector takes any size");
        tombolo_wire::encode_published(out, &topic, bytes);
    }

    /// Returns a packet with the envelope.
    pub(super) fn packet(&self, bytes: &[u8]) -> Vec<u8> {
        let mut packet = Vec::with_capacity(bytes.len() + 96);
        tombolo_wire::packet(&mut packet, |out| self.encode(out, bytes));
        packet
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelopes_are_encoded_as_the_protocol_describes_them() {
        let routed = |step| Head { path: vec![7, 8].into(), step };
        let item = |kind| routed(Step::Item { number: 9, kind });
        let heads: [(_, &[u8]); 7] = [
            (item(Kind::Message), &[2, 7, 8, 0, 9, 0]),
            (item(Kind::Control), &[2, 7, 8, 0, 9, 1]),
            (item(Kind::Gap { pattern: true }), &[2, 7, 8, 0, 9, 2, 1]),
            (item(Kind::Restart), &[2, 7, 8, 0, 9, 3]),
            (routed(Step::Probe { sent: 9, attempt: 5 }), &[2, 7, 8, 1, 9, 5]),
            (routed(Step::Ack { received: 9, failed: Some(5) }), &[2, 7, 8, 2, 9, 1, 5]),
            (routed(Step::Early { number: 9, after: 5 }), &[2, 7, 8, 3, 9, 5]),
        ];
        for (head, bytes) in heads {
            assert_eq!(postcard::to_stdvec(&head).unwrap(), bytes);
        }
    }
}
