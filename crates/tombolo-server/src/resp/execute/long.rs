//! Long runs: commands that need too much work for the connection's thread.
//!
//! A command gets here after its first attempt, the *short run*, has exceeded its small allowance
//! of work, or directly if it is known to be long, such as `FLUSHDB`. It is encoded as a request (a
//! *call*) of its own. A read runs on a blocking thread of this node. A write goes to the leader,
//! even if that is this node, so that it waits for its turn in the sequencer.
//!
//! A large delete needs memory for its transaction, which a node at its memory limit lacks,
//! although that node needs the delete most. `FLUSHDB` and the removal of a range then fall back to
//! several smaller transactions, and so lose their atomicity. In a strict table, a delete is never
//! split.

use std::collections::{BTreeSet, HashMap};

use tombolo_node::{self, KeyWatch, RawTable, Refused, WriteError};
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer};
use tombolo_redis::spec::{self, CommandResult, FLUSHES, READ, Run, ScriptKind, Spec, WRITE};
use tombolo_redis::{
    Call, CallHeader, CallResponse, ChunkedRemoval, CommandOutcome, Executed, NotificationMode,
    SideEffects, check_flush_mode,
};

use super::{
    RunLength, call_leader, catch_up, execute_at_leader, forward_call, parse_call_result, read,
    relay_reply, script_header,
};
use crate::databases::SelectedTable;
use crate::resp::scripts::{StoredScript, cache_script, writes};
use crate::resp::session::Session;
use crate::resp::session::multi::KEY_WATCH_OVERHEAD;
use crate::strict_tables::may_split_deletes;

/// The size of one chunk, if a flush is split into several transactions: the number of keys in a
/// step of the scan, and the total bytes of keys in one `DEL`.
const FLUSH_CHUNK: (usize, usize) = (256, 256 << 10);

/// Executes the current command on a thread of its own, here or on the leader, and writes its
/// reply.
pub(crate) async fn execute_long(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Executed, Failure> {
    let spec = session.spec();
    // Store a script before it runs, so that EVALSHA works once the client has the reply.
    if let spec::Run::Script(ScriptKind::Text) = spec.run {
        cache_script(session, args.at(1)).await?;
    }
    if spec.has(FLUSHES) {
        check_flush_mode(args)?;
        flush(session, &session.table().clone()).await?;
        reply.ok();
        return Ok(Executed::Replied);
    }
    let original_table = session.selected();
    let done = match attempt_long(session, original_table.number, args, reply).await {
        // A script has called `SELECT` before it touched any key. Run it again in that database.
        Err(Failure::OtherDatabase(number)) => {
            // Check the permission first, because opening the database would create it.
            session.authorize_database(number)?;
            let table = session.server().open_database(number).await?;
            session.note_opened(&table, number);
            session.select(SelectedTable { table, number: Some(number) });
            attempt_long(session, original_table.number, args, reply).await
        }
        done => return done,
    };
    session.select(original_table);
    done
}

/// Runs the command in the selected table. `selected` is the database number in which a script
/// starts.
async fn attempt_long(
    session: &mut Session,
    selected: Option<u8>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Executed, Failure> {
    let spec = session.spec();
    if spec.has(READ | WRITE) {
        session.check_not_typed()?;
    }
    session.charge_memory(args.size())?;
    let stored = StoredScript::named_by(session.server(), spec, args);
    let permissions = session.encoded_permissions();
    let header = script_header(
        session,
        reply.protocol,
        &permissions,
        stored.iter().map(StoredScript::source),
    );
    let mut call = Call::new(&CallHeader { selected, client: session.client_context(), ..header });
    call.push(args);
    let mut script_keys = ScriptKeyWatches::default();
    script_keys.add(session, spec, args)?;
    let table = session.table().clone();
    let result = if writes(spec, args, stored.as_ref()) {
        let result = forward_call(session, &table, &call, RunLength::Long, &[]).await;
        let is_too_large = matches!(result, Err(WriteError::Refused(Refused::TooLarge)));
        if is_too_large && spec.is_chunkable() && may_split_deletes(&table) {
            return remove_in_chunks(session, args, reply).await.map(|()| Executed::Replied);
        }
        result.map_err(|error| session.server().failure_of(error))?
    } else {
        read(session, &table, call, RunLength::Long).await?
    };
    let CallResponse { mut replies, side_effects } = parse_call_result(session, &result)?;
    script_keys.track(session, &side_effects);
    let Some(CommandOutcome::Replied(replied)) = replies.next() else {
        return Ok(Executed::WouldBlock);
    };
    relay_reply(session, spec, replied, reply);
    Ok(Executed::Replied)
}

/// Executes the removal of a range as several transactions, because one would need too much memory.
async fn remove_in_chunks(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let table = session.table().clone();
    let mut removal = ChunkedRemoval::new(args);
    let mut has_begun = false;
    while let Some(argument) = removal.next_call() {
        let procedure = ChunkedRemoval::PROCEDURE;
        let call =
            tombolo_node::Call { procedure, argument, long: true, ..tombolo_node::Call::default() };
        let done = match call_leader(session, &table, call).await {
            Ok(result) => removal.apply_response(&result, reply),
            Err(error) => Err(session.server().failure_of(error)),
        };
        // After the first chunk, reply `UNCERTAIN`. The usual errors invite the client to repeat
        // the command, which could remove too much now that a part of the range is gone.
        done.map_err(|failure| match has_begun {
            true => Failure::Other(format!(
                "UNCERTAIN only a part of the range was removed; read the key before retrying. \
                 Removing the next part failed with: {failure}"
            )),
            false => failure,
        })?;
        has_begun = true;
    }
    Ok(())
}

/// Deletes all keys of `table` in one transaction. If the leader lacks the memory for that, deletes
/// them in several transactions, unless the table is strict.
pub(crate) async fn flush(session: &mut Session, table: &RawTable) -> CommandResult {
    session.server().notifier().invalidate_for_flush(table);
    if let Some(tracking) = session.tracking_mut() {
        tracking.command.flushes = true;
    }
    match execute_at_leader(session, table, &[b"flushdb"], NotificationMode::Nothing, &[]).await {
        Err(WriteError::Refused(Refused::TooLarge | Refused::Memory))
            if may_split_deletes(table) => {}
        flushed => return flushed.map_err(|error| session.server().failure_of(error))?,
    }
    catch_up(session, table, &[]).await?;
    let mut cursor = 0;
    loop {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        cursor = table.read_transaction(|at| {
            keys.clear();
            at.show_sets();
            at.scan_stored(cursor, FLUSH_CHUNK.0, |key| keys.push(key.to_vec()))
        });
        while !keys.is_empty() {
            let mut args = vec![b"del".to_vec()];
            let mut bytes = 0;
            while bytes < FLUSH_CHUNK.1
                && let Some(key) = keys.pop()
            {
                bytes += key.len();
                args.push(key);
            }
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let deleted =
                execute_at_leader(session, table, &args, NotificationMode::Nothing, &[]).await;
            deleted.map_err(|error| session.server().failure_of(error))??;
        }
        if cursor == 0 {
            return Ok(());
        }
        tokio::task::coop::consume_budget().await;
    }
}

/// Watches the keys that scripts declare, for a client with `CLIENT TRACKING`.
///
/// A key is normally tracked before it is read, so that no change is missed. Which keys a script
/// reads is known only when it ends. These watches reveal whether such a key has changed in
/// between.
#[derive(Default)]
pub(crate) struct ScriptKeyWatches {
    watches: HashMap<Vec<u8>, KeyWatch>,
    /// Memory of the watches, in bytes.
    memory_bytes: usize,
}

impl ScriptKeyWatches {
    /// Watches the keys of a command that is about to run, if it is a script whose result the
    /// client caches.
    pub(crate) fn add(
        &mut self,
        session: &mut Session,
        spec: &Spec,
        args: Args<'_>,
    ) -> CommandResult {
        let caches = session.tracking().is_some_and(|tracking| tracking.caches());
        if !caches || !matches!(spec.run, Run::Script(_)) {
            return Ok(());
        }
        self.memory_bytes +=
            spec.keys_of(args).map(|key| 3 * key.len() + KEY_WATCH_OVERHEAD).sum::<usize>();
        session.charge_memory(args.size() + self.memory_bytes)?;
        for key in spec.keys_of(args) {
            self.watches.entry(key.to_vec()).or_insert_with(|| session.table().watch_keys([key]));
        }
        Ok(())
    }

    /// Registers the keys that the scripts have read, so that their next change sends the client an
    /// invalidation. A key that a script did not declare was not watched, and may have changed
    /// unnoticed, so it is invalidated at once.
    pub(crate) fn track(self, session: &mut Session, side_effects: &SideEffects) {
        let Some(tracking) = session.tracking_mut() else { return };
        for key in side_effects.read_keys.iter().collect::<BTreeSet<_>>() {
            tracking
                .track_script_read(key, || self.watches.get(key).is_none_or(KeyWatch::has_changed));
        }
    }
}
