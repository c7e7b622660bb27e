//! The counts of keys by the processes that own their values. `hidden_keys.rs` maintains them.

use crate::id::Incarnation;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The number of keys in each group, and in all hidden groups together.
#[derive(Default, Debug)]
pub(super) struct KeyGroups {
    /// By the processes of the group, in ascending order. Empty counts are left out.
    pub(super) counts: BTreeMap<Vec<Incarnation>, usize>,
    /// Invariant: `hidden` is the sum of the `counts` whose processes are all hidden.
    pub(super) hidden: usize,
}

impl KeyGroups {
    /// Returns the number of hidden keys. A lease counts as it was when its key was last settled.
    pub(super) fn hidden(&self) -> usize {
        self.hidden
    }

    pub(super) fn add(&mut self, processes: &[Incarnation], is_hidden: bool, by: isize) {
        match self.counts.get_mut(processes) {
            Some(count) if count.saturating_add_signed(by) > 0 => {
                *count = count.saturating_add_signed(by);
            }
            Some(_) => _ = self.counts.remove(processes),
            None => {
                debug_assert_eq!(by, 1, "a key that leaves a group was counted in that group");
                self.counts.insert(processes.to_vec(), 1);
            }
        }
        if is_hidden {
            self.hidden = self.hidden.saturating_add_signed(by);
        }
    }
}
