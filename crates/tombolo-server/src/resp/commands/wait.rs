//! `WAIT`, `WAITAOF`, `TOMBOLO RECEIPT` and `TOMBOLO WAITFOR`: wait until other nodes have this
//! connection's writes.
//!
//! Replies already wait for the nodes that the setting `ack` requires. These commands let one
//! client wait for more. For example, on a server with `ack` set to `local`, `SET k v` and then
//! `WAIT 2 1000` returns once two peers have `k`.
//!
//! A *receipt* is the id of a write: its origin and its sequence number.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_node::{Ack, Node};
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, parse_i64, quoted};
use tombolo_redis::spec::{Category, CommandResult, Group, Spec};

use super::entry::{CommandEntry, boxed, now, waits};
use crate::resp::failure;
use crate::resp::session::Session;
use crate::timeouts::MAX_WAIT_TIMEOUT;

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    waits(boxed!(wait), Spec::server("wait", 3, 0, Group::Generic, "numreplicas timeout",
        "Waits until peers have acknowledged this connection's writes.")
        .listed_in(&[Category::Connection]).in_script(wait_in_script)),
    waits(boxed!(waitaof), Spec::server("waitaof", 4, 0, Group::Generic,
        "numlocal numreplicas timeout",
        "Waits until this connection's writes are on disk, and counts the disks.")
        .listed_in(&[Category::Connection]).in_script(waitaof_in_script)),
];

fn parse(args: Args<'_>) -> Result<(usize, Duration), Failure> {
    let peers = parse_i64(args.at(1)).ok_or(Failure::NotInteger)?;
    // As in Redis, a negative number of peers counts as 0, so the wait ends at once.
    Ok((usize::try_from(peers).unwrap_or(0), parse_timeout(args.at(2))?))
}

/// Parses a timeout in milliseconds. 0 stands for [`MAX_WAIT_TIMEOUT`].
fn parse_timeout(arg: &[u8]) -> Result<Duration, Failure> {
    let not_integer = || Failure::other("ERR timeout is not an integer or out of range");
    let millis = parse_i64(arg).ok_or_else(not_integer)?;
    let millis = u64::try_from(millis).map_err(|_| Failure::other("ERR timeout is negative"))?;
    Ok(match Duration::from_millis(millis) {
        Duration::ZERO => MAX_WAIT_TIMEOUT,
        given => given.min(MAX_WAIT_TIMEOUT),
    })
}

/// Replies with the number of peers that have all of this connection's writes. For a connection
/// without writes, this is the number of linked peers.
async fn wait(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (peers, timeout) = parse(args)?;
    let deadline = Instant::now() + timeout;
    let mut fewest = None;
    for (table, receipt) in session.writes().latest_of_each() {
        let left = deadline.saturating_duration_since(Instant::now());
        // Add one, because `Ack::Count` includes this node, and the argument of `WAIT` does not.
        let holders = Ack::Count(peers.saturating_add(1));
        // The result is ignored, because WAIT replies with the count reached, also after a timeout.
        let _ = table.acknowledged(receipt, holders, left).await;
        let by = match table.backend().has_durable_writes() {
            true => rest_of_majority(session.server().node()),
            false => table.acknowledged_by(receipt).len(),
        };
        // With writes to several tables, report the lowest number of acknowledging peers.
        fewest = Some(fewest.map_or(by, |fewest: usize| fewest.min(by)));
    }
    reply.count(fewest.unwrap_or_else(|| session.server().node().status().links.len()));
    Ok(())
}

/// Executes `WAIT` inside a script. It replies 0, because the script's writes are sent only when it
/// has ended.
fn wait_in_script(args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    parse(args).map(|_| reply.integer(0))
}

/// Parses `WAITAOF`, and returns its number of peers and its timeout. `is_on_disk` is true if the
/// connection uses only strict tables, whose writes are on disk before they get their replies.
fn parse_waitaof(args: Args<'_>, is_on_disk: bool) -> Result<(i64, Duration), Failure> {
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

/// Executes `WAITAOF`. Only a strict table has its writes on disk before the reply, on a majority
/// of the Raft voters. This command counts one of those disks as the local one, and the others as
/// those of replicas. For example, with three voters it replies 1 and 1.
async fn waitaof(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_on_disk = session.table().backend().has_durable_writes()
        && session.writes().latest_of_each().all(|(table, _)| table.backend().has_durable_writes());
    let (peers, timeout) = parse_waitaof(args, is_on_disk)?;
    // No peer will ever have these writes on disk. Wait for the timeout anyway, so that a client
    // that retries does not spin.
    if peers > 0 && !is_on_disk {
        tokio::time::sleep(timeout).await;
    }
    let others = if is_on_disk { rest_of_majority(session.server().node()) } else { 0 };
    reply.each([is_on_disk.into(), others], ReplyBuffer::count);
    Ok(())
}

fn waitaof_in_script(args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    parse_waitaof(args, false).map(|_| reply.each([0, 0], ReplyBuffer::count))
}

/// Returns the size of a majority of the voters, minus one: the number of peers that certainly have
/// each successful write to a strict table.
fn rest_of_majority(node: &Node) -> usize {
    let nodes = node.status().strict.unwrap_or_default().nodes;
    nodes.iter().filter(|node| node.votes).count() / 2
}

// `TOMBOLO RECEIPT` and `WAITFOR`.

#[rustfmt::skip]
pub(super) const RECEIPT_COMMANDS: &[CommandEntry] = &[
    now(receipt, Spec::server("tombolo|receipt", 2, 0, Group::Server, "",
        "Returns the receipt that identifies this connection's latest write.")),
    waits(boxed!(waitfor), Spec::server("tombolo|waitfor", 4, 0, Group::Server,
        "ALL|STABLE|nodes milliseconds",
        "Waits until other nodes have this connection's latest write.")),
];

/// Replies with the receipt of the connection's latest write: the incarnation that made it, as 16
/// hexadecimal digits like in `/api/v1/digest`, and its sequence number.
fn receipt(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.or_null(session.writes().latest(), |reply, (_, receipt)| {
        reply.array(2);
        reply.text(&format!("{:016x}", receipt.origin()));
        reply.unsigned(receipt.sequence());
    });
    Ok(())
}

fn parse_waitfor(args: Args<'_>) -> Result<(Ack, Duration), Failure> {
    let arg = args.at(2);
    let ack = match arg.to_ascii_lowercase().as_slice() {
        b"all" => Ack::All,
        b"stable" => Ack::Stable,
        number => {
            let nodes = parse_i64(number).and_then(|nodes| usize::try_from(nodes).ok());
            // The count includes this node, which already has the write, so 0 is meaningless.
            let nodes = nodes.filter(|nodes| *nodes > 0);
            Ack::Count(nodes.ok_or_else(|| {
                let arg = quoted(arg, 128);
                Failure::Other(format!(
                    "ERR '{arg}' is not ALL, STABLE or a number of nodes (counting this node)"
                ))
            })?)
        }
    };
    Ok((ack, parse_timeout(args.at(3))?))
}

/// Waits for the latest write of this connection, and replies with the linked peers that have it.
async fn waitfor(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (ack, timeout) = parse_waitfor(args)?;
    let Some((table, receipt)) = session.writes().latest() else {
        return Err(Failure::other("ERR this connection has not written anything to wait for"));
    };
    if table.backend().has_durable_writes() {
        let text = "ERR there is nothing to wait for: a write to a strict table is already on the \
                    disks of a majority when its reply is sent";
        return Err(Failure::other(text));
    }
    let acknowledged = table.acknowledged(receipt, ack, timeout).await;
    let acked = acknowledged.map_err(|lacking| failure::unacknowledged(&lacking, timeout))?;
    reply.each(acked.by.iter(), |reply, peer| reply.text(peer));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{MAX_WAIT_TIMEOUT, parse, parse_waitfor};
    use crate::resp::commands::entry::with_args;
    use std::time::Duration;
    use tombolo_node::Ack;

    #[test]
    fn numbers_are_parsed() {
        let parsed = |line| with_args(line, |args| parse(args).unwrap());
        assert_eq!(parsed("wait 2 100"), (2, Duration::from_millis(100)));
        assert_eq!(parsed("wait 2 0"), (2, MAX_WAIT_TIMEOUT));
        assert_eq!(parsed("wait -1 1"), (0, Duration::from_millis(1)));
    }

    #[test]
    fn refusals_match_redis() {
        let refusal = |line| with_args(line, |args| parse(args).unwrap_err().to_string());
        assert_eq!(refusal("wait x 1"), "ERR value is not an integer or out of range");
        assert_eq!(refusal("wait 1 x"), "ERR timeout is not an integer or out of range");
        assert_eq!(refusal("wait 1 -1"), "ERR timeout is negative");
    }

    #[test]
    fn targets_are_parsed() {
        let parsed = |line| with_args(line, |args| parse_waitfor(args).unwrap());
        assert_eq!(parsed("tombolo waitfor all 5"), (Ack::All, Duration::from_millis(5)));
        assert_eq!(parsed("tombolo waitfor STABLE 5").0, Ack::Stable);
        assert_eq!(parsed("tombolo waitfor 3 5").0, Ack::Count(3));
    }

    #[test]
    fn wrong_arguments_are_refused() {
        let cases = [
            ("tombolo waitfor some 5", "'some' is not ALL, STABLE or a number of nodes"),
            ("tombolo waitfor 0 5", "'0' is not ALL"),
            ("tombolo waitfor -1 5", "'-1' is not ALL"),
            ("tombolo waitfor all soon", "timeout is not an integer or out of range"),
            ("tombolo waitfor all -5", "timeout is negative"),
        ];
        for (line, part) in cases {
            let refusal = with_args(line, |args| parse_waitfor(args).unwrap_err().to_string());
            assert!(refusal.contains(part), "{line}: {refusal}");
        }
    }
}
