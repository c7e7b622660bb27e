//! Parsers for replies to `INFO`, `TIME`, `SCAN` and other commands, from the source or from
//! Tombolo.

use anyhow::{Context as _, bail};

use super::key::{Dump, Key};
use crate::client::Reply;

/// Fails with the first error among the replies.
pub(super) fn accepted(replies: Vec<Reply>) -> anyhow::Result<Vec<Reply>> {
    if let Some(error) = replies.iter().find_map(Reply::error) {
        bail!("{error}");
    }
    Ok(replies)
}

fn text(reply: &Reply) -> &str {
    reply.bytes().and_then(|bytes| str::from_utf8(bytes).ok()).unwrap_or_default()
}

/// Converts the reply to TIME to milliseconds since the Unix epoch.
pub(super) fn millis(time: &Reply) -> anyhow::Result<u64> {
    let [seconds, micros] = time.elements() else { bail!("{time:?} is not a valid time") };
    Ok(text(seconds).parse::<u64>()? * 1000 + text(micros).parse::<u64>()? / 1000)
}

/// Finds a line in the reply to INFO.
pub(super) fn field<'a>(info: &'a Reply, name: &str) -> Option<&'a str> {
    text(info).lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Finds a number in the reply to INFO.
pub(super) fn number(info: &Reply, name: &str) -> anyhow::Result<u64> {
    field(info, name).and_then(|it| it.parse().ok()).with_context(|| format!("INFO has no {name}"))
}

/// Returns the numbers of the databases that have keys, from the reply to `INFO keyspace`.
pub(super) fn databases(info: &Reply) -> impl Iterator<Item = u64> {
    text(info).lines().filter_map(|line| line.strip_prefix("db")?.split_once(':')?.0.parse().ok())
}

/// Returns the address of the server's primary, from the reply to `INFO replication`. Returns
/// `None` unless the server is a replica.
pub(super) fn primary(info: &Reply) -> Option<String> {
    field(info, "role").filter(|role| *role == "slave")?;
    Some(address(field(info, "master_host")?, field(info, "master_port")?))
}

/// Returns the addresses of the server's replicas, from the reply to `INFO replication`. Skips
/// replicas without a port, such as an import.
pub(super) fn replicas(info: &Reply) -> impl Iterator<Item = String> {
    text(info).lines().filter_map(|line| {
        let (_, parts) = line.strip_prefix("slave")?.split_once(':')?;
        let part = |name: &str| parts.split(',').find_map(|part| part.strip_prefix(name));
        Some(address(part("ip=")?, part("port=").filter(|port| *port != "0")?))
    })
}

fn address(host: &str, port: &str) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Combines the replies to `DUMP` and to `PEXPIRETIME` or `PTTL`. `base` is added to the expiry:
/// pass 0 for `PEXPIRETIME`, and the server's time for `PTTL`. Returns `None` for a missing key.
pub(super) fn dump(value: &Reply, expiry: &Reply, base: u64) -> Option<Dump> {
    let expires = match expiry {
        Reply::Integer(time) => u64::try_from(*time).ok().map(|time| base + time),
        _ => None,
    };
    Some(Dump { bytes: value.bytes()?.to_vec(), expires })
}

/// Splits the reply to SCAN into its keys and the next cursor, if there is one.
pub(super) fn page(reply: &Reply, database: u64) -> anyhow::Result<(Vec<Key>, Option<String>)> {
    let [cursor, names] = reply.elements() else { bail!("unexpected reply to SCAN: {reply:?}") };
    let keys = names.elements().iter().filter_map(Reply::bytes).map(|it| Key::new(database, it));
    Ok((keys.collect(), Some(text(cursor)).filter(|it| *it != "0").map(str::to_owned)))
}

/// Returns the source code of each library, from the reply to `FUNCTION LIST WITHCODE`. The code is
/// the last field of a library.
pub(super) fn libraries(list: &Reply) -> Vec<Vec<u8>> {
    let sources = list.elements().iter().filter_map(|library| library.elements().last()?.bytes());
    sources.map(<[u8]>::to_vec).collect()
}
