//! Level 15 of the protocol. Its log has neither the names nor the numbers of strict tables, and
//! its calls have neither references to scripts nor manners.

use tombolo::raw::RawTable;
use tombolo::{Consistency, Node, WriteError};
use tombolo_data::TransactionError;
use tombolo_redis::spec::{Done, Spec};

use crate::databases::table_name;
use crate::declare::PATIENCE;
use crate::operate::OperationError;

/// The commands on data that a leader of 0.2.0 does not know.
const NEW_COMMANDS: [&str; 11] = [
    "delifeq",
    "digest",
    "increx",
    "msetex",
    "tombolo|lease",
    "tombolo|with",
    "xackdel",
    "xcfgset",
    "xdelex",
    "xidmprecord",
    "xnack",
];

/// Refuses a command that the leader may not know, and would leave out of its transaction.
#[inline]
pub(crate) fn check_command(node: &Node, spec: &Spec) -> Done {
    if may_lead_at_level_15(node) && NEW_COMMANDS.contains(&spec.name) {
        return Err(TransactionError::NeedsUpgrade.into());
    }
    Ok(())
}

/// Returns true if the log creates the tables of this consistency, and gives them their numbers.
/// Without level 15, that holds for all strict ones.
pub(crate) fn is_for_the_log(node: &Node, consistency: Consistency) -> bool {
    consistency == Consistency::Strict && node.admin().logs_numbers()
}

/// Returns true if the leader may run a release that takes a reference for the text of a script,
/// and that cannot read the manners of a call.
#[inline]
pub(crate) fn may_lead_at_level_15(node: &Node) -> bool {
    !node.admin().logs_numbers()
}

/// Refuses to give a strict table a number that a member would not hear of.
pub(crate) fn check_number(
    node: &Node,
    table: &RawTable,
    number: u8,
) -> Result<(), OperationError> {
    let is_new = table.is_strict() && table_name(node, number) != table.name();
    let Some(away) = is_new.then(|| node.status().unavailable.pop()).flatten() else {
        return Ok(());
    };
    Err(declared_only(&format!(
        "{away} is away, and would give its clients another table as database {number}; start it, \
         or run `tombolo forget {away}`"
    )))
}

/// Ends the creation of a table. A strict one is on the disks of a majority afterwards.
pub(crate) async fn confirm_creation(table: &RawTable) -> Result<(), OperationError> {
    table.barrier(PATIENCE).await.map_err(|error| match error {
        WriteError::NoMajority(why) => declared_only(&why),
        other => OperationError::of_request(other, PATIENCE),
    })
}

fn declared_only(why: &str) -> OperationError {
    let text = format!("the table is declared, but cannot be used yet: {why}");
    OperationError::Leader(WriteError::NoMajority(text), PATIENCE)
}
