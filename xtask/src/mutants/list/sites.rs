//! Mutants of zonal tables.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "21: a writer waits for other sites",
        seeds: 200,
        file: "progress.rs",
        right: "!self.far.contains(&peer)",
        wrong: "true",
    },
    Mutant {
        name: "21: an op goes to every node of another site",
        seeds: 2000,
        file: "table/atomic.rs",
        right: "!self.is_far(peer) || self.duty.far_leaders.contains(&peer)",
        wrong: "true",
    },
    Mutant {
        name: "21: a leader does not pass on the ops of other sites",
        seeds: 0,
        file: "table/atomic.rs",
        right: "arrival == Arrival::InOrder && self.is_far(from)",
        wrong: "false",
    },
    Mutant {
        name: "21: a follower syncs with other sites",
        seeds: 0,
        file: "table/atomic.rs",
        right: "self.duty.relay.as_ref().filter(|_| self.is_far(peer))",
        wrong: "self.duty.relay.as_ref().filter(|_| false)",
    },
    Mutant {
        name: "21: a follower leaves to its leader what that cannot reach",
        seeds: 0,
        file: "node/replication/sites.rs",
        right: "!is_cut || behind.min(linked) < cx.settings.ask_timeout",
        wrong: "true",
    },
    Mutant {
        name: "21: the leader of a site does not wait for the former leader",
        seeds: 0,
        file: "node/leadership.rs",
        right: "self.former.is_none()",
        wrong: "true",
    },
    Mutant {
        name: "data: WATCH misses the writes of other sites",
        seeds: 0,
        file: "recent.rs",
        right: "known.is_some_and(|(recent, _)| recent.spares(keys, checked))",
        wrong: "known.is_some()",
    },
    Mutant {
        name: "data: WATCH fails for every write of another site",
        seeds: 0,
        file: "keyspace.rs",
        right: "table.leads() && self.rules.is_ordered",
        wrong: "false",
    },
    Mutant {
        name: "data: the leaders of all sites fold sums",
        seeds: 0,
        file: "leader.rs",
        right: "self.table.is_first_site()",
        wrong: "true",
    },
    Mutant {
        name: "21: a table that opens without a filling never syncs",
        seeds: 0,
        file: "node/replication.rs",
        right: "filling.has_begun() || cx.catalog[id].writable",
        wrong: "filling.has_begun()",
    },
    Mutant {
        name: "21: ops that were passed on are dropped unnoticed",
        seeds: 0,
        file: "table/links.rs",
        right: "if self.has_far_peers() {",
        wrong: "if false {",
    },
    Mutant {
        name: "data: an increment goes to other sites without the expiry",
        seeds: 0,
        file: "editor.rs",
        right: "rules.is_zonal",
        wrong: "false",
    },
    Mutant {
        name: "21: the time of a cut counts as the leader's time for a sync",
        seeds: 0,
        file: "node/replication/sites.rs",
        right: "behind.min(linked)",
        wrong: "behind",
    },
];
