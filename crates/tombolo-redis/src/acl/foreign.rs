//! Commands that only Redis has. Rules may name them, so that ACL files of Redis work unchanged.

/// The commands and subcommands of Redis 7 that this server lacks, in alphabetical order.
const REDIS_ONLY_COMMANDS: &[&str] = &[
    "bgrewriteaof",
    "bgsave",
    "command|getkeysandflags",
    "config|rewrite",
    "debug",
    "failover",
    "lastsave",
    "latency|graph",
    "lolwut",
    "memory|doctor",
    "memory|malloc-stats",
    "memory|purge",
    "memory|stats",
    "migrate",
    "module|load",
    "module|loadex",
    "module|unload",
    "object|freq",
    "object|idletime",
    "pfdebug",
    "pfselftest",
    "psync",
    "replicaof",
    "restore-asking",
    "save",
    "script|debug",
    "shutdown",
    "slaveof",
    "swapdb",
];

/// True for a command of Redis that this server lacks, or a subcommand of it.
pub(super) fn is_redis_only(name: &str) -> bool {
    let has = |name| REDIS_ONLY_COMMANDS.binary_search(&name).is_ok();
    has(name) || name.split_once('|').is_some_and(|(command, _)| has(command))
}

#[cfg(test)]
mod tests {
    use super::{REDIS_ONLY_COMMANDS, is_redis_only};
    use crate::table::tests::named;

    #[test]
    fn no_command_of_this_server_is_listed() {
        assert!(REDIS_ONLY_COMMANDS.is_sorted());
        assert_eq!(REDIS_ONLY_COMMANDS.iter().find(|name| named(name.as_bytes()).is_some()), None);
        assert!(is_redis_only("debug|sleep") && is_redis_only("debug") && !is_redis_only("get"));
    }
}
