"""Copies the tree into a folder, and edits the copy into a pretended next release.

It speaks one more version of the protocol. At that level, syncs and acknowledgements have their
fields in another order, messages of strict tables have one more byte, and snapshots have a new
version. The present release can read none of these. For brevity the encoders find the level in a
static; real code would be given it, because one process may hold several nodes.
"""

import pathlib
import re
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parent.parent

# For each file: a pattern that must match once, and its replacement. `\g<0>` is the match.
EDITS = {
    "tombolo-wire/src/hello/mod.rs": [
        (r"(pub const PROTOCOL: u16 = )(\d+);(.*OLDEST_PROTOCOL: u16 = )\d+;", r"""\1\2 + 1;\3\2;
            /// True at the new level.
            pub static IS_NEW: std::sync::atomic::AtomicBool =
                std::sync::atomic::AtomicBool::new(false);
            /// Returns true at the new level.
            pub fn is_new() -> bool { IS_NEW.load(std::sync::atomic::Ordering::SeqCst) }"""),
    ],
    "tombolo-wire/src/message.rs": [
        (r"        DECLARE => read_declare", r"""
            104 => Message::Ack { seq: read_seq(reader, "seq")?, table: read_table(reader)? },
            105 => Message::Sync {
                session: reader.varint("session")?,
                table: read_table(reader)?,
                body: read_body(reader)?,
            },
            \g<0>"""),
        (r"        Message::Ack \{ table, seq \} => framed", r"""
            Message::Ack { table, seq } if crate::hello::is_new() => framed(out, 104, |out| {
                write::varint(out, *seq);
                write::u64(out, table.0);
            }),
            Message::Sync { table, session, body } if crate::hello::is_new() => {
                framed(out, 105, |out| {
                    write::varint(out, *session);
                    write::u64(out, table.0);
                    write_body(out, body);
                })
            }
            \g<0>"""),
        (r"        STRICT => Frame", r"""
            128 => Frame::Strict(reader.u8("more").map(|_| reader.remainder())?),
            \g<0>"""),
    ],
    "tombolo-wire/src/strict.rs": [
        (r"    framed\(out, STRICT", r"""
            if crate::hello::is_new() {
                return framed(out, 128, |out| out.extend([0].iter().chain(&parts.concat())));
            }
            \g<0>"""),
    ],
    "tombolo/src/snapshot/container.rs": [
        (r"Content::Snapshot => SNAPSHOT_VERSION",
         r"\g<0> + u16::from(tombolo_wire::hello::is_new())"),
        (r"if found != known", r"""\g<0> && !(matches!(self.content, Content::Snapshot)
            && (SNAPSHOT_VERSION..=SNAPSHOT_VERSION + 1).contains(&found))"""),
    ],
    "tombolo/src/engine/parts/upgrade.rs": [
        (r'env!\("CARGO_PKG_VERSION"\)', r'concat!(\g<0>, "-next")'),
        (r"\*self.dir.lock\(\) = ",
         r"tombolo_wire::hello::IS_NEW.store(self.level() == PROTOCOL, Publish); \g<0>"),
        (r"self.level.store", r"tombolo_wire::hello::IS_NEW.store(true, Publish); \g<0>"),
    ],
}


def main():
    tree = pathlib.Path(sys.argv[1])
    shutil.rmtree(tree, ignore_errors=True)
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
        if (ROOT / name).is_file():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, tree / name)
    for name, edits in EDITS.items():
        file = tree / "crates" / name
        text = file.read_text()
        for pattern, replacement in edits:
            text, count = re.subn(pattern, replacement, text, flags=re.DOTALL)
            if count != 1:
                raise SystemExit(f"{name} has `{pattern}` {count} times: adapt {__file__}")
        file.write_text(text)


if __name__ == "__main__":
    main()
