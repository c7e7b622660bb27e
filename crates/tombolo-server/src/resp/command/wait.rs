//! WAIT: waits until peers have this connection's writes.

use std::time::Duration;

use tokio::time::Instant;
use tombolo::Ack;

use super::{
    super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply, session::Session},
    CommandResult, Flow, Slow,
};

/// Maximum duration of a wait, even if the client asks for no timeout.
const LONGEST: Duration = Duration::from_secs(60);

pub(crate) fn wait(_: &mut Session, args: Args<'_>, _: &mut Reply) -> CommandResult {
    let (peers, timeout) = parse(args)?;
    Ok(Flow::Slow(Slow::Wait { peers, timeout }))
}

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
pub(crate) async fn wait_now(
    session: &mut Session,
    peers: usize,
    timeout: Duration,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    let mut fewest = None;
    for (table, receipt) in session.latest_writes() {
        let left = deadline.saturating_duration_since(Instant::now());
        // `Ack::Count` includes this node, WAIT does not.
        let holders = Ack::Count(peers.saturating_add(1));
        // The result is ignored, because WAIT replies with the count reached, also after a timeout.
        let _ = table.acknowledged(receipt, holders, left).await;
        let by = table.acknowledged_by(receipt).len();
        // With writes to several tables, report the lowest number of acknowledging peers.
        fewest = Some(fewest.map_or(by, |fewest: usize| fewest.min(by)));
    }
    reply.count(fewest.unwrap_or_else(|| session.shared.node.status().links.len()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{LONGEST, parse};
    use crate::resp::command::tests::with_args;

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
