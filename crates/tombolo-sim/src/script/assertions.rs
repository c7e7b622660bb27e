//! The script commands that assert a state. Each computes a word, and compares it with the word
//! that the script expects.

use super::{SCRIPT, require, running};
use crate::policies::shown;
use crate::tables::SimTable;
use crate::violation::{Checked, Violation};
use crate::world::World;
use tombolo_core::{Budget, TableId, TableView};

/// The commands that test a state and change nothing.
pub(super) const COMMANDS: [&str; 28] = [
    "expect",
    "siblings",
    "tombstones",
    "records",
    "alarms",
    "conflicts",
    "exceeded",
    "hidden",
    "resolutions",
    "merge-blocked",
    "merge-allowed",
    "finds-clock-wrong",
    "leads",
    "released",
    "gone",
    "open",
    "closed",
    "stopped",
    "runs",
    "links",
    "known-peers",
    "other-side",
    "missing",
    "lacks-nodes",
    "acked",
    "waiting",
    "catching-up",
    "caught-up",
];

pub(super) fn check(world: &mut World, args: &[&str]) -> Checked {
    let number = |at: usize| args[at].parse::<usize>().expect("a number");
    match args[0] {
        "resolutions" => check_resolutions(world, args[1], number(2)),
        "stopped" | "runs" => {
            // Use the node's latest process, even if that process has ended.
            let last = world.procs.iter().rposition(|process| process.node_index == number(1));
            let last = last.expect("the node ran");
            let runs = world.procs[last].alive;
            require(world, last, runs == (args[0] == "runs"), || format!("it runs: {runs}"))
        }
        _ => {
            let process = running(world, number(1));
            check_on(world, process, args)
        }
    }
}

fn check_on(world: &mut World, process: usize, args: &[&str]) -> Checked {
    let found = match args[0] {
        "expect" | "siblings" => values(world, process, args),
        "merge-blocked" | "merge-allowed" | "open" | "closed" | "missing" => {
            of_view(world, process, args)
        }
        "finds-clock-wrong" => {
            let peer = running(world, args[2].parse().expect("a node"));
            let peer = &world.procs[peer].id;
            let node = &world.procs[process].node;
            let mut errors = node.clock_errors().into_iter();
            let off = errors.any(|(id, error)| id == *peer && node.clock().is_wrong(error));
            if off { args[2].to_string() } else { "nobody".to_string() }
        }
        "gone" => {
            let tables = world.procs[process].node.table_views();
            let is_gone = tables.iter().all(|view| view.name != World::table_name(0));
            if is_gone { "gone".to_string() } else { "there".to_string() }
        }
        "leads" => {
            let leads = of_table(world, process, |t| t.leads());
            if leads { "leads".to_string() } else { "another".to_string() }
        }
        "catching-up" | "caught-up" => {
            let is_late = of_table(world, process, |t| t.is_catching_up());
            if is_late { "catching-up".to_string() } else { "caught-up".to_string() }
        }
        "released" if world.procs[process].node.is_released() => "released".to_string(),
        "released" => "a peer that needs it".to_string(),
        "links" => world.network.peers(process).len().to_string(),
        "known-peers" => world.procs[process].node.nodes().others().count().to_string(),
        "other-side" => {
            let node = &world.procs[process].node;
            let linked = node.liveness().linked();
            linked.filter(|peer| node.is_on_other_side(peer.incarnation())).count().to_string()
        }
        "tombstones" => of_table(world, process, |t| t.tombstones()).to_string(),
        "records" => of_table(world, process, |t| t.len()).to_string(),
        "alarms" => of_table(world, process, |t| t.alarms()).to_string(),
        "conflicts" => of_table(world, process, |t| t.conflict_log().len()).to_string(),
        "exceeded" => {
            let overruns = of_table(world, process, |t| t.overruns());
            let exceeded = Budget::ALL.into_iter().find(|budget| overruns.of(*budget) > 0);
            exceeded.map_or("-", Budget::name).to_string()
        }
        "lacks-nodes" => of_table(world, process, |t| t.lacks_nodes()).to_string(),
        "hidden" => of_table(world, process, |t| t.hidden()).to_string(),
        _ => {
            let acked = of_table(world, process, |t| t.acked_by_all() >= t.last_written());
            if acked { "acked".to_string() } else { "waiting".to_string() }
        }
    };
    // Commands such as `acked N` have no argument for the expected value: the command name is that
    // value.
    let expected = match args[0] {
        "siblings" => args[3..].join(" "),
        _ if args.len() > 2 => args[args.len() - 1].to_string(),
        word => word.to_string(),
    };
    require(world, process, found == expected, || format!("found {found}"))
}

/// Returns the visible value of a key, or all its visible values.
fn values(world: &mut World, process: usize, args: &[&str]) -> String {
    let now = world.refresh_time(process);
    let table = world.table_id(process, 0);
    let tables = world.procs[process].node.tables();
    let table_config = tables.config_of(table).expect("the table is there");
    let key = args[2].as_bytes();
    let visible = tables.with_table(table, |t| t.visible(key, now)).unwrap_or_default();
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    if args[0] == "expect" {
        return shown(&table_config.policy, &visible).map_or("-".to_string(), text);
    }
    let values = visible.iter().filter_map(|entry| entry.value.as_deref());
    let mut values: Vec<String> = values.map(text).collect();
    // Sort the values, because siblings come in timestamp order, which a script cannot know.
    values.sort();
    values.join(" ")
}

fn of_view(world: &World, process: usize, args: &[&str]) -> String {
    let views = world.procs[process].node.table_views();
    let table = world.table_id(process, 0);
    let view: Option<&TableView> = views.iter().find(|view| view.id == table);
    let view = view.expect("the table is there");
    match args[0] {
        "missing" => view.missing.len().to_string(),
        "open" | "closed" if view.writable => "open".to_string(),
        "open" | "closed" => "closed".to_string(),
        word => {
            let peer = running(world, args[2].parse().expect("a node"));
            let peer = world.procs[peer].incarnation;
            let is_blocked = view.blocked.iter().any(|merge| merge.peer == peer);
            // Return the expected word if the test holds, so that the caller's single comparison
            // passes.
            let is_expected = is_blocked == (word == "merge-blocked");
            if is_expected { args[2].to_string() } else { "the other".to_string() }
        }
    }
}

fn check_resolutions(world: &World, key: &str, expected: usize) -> Checked {
    let log = world.oracle.logs.get(&TableId::of(&World::table_name(0)));
    let of_key = log.into_iter().flat_map(|log| log.newest_first(key.as_bytes()));
    let found = of_key.filter(|op| op.meta.is_resolution).count();
    if found == expected {
        return Ok(());
    }
    let text = format!("{found} resolutions were written");
    Err(Violation { invariant: SCRIPT, involved: Vec::new(), text })
}

fn of_table<R>(world: &World, process: usize, visit: impl FnOnce(&mut SimTable) -> R) -> R {
    let table = world.table_id(process, 0);
    world.procs[process].with_table(table, visit).expect("the table is there")
}
