//! Memory of a node.

use serde::{Deserialize, Serialize};

/// Percentage of the memory limit at which a node starts to warn.
const WARNS_AT: u64 = 80;

/// Memory of a node, and its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemoryStatus {
    /// Bytes of the data: the records of all tables, and the rest of the process without `clients`
    /// if its allocator is [`CountedSystem`](crate::CountedSystem).
    pub used: u64,
    /// Memory limit in bytes, at which writes that need more memory are refused. `None` without a
    /// limit.
    pub limit: Option<u64>,
    /// Number of records that this node has evicted.
    pub evicted: u64,
    /// Bytes that clients make the node hold: requests, replies, transactions, subscriptions.
    pub clients: u64,
    /// Bytes that clients may hold even if the data is at the limit. `None` without a limit.
    pub reserved_for_clients: Option<u64>,
    /// Number of clients that were refused or disconnected because they held too much.
    pub evicted_clients: u64,
}

impl MemoryStatus {
    /// Returns the percentage of the limit that is in use. `None` without a limit.
    pub fn percent(&self) -> Option<u64> {
        // A limit of 0 is allowed, so avoid dividing by zero.
        let limit = u128::from(self.limit?.max(1));
        Some((u128::from(self.used) * 100 / limit) as u64)
    }

    /// Returns the memory warning as a suffix for the verdict line; empty if there is none.
    pub(crate) fn remark(&self) -> String {
        self.warning().map_or_else(String::new, |warning| format!("; {warning}"))
    }

    /// Returns a warning if the memory is full or nearly so.
    pub(crate) fn warning(&self) -> Option<String> {
        let percent = self.percent().filter(|percent| *percent >= WARNS_AT)?;
        let next = if percent >= 100 { "writes that grow are refused" } else { "delete records" };
        let used = mebibytes(self.used);
        let limit = mebibytes(self.limit?);
        Some(format!("memory is {percent} % full ({used} of {limit}): {next}"))
    }

    /// Returns the warning of a node that runs short of memory before it has all tables.
    pub(crate) fn warning_while_joining(&self) -> String {
        let used = mebibytes(self.used);
        let limit = mebibytes(self.limit.unwrap_or_default());
        format!(
            "{used} of {limit} are used, and this node is still joining. If the tables do not fit, \
             it ends or is killed: give it as much memory as the other nodes have"
        )
    }
}

/// Formats a number of bytes in MiB.
pub(crate) fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_warns_long_before_its_memory_is_full() {
        let warning = |used: u64| {
            MemoryStatus { used: used << 20, limit: Some(200 << 20), ..MemoryStatus::default() }
                .warning()
        };
        assert_eq!(warning(159), None);
        let text = "memory is 80 % full (160 of 200 MiB): delete records";
        assert_eq!(
            warning(160).as_deref().map(|it| it.replace("160 MiB", "160")),
            Some(text.into())
        );
        assert!(warning(201).is_some_and(|text| text.ends_with("writes that grow are refused")));
        assert_eq!(
            MemoryStatus { used: u64::MAX, limit: None, ..MemoryStatus::default() }.warning(),
            None
        );
    }
}
