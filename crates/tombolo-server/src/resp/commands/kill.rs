//! CLIENT KILL.

use std::net::SocketAddr;

use tombolo_redis::protocol::{Args, Failure, Reply, parse_i64, quoted};
use tombolo_redis::spec::Done;

use crate::resp::clients::registry::ClientInfo;
use crate::resp::session::Session;

/// Type of a connection, by Redis's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Normal,
    /// A connection with subscriptions.
    Pubsub,
    /// A type of connection that this server does not have.
    Other,
}

impl Kind {
    pub(crate) fn is_met(self, client: &ClientInfo) -> bool {
        match self {
            Kind::Normal => !client.details().is_subscribed(),
            Kind::Pubsub => client.details().is_subscribed(),
            Kind::Other => false,
        }
    }

    pub(crate) fn parse(name: &[u8]) -> Result<Kind, Failure> {
        match name.to_ascii_lowercase().as_slice() {
            b"normal" => Ok(Kind::Normal),
            b"pubsub" => Ok(Kind::Pubsub),
            b"master" | b"primary" | b"replica" | b"slave" => Ok(Kind::Other),
            _ => {
                let name = quoted(name, 128);
                Err(Failure::other(format!("ERR Unknown client type '{name}'")))
            }
        }
    }
}

/// Conditions on the connections to close. All that are given must hold.
#[derive(Debug, Default, PartialEq, Eq)]
struct Target {
    id: Option<i64>,
    address: Option<String>,
    local_address: Option<String>,
    kind: Option<Kind>,
    user: Option<String>,
    /// Minimum age of the connection, in seconds.
    age: Option<u64>,
    with_self: bool,
}

impl Target {
    fn parse(args: Args<'_>) -> Result<Target, Failure> {
        // As in Redis, the client's own connection stays open unless SKIPME says no.
        let mut target = Target::default();
        let mut words = args.from(2);
        while let Some(word) = words.next() {
            let value = words.next().ok_or(Failure::Syntax)?;
            match word.to_ascii_lowercase().as_slice() {
                b"id" => {
                    let id = parse_i64(value).filter(|id| *id > 0);
                    let text = "ERR client-id should be greater than 0";
                    target.id = Some(id.ok_or_else(|| Failure::other(text))?);
                }
                b"addr" => target.address = Some(text(value)),
                b"laddr" => target.local_address = Some(text(value)),
                b"type" => target.kind = Some(Kind::parse(value)?),
                b"user" => target.user = Some(text(value)),
                b"maxage" => {
                    let text = "ERR maxage is not an integer or out of range";
                    let age = u64::try_from(parse_i64(value).ok_or_else(|| Failure::other(text))?);
                    let text = "ERR maxage should be greater than 0";
                    let age = age.ok().filter(|age| *age > 0);
                    target.age = Some(age.ok_or_else(|| Failure::other(text))?);
                }
                b"skipme" if value.eq_ignore_ascii_case(b"yes") => target.with_self = false,
                b"skipme" if value.eq_ignore_ascii_case(b"no") => target.with_self = true,
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(target)
    }

    fn is_met(&self, client: &ClientInfo) -> bool {
        let is = |wanted: &Option<String>, address: SocketAddr| {
            wanted.as_ref().is_none_or(|wanted| *wanted == address.to_string())
        };
        self.id.is_none_or(|id| id == client.id as i64)
            && is(&self.address, client.address)
            && is(&self.local_address, client.local_address)
            && self.kind.is_none_or(|kind| kind.is_met(client))
            && self.user.as_ref().is_none_or(|user| *user == client.details().user)
            && self.age.is_none_or(|age| client.age() >= age)
    }
}

fn text(word: &[u8]) -> String {
    String::from_utf8_lossy(word).into_owned()
}

pub(super) fn kill(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    // The old syntax takes a single address, and fails if no client has that address.
    let old = args.len() == 3;
    let target = match old {
        true => {
            let address = Some(text(args.at(2)));
            Target { address, with_self: true, ..Target::default() }
        }
        false => Target::parse(args)?,
    };
    if let Some(user) = &target.user
        && session.shared.users.find(user).is_none()
    {
        return Err(Failure::Other(format!("ERR No such user '{user}'")));
    }
    let mut killed = 0;

    for client in session.shared.registry.clients() {
        if !target.is_met(&client) {
            continue;
        }
        if client.id != session.client.id {
            client.kill();
        } else if target.with_self {
            // The caller's own connection is closed only after the reply is sent.
            session.closes = true;
        } else {
            continue;
        }
        killed += 1;
    }
    match (old, killed) {
        (true, 0) => return Err(Failure::other("ERR No such client")),
        (true, _) => reply.ok(),
        (false, _) => reply.integer(killed),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Kind, Target};
    use crate::resp::commands::row::with_args;

    #[test]
    fn conditions_of_client_kill_are_parsed() {
        let parsed = |line| with_args(line, Target::parse);
        let target =
            parsed("client kill id 7 ADDR 127.0.0.1:1 skipme no type normal user u MAXAGE 60")
                .unwrap();
        let address = Some("127.0.0.1:1".to_owned());
        let kind = Some(Kind::Normal);
        let user = Some("u".to_owned());
        let expected = Target {
            id: Some(7),
            address,
            local_address: None,
            kind,
            user,
            age: Some(60),
            with_self: true,
        };
        assert_eq!(target, expected);
        let cases = [
            ("client kill id 0", "ERR client-id should be greater than 0"),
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
