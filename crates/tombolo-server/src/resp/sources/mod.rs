//! The texts that EVALSHA and FCALL name. They are records of replicated tables, and travel with
//! each call, so that the leader needs no copy.

mod libraries;
mod scripts;

use tombolo::Node;
use tombolo_redis::protocol::Args;
use tombolo_redis::spec::{Route, ScriptKind, Spec};
use tombolo_redis::{Source, lua, spec};

pub(crate) use libraries::{Libraries, Loaded};
pub(crate) use scripts::Scripts;

/// A script or a library, under the name by which a command has asked for it.
pub(crate) struct Stored {
    name: Vec<u8>,
    text: Vec<u8>,
    only_reads: bool,
}

impl Stored {
    /// Finds the text that a command names. `None` if it names none, or an unknown one.
    pub(crate) fn named_by(node: &Node, spec: &Spec, args: Args<'_>) -> Option<Stored> {
        let (text, only_reads) = match spec.run {
            spec::Run::Script(ScriptKind::Sha1) => {
                let text = Scripts(node).find(args.at(1))?;
                (text.to_vec(), lua::only_reads(&text))
            }
            spec::Run::Script(ScriptKind::Function) => Libraries(node).with_function(args.at(1))?,
            _ => return None,
        };
        Some(Stored { name: args.at(1).to_vec(), text, only_reads })
    }

    pub(crate) fn source(&self) -> Source<'_> {
        Source { name: &self.name, text: &self.text, only_reads: self.only_reads }
    }
}

/// True if a command on data may write. `stored` is the text that it names.
pub(crate) fn writes(spec: &Spec, args: Args<'_>, stored: Option<&Stored>) -> bool {
    !matches!(spec.route(args), Route::Read) && !stored.is_some_and(|stored| stored.only_reads)
}
