//! The texts that EVALSHA and FCALL name. They are records of replicated tables.
//!
//! A short call has only references to them. A long one brings the texts, so that it also succeeds
//! on a leader that lacks them.

mod scripts;

use std::sync::Arc;

use tombolo_node::{Node, Value};
use tombolo_redis::protocol::Args;
use tombolo_redis::spec::{Done, Route, ScriptKind, Spec};
use tombolo_redis::{Source, lua, spec};

pub(crate) use scripts::{Scripts, load, note_use, prepare_for_sites};

use super::libraries::{self, Loaded};
use super::session::Session;
use super::shared::Shared;

/// Length of a SHA1 in hexadecimal digits.
const SHA1_DIGITS: usize = 40;

/// A script or a library, under the name by which a command has asked for it.
pub(crate) struct Stored {
    name: Vec<u8>,
    text: Text,
    /// [`Source::REFERENCE`], the SHA1 of the text, and for a library its version and name.
    reference: Vec<u8>,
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
        let reference = match &text {
            Text::Script(_) => [&[Source::REFERENCE], args.at(1)].concat(),
            Text::Library(loaded) => {
                let Loaded { library, sha1, version, .. } = &**loaded;
                let version = version.to_be_bytes();
                [&[Source::REFERENCE], sha1.as_bytes(), &version, library.name.as_bytes()].concat()
            }
        };
        Some(Stored { name: args.at(1).to_vec(), text, reference, only_reads })
    }

    /// The source with a reference in the place of the text.
    pub(crate) fn reference(&self) -> Source<'_> {
        Source { text: &self.reference, ..self.source() }
    }

    /// The source with the whole text.
    pub(crate) fn source(&self) -> Source<'_> {
        let text: &[u8] = match &self.text {
            Text::Script(text) => text,
            Text::Library(library) => &library.source,
        };
        let is_library = matches!(self.text, Text::Library(_));
        Source { name: &self.name, text, is_library, only_reads: self.only_reads }
    }
}

/// Refuses the call of a function that may still be on its way to this node. A client loads a
/// missing script again, but not a function.
#[inline]
pub(crate) fn check_arrived(shared: &Shared, spec: &Spec, args: Args<'_>) -> Done {
    if !matches!(spec.run, spec::Run::Script(ScriptKind::Function)) {
        return Ok(());
    }
    let filled = shared.libraries.check_filled();
    filled.or_else(|loading| shared.libraries.with_function(args.at(1)).map(drop).ok_or(loading))
}

/// Returns the text that a reference names, if `node` has it. Takes no lock.
pub(crate) fn text_of(node: &Node, reference: &[u8]) -> Option<Vec<u8>> {
    match reference.get(1..)?.split_at_checked(SHA1_DIGITS)? {
        (sha1, []) => Scripts(node).find(sha1).map(|text| text.to_vec()),
        (sha1, library) => {
            let loaded = libraries::read(node, library.get(size_of::<u64>()..)?);
            loaded.filter(|it| it.sha1.as_bytes() == sha1).map(|it| it.source)
        }
    }
}

/// True if a command on data may write. `stored` is the text that it names.
pub(crate) fn writes(spec: &Spec, args: Args<'_>, stored: Option<&Stored>) -> bool {
    !matches!(spec.route(args), Route::Read) && !stored.is_some_and(|stored| stored.only_reads)
}

/// True if a command is a script that has to take the long way: its text is not stored yet, or its
/// client has a cache.
#[inline]
pub(crate) fn is_long_script(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let spec::Run::Script(kind) = spec.run else { return false };
    session.tracking.is_some()
        || kind == ScriptKind::Text && !Scripts(&session.shared.node).is_fresh(args.at(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::own_tables::own_table;

    #[tokio::test]
    async fn references_name_their_texts() {
        let any_port = "127.0.0.1:0".parse().unwrap();
        let node = Node::builder().name("n1").listen(any_port).start().await.unwrap();
        let text = b"return 1";
        let sha1 = lua::sha1_of(text);
        let scripts = own_table(&node, "tombolo:scripts").await.unwrap();
        scripts.insert(sha1.as_bytes(), text, None).unwrap();
        let reference = [&[Source::REFERENCE], sha1.as_bytes()].concat();
        assert_eq!(text_of(&node, &reference).unwrap(), text);

        let functions = own_table(&node, libraries::LIBRARIES).await.unwrap();
        functions.insert(b"lib", b"*1\r\n$8\r\nreturn 1\r\n", None).unwrap();
        let of_library = [&reference[..], &7_u64.to_be_bytes(), b"lib"].concat();
        assert_eq!(text_of(&node, &of_library).unwrap(), text);
    }
}
