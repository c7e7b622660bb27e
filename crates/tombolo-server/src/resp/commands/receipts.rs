//! TOMBOLO RECEIPT and WAITFOR: the latest write of a connection, and the nodes that have it.

use std::time::Duration;

use tombolo_node::Ack;
use tombolo_redis::protocol::{Args, Failure, Reply, parse_i64, quoted};
use tombolo_redis::spec::{Done, Group, Spec};

use super::row::{Row, boxed, now, waits};
use super::wait::parse_timeout;
use crate::resp::failure;
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    now(receipt, Spec::server("tombolo|receipt", 2, 0, Group::Server, "",
        "Returns the receipt that identifies this connection's latest write.")),
    waits(boxed!(waitfor), Spec::server("tombolo|waitfor", 4, 0, Group::Server,
        "ALL|STABLE|nodes milliseconds",
        "Waits until other nodes have this connection's latest write.")),
];

/// Replies with the receipt of the latest write: the process that made it, as 16 hexadecimal digits
/// like in `/api/v1/digest`, and its sequence number.
fn receipt(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    reply.or_null(session.writes.latest(), |reply, (_, receipt)| {
        reply.array(2);
        reply.text(&format!("{:016x}", receipt.origin()));
        reply.unsigned(receipt.sequence());
    });
    Ok(())
}

fn parse(args: Args<'_>) -> Result<(Ack, Duration), Failure> {
    let word = args.at(2);
    let ack = match word.to_ascii_lowercase().as_slice() {
        b"all" => Ack::All,
        b"stable" => Ack::Stable,
        number => {
            let nodes = parse_i64(number).and_then(|nodes| usize::try_from(nodes).ok());
            // The count includes this node, which already has the write, so 0 is meaningless.
            let nodes = nodes.filter(|nodes| *nodes > 0);
            Ack::Count(nodes.ok_or_else(|| {
                let word = quoted(word, 128);
                Failure::Other(format!(
                    "ERR '{word}' is not ALL, STABLE or a number of nodes (counting this node)"
                ))
            })?)
        }
    };
    Ok((ack, parse_timeout(args.at(3))?))
}

/// Waits for the latest write of this connection, and replies with the linked peers that have it.
async fn waitfor(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let (ack, timeout) = parse(args)?;
    let Some((table, receipt)) = session.writes.latest() else {
        return Err(Failure::other("ERR this connection has not written anything to wait for"));
    };
    if table.is_strict() {
        let text = "ERR there is nothing to wait for: a write to a strict table is already on the \
                    disks of a majority when its reply is sent";
        return Err(Failure::other(text));
    }
    let asked = table.acknowledged(receipt, ack, timeout).await;
    let acked = asked.map_err(|lacking| failure::unacknowledged(&lacking, timeout))?;
    reply.each(acked.by.iter(), |reply, peer| reply.text(peer));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tombolo_node::Ack;

    use super::parse;
    use crate::resp::commands::row::with_args;

    #[test]
    fn targets_are_parsed() {
        let parsed = |line| with_args(line, |args| parse(args).unwrap());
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
            let refusal = with_args(line, |args| parse(args).unwrap_err().to_string());
            assert!(refusal.contains(part), "{line}: {refusal}");
        }
    }
}
