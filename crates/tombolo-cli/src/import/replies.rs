//! The replies that an import reads from both sides.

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

/// The databases that have keys, by the reply to INFO.
pub(super) fn databases(info: &Reply) -> impl Iterator<Item = u64> {
    text(info).lines().filter_map(|line| line.strip_prefix("db")?.split_once(':')?.0.parse().ok())
}

/// The address of the server's primary, by the reply to INFO. `None` unless it is a replica.
pub(super) fn primary(info: &Reply) -> Option<String> {
    field(info, "role").filter(|role| *role == "slave")?;
    Some(address(field(info, "master_host")?, field(info, "master_port")?))
}

/// The addresses of the server's replicas, by the reply to INFO. An import has no port, and is not
/// among them.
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

/// Makes a value of the replies to DUMP and to a command whose result counts from `base`.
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

/// The sources of the libraries, which are the last of their fields in FUNCTION LIST WITHCODE.
pub(super) fn libraries(list: &Reply) -> Vec<Vec<u8>> {
    let sources = list.elements().iter().filter_map(|library| library.elements().last()?.bytes());
    sources.map(<[u8]>::to_vec).collect()
}
