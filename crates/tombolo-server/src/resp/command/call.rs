//! Calls: commands that the leader of a table executes together, as one transaction.
//!
//! A call is encoded as Redis commands, of which the first is a header. The header has the client's
//! protocol version and rights, and the database numbers of the table and the client. It also has
//! the number of commands that MONITOR shows, the limit of the replies, and the watched keys.
//!
//! The answer is encoded as commands too: the notes of scripts, one command with all replies, and
//! the PUBLISH commands of scripts. The requesting node publishes last, so that subscribers find
//! the script's writes on every node.

use std::sync::Arc;

use tombolo::raw::{Collection, RawTable, Transaction};
use tombolo::{AtomicError, Receipt};

use super::{
    super::{
        Settings,
        failure::Failure,
        number::parse_i64,
        parser::{Advance, Args, Command, Limits, Outcome, Parser},
        pending::refusal,
        reply::{Protocol, Reply},
        session::Session,
    },
    inside::{self, Caller},
    lookup, pubsub,
};

/// Maximum number of commands in a call. Their replies and one header word must fit into the
/// longest array that the parser accepts.
pub(crate) const COMMANDS: usize = 1024 * 1024 - 1;
/// Maximum size of a call in bytes. A call must fit into one message between nodes.
pub(crate) const BYTES: usize = 64 << 20;

/// Commands in the Redis protocol.
pub(crate) struct Commands {
    /// The commands, each encoded as a RESP array of strings.
    encoded: Reply,
    count: usize,
}

impl Default for Commands {
    fn default() -> Commands {
        Commands { encoded: Reply::new(Protocol::Resp2), count: 0 }
    }
}

impl Commands {
    /// Adds a command.
    ///
    /// # Errors
    ///
    /// If the commands would be too many or too large for a call.
    pub(crate) fn push<'a>(
        &mut self,
        words: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<(), Failure> {
        let start = self.encoded.len();
        let mut length = 0;
        for word in words {
            self.encoded.bulk(word);
            length += 1;
        }
        self.encoded.put_before(start, |out| out.array(length));
        // The words may come from an iterator, so their size is known only now.
        if self.encoded.len() > BYTES || self.count >= COMMANDS {
            self.encoded.truncate(start);
            return Err(Failure::TransactionTooLarge);
        }
        self.count += 1;
        Ok(())
    }

    /// Moves all commands of `other` to the end of these. The caller must limit their size.
    pub(crate) fn append(&mut self, other: &mut Commands) {
        self.encoded.raw(other.encoded.bytes());
        self.count += other.count;
        other.encoded.truncate(0);
        other.count = 0;
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.encoded.into_bytes()
    }

    /// Calls `see` with each command, until it returns an error.
    pub(crate) fn for_each<E>(&self, see: impl FnMut(Args<'_>) -> Result<(), E>) -> Result<(), E> {
        each_command(self.encoded.bytes(), see)
    }
}

/// Calls `see` with each command in `bytes`, until it returns an error.
pub(super) fn each_command<E>(
    mut bytes: &[u8],
    mut see: impl FnMut(Args<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let limits = Limits { bulk: usize::MAX, argument: usize::MAX, command: usize::MAX };
    let mut parser = Parser::new(limits);
    while let Ok(Advance { used, outcome: Outcome::Command }) = parser.advance(bytes, true) {
        see(parser.args(bytes))?;
        bytes = &bytes[used..];
    }
    Ok(())
}

/// A watched key, with the version that it must still have when the call runs.
#[derive(PartialEq, Eq)]
pub(crate) struct Watched {
    pub(crate) key: Vec<u8>,
    version: String,
}

impl Watched {
    pub(crate) fn new(table: &RawTable, key: &[u8]) -> Watched {
        let members = table.collection(key);
        Watched { key: key.to_vec(), version: version(table.last_write(key), members.as_deref()) }
    }

    /// Returns true if the transaction still sees the watched version of the key.
    pub(super) fn is_current(&self, at: &mut Transaction) -> Result<bool, Failure> {
        Ok(version_in(at, &self.key)? == self.version)
    }
}

/// Returns a key's version: the dot of a string's latest write, and the fingerprint of a
/// collection. The version of a missing key is empty.
fn version(receipt: Option<Receipt>, members: Option<&Collection>) -> String {
    let write = receipt.map(|receipt| format!("{}:{}", receipt.origin(), receipt.sequence()));
    let members = members.map(|members| format!("+{}", members.fingerprint()));
    write.unwrap_or_default() + &members.unwrap_or_default()
}

/// Returns a key's version as a transaction sees it.
fn version_in(at: &mut Transaction, key: &[u8]) -> Result<String, Failure> {
    let receipt = at.last_write(key)?;
    // Only collections with members count, as in `Watched::new`.
    let members = at.collection(key)?.filter(|it| it.members().is_some());
    Ok(version(receipt, members.as_deref()))
}

/// Replies to the commands of a call, in their order. `None` if a watched key has changed, so that
/// nothing was executed.
pub(crate) type Replies = Option<Vec<Vec<u8>>>;

/// A call that is ready to be executed.
pub(crate) struct Call {
    argument: Vec<u8>,
    /// A key of the fragment that the call works on.
    key: Vec<u8>,
}

/// The conditions under which the commands of a call are executed.
pub(crate) struct Header<'a> {
    pub(crate) protocol: Protocol,
    /// Rights of the client. Empty if they need no check on the leader.
    pub(crate) rights: &'a [u8],
    /// Number of the database that the client has selected.
    pub(crate) selected: Option<u8>,
    pub(crate) watched: &'a [Watched],
    /// Maximum size of the replies, in bytes.
    pub(crate) limit: usize,
}

impl Header<'_> {
    /// Returns the header for commands whose rights this node has checked.
    pub(crate) fn of(session: &Session, protocol: Protocol) -> Header<'static> {
        let limit = session.shared.settings.max_reply;
        Header { protocol, rights: &[], selected: session.number, watched: &[], limit }
    }
}

impl Call {
    /// Prepares a call in the session's table, in the fragment of `key`.
    pub(crate) fn new(
        session: &Session,
        header: Header<'_>,
        commands: &Commands,
        key: &[u8],
    ) -> Result<Call, Failure> {
        let Header { protocol, rights, selected, watched, limit } = header;
        let mut call = Commands::default();
        let protocol = protocol.number().to_string();
        let numbers = [session.number, selected];
        // An empty word stands for a table without a number.
        let [here, home] = numbers.map(|it| it.map_or_else(String::new, |it| it.to_string()));
        let shown = session.shared.monitors.shown_of_script().to_string();
        let limit = limit.min(BYTES).to_string();
        let watched = watched.iter().flat_map(|it| [&it.key[..], it.version.as_bytes()]);
        let words = [protocol.as_bytes(), rights, here.as_bytes(), home.as_bytes()];
        call.push(words.into_iter().chain([shown.as_bytes(), limit.as_bytes()]).chain(watched))?;
        call.encoded.raw(commands.encoded.bytes());
        Ok(Call { argument: call.encoded.into_bytes(), key: key.to_vec() })
    }

    /// Lets the leader execute the call, and waits for the acknowledgements that the server's
    /// settings require.
    pub(crate) async fn ask_leader(self, session: &mut Session) -> Result<Replies, Failure> {
        let answer = self.send(session).await.map_err(|error| failure(session, error))?;
        read_answer(session, &answer)
    }

    /// Asks the leader as [`Call::ask_leader`] does. Returns `None` instead of an error if the call
    /// was refused as a whole, so that nothing was changed.
    pub(crate) async fn offer(self, session: &mut Session) -> Result<Replies, Failure> {
        match self.send(session).await {
            Ok(answer) if answer.starts_with(b"-") => Ok(None),
            Ok(answer) => read_answer(session, &answer),
            Err(AtomicError::Refused(_) | AtomicError::Write(_)) => Ok(None),
            Err(error) => Err(failure(session, error)),
        }
    }

    async fn send(self, session: &mut Session) -> Result<Arc<[u8]>, AtomicError> {
        let Settings { ack, ack_timeout, .. } = session.shared.settings;
        let result = session.table.call(&self.key, &self.argument, ack, ack_timeout).await;
        session.leader_answered(&result);
        result.map(|(_, answer)| answer)
    }

    /// Executes a read-only call on this node, against a consistent view of the table.
    pub(crate) async fn look(self, session: &mut Session) -> Result<Replies, Failure> {
        let table = session.table.clone();
        let time = session.shared.settings.ack_timeout;
        // A script can take long, and other clients have to be served meanwhile.
        let turn = session.shared.readers.acquire().await;
        let look = move || {
            table.look(&self.key, time, |transaction| procedure(transaction, &self.argument))
        };
        let answer = tokio::task::spawn_blocking(look).await;
        drop(turn);
        // The blocking task is cancelled only when the runtime shuts down.
        read_answer(session, &answer.map_err(|_| Failure::Stopped)??)
    }
}

fn failure(session: &Session, error: AtomicError) -> Failure {
    match error {
        AtomicError::Timeout(lacking) => {
            Failure::Other(refusal(&lacking, session.shared.settings.ack_timeout))
        }
        error => error.into(),
    }
}

/// Returns the replies of an answer, and publishes its messages.
fn read_answer(session: &mut Session, answer: &[u8]) -> Result<Replies, Failure> {
    if let Some(number) = answer.strip_prefix(b">").and_then(parse_i64) {
        return Err(Failure::Elsewhere(number as u8));
    }
    if let Some(text) = answer.strip_prefix(b"-") {
        return Err(Failure::Other(String::from_utf8_lossy(text).into_owned()));
    }
    let mut replies = None;
    let Ok(()) = each_command::<std::convert::Infallible>(answer, |args| {
        match args.at(0) {
            b"refused" => session.script_was_refused(args.at(1), args.at(2)),
            b"called" => session.show_called(args),
            b"ran" => count_ran(session, args),
            b"replies" => replies = Some(args.from(1).map(<[u8]>::to_vec).collect()),
            // Ignore the result: the message cannot be too large, because the whole answer was
            // within the limit.
            _ => {
                let _ = pubsub::send(session, args);
            }
        }
        Ok(())
    });
    Ok(replies)
}

/// Adds a script's calls of one command to the statistics. `args` are a tag, the command name and
/// the number of calls.
fn count_ran(session: &mut Session, args: Args<'_>) {
    let words: Command = args.at(1).split(|byte| *byte == b'|').collect();
    let Ok(Some((number, spec))) = lookup::resolve(words.args()) else { return };
    let calls = parse_i64(args.at(2)).unwrap_or_default();
    session.shared.statistics.ran_in_script(number, calls as u64);
    if let Some(tracking) = &mut session.tracking {
        tracking.script_ran(spec);
    }
}

/// Reason why a call ends before its last command.
enum Stop {
    /// A watched key has changed.
    Changed,
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

/// The procedure that the leader runs for each call.
pub(crate) fn procedure(transaction: &mut Transaction, argument: &[u8]) -> Vec<u8> {
    let mut client = None;
    let mut answer = Commands::default();
    // The replies are encoded as one command, whose first word is the tag `replies`.
    let mut replies: Vec<Vec<u8>> = vec![b"replies".to_vec()];
    let mut messages = Vec::new();
    let mut replied = 0;
    let done = each_command(argument, |args| {
        let Some((protocol, caller)) = &client else {
            let is_new = args.at(0) == b"3";
            let protocol = if is_new { Protocol::Resp3 } else { Protocol::Resp2 };
            let numbers = [args.at(2), args.at(3)].map(parse_i64).map(|it| it.map(|it| it as u8));
            let number = |at| args.get(at).and_then(parse_i64).unwrap_or_default() as usize;
            let limit = number(5).min(BYTES);
            client = Some((protocol, Caller::new(args.at(1), numbers, number(4), limit)));
            return check_watched(transaction, args);
        };
        let mut reply = Reply::new(*protocol);
        inside::execute(transaction, caller, args, &mut reply)?;
        messages.append(&mut reply.messages);
        // A short transaction can ask for one large value many times. The first reply was limited
        // already, and may be one value that is larger than the limit.
        let is_first = replied == 0;
        replied += reply.len();
        if !is_first && replied > caller.limit {
            return Err(Failure::ReplyTooLarge(caller.limit).into());
        }
        if replied + messages.len() > BYTES {
            return Err(Failure::ReplyTooLarge(BYTES).into());
        }
        replies.push(reply.into_bytes());
        Ok(())
    });
    let notes = client.map(|(_, caller)| caller.into_notes()).unwrap_or_default();
    let done = done.and_then(|()| {
        for note in &notes {
            answer.push(note.iter().map(|word| &word[..]))?;
        }
        Ok(answer.push(replies.iter().map(|reply| &reply[..]))?)
    });
    match done {
        Ok(()) => {
            answer.encoded.raw(&messages);
            answer.encoded.into_bytes()
        }
        // An empty answer tells `read_answer` that a watched key has changed.
        Err(Stop::Changed) => Vec::new(),
        Err(Stop::Failed(Failure::Elsewhere(number))) => {
            transaction.roll_back();
            format!(">{number}").into_bytes()
        }
        Err(Stop::Failed(failure)) => {
            // Roll back explicitly: the leader commits the transaction's writes whatever the answer
            // is.
            transaction.roll_back();
            format!("-{failure}").into_bytes()
        }
    }
}

fn check_watched(transaction: &mut Transaction, args: Args<'_>) -> Result<(), Stop> {
    let mut words = args.from(6);
    while let (Some(key), Some(seen)) = (words.next(), words.next()) {
        if version_in(transaction, key)?.as_bytes() != seen {
            return Err(Stop::Changed);
        }
    }
    Ok(())
}
