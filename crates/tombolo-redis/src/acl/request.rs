//! The question whether a command is allowed, and the reasons to refuse a command or a rule.

use crate::{protocol::Args, spec::Spec};

/// A command whose permissions are to be checked.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The row of the command.
    pub spec: &'a Spec,
    /// The words of the command.
    pub args: Args<'a>,
    /// Name of the selected table.
    pub table: &'a str,
    /// Returns the table name for a database number.
    pub database: &'a dyn Fn(u8) -> String,
}

/// Reason to refuse a command, with the position of the word that the user has no right to. A later
/// variant means that more of the command was allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denied {
    /// The user must not run the command at all.
    Command,
    /// The command could show or change keys that it does not name.
    AllKeys,
    /// The command accesses a table that the user must not use.
    Database,
    /// The key at this position.
    Key(usize),
    /// The channel at this position.
    Channel(usize),
}

impl Denied {
    /// The name of the reason in ACL LOG.
    pub fn reason(self) -> &'static str {
        match self {
            Denied::Command => "command",
            Denied::Database => "database",
            Denied::AllKeys | Denied::Key(_) => "key",
            Denied::Channel(_) => "channel",
        }
    }

    /// The command, key or channel that was refused.
    pub fn object<'a>(self, spec: &'a Spec, args: Args<'a>) -> &'a [u8] {
        match self {
            Denied::Command | Denied::AllKeys | Denied::Database => spec.name.as_bytes(),
            Denied::Key(at) | Denied::Channel(at) => args.at(at),
        }
    }

    /// The refusal in the words of Redis.
    pub fn text(self, user: &str, spec: &Spec) -> String {
        let what = match self {
            Denied::Command => format!("run the '{}' command", spec.name),
            Denied::AllKeys => format!(
                "access all keys, which '{}' requires when it is called this way",
                spec.name
            ),
            Denied::Database => "access the database".to_owned(),
            Denied::Key(_) => return "No permissions to access a key".to_owned(),
            Denied::Channel(_) => return "No permissions to access a channel".to_owned(),
        };
        format!("User {user} has no permissions to {what}")
    }

    /// The error of a command that a script calls.
    pub fn text_in_script(self, user: &str, spec: &Spec) -> String {
        format!("ERR ACL failure in script: {}", self.text(user, spec))
    }

    /// The reason for which EXEC refuses a command that was queued.
    pub fn text_in_exec(self) -> &'static str {
        match self {
            Denied::Command => "no permission to execute the command or subcommand",
            Denied::Database => "no permission to access the database",
            Denied::AllKeys | Denied::Key(_) => "no permission to touch the specified keys",
            Denied::Channel(_) => "no permission to access one of the channels used as arguments",
        }
    }
}

/// Error in a rule. The texts are Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of a variant says what it means")]
pub enum RuleError {
    #[error("Unknown command or category name in ACL")]
    Unknown,
    #[error("Syntax error")]
    Syntax,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not \
         have any effect. Try 'resetkeys' to start with an empty list of patterns"
    )]
    AfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does \
         not have any effect. Try 'resetchannels' to start with an empty list of channels"
    )]
    AfterAllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal \
         characters"
    )]
    Hash,
    #[error("Allowing first-arg of a subcommand is not supported")]
    ArgumentOfSubcommand,
    #[error("A pattern cannot end with a parenthesis. Write [)] instead")]
    Parenthesis,
}

/// True if a name or pattern has a space or a zero byte, which cannot be written to the ACL file.
pub fn has_spaces(text: &[u8]) -> bool {
    // Vertical tabs are spaces in C, and so in Redis.
    text.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0b))
}
