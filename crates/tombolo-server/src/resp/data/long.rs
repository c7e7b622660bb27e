//! A command that has proved to take long. It runs on a thread of its own.

use tombolo_node::{Refused, WriteError};
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{Done, FLUSHES, READ, ScriptKind, WRITE};
use tombolo_redis::{Answer, Call, Ended, Executed, Header, Portions, check_flush_mode, spec};

use super::calls::{Pace, ask_leader, call_leader, pass_on, read, read_answer, script_header};
use super::declared::Declared;
use super::flush::flush;
use crate::databases::Selected;
use crate::resp::session::Session;
use crate::resp::sources::{Stored, note_use, writes};

/// Executes the current command as a call of its own.
pub(crate) async fn execute_long(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Executed, Failure> {
    let spec = session.spec();
    // Store a script before it runs, so that EVALSHA works once the client has the reply.
    if let spec::Run::Script(ScriptKind::Text) = spec.run {
        note_use(session, args.at(1)).await?;
    }
    if spec.has(FLUSHES) {
        check_flush_mode(args)?;
        flush(session, &session.table.clone()).await?;
        reply.ok();
        return Ok(Executed::Replied);
    }
    let home = session.selected();
    let done = match attempt(session, home.number, args, reply).await {
        // A script has selected another database before its first access. It runs again there.
        Err(Failure::Elsewhere(number)) => {
            // Opening the database would create it.
            session.authorize_database(number)?;
            let table = session.shared.open_database(number).await?;
            session.note_opened(&table, number);
            session.select(Selected { table, number: Some(number) });
            attempt(session, home.number, args, reply).await
        }
        done => return done,
    };
    session.select(home);
    done
}

/// Runs the command in the selected table. `selected` is the database that a script begins in.
async fn attempt(
    session: &mut Session,
    selected: Option<u8>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Executed, Failure> {
    let spec = session.spec();
    if spec.has(READ | WRITE) {
        session.check_not_typed()?;
    }
    session.hold(args.size())?;
    let stored = Stored::named_by(&session.shared, spec, args);
    let rights = session.rights();
    let header = script_header(session, reply.protocol, &rights, stored.iter().map(Stored::source));
    let mut call = Call::new(&Header { selected, manners: session.manners(), ..header });
    call.push(args);
    let mut declared = Declared::default();
    declared.add(session, spec, args)?;
    let table = session.table.clone();
    let answer = if writes(spec, args, stored.as_ref()) {
        let answer = ask_leader(session, &table, &call, Pace::Long, &[]).await;
        let is_too_large = matches!(answer, Err(WriteError::Refused(Refused::TooLarge)));
        if is_too_large && spec.has_portions() && !table.is_strict() {
            return remove_in_portions(session, args, reply).await.map(|()| Executed::Replied);
        }
        answer.map_err(|error| session.shared.failure_of(error))?
    } else {
        read(session, &table, call, Pace::Long).await?
    };
    let Answer { mut replies, notes } = read_answer(session, &answer)?;
    declared.track(session, &notes);
    let Some(Ended::Replied(replied)) = replies.next() else { return Ok(Executed::Nothing) };
    pass_on(session, spec, replied, reply);
    Ok(Executed::Replied)
}

/// Executes a removal as several transactions. A node that lacks the memory for one needs it most.
async fn remove_in_portions(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let table = session.table.clone();
    let mut portions = Portions::new(args);
    let mut has_begun = false;
    while let Some(argument) = portions.next_call() {
        let procedure = Portions::PROCEDURE;
        let call =
            tombolo_node::Call { procedure, argument, long: true, ..tombolo_node::Call::default() };
        let done = match call_leader(session, &table, call).await {
            Ok(answer) => portions.answered(&answer, reply),
            Err(error) => Err(session.shared.failure_of(error)),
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
