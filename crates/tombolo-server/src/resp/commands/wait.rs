//! WAIT and WAITAOF: they wait until peers, or their disks, have this connection's writes.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_node::{Ack, Node};
use tombolo_redis::protocol::{Args, Failure, Reply, parse_i64};
use tombolo_redis::spec::{Category, Done, Group, Spec};

use super::row::{Row, boxed, waits};
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    waits(boxed!(wait), Spec::server("wait", 3, 0, Group::Generic, "numreplicas timeout",
        "Waits until peers have acknowledged this connection's writes.")
        .listed_in(&[Category::Connection]).in_script(wait_in_script)),
    waits(boxed!(wait_for_disks), Spec::server("waitaof", 4, 0, Group::Generic,
        "numlocal numreplicas timeout",
        "Waits until this connection's writes are on disk, and counts the disks.")
        .listed_in(&[Category::Connection]).in_script(wait_for_disks_in_script)),
];

/// Maximum duration of a wait, even if the client asks for no timeout.
const LONGEST: Duration = Duration::from_secs(60);

fn parse(args: Args<'_>) -> Result<(usize, Duration), Failure> {
    let peers = parse_i64(args.at(1)).ok_or(Failure::NotInteger)?;
    // As in Redis, a negative number of peers is reached at once.
    Ok((usize::try_from(peers).unwrap_or(0), parse_timeout(args.at(2))?))
}

/// Parses a timeout in milliseconds. 0 stands for [`LONGEST`].
pub(crate) fn parse_timeout(word: &[u8]) -> Result<Duration, Failure> {
    let not_integer = || Failure::other("ERR timeout is not an integer or out of range");
    let millis = parse_i64(word).ok_or_else(not_integer)?;
    let millis = u64::try_from(millis).map_err(|_| Failure::other("ERR timeout is negative"))?;
    Ok(match Duration::from_millis(millis) {
        Duration::ZERO => LONGEST,
        given => given.min(LONGEST),
    })
}

/// Replies with the number of peers that have all of this connection's writes. For a connection
/// without writes, this is the number of linked peers.
async fn wait(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let (peers, timeout) = parse(args)?;
    let deadline = Instant::now() + timeout;
    let mut fewest = None;
    for (table, receipt) in session.writes.latest_of_each() {
        let left = deadline.saturating_duration_since(Instant::now());
        // `Ack::Count` includes this node, WAIT does not.
        let holders = Ack::Count(peers.saturating_add(1));
        // The result is ignored, because WAIT replies with the count reached, also after a timeout.
        let _ = table.acknowledged(receipt, holders, left).await;
        let by = match table.is_strict() {
            true => rest_of_majority(&session.shared.node),
            false => table.acknowledged_by(receipt).len(),
        };
        // With writes to several tables, report the lowest number of acknowledging peers.
        fewest = Some(fewest.map_or(by, |fewest: usize| fewest.min(by)));
    }
    reply.count(fewest.unwrap_or_else(|| session.shared.node.status().links.len()));
    Ok(())
}

/// Replies that no peer has the script's writes: they are sent when it has ended.
fn wait_in_script(args: Args<'_>, reply: &mut Reply) -> Done {
    parse(args).map(|_| reply.integer(0))
}

/// Parses WAITAOF: its number of peers, and its timeout. `is_on_disk` is true if the writes were on
/// disks when they were answered.
fn parse_for_disks(args: Args<'_>, is_on_disk: bool) -> Result<(i64, Duration), Failure> {
    let local = parse_i64(args.at(1)).ok_or(Failure::NotInteger)?;
    if !(0..=1).contains(&local) {
        return Err(Failure::other("ERR value is out of range, value must between 0 and 1"));
    }
    let peers = parse_i64(args.at(2)).filter(|peers| *peers >= 0);
    let peers =
        peers.ok_or_else(|| Failure::other("ERR value is out of range, must be positive"))?;
    let timeout = parse_timeout(args.at(3))?;
    if local == 1 && !is_on_disk {
        return Err(Failure::other(
            "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled. Use a \
             strict table, whose writes are on disk before the reply is sent",
        ));
    }
    Ok((peers, timeout))
}

/// Executes WAITAOF. Only strict tables write to disks at once. One disk of their majority counts
/// as the local one.
async fn wait_for_disks(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let is_on_disk = session.table.is_strict()
        && session.writes.latest_of_each().all(|(table, _)| table.is_strict());
    let (peers, timeout) = parse_for_disks(args, is_on_disk)?;
    // A client that asks again and again must not spin.
    if peers > 0 && !is_on_disk {
        tokio::time::sleep(timeout).await;
    }
    let others = if is_on_disk { rest_of_majority(&session.shared.node) } else { 0 };
    reply.each([is_on_disk.into(), others], Reply::count);
    Ok(())
}

fn wait_for_disks_in_script(args: Args<'_>, reply: &mut Reply) -> Done {
    parse_for_disks(args, false).map(|_| reply.each([0, 0], Reply::count))
}

/// Returns the number of peers that are sure to have each answered write to a strict table.
fn rest_of_majority(node: &Node) -> usize {
    let members = node.status().strict.unwrap_or_default().nodes;
    members.iter().filter(|member| member.votes).count() / 2
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{LONGEST, parse};
    use crate::resp::commands::row::with_args;

    #[test]
    fn numbers_are_parsed() {
        let parsed = |line| with_args(line, |args| parse(args).unwrap());
        assert_eq!(parsed("wait 2 100"), (2, Duration::from_millis(100)));
        assert_eq!(parsed("wait 2 0"), (2, LONGEST));
        assert_eq!(parsed("wait -1 1"), (0, Duration::from_millis(1)));
    }

    #[test]
    fn refusals_match_redis() {
        let refusal = |line| with_args(line, |args| parse(args).unwrap_err().to_string());
        assert_eq!(refusal("wait x 1"), "ERR value is not an integer or out of range");
        assert_eq!(refusal("wait 1 x"), "ERR timeout is not an integer or out of range");
        assert_eq!(refusal("wait 1 -1"), "ERR timeout is negative");
    }
}
