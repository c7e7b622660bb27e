//! A command that has proved to take long. It runs on a thread of its own.

use tombolo::raw::KeyWatch;
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{FLUSHES, READ, ScriptKind, Spec, WRITE};
use tombolo_redis::{Answer, Call, Ended, Executed, Header, Notes, check_flush_mode, spec};

use super::calls::{ask_leader, pass_on, read_answer, read_long, script_header};
use super::flush::flush;
use crate::databases::Selected;
use crate::resp::session::Session;
use crate::resp::session::watches::WATCH;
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
        session.check_has_keys()?;
    }
    session.hold(args.size())?;
    let stored = Stored::named_by(&session.shared, spec, args);
    let rights = session.rights();
    let header = script_header(session, reply.protocol, &rights, stored.as_slice());
    let mut call = Call::new(&Header { selected, ..header });
    call.push(args);
    let declared = Declared::before_script(session, spec, args)?;
    let table = session.table.clone();
    let answer = if writes(spec, args, stored.as_ref()) {
        let answer = ask_leader(session, &table, &call, true, &[]).await;
        answer.map_err(|error| session.shared.failure_of(error))?
    } else {
        read_long(session, &table, call).await?
    };
    let Answer { mut replies, notes } = read_answer(session, &answer)?;
    declared.after_script(session, &notes);
    let Some(Ended::Replied(replied)) = replies.next() else { return Ok(Executed::Nothing) };
    pass_on(session, spec, replied, reply);
    Ok(Executed::Replied)
}

/// The keys that a script of a tracking client names. As in Redis, they all count as read if the
/// script reads anything, which only its end reveals.
struct Declared<'a>(Vec<(&'a [u8], KeyWatch)>);

impl<'a> Declared<'a> {
    fn before_script(
        session: &mut Session,
        spec: &Spec,
        args: Args<'a>,
    ) -> Result<Declared<'a>, Failure> {
        let is_script = matches!(spec.run, spec::Run::Script(_));
        let is_tracked = is_script && session.tracking.as_ref().is_some_and(|it| it.caches());
        let keys = || spec.keys_of(args).take_while(|_| is_tracked);
        session.hold(args.size() + keys().map(|key| 2 * key.len() + WATCH).sum::<usize>())?;
        Ok(Declared(keys().map(|key| (key, session.table.watch_keys([key]))).collect()))
    }

    fn after_script(self, session: &Session, notes: &Notes) {
        let Some(tracking) = &session.tracking else { return };
        let mut ran =
            notes.ran.iter().map(|(name, _)| session.shared.commands.named(name.as_bytes()));
        if ran.any(|spec| spec.is_some_and(|spec| spec.has(READ))) {
            self.0.iter().for_each(|(key, watch)| tracking.has_read(key, || watch.has_changed()));
        }
    }
}
