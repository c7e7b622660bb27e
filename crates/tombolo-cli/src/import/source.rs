//! An ordinary client connection to the server that is imported.
//!
//! The snapshot and the writes arrive on another connection: see `replica`. A [`Source`] is for
//! everything else: it identifies the server, reads its replication offset, and dumps single keys.
//! All its commands only read, so they can be sent again after a lost connection.

use anyhow::{Context as _, anyhow, bail};
use tombolo_io::tls::ClientTls;
use tombolo_redis::protocol::Args;

use super::key::{Dump, Key};
use super::replies::{self, accepted};
use crate::args::ImportArgs;
use crate::client::{Batch, Client, Reply};
use crate::timeouts::{SOURCE_CONNECT_TIMEOUT, SOURCE_REPLY_TIMEOUT};
use crate::usage_error::UsageError;

/// The address of the source, with all that is needed to log in.
#[derive(Clone)]
pub(super) struct SourceAddress {
    pub(super) host_port: String,
    /// The arguments of `AUTH`. Without any, the import does not log in.
    login: Vec<Vec<u8>>,
    client_tls: Option<ClientTls>,
}

impl SourceAddress {
    /// Returns `None` if the source is a file.
    pub(super) fn of(args: &ImportArgs) -> Result<Option<SourceAddress>, UsageError> {
        let Some((scheme, rest)) = args.source.split_once("://") else { return Ok(None) };
        let client_tls = match scheme {
            "redis" | "valkey" if args.source_ca.is_none() && args.source_cert.is_none() => None,
            "rediss" | "valkeys" => {
                let identity = args.source_cert.as_deref().zip(args.source_key.as_deref());
                let client_tls = ClientTls::of_replica(args.source_ca.as_deref(), identity);
                Some(client_tls.map_err(|error| UsageError(error.to_string()))?)
            }
            _ => {
                return Err(UsageError(
                    "the source URL must start with redis://, or with rediss:// for TLS".into(),
                ));
            }
        };
        let (login, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (host, path) = location.split_once('/').unwrap_or((location, ""));
        if !path.is_empty() {
            return Err(UsageError(format!("all databases are imported: leave out /{path}")));
        }
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
        let host_port = if has_port { host.to_owned() } else { format!("{host}:6379") };
        let variable = || std::env::var("REDISCLI_AUTH").ok().filter(|it| !it.is_empty());
        let arguments = match (login.split_once(':'), variable()) {
            (Some((user, password)), _) => vec![percent_decoded(user), percent_decoded(password)],
            (None, Some(password)) => vec![percent_decoded(login), password.into_bytes()],
            // As in redis-cli, a single word is the password.
            (None, None) => vec![percent_decoded(login)],
        };
        let login = arguments.into_iter().filter(|word| !word.is_empty()).collect();
        Ok(Some(SourceAddress { host_port, login, client_tls }))
    }

    /// Connects and logs in.
    pub(super) fn connect(&self) -> anyhow::Result<Client> {
        let mut client = Client::connect_with(
            &self.host_port,
            SOURCE_CONNECT_TIMEOUT,
            self.client_tls.as_ref(),
        )?;
        let auth = [&b"AUTH"[..]].into_iter().chain(self.login.iter().map(Vec::as_slice));
        let greeting = if self.login.is_empty() { Batch::of(["PING"]) } else { Batch::of(auth) };
        accepted(client.exchange(&greeting)?)?;
        client.set_timeout(SOURCE_REPLY_TIMEOUT)?;
        Ok(client)
    }
}

/// Returns advice for the operator after the first request to the source has failed.
fn connection_advice(error: &anyhow::Error, uses_tls: bool) -> &'static str {
    use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};

    // Error replies, and the errors of `rustls`, are recognised by their text.
    let cause = error.to_string();
    let has = |part: &str| cause.contains(part);
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    let was_closed = matches!(kind, Some(BrokenPipe | ConnectionReset | UnexpectedEof));
    if has("NOAUTH") {
        "Set the environment variable REDISCLI_AUTH to the password of the source"
    } else if has("WRONGPASS") || has("invalid password") {
        "Correct the user name or the password, in the URL or in the variable REDISCLI_AUTH"
    } else if has("without any password") || has("no password is set") {
        "The source has no password. Remove it from the URL or from the variable REDISCLI_AUTH"
    } else if has("NOPERM") {
        "Give the import's user the ACL permission that the error names"
    } else if has("UnknownIssuer") || has("BadSignature") {
        "Give the certificate of the source's CA with --source-ca FILE"
    } else if has("invalid peer certificate") {
        "Replace the certificate of the source"
    } else if has("has no TLS") {
        "Write redis:// instead of rediss://"
    } else if has("fatal alert") || was_closed && uses_tls {
        "Give a client certificate that the source accepts with --source-cert and --source-key"
    } else if was_closed {
        "If the source uses TLS, write rediss:// instead of redis://"
    } else if kind.is_some() {
        "Check that the source is running and reachable at this address"
    } else {
        "Run the import again once the source answers the command INFO"
    }
}

/// Decodes the percent signs in a part of a URL.
fn percent_decoded(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => bytes.extend([byte].into_iter().chain(part[2..].bytes())),
            None => bytes.extend([b'%'].into_iter().chain(part.bytes())),
        }
    }
    bytes
}

/// A replication offset of the source, with the source's time at that offset.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamPosition {
    pub(super) offset: u64,
    /// The source's clock, in Unix milliseconds. All writes after `offset` were executed at this
    /// time or later.
    pub(super) time: u64,
}

/// A connection to the source, which reconnects after an error.
pub(super) struct Source {
    pub(super) address: SourceAddress,
    client: Option<Client>,
    /// The product and its version.
    pub(super) name: String,
    /// True for a node of Redis Cluster, where all keys of a transaction must be in one hash slot.
    pub(super) is_shard: bool,
    /// True if the server has PEXPIRETIME, as since Redis 7.
    has_pexpiretime: bool,
}

impl Source {
    pub(super) fn open(address: &SourceAddress) -> anyhow::Result<Source> {
        let mut source = Source {
            address: address.clone(),
            client: None,
            name: String::new(),
            is_shard: false,
            has_pexpiretime: false,
        };
        let info = source.call(&["INFO"]).map_err(|error| {
            let advice = connection_advice(&error, address.client_tls.is_some());
            UsageError(format!("cannot use the source {}: {error}\n{advice}", address.host_port))
        })?;
        if replies::field(&info, "sentinel_masters").is_some() {
            bail!(UsageError(format!(
                "{} is a Sentinel. Import the primary, whose address is in its INFO",
                address.host_port
            )));
        }
        let version = replies::field(&info, "redis_version").unwrap_or_default();
        source.name = match replies::field(&info, "valkey_version") {
            Some(version) => format!("Valkey {version}"),
            None if replies::field(&info, "mvcc_depth").is_some() => format!("KeyDB {version}"),
            None => format!("Redis {version}"),
        };
        source.is_shard = replies::field(&info, "cluster_enabled") == Some("1");
        let refusal = source.call(&["PEXPIRETIME", ""]).err();
        source.has_pexpiretime =
            !refusal.is_some_and(|it| it.to_string().contains("unknown command"));
        Ok(source)
    }

    /// Returns another handle for the same server, which opens its own connection on first use.
    pub(super) fn new_connection(&self) -> Source {
        Source { address: self.address.clone(), client: None, name: self.name.clone(), ..*self }
    }

    /// Makes a connection to another server that has the same users, such as a replica.
    pub(super) fn connection_to(&self, host_port: &str) -> Source {
        let address = SourceAddress { host_port: host_port.to_owned(), ..self.address.clone() };
        Source { address, ..self.new_connection() }
    }

    /// Returns the replies, which may be errors.
    fn exchange(&mut self, batch: &Batch) -> anyhow::Result<Vec<Reply>> {
        // The server may have closed a connection that was idle. All commands here only read.
        if let Some(replies) = self.client.as_mut().and_then(|it| it.exchange(batch).ok()) {
            return Ok(replies);
        }
        self.client = None;
        let mut client = self.address.connect()?;
        let replies = client.exchange(batch)?;
        self.client = Some(client);
        Ok(replies)
    }

    pub(super) fn call(&mut self, arguments: &[&str]) -> anyhow::Result<Reply> {
        Ok(accepted(self.exchange(&Batch::of(arguments))?)?.remove(0))
    }

    /// Tries the commands that fetch stale keys, and fails if the user lacks an ACL permission for
    /// them. Otherwise the import would fail only after it has loaded the snapshot.
    pub(super) fn check_permissions(&mut self) -> anyhow::Result<()> {
        let mut batch = self.reads(&[Key::new(0, b"")]);
        batch.push(["COMMAND", "GETKEYS", "GET", "key"]);
        let replies = self.exchange(&batch.into_transaction())?;
        // A shard of Redis Cluster may redirect the test key, which says nothing about permissions.
        let is_refusal =
            |it: &&str| !["MOVED", "ASK", "EXECABORT"].iter().any(|w| it.starts_with(w));
        if let Some(error) = replies.iter().filter_map(Reply::error).find(is_refusal) {
            bail!(UsageError(format!(
                "the source replied: {error}\nThe import needs the ACL permissions +@read +info \
                 +time +multi +exec +select +command +psync +replconf +ping +function|list \
                 +pubsub|numsub ~*"
            )));
        }
        Ok(())
    }

    /// Returns the source's current replication offset and time.
    pub(super) fn position(&mut self) -> anyhow::Result<StreamPosition> {
        let batch = self.reads(&[]);
        position_of(&accepted(self.exchange(&batch)?)?)
    }

    /// Builds three commands for each key, which read its dump and its expiry. Two more follow,
    /// which read the [`StreamPosition`].
    fn reads(&self, keys: &[Key]) -> Batch {
        let mut batch = Batch::default();
        let expiry: &[u8] = if self.has_pexpiretime { b"PEXPIRETIME" } else { b"PTTL" };
        for key in keys {
            batch.push(["SELECT", &key.database.to_string()]);
            batch.push([&b"DUMP"[..], &key.name]);
            batch.push([expiry, &key.name]);
        }
        batch.push(["TIME"]);
        batch.push(["INFO", "replication"]);
        batch
    }

    fn dumps_of(&self, replies: &[Reply]) -> anyhow::Result<(Vec<Option<Dump>>, StreamPosition)> {
        let position = position_of(replies)?;
        let base = if self.has_pexpiretime { 0 } else { position.time };
        let dumps = replies.chunks_exact(3).map(|it| replies::dump(&it[1], &it[2], base));
        Ok((dumps.collect(), position))
    }

    /// Reads the values of keys, one after the other.
    pub(super) fn dumps(&mut self, keys: &[Key]) -> anyhow::Result<Vec<Option<Dump>>> {
        let batch = self.reads(keys);
        let replies = accepted(self.exchange(&batch)?)?;
        Ok(self.dumps_of(&replies)?.0)
    }

    /// Reads the values of `keys` and the replication offset in one transaction, so that the values
    /// are those at exactly that offset.
    pub(super) fn dumps_at(
        &mut self,
        keys: &[Key],
    ) -> anyhow::Result<(Vec<Option<Dump>>, StreamPosition)> {
        let batch = self.reads(keys).into_transaction();
        let replies = accepted(self.exchange(&batch)?)?;
        self.dumps_of(replies.last().map_or(&[], Reply::elements))
    }

    /// Returns a page of the keys of a database, and the next cursor.
    pub(super) fn scan(
        &mut self,
        database: u64,
        cursor: &str,
    ) -> anyhow::Result<(Vec<Key>, Option<String>)> {
        let mut batch = Batch::of(["SELECT", &database.to_string()]);
        batch.push(["SCAN", cursor, "COUNT", "256"]);
        replies::page(&accepted(self.exchange(&batch)?)?[1], database)
    }

    /// Gets the keys of a command that Tombolo does not know from the source, with `COMMAND
    /// GETKEYS`.
    pub(super) fn keys_of(&mut self, args: Args<'_>) -> anyhow::Result<Vec<Vec<u8>>> {
        let arguments = [&b"COMMAND"[..], b"GETKEYS"].into_iter().chain(args.from(0));
        let replies = accepted(self.exchange(&Batch::of(arguments))?)?;
        let names = replies[0].elements().iter().map(|name| name.bytes().map(<[u8]>::to_vec));
        let names = names.collect::<Option<Vec<_>>>().filter(|names| !names.is_empty());
        names.context("it names no key")
    }
}

fn position_of(replies: &[Reply]) -> anyhow::Result<StreamPosition> {
    let [time, info] = replies.last_chunk().ok_or_else(|| anyhow!("replies are missing"))?;
    Ok(StreamPosition {
        offset: replies::number(info, "master_repl_offset")?,
        time: replies::millis(time)?,
    })
}
