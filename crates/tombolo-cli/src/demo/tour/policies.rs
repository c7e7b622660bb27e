use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tombolo_node::Status;

use super::split;
use super::stage::{Tour, tell};
use crate::client::Reply;
use crate::terminal::{Page, Tone, wants_colours};
use crate::text::{Grid, measured};

/// The key that both sides write, in every table.
pub(super) const KEY: &str = "colour";
/// The table whose records are hidden while their owner is down.
pub(super) const PRESENCE: &str = "presence";
/// Pause between the writes of the two sides, so that one is clearly later.
const APART: Duration = Duration::from_millis(20);

/// A table of step 6: its policy, the value that each side writes, and the expected outcome.
pub(super) struct Case {
    pub(super) table: &'static str,
    policy: &'static str,
    /// The value written on the left side, and the later one written on the right side.
    pub(super) sides: [&'static str; 2],
    now: &'static str,
    why: &'static str,
}

pub(super) const CASES: [Case; 4] = [
    Case {
        table: "by-time",
        policy: "newest",
        sides: ["red", "blue"],
        now: "blue",
        why: "the newest value wins; the other value goes to the conflict log",
    },
    Case {
        table: "by-hand",
        policy: "merge_only",
        sides: ["red", "blue"],
        now: "blue",
        why: "both values are kept; readers see the newest until someone resolves the conflict",
    },
    Case {
        table: "by-version",
        policy: "last_version(/version)",
        sides: ["{\"version\":2}", "{\"version\":1}"],
        now: "{\"version\":2}",
        why: "the highest version wins, even though it was written earlier",
    },
    Case {
        table: "by-island",
        policy: "larger_side_wins",
        sides: ["red", "blue"],
        now: "blue",
        why: "the larger side wins; node names break a tie",
    },
];

/// Step 6: the same split under four policies, and a table that hides the records of absent nodes.
pub(super) fn run(tour: &mut Tour<'_>) -> Result<()> {
    declare(tour)?;
    let owner = tour.count() - 1;
    for case in &CASES {
        // Both sides replace this value later. Their writes are then concurrent.
        tour.put(0, case.table, KEY, "old")?;
    }
    tour.put(owner, PRESENCE, "last", "online")?;
    let noticed = split::sever(tour, tour.sides()[1].start)?;
    tell(format!("partitioned again; every node reports it after {}", measured(noticed)));
    // The owner cannot be reached from the first node any more, so its record is hidden.
    tour.wait_for_value_on(0, PRESENCE, "last", None)?;
    tell(format!(
        "table {PRESENCE}: {} does not see the record of {} any more (owner_down=hide)",
        tour.name(0),
        tour.name(owner)
    ));
    let [left, right] = tour.sides().map(|side| side.start);
    for case in &CASES {
        tour.put(left, case.table, KEY, case.sides[0])?;
    }
    thread::sleep(APART);
    for case in &CASES {
        tour.put(right, case.table, KEY, case.sides[1])?;
    }
    heal(tour)?;
    tour.wait_for_value_on(0, PRESENCE, "last", Some("online"))?;
    tell(format!("table {PRESENCE}: the record of {} is back", tour.name(owner)));
    Ok(())
}

fn declare(tour: &mut Tour<'_>) -> Result<()> {
    let mut tables: Vec<(&str, &str, &str)> =
        CASES.iter().map(|case| (case.table, case.policy, "keep")).collect();
    tables.push((PRESENCE, "newest", "hide"));
    for (name, policy, owner_down) in &tables {
        let body = json!({ "name": name, "policy": policy, "owner_down": owner_down });
        let made = tour.api(0).post("tables/create", &body);
        made.with_context(|| format!("cannot create table {name}"))?;
    }
    let has = |view: &Status, name: &str| {
        view.tables.iter().any(|table| table.name == name && table.complete && table.writable)
    };
    // Both sides write to these tables after the cut, so each node must have them before.
    let took = tour.wait_until("new tables on every node", |views| {
        views.iter().all(|view| tables.iter().all(|(name, ..)| has(view, name)))
    })?;
    tell(format!("{} tables created, on every node after {}", tables.len(), measured(took)));
    Ok(())
}

fn heal(tour: &mut Tour<'_>) -> Result<()> {
    tour.heal()?;
    let began = Instant::now();
    for case in &CASES {
        tour.wait_for_value(case.table, KEY, Some(case.now))?;
    }
    // These values can be correct before all other tables are synced, so wait for the whole
    // cluster.
    tour.cluster.wait_until_whole("healthy cluster")?;
    tell(format!("healed: every node reads the same after {}", measured(began.elapsed())));
    let headings = tour.sides().map(|side| tour.names(side));
    let grid = Grid::of(&CASES)
        .column("POLICY", |case| case.policy)
        .column(&headings[0], |case| case.sides[0])
        .column(&headings[1], |case| case.sides[1])
        .toned("NOW", |case| (case.now, Tone::Good))
        .column("WHY", |case| case.why);
    Page::new(false).gap().add("", &grid.render("   ", wants_colours())).gap().print();
    Ok(())
}

impl Tour<'_> {
    /// Writes to a table whose changes the tour's history does not track.
    pub(super) fn put(&self, node: usize, table: &str, key: &str, value: &str) -> Result<()> {
        // Each call opens its own connection, so SELECT does not affect other calls.
        let commands = [vec!["SELECT", table], vec!["SET", key, value]];
        let ok = Reply::Simple("OK".to_owned());
        let replies = self.redis(node)?.pipeline(&commands)?;
        let name = self.name(node);
        ensure!(
            replies == [ok.clone(), ok],
            "SET {key} {value} in table {table} on {name}: {replies:?}"
        );
        Ok(())
    }

    /// Waits until every node reads `value`.
    pub(super) fn wait_for_value(&self, table: &str, key: &str, value: Option<&str>) -> Result<()> {
        (0..self.count()).try_for_each(|node| self.wait_for_value_on(node, table, key, value))
    }

    pub(super) fn wait_for_value_on(
        &self,
        node: usize,
        table: &str,
        key: &str,
        value: Option<&str>,
    ) -> Result<()> {
        let found = self.cluster.wait_for_value(&mut self.redis(node)?, table, key, value);
        found.with_context(|| format!("on {}", self.name(node)))
    }
}
