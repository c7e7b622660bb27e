//! The procedures of the program, by their names.

use arc_swap::ArcSwap;
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_data::Transaction;

/// A function of the program that executes calls. It gets the argument, and returns the answer.
pub(crate) type Procedure = Arc<dyn Fn(&mut Transaction<'_>, &[u8]) -> Vec<u8> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Procedures(ArcSwap<BTreeMap<String, Procedure>>);

impl Procedures {
    /// Sets a procedure, in place of an earlier one with this name.
    pub(crate) fn set(&self, name: &str, procedure: &Procedure) {
        self.0.rcu(|before| {
            let mut all = BTreeMap::clone(before);
            all.insert(name.to_owned(), Arc::clone(procedure));
            all
        });
    }

    pub(crate) fn find(&self, name: &str) -> Option<Procedure> {
        self.0.load().get(name).cloned()
    }
}
