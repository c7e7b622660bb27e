//! A command that has proved to take long. It runs on a thread of its own.

use tombolo::{Refused, WriteError, raw};
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{Done, FLUSHES, READ, ScriptKind, WRITE};
use tombolo_redis::{Answer, Call, Ended, Executed, Header, Portions, check_flush_mode, spec};

use super::calls::{
    RunLength, call_leader, forward_call, parse_call_result, read, relay_reply, script_header,
};
use super::declared::ScriptKeyWatches;
use super::flush::flush;
use crate::databases::SelectedTable;
use crate::resp::session::Session;
use crate::resp::sources::{StoredScript, cache_script, writes};

/// Executes the current command as a call of its own.
pub(crate) async fn execute_long(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Executed, Failure> {
    let spec = session.spec();
    // Store a script before it runs, so that EVALSHA works once the client has the reply.
    if let spec::Run::Script(ScriptKind::Text) = spec.run {
        cache_script(session, args.at(1)).await?;
    }
    if spec.has(FLUSHES) {
        check_flush_mode(args)?;
        flush(session, &session.table.clone()).await?;
        reply.ok();
        return Ok(Executed::Replied);
    }
    let home = session.selected();
    let done = match attempt_long(session, home.number, args, reply).await {
        // A script has selected another database before its first access. It runs again there.
        Err(Failure::Elsewhere(number)) => {
            // Opening the database would create it.
            session.authorize_database(number)?;
            let table = session.server.open_database(number).await?;
            session.note_opened(&table, number);
            session.select(SelectedTable { table, number: Some(number) });
            attempt_long(session, home.number, args, reply).await
        }
        done => return done,
    };
    session.select(home);
    done
}

/// Runs the command in the selected table. `selected` is the database that a script begins in.
async fn attempt_long(
    session: &mut Session,
    selected: Option<u8>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Executed, Failure> {
    let spec = session.spec();
    if spec.has(READ | WRITE) {
        session.check_not_typed()?;
    }
    session.charge_memory(args.size())?;
    let stored = StoredScript::named_by(&session.server, spec, args);
    let rights = session.encoded_permissions();
    let header =
        script_header(session, reply.protocol, &rights, stored.iter().map(StoredScript::source));
    let mut call = Call::new(&Header { selected, manners: session.manners(), ..header });
    call.push(args);
    let mut declared = ScriptKeyWatches::default();
    declared.add(session, spec, args)?;
    let table = session.table.clone();
    let result = if writes(spec, args, stored.as_ref()) {
        let result = forward_call(session, &table, &call, RunLength::Long, &[]).await;
        let is_too_large = matches!(result, Err(WriteError::Refused(Refused::TooLarge)));
        if is_too_large && spec.has_portions() && !table.is_strict() {
            return remove_in_portions(session, args, reply).await.map(|()| Executed::Replied);
        }
        result.map_err(|error| session.server.failure_of(error))?
    } else {
        read(session, &table, call, RunLength::Long).await?
    };
    let Answer { mut replies, notes } = parse_call_result(session, &result)?;
    declared.track(session, &notes);
    let Some(Ended::Replied(replied)) = replies.next() else { return Ok(Executed::Nothing) };
    relay_reply(session, spec, replied, reply);
    Ok(Executed::Replied)
}

/// Executes a removal as several transactions. A node that lacks the memory for one needs it most.
async fn remove_in_portions(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let table = session.table.clone();
    let mut portions = Portions::new(args);
    let mut has_begun = false;
    while let Some(argument) = portions.next_call() {
        let procedure = Portions::PROCEDURE;
        let call = raw::Call { procedure, argument, long: true, ..raw::Call::default() };
        let done = match call_leader(session, &table, call).await {
            Ok(result) => portions.answered(&result, reply),
            Err(error) => Err(session.server.failure_of(error)),
        };
        // The usual errors invite the client to repeat the command, which could remove too much.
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
