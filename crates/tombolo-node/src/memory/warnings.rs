//! The texts of the warnings about memory, which the log and the status share.

use tombolo_status::MemoryStatus;

/// Percentage of the memory limit at which a node starts to warn.
pub(crate) const WARN_PERCENT: u64 = 80;

/// Returns the memory warning as a suffix for the status's summary line; empty if there is none.
pub(crate) fn summary_suffix(memory: &MemoryStatus, has_evicting_table: bool) -> String {
    warning(memory, has_evicting_table).map_or_else(String::new, |warning| format!("; {warning}"))
}

/// Returns a warning if the memory is full or nearly so. `has_evicting_table` is true if a table
/// has an eviction policy: such a node is meant to run with its memory nearly full.
pub(crate) fn warning(memory: &MemoryStatus, has_evicting_table: bool) -> Option<String> {
    let percent = memory.percent().filter(|percent| *percent >= WARN_PERCENT)?;
    let next = if percent >= 100 {
        "writes that need more memory are refused; raise max-memory, or delete keys"
    } else if has_evicting_table {
        "tables with an eviction policy free memory automatically, so nothing needs to be done \
         unless keys that cannot be evicted fill the memory"
    } else {
        "at 100 %, writes will be refused; raise max-memory, or delete keys"
    };
    let used = mebibytes(memory.used);
    let limit = mebibytes(memory.limit?);
    Some(format!("memory is {percent} % full ({used} of {limit}): {next}"))
}

/// Returns the warning for a node whose memory is nearly full before its initial sync has ended.
pub(crate) fn warning_while_joining(memory: &MemoryStatus) -> String {
    let used = mebibytes(memory.used);
    let limit = mebibytes(memory.limit.unwrap_or_default());
    format!(
        "{used} of {limit} are used, and this node is still joining. If the tables do not fit, \
         the node stops or is killed; give it as much memory as the other nodes have"
    )
}

/// Returns the alarm for a table that cannot merge with the copy on `peer`, because `node` lacks
/// `bytes` of memory.
pub(crate) fn cannot_merge(table: &str, peer: &str, node: &str, bytes: u64) -> String {
    let missing = mebibytes(bytes);
    format!(
        "table {table} cannot merge with the copy on {peer}: {node} lacks at least {missing} of \
         memory, so raise its max-memory or delete keys"
    )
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
        let at = |used: u64, limit: Option<u64>| {
            warning(&MemoryStatus { used, limit, ..MemoryStatus::default() }, false)
        };
        let limit = Some(200 << 20);
        assert_eq!(at(159 << 20, limit), None);
        let text = "memory is 80 % full (160 MiB of 200 MiB): at 100 %, writes will be \
                    refused; raise max-memory, or delete keys";
        assert_eq!(at(160 << 20, limit).as_deref(), Some(text));
        assert!(at(201 << 20, limit).unwrap().contains("writes that need more memory are refused"));
        assert_eq!(at(u64::MAX, None), None);
    }

    #[test]
    fn a_cache_gets_no_advice_to_delete_keys_while_eviction_keeps_up() {
        let at = |used: u64| {
            let memory = MemoryStatus { used, limit: Some(100), ..MemoryStatus::default() };
            warning(&memory, true).unwrap()
        };
        assert!(at(94).contains("nothing needs to be done") && !at(94).contains("delete"));
        assert!(at(100).ends_with("raise max-memory, or delete keys"));
    }
}
