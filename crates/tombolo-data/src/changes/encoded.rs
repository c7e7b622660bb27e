//! Changes as bytes: the form in which a proposal and a Raft entry carry a change list.

use super::{ChangeKind, StagedChange};
use serde::{Deserialize, Serialize};
use tombolo_core::Millis;

/// One change of a change list, as it is sent to another node.
#[derive(Serialize, Deserialize)]
pub(crate) struct EncodedChange<'a> {
    #[serde(with = "crate::bytes")]
    pub(crate) record: &'a [u8],
    #[serde(with = "crate::bytes")]
    pub(crate) value: &'a [u8],
    expires: Option<u64>,
    pub(crate) effect: EncodedKind,
}

/// A [`ChangeKind`] as it is sent. A TTL update does not name its original write, because the node that
/// replays the change finds that in its table. A number is the incarnation of an owner.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum EncodedKind {
    Put,
    UpdateTtl,
    Delete,
    PutFor(u64),
    UpdateCopyTtl(u64),
    Withdraw(u64),
}

impl<'a> EncodedChange<'a> {
    /// Returns a change without an expiry.
    pub(crate) fn new(record: &'a [u8], value: &'a [u8], effect: EncodedKind) -> EncodedChange<'a> {
        EncodedChange { record, value, expires: None, effect }
    }

    /// Encodes `change` of `record`. With `keeps_copies`, a TTL update names the owner of its copy.
    pub(crate) fn of(
        (record, change): (&'a [u8], &'a StagedChange),
        keeps_copies: bool,
    ) -> EncodedChange<'a> {
        let effect = match (change.kind, change.kind.owner()) {
            (ChangeKind::Put(_), None) => EncodedKind::Put,
            (ChangeKind::Put(_), Some(owner)) => EncodedKind::PutFor(owner.0),
            (ChangeKind::UpdateTtl(..), Some(owner)) if keeps_copies => {
                EncodedKind::UpdateCopyTtl(owner.0)
            }
            (ChangeKind::UpdateTtl(..), _) => EncodedKind::UpdateTtl,
            (ChangeKind::Delete, _) => EncodedKind::Delete,
            (ChangeKind::Withdraw(owner), _) => EncodedKind::Withdraw(owner.0),
        };
        let expires = change.expires.map(|at| at.0);
        EncodedChange { record, value: &change.value, expires, effect }
    }

    pub(crate) fn expires(&self) -> Option<Millis> {
        self.expires.map(Millis)
    }
}
