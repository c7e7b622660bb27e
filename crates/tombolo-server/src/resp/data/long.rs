//! A command that may take long, such as a script. It never runs on the thread that serves clients.

use tombolo::raw::KeyWatch;
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{Done, FLUSHES, READ, ScriptKind, Spec};
use tombolo_redis::{Answer, Call, Ended, Header, Notes, spec};

use super::calls::{ask_leader, pass_on, read_answer, read_here, script_header};
use crate::databases::Selected;
use crate::resp::session::Session;
use crate::resp::sources::{Scripts, Stored, writes};

/// Executes the current command as a call of its own.
pub(crate) async fn execute_long(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let spec = session.spec();
    // Store a script before it runs, so that EVALSHA works once the client has the reply.
    if let spec::Run::Script(ScriptKind::Text) = spec.run {
        Scripts(&session.shared.node).note_use(args.at(1)).await;
    }
    if spec.has(FLUSHES) {
        session.shared.notifier.flushes(&session.table);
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
) -> Done {
    session.check_has_keys()?;
    let spec = session.spec();
    let stored = Stored::named_by(&session.shared.node, spec, args);
    let rights = session.rights();
    let header = script_header(session, reply.protocol, &rights, stored.as_slice());
    let mut call = Call::new(&Header { selected, ..header });
    call.push(args);
    let declared = Declared::before_script(session, spec, args);
    let answer = if writes(spec, args, stored.as_ref()) {
        let table = session.table.clone();
        let answer = ask_leader(session, &table, &call, true, &[]).await;
        answer.map_err(|error| session.shared.failure_of(error))?
    } else {
        read_here(session, call, true).await?
    };
    let Answer { replies, notes } = read_answer(session, &answer)?;
    declared.after_script(session, &notes);
    for ended in replies {
        if let Ended::Replied(replied) = ended {
            pass_on(session, spec, replied, reply);
        }
    }
    Ok(())
}

/// The keys that a script of a tracking client names. As in Redis, they all count as read if the
/// script reads anything, which only its end reveals.
struct Declared<'a>(Vec<(&'a [u8], KeyWatch)>);

impl<'a> Declared<'a> {
    fn before_script(session: &Session, spec: &Spec, args: Args<'a>) -> Declared<'a> {
        let is_script = matches!(spec.run, spec::Run::Script(_));
        let is_tracked = is_script && session.tracking.as_ref().is_some_and(|it| it.caches());
        let keys = spec.keys_of(args).take_while(|_| is_tracked);
        Declared(keys.map(|key| (key, session.table.watch_keys([key]))).collect())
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
