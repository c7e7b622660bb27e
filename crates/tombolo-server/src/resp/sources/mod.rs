//! The texts that EVALSHA and FCALL name. They are records of replicated tables, and travel with
//! each call, so that the leader needs no copy.

mod scripts;

use std::sync::Arc;

use tombolo::raw::Value;
use tombolo_redis::protocol::Args;
use tombolo_redis::spec::{Route, ScriptKind, Spec};
use tombolo_redis::{Source, lua, spec};

pub(crate) use scripts::{Scripts, load, note_use};

use super::libraries::Loaded;
use super::session::Session;
use super::shared::Shared;

/// A script or a library, under the name by which a command has asked for it.
pub(crate) struct Stored {
    name: Vec<u8>,
    text: Text,
    only_reads: bool,
}

enum Text {
    Script(Value),
    Library(Arc<Loaded>),
}

impl Stored {
    /// Finds the text that a command names. `None` if it names none, or an unknown one.
    pub(crate) fn named_by(shared: &Shared, spec: &Spec, args: Args<'_>) -> Option<Stored> {
        let (text, only_reads) = match spec.run {
            spec::Run::Script(ScriptKind::Sha1) => {
                let text = Scripts(&shared.node).find(args.at(1))?;
                let only_reads = lua::only_reads(&text);
                (Text::Script(text), only_reads)
            }
            spec::Run::Script(ScriptKind::Function) => {
                let (library, only_reads) = shared.libraries.with_function(args.at(1))?;
                (Text::Library(library), only_reads)
            }
            _ => return None,
        };
        Some(Stored { name: args.at(1).to_vec(), text, only_reads })
    }

    pub(crate) fn source(&self) -> Source<'_> {
        let text: &[u8] = match &self.text {
            Text::Script(text) => text,
            Text::Library(library) => &library.source,
        };
        Source { name: &self.name, text, only_reads: self.only_reads }
    }
}

/// True if a command on data may write. `stored` is the text that it names.
pub(crate) fn writes(spec: &Spec, args: Args<'_>, stored: Option<&Stored>) -> bool {
    !matches!(spec.route(args), Route::Read) && !stored.is_some_and(|stored| stored.only_reads)
}

/// True if a command is a script that has to take the long way: its text is not stored yet, or its
/// client has a cache.
pub(crate) fn is_long_script(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let spec::Run::Script(kind) = spec.run else { return false };
    session.tracking.is_some()
        || kind == ScriptKind::Text && !Scripts(&session.shared.node).is_fresh(args.at(1))
}
