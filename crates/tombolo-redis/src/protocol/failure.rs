//! The error replies of commands. Where Redis has the same error, the text is Redis's, because
//! client libraries match on it.
//!
//! Three variants are not meant for the client, but tell the server to run the command again:
//! [`Failure::NeedsLongRun`], [`Failure::WaitersAhead`] and [`Failure::OtherDatabase`].

use thiserror::Error;
use tombolo_data::TransactionError;

/// Why a command has failed. The `Display` text is the error reply, and begins with the error code.
/// A command that fails has changed nothing, unless the variant says otherwise.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the text of a variant says what it means")]
pub enum Failure {
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    #[error("ERR value is not a valid float")]
    NotFloat,
    #[error("ERR invalid expire time in '{0}' command")]
    ExpireTime(String),
    #[error("ERR unknown subcommand '{got}'. Try {command} HELP.")]
    UnknownSubcommand { command: String, got: String },
    #[error("NOAUTH Authentication required.")]
    NotAuthenticated,
    /// The user lacks an ACL permission. The text says which.
    #[error("NOPERM {0}")]
    NoPermission(String),
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    WrongPassword,
    #[error(
        "ERR Can't execute '{0}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
         allowed in this context"
    )]
    Subscribed(&'static str),
    #[error("LOADING Tombolo is joining its cluster or loading the table; try again shortly")]
    Loading,
    #[error("ERR a value of {size} bytes is over the limit of {limit} bytes; nothing was written")]
    TooLarge { size: usize, limit: usize },
    #[error("ERR {size} bytes in one request are over the limit of {limit}; nothing was done")]
    RequestTooLarge { size: usize, limit: usize },
    #[error(
        "ERR the pattern takes too long to match; use a shorter pattern, or fewer '*' wildcards"
    )]
    Pattern,
    #[error("ERR the reply is over the limit of {0} bytes; request less data at a time")]
    ReplyTooLarge(usize),
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    #[error("OOM command not allowed when used memory > 'maxmemory'.")]
    MemoryFull,
    #[error(
        "OOM the command needs more memory than this node can give to one client; nothing was \
         written; request less data at a time"
    )]
    OverBudget,
    #[error(
        "ERR the command needs too much CPU time for the amount of data; nothing was written; pass \
         each key only once, and use smaller counts and simpler patterns"
    )]
    TooMuchWork,
    /// The command is too slow for a thread that serves other clients too, and was undone. The
    /// server repeats it as a *long run*: on a thread that may block, and with a limit of work that
    /// grows with the data. No client gets this error.
    #[error("ERR the command takes too long for the thread that serves clients")]
    NeedsLongRun,
    /// Blocked clients or a `MOVE` must go first. Run the command again in a moment. No client gets
    /// this error.
    #[error("TRYAGAIN other clients are ahead in the wait queue of this key; try again")]
    WaitersAhead,
    #[error("TRYAGAIN the table is paused on this node; try again after the pause")]
    Paused,
    #[error("ERR this node has stopped and accepts no more writes; connect to another node")]
    Stopped,
    #[error("ERR '{0}' cannot be part of a transaction or script")]
    NotInside(&'static str),
    /// A script selected another database before using any key, and must be run again there.
    #[error(
        "ERR a transaction can use only one database; SELECT {0} before MULTI, or call the script \
         outside of the transaction"
    )]
    OtherDatabase(u8),
    #[error(
        "ERR a transaction or script can use only one database; use a separate one for each \
         database"
    )]
    OneDatabase,
    #[error("NOSCRIPT No matching script. Please use EVAL.")]
    NoScript,
    /// The error that ended a script, beginning with its code. A script can raise any bytes, which
    /// `Display` cannot show, so write the reply from [`Failure::to_bytes`].
    #[error("{}", String::from_utf8_lossy(.0))]
    Script(Vec<u8>),
    /// Any other error. The text begins with its code, such as `ERR`.
    #[error("{0}")]
    Other(String),
}

impl Failure {
    /// Returns a syntax error for `arg`, which is an unknown option or one without its value.
    /// `known` lists the valid options.
    pub fn option(arg: &[u8], known: &str) -> Failure {
        let arg = quoted(arg, 128);
        Failure::Other(format!("ERR syntax error at '{arg}': expected {known}"))
    }

    /// Returns true if the failure must undo the entire script or `EXEC`, and not only one command.
    pub(crate) fn ends_call(&self) -> bool {
        matches!(
            self,
            Failure::OtherDatabase(_)
                | Failure::NeedsLongRun
                | Failure::WaitersAhead
                | Failure::TooMuchWork
                | Failure::OverBudget
        )
    }

    /// Returns true if the command was undone, and the server has to repeat it as a *long run*, on
    /// a thread that may block.
    pub fn needs_long_run(&self) -> bool {
        matches!(self, Failure::OtherDatabase(_) | Failure::NeedsLongRun)
    }

    /// Returns the text of the error reply. Unlike `Display`, it keeps bytes that are not UTF-8.
    pub fn to_bytes(&self) -> Vec<u8> {
        match self {
            Failure::Script(text) => text.clone(),
            other => other.to_string().into_bytes(),
        }
    }

    /// An error with this text, which begins with its code.
    pub fn other(text: impl Into<String>) -> Failure {
        Failure::Other(text.into())
    }
}

impl From<TransactionError> for Failure {
    fn from(error: TransactionError) -> Failure {
        match error {
            TransactionError::WrongType => Failure::WrongType,
            TransactionError::NotAnInteger => Failure::NotInteger,
            TransactionError::NotAFloat => Failure::NotFloat,
            TransactionError::OutOfRange => {
                Failure::other("ERR increment or decrement would overflow")
            }
            TransactionError::TooLarge { size, limit } => Failure::TooLarge { size, limit },
            TransactionError::MemoryFull => Failure::MemoryFull,
            TransactionError::OnlyStrings(_) | TransactionError::OnlySets => {
                Failure::Other(format!("WRONGTYPE {error} (see TOMBOLO CREATE)"))
            }
            // The texts of the data layer are shared with the Rust API, so they name no command.
            TransactionError::NoLeases => Failure::Other(format!(
                "ERR {error}; run TOMBOLO CREATE name OWNER_DOWN hide, and SELECT that table"
            )),
            TransactionError::Unresolved => Failure::Other(format!(
                "ERR {error}. TOMBOLO CONFLICTS lists the conflicts, and TOMBOLO RESOLVE resolves \
                 one"
            )),
            TransactionError::NoLease => Failure::Other(format!("NOLEASE {error}")),
            _ => Failure::Other(format!("ERR {error}")),
        }
    }
}

/// Bytes from a client for use in an error message: at most `limit` of them, and as in Redis only
/// up to the first zero byte.
pub fn quoted(bytes: &[u8], limit: usize) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len()).min(limit);
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

/// Converts an argument to the name of a table or node. Unlike [`quoted`], this never truncates,
/// because ACL permissions were checked for the entire argument.
pub fn name_from_arg(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg).into_owned()
}
