//! The records of a bag (rule 11).

use super::composite;
use std::sync::Arc;

/// Returns the bytes of the field that tells an object from the others of its key, if it has one.
/// They never begin with 0.
pub type SecondKey = Arc<dyn Fn(&[u8]) -> Option<Vec<u8>> + Send + Sync>;

/// The form in which a bag stores its objects. Without a second key, an object is a part of its
/// record's key, and the value is empty.
#[derive(Clone)]
pub struct BagFormat(pub Option<SecondKey>);

impl BagFormat {
    /// Returns the key and the value of the record that holds an object.
    pub fn record_of<'o>(&self, key: &[u8], object: &'o [u8]) -> (Vec<u8>, &'o [u8]) {
        let mut record = Vec::with_capacity(key.len() + object.len() + composite::END_LEN);
        let Some(second) = &self.0 else {
            composite::encode(&mut record, key, object);
            return (record, b"");
        };
        // An object without the field is identified by its own bytes.
        let identity = second(object).unwrap_or_else(|| [&[0], object].concat());
        composite::encode(&mut record, key, &identity);
        (record, object)
    }

    /// Returns the object of a record, given the part of its key behind the bag's key.
    pub fn object<'r>(&self, identity: &'r [u8], value: &'r [u8]) -> &'r [u8] {
        if self.0.is_some() { value } else { identity }
    }
}
