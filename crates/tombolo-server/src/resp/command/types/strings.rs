//! Strings as the commands of this module read and write them.

use std::time::SystemTime;

use tombolo::raw::Transaction;

use super::super::super::failure::Failure;

/// Maximum length of a string that a command may create. It equals the default limit for a client's
/// values.
pub(super) const LONGEST: usize = 64 << 20;

/// A string, and its expiry.
type Found = (Vec<u8>, Option<SystemTime>);

/// Returns the string under a key with its expiry. Refuses a key of another type.
pub(super) fn string(at: &mut Transaction, key: &[u8]) -> Result<Option<Found>, Failure> {
    let found = at.read(key, |found| found.map(|it| (it.value.to_vec(), it.expires)))?;
    let is_other = found.is_none() && at.collection(key)?.is_some_and(|it| it.members().is_some());
    if is_other { Err(Failure::WrongType) } else { Ok(found) }
}

/// Pads a string with zero bytes to at least `length` bytes.
pub(super) fn grow(value: &mut Vec<u8>, length: usize) -> Result<(), Failure> {
    if length > LONGEST {
        return Err(Failure::TooLarge { size: length, limit: LONGEST });
    }
    if value.len() < length {
        value.resize(length, 0);
    }
    Ok(())
}
