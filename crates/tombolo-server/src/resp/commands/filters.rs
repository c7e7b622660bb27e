//! CLIENT LIST and CLIENT KILL, which choose connections by the same filters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tombolo_redis::protocol::{Args, Failure, Reply, parse_i64, quoted};
use tombolo_redis::spec::Done;

use crate::resp::clients::registry::ClientInfo;
use crate::resp::session::Session;

/// A condition on a connection. Most are on a field of its [line](ClientInfo::line).
#[derive(Debug, PartialEq, Eq)]
enum ClientCondition {
    Ids(BTreeSet<i64>),
    Equals(&'static str, String),
    AtLeast(&'static str, i64),
    Flags(String),
    Ip(Option<IpAddr>),
    /// `None` is a type of connection that this server does not have.
    IsSubscribed(Option<bool>),
}

impl ClientCondition {
    fn parse(name: &[u8], value: &[u8]) -> Result<ClientCondition, Failure> {
        let text = String::from_utf8_lossy(value).into_owned();
        let seconds = |name: &str| match parse_i64(value) {
            Some(seconds @ 1..) => Ok(seconds),
            Some(_) => Err(Failure::Other(format!("ERR {name} should be greater than 0"))),
            None => Err(Failure::Other(format!("ERR {name} is not an integer or out of range"))),
        };
        Ok(match name {
            b"maxage" => ClientCondition::AtLeast("age", seconds("maxage")?),
            b"idle" => ClientCondition::AtLeast("idle", seconds("idle")?),
            b"flags" => ClientCondition::Flags(text),
            b"ip" => ClientCondition::Ip(text.parse().ok()),
            b"type" => ClientCondition::IsSubscribed(match text.to_ascii_lowercase().as_str() {
                "normal" => Some(false),
                "pubsub" => Some(true),
                "master" | "primary" | "replica" | "slave" => None,
                _ => {
                    let name = quoted(value, 128);
                    return Err(Failure::Other(format!("ERR Unknown client type '{name}'")));
                }
            }),
            _ => {
                let fields = ["addr", "laddr", "user", "name", "db", "lib-name", "lib-ver"];
                let field = fields.into_iter().find(|field| field.as_bytes() == name);
                ClientCondition::Equals(field.ok_or(Failure::Syntax)?, text)
            }
        })
    }

    fn is_met(&self, client: &ClientInfo, line: &str) -> bool {
        let field = |name: &str| {
            let value = line.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('='));
            value.expect("a line has every field")
        };
        let ip_of = |address: SocketAddr| address.ip().to_canonical();
        match self {
            ClientCondition::Ids(ids) => ids.contains(&client.id.cast_signed()),
            ClientCondition::Equals(name, value) => field(name) == value,
            ClientCondition::AtLeast(name, least) => {
                field(name).parse().is_ok_and(|it: i64| it >= *least)
            }
            ClientCondition::Flags(flags) => {
                flags.chars().all(|flag| field("flags").contains(flag))
            }
            ClientCondition::Ip(ip) => *ip == Some(ip_of(client.address)),
            ClientCondition::IsSubscribed(wanted) => {
                *wanted == Some(client.details().is_subscribed())
            }
        }
    }
}

/// Conditions that must all hold.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClientFilter {
    /// The tests by their words. One whose word begins with `not-` must fail.
    conditions: BTreeMap<Vec<u8>, ClientCondition>,
    skips_self: Option<bool>,
}

impl ClientFilter {
    /// As in Valkey, a word that comes again replaces its test, and further ids are added.
    fn parse(args: Args<'_>) -> Result<ClientFilter, Failure> {
        let mut filter = ClientFilter::default();
        let mut words = args.from(2).peekable();
        while let Some(word) = words.next() {
            let word = word.to_ascii_lowercase();
            let name = word.strip_prefix(b"not-").unwrap_or(&word);
            let value = words.next().ok_or(Failure::Syntax)?;
            let condition = match &word[..] {
                b"skipme" => {
                    let is = |expected: &[u8]| value.eq_ignore_ascii_case(expected);
                    let skips = (is(b"yes") || is(b"no")).then_some(is(b"yes"));
                    filter.skips_self = Some(skips.ok_or(Failure::Syntax)?);
                    continue;
                }
                b"id" | b"not-id" => {
                    let more = std::iter::from_fn(|| words.next_if(|it| parse_i64(it).is_some()));
                    let mut ids = match filter.conditions.remove(&word) {
                        Some(ClientCondition::Ids(ids)) => ids,
                        _ => BTreeSet::new(),
                    };
                    for id in [value].into_iter().chain(more) {
                        ids.insert(parse_i64(id).ok_or_else(wrong_id)?);
                    }
                    ClientCondition::Ids(ids)
                }
                _ => ClientCondition::parse(name, value)?,
            };
            filter.conditions.insert(word, condition);
        }
        Ok(filter)
    }

    /// Returns the connections that pass, with their lines.
    fn apply(&self, session: &Session) -> Result<Vec<(Arc<ClientInfo>, String)>, Failure> {
        let server = &session.server;
        for condition in self.conditions.values() {
            if let ClientCondition::Equals("user", user) = condition
                && server.users.find(user).is_none()
            {
                return Err(Failure::Other(format!("ERR No such user '{user}'")));
            }
        }
        let databases = server.databases();
        let passing = server.registry.clients().into_iter().filter_map(|client| {
            let line = client.line(&databases, server.commands);
            let is_skipped = self.skips_self == Some(true) && client.id == session.client.id;
            let mut conditions = self.conditions.iter();
            let passes =
                conditions.all(|(word, it)| it.is_met(&client, &line) != word.starts_with(b"not-"));
            (passes && !is_skipped).then_some((client, line))
        });
        Ok(passing.collect())
    }
}

fn wrong_id() -> Failure {
    Failure::other("ERR client-id should be greater than 0")
}

pub(super) fn list(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    session.touch();
    let clients = ClientFilter::parse(args)?.apply(session)?;
    reply.verbatim(&clients.into_iter().map(|(_, line)| line + "\n").collect::<String>());
    Ok(())
}

pub(super) fn kill(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    // The old syntax takes a single address, and fails if no client has that address.
    let is_old = args.len() == 3;
    let mut filter = match is_old {
        true => ClientFilter {
            conditions: [(Vec::new(), ClientCondition::parse(b"addr", args.at(2))?)].into(),
            skips_self: None,
        },
        false => ClientFilter::parse(args)?,
    };
    let is_wrong = |condition: &ClientCondition| matches!(condition, ClientCondition::Ids(ids) if ids.iter().any(|id| *id <= 0));
    if filter.conditions.values().any(is_wrong) {
        return Err(wrong_id());
    }
    filter.skips_self.get_or_insert(!is_old);
    let clients = filter.apply(session)?;
    for (client, _) in &clients {
        match client.id == session.client.id {
            // The caller's own connection is closed only after the reply is sent.
            true => session.closes = true,
            false => client.kill(),
        }
    }
    match (is_old, clients.len()) {
        (true, 0) => return Err(Failure::other("ERR No such client")),
        (true, _) => reply.ok(),
        (false, killed) => reply.count(killed),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{ClientCondition, ClientFilter};
    use crate::resp::commands::row::with_args;

    #[test]
    fn filters_are_parsed() {
        let parsed = |line| with_args(line, ClientFilter::parse);
        let conditions = [
            ("id", ClientCondition::Ids([7, 8, 9].into())),
            ("not-name", ClientCondition::Equals("name", "b".to_owned())),
            ("maxage", ClientCondition::AtLeast("age", 60)),
        ];
        let conditions = conditions.map(|(word, condition)| (word.into(), condition)).into();
        let found = parsed("client kill id 7 8 not-name a NOT-NAME b skipme no MAXAGE 60 id 9");
        assert_eq!(found.unwrap(), ClientFilter { conditions, skips_self: Some(false) });
        let cases = [
            ("client kill id x", "ERR client-id should be greater than 0"),
            ("client kill id", "ERR syntax error"),
            ("client kill foo 1", "ERR syntax error"),
            ("client kill type x", "ERR Unknown client type 'x'"),
            ("client kill maxage 0", "ERR maxage should be greater than 0"),
        ];
        for (line, text) in cases {
            assert_eq!(parsed(line).unwrap_err().to_string(), text, "{line}");
        }
    }
}
