//! Optimistic transactions (Kung and Robinson, 1981): a closure runs on the caller's node, and the
//! leader applies its writes if everything that it read is unchanged on the leader.

use super::SharedTable;
use super::calls::latest;
use super::transaction::{Access, Transaction, TransactionError};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Instant;
use tombolo_core::{EntryRef, Incarnation, Millis, fingerprint_of};
use tombolo_store::{Collection, Kept};

/// First byte of a call of the program's procedure.
pub(crate) const PROCEDURE: u8 = 0;
/// First byte of a call with a [`Proposal`].
pub(crate) const PROPOSAL: u8 = 1;
/// The leader's answer to a proposal that it has committed.
pub(crate) const ACCEPTED: &[u8] = b"1";

/// The reads and writes of a transaction, on their way to the leader.
#[derive(Serialize, Deserialize)]
struct Proposal {
    /// The records that were read, each with the fingerprint of its entry.
    records: Vec<(Vec<u8>, Option<u64>)>,
    /// The collections that were read, each with its fingerprint.
    collections: Vec<(Vec<u8>, u64)>,
    writes: Vec<Write>,
}

/// A write of one record.
#[derive(Serialize, Deserialize)]
struct Write {
    key: Vec<u8>,
    /// The value; none for a delete.
    value: Option<Vec<u8>>,
    expires: Option<u64>,
    /// True if only the expiry changes.
    renews: bool,
}

impl SharedTable {
    /// Calls `run` without the lock. Returns its result, and the call that proposes its writes to
    /// the leader. The call of a run that failed has no writes, and only validates the reads.
    pub(crate) fn propose<R, E>(
        self: &Arc<Self>,
        until: Instant,
        run: impl FnOnce(&mut Transaction) -> Result<R, E>,
    ) -> (Vec<u8>, Result<R, E>) {
        let time = self.peek(|table| latest(table));
        let mut transaction = Transaction::new(self, time, until, Access::Shared);
        // Use a separate adder id, because the leader writes these increments. Sharing the sum that
        // this process updates directly could lose one of two concurrent increments.
        transaction.adder = Incarnation(!self.me.0);
        let result = run(&mut transaction);
        if result.is_err() {
            transaction.writes.clear();
        }
        let records = transaction.reads.iter().map(|(key, seen)| {
            (key.clone(), entry_fingerprint(key, seen.as_ref().map(Kept::entry)))
        });
        let collections = transaction.collections.read.iter();
        let writes = transaction.writes.iter().map(|(key, new)| Write {
            key: key.clone(),
            value: new.value.as_deref().map(<[u8]>::to_vec),
            expires: new.expires.map(|at| at.0),
            // Only a renewal names an owner.
            renews: new.owner.is_some(),
        });
        let proposal = Proposal {
            records: records.collect(),
            collections: collections.map(|(key, seen)| (key.clone(), fingerprint(seen))).collect(),
            writes: writes.collect(),
        };
        let call = postcard::to_extend(&proposal, vec![PROPOSAL]).expect("a vector takes any size");
        (call, result)
    }
}

/// Validates and applies a proposal on the leader. Returns [`ACCEPTED`], or an empty answer if the
/// proposal was rejected.
pub(crate) fn decide(transaction: &mut Transaction, proposal: &[u8]) -> &'static [u8] {
    let Ok(proposal) = postcard::from_bytes(proposal) else { return &[] };
    if accept(transaction, proposal) == Ok(true) {
        return ACCEPTED;
    }
    // An error may have left some of the writes in the transaction.
    transaction.roll_back();
    &[]
}

/// Applies the writes of a proposal. Returns false if anything that it read differs on this node.
fn accept(transaction: &mut Transaction, proposal: Proposal) -> Result<bool, TransactionError> {
    for (key, seen) in proposal.records {
        if transaction.stored(&key, |entry| entry_fingerprint(&key, entry))? != seen {
            return Ok(false);
        }
    }
    for (key, seen) in proposal.collections {
        if fingerprint(&transaction.collection(&key)?) != seen {
            return Ok(false);
        }
    }
    for Write { key, value, expires, renews } in proposal.writes {
        let expires = expires.map(Millis);
        if renews {
            transaction.renew(&key, expires)?;
        } else {
            transaction.write(&key, value.map(Arc::from), expires)?;
        }
    }
    Ok(true)
}

/// Hashes the dot and the value. The dot alone would not do: a value that a policy merges from
/// siblings has the dot of the newest one, whichever older siblings a node has.
fn entry_fingerprint(key: &[u8], entry: Option<EntryRef<'_>>) -> Option<u64> {
    fingerprint_of(key, &entry?)
}

fn fingerprint(collection: &Option<Arc<Collection>>) -> u64 {
    collection.as_deref().map_or(0, Collection::fingerprint)
}
