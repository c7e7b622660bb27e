//! ACL selectors: sets of rights on commands, keys, channels and databases that apply together.

use tombolo_core::glob;

use super::{
    commands::CommandRules,
    request::{Denied, Request, RuleError, has_spaces},
};
use crate::{
    spec::{Access, NO_AUTH, Scope, Spec},
    table::CommandTable,
};

/// Name prefix of Tombolo's internal tables. A user who can write these tables can change the
/// rights and scripts of other users.
pub const INTERNAL_TABLE_PREFIX: &str = "tombolo:";

/// Allowed names: either all, or only those that match a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Allowed<T> {
    All,
    Only(Vec<T>),
}

impl<T: PartialEq> Allowed<T> {
    const NOTHING: Allowed<T> = Allowed::Only(Vec::new());

    fn all(&self) -> bool {
        *self == Allowed::All
    }

    fn patterns(&self) -> &[T] {
        match self {
            Allowed::All => &[],
            Allowed::Only(patterns) => patterns,
        }
    }

    /// Adds a pattern, unless it is already present.
    fn add(&mut self, pattern: T) {
        match self {
            // Only database rules reach this arm: naming the first database revokes access to all
            // others.
            Allowed::All => *self = Allowed::Only(vec![pattern]),
            Allowed::Only(patterns) if patterns.contains(&pattern) => {}
            Allowed::Only(patterns) => patterns.push(pattern),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    access: Access,
    pattern: Vec<u8>,
}

/// A set of rights. A single selector of the user must allow the whole request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    commands: CommandRules,
    keys: Allowed<KeyPattern>,
    channels: Allowed<Vec<u8>>,
    /// Numbers of databases, and patterns for the names of tables.
    databases: Allowed<Vec<u8>>,
}

impl Default for Selector {
    /// A selector that allows nothing. It is valid in all databases, as in Redis.
    fn default() -> Selector {
        Selector {
            commands: CommandRules::default(),
            keys: Allowed::NOTHING,
            channels: Allowed::NOTHING,
            databases: Allowed::All,
        }
    }
}

impl Selector {
    /// Returns a selector that allows everything.
    pub(super) fn unrestricted() -> Selector {
        let mut commands = CommandRules::default();
        commands.allow_all(true);
        Selector { commands, keys: Allowed::All, channels: Allowed::All, databases: Allowed::All }
    }

    /// True if everything is allowed.
    pub fn is_unrestricted(&self) -> bool {
        self.commands.are_all_allowed()
            && self.keys.all()
            && self.channels.all()
            && self.databases.all()
    }

    /// Applies one rule.
    pub(super) fn apply(&mut self, rule: &[u8], table: &CommandTable) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => self.keys = Allowed::All,
            b"resetkeys" => self.keys = Allowed::NOTHING,
            b"allchannels" | b"&*" => self.channels = Allowed::All,
            b"resetchannels" => self.channels = Allowed::NOTHING,
            b"alldbs" => self.databases = Allowed::All,
            b"resetdbs" => self.databases = Allowed::NOTHING,
            b"allcommands" => self.commands.allow_all(true),
            b"nocommands" => self.commands.allow_all(false),
            _ => return self.add(rule, table),
        }
        Ok(())
    }

    fn add(&mut self, rule: &[u8], table: &CommandTable) -> Result<(), RuleError> {
        match rule {
            // A first argument is checked like a pattern.
            [b'+', .., b')'] => Err(RuleError::Parenthesis),
            [b'+', command @ ..] => self.commands.add(true, command, table),
            [b'-', command @ ..] => self.commands.add(false, command, table),
            [b'~' | b'%', ..] if self.keys.all() => Err(RuleError::AfterAllKeys),
            [b'~', pattern @ ..] => self.add_keys(Access::BOTH, pattern),
            [b'%', rest @ ..] => {
                let (access, pattern) = parse_access(rest).ok_or(RuleError::Syntax)?;
                self.add_keys(access, pattern)
            }
            [b'&', ..] if self.channels.all() => Err(RuleError::AfterAllChannels),
            [b'&', pattern @ ..] => {
                self.channels.add(checked_pattern(pattern)?);
                Ok(())
            }
            // `db=` is a Tombolo extension that limits the selector to the named databases.
            [b'd' | b'D', b'b' | b'B', b'=', names @ ..] if !names.is_empty() => {
                let names = names.split(|byte| *byte == b',');
                names.map(checked_pattern).try_for_each(|name| {
                    self.databases.add(name?);
                    Ok(())
                })
            }
            _ => Err(RuleError::Syntax),
        }
    }

    fn add_keys(&mut self, access: Access, pattern: &[u8]) -> Result<(), RuleError> {
        let pattern = checked_pattern(pattern)?;
        // `%R~a` and `%W~a` together are the same as `~a`.
        if let Allowed::Only(known) = &mut self.keys
            && let Some(known) = known.iter_mut().find(|known| known.pattern == pattern)
        {
            known.access.reads |= access.reads;
            known.access.writes |= access.writes;
            return Ok(());
        }
        self.keys.add(KeyPattern { access, pattern });
        Ok(())
    }

    /// True if the selector allows the command, without regard to its arguments.
    pub fn allows_command(&self, spec: &Spec) -> bool {
        self.commands.allow(spec, None)
    }

    /// Tests if the selector allows a request.
    pub fn check(&self, request: &Request<'_>) -> Result<(), Denied> {
        let Request { spec, args, .. } = *request;
        // Commands such as AUTH are always allowed, so that a user without rights can switch to
        // another user.
        if !spec.has(NO_AUTH) && !self.commands.allow(spec, args.get(1)) {
            return Err(Denied::Command);
        }
        if spec.access_to_all(args).is_some_and(|needed| !self.allows_all_keys(needed)) {
            return Err(Denied::AllKeys);
        }
        if !self.allows_databases(request) {
            return Err(Denied::Database);
        }
        let [first, others] = spec.access(args);
        for (index, at) in spec.key_positions(args).enumerate() {
            let needed = if index == 0 { first } else { others };
            if !self.allows_key(args.at(at), needed) {
                return Err(Denied::Key(at));
            }
        }
        let (channels, are_patterns) = spec.channel_positions(args.len());
        for at in channels {
            if !self.allows_channel(args.at(at), are_patterns) {
                return Err(Denied::Channel(at));
            }
        }
        Ok(())
    }

    fn allows_key(&self, key: &[u8], needed: Access) -> bool {
        let fits = |it: &KeyPattern| it.access.includes(needed) && glob::matches(&it.pattern, key);
        self.keys.all() || self.keys.patterns().iter().any(fits)
    }

    pub(super) fn allows_all_keys(&self, needed: Access) -> bool {
        let fits = |it: &KeyPattern| it.access.includes(needed) && it.pattern == b"*";
        self.keys.all() || self.keys.patterns().iter().any(fits)
    }

    /// True if a channel is allowed. A PSUBSCRIBE pattern is allowed only by a rule with the
    /// identical pattern.
    pub fn allows_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let fits = |allowed: &Vec<u8>| match is_pattern {
            true => allowed == channel,
            false => glob::matches(allowed, channel),
        };
        self.channels.all() || self.channels.patterns().iter().any(fits)
    }

    fn allows_databases(&self, request: &Request<'_>) -> bool {
        let Request { spec, args, table, database } = *request;
        match spec.tables(args) {
            Scope::None => true,
            Scope::Selected => self.allows_table(table, database),
            Scope::Database(number) => self.allows_table(&database(number), database),
            Scope::Named(at) if at < args.len() => {
                self.allows_table(&String::from_utf8_lossy(args.at(at)), database)
            }
            Scope::Named(_) | Scope::All => self.databases.all(),
        }
    }

    /// True if a table is allowed. `database` returns the name of the table for a database number.
    pub fn allows_table(&self, name: &str, database: &dyn Fn(u8) -> String) -> bool {
        // Internal tables hold users and scripts, so no pattern may grant access to them.
        if name.starts_with(INTERNAL_TABLE_PREFIX) {
            return self.is_unrestricted();
        }
        let fits = |allowed: &Vec<u8>| {
            // No table has a number as its name, so a number is always a database.
            let number = std::str::from_utf8(allowed).ok().and_then(|text| text.parse().ok());
            match number {
                Some(number) => database(number) == name,
                None => glob::matches(allowed, name.as_bytes()),
            }
        };
        self.databases.all() || self.databases.patterns().iter().any(fits)
    }

    /// Returns a copy of the selector without the restriction on databases.
    pub fn in_any_database(&self) -> Selector {
        Selector { databases: Allowed::All, ..self.clone() }
    }

    /// The rules on commands as text.
    pub fn describe_commands(&self) -> String {
        self.commands.describe()
    }

    /// The rules on keys as text.
    pub fn describe_keys(&self) -> Vec<u8> {
        let text = |it: &KeyPattern| {
            let sign: &[u8] = match it.access {
                Access::READ => b"%R~",
                Access::WRITE => b"%W~",
                _ => b"~",
            };
            [sign, &it.pattern].concat()
        };
        match &self.keys {
            Allowed::All => b"~*".to_vec(),
            Allowed::Only(patterns) => patterns.iter().map(text).collect::<Vec<_>>().join(&b' '),
        }
    }

    /// The rules on channels as text.
    pub fn describe_channels(&self) -> Vec<u8> {
        match &self.channels {
            Allowed::All => b"&*".to_vec(),
            Allowed::Only(patterns) => {
                let texts: Vec<_> =
                    patterns.iter().map(|it| [&b"&"[..], &it[..]].concat()).collect();
                texts.join(&b' ')
            }
        }
    }

    /// The rules on databases as text. Empty if all are allowed.
    pub fn describe_databases(&self) -> Vec<u8> {
        match &self.databases {
            Allowed::All => Vec::new(),
            Allowed::Only(names) if names.is_empty() => b"resetdbs".to_vec(),
            Allowed::Only(names) => [&b"db="[..], &names.join(&b',')[..]].concat(),
        }
    }

    /// Returns all rules as text that parses back to the selector.
    pub fn describe(&self) -> Vec<u8> {
        let channels = match self.channels.all() {
            true => self.describe_channels(),
            // A Redis setting can grant new users all channels. `resetchannels` revokes that grant.
            false => [&b"resetchannels"[..], &self.describe_channels()[..]].join(&b' '),
        };
        let commands = self.describe_commands().into_bytes();
        let parts = [self.describe_keys(), channels, self.describe_databases(), commands];
        // A part ends with a space if it has no pattern.
        let parts: Vec<Vec<u8>> = parts.iter().map(|part| part.trim_ascii_end().to_vec()).collect();
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&b' ')
    }
}

/// Parses what follows the `%` of a rule: `R`, `W` or both, and the pattern after a `~`.
fn parse_access(text: &[u8]) -> Option<(Access, &[u8])> {
    let at = text.iter().position(|byte| *byte == b'~')?;
    let access = match text[..at].to_ascii_lowercase().as_slice() {
        b"r" => Access::READ,
        b"w" => Access::WRITE,
        b"rw" | b"wr" => Access::BOTH,
        _ => return None,
    };
    Some((access, &text[at + 1..]))
}

/// Refuses patterns that would break the lines of the ACL file.
fn checked_pattern(pattern: &[u8]) -> Result<Vec<u8>, RuleError> {
    match pattern {
        _ if has_spaces(pattern) => Err(RuleError::Syntax),
        // Rules are stored and sent as text, where this would end a selector too early.
        [.., b')'] => Err(RuleError::Parenthesis),
        _ => Ok(pattern.to_vec()),
    }
}
