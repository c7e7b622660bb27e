//! The first line of a script, which can have options.

/// True if the first line of a script says that it only reads.
pub fn only_reads(source: &[u8]) -> bool {
    Header::parse(source).is_ok_and(|header| header.only_reads)
}

/// The first line of a script, which can have options: `#!lua flags=no-writes`.
pub(super) struct Header<'a> {
    only_reads: bool,
    /// The script without its first line. The line break is kept, so that line numbers stay
    /// correct.
    pub(super) body: &'a [u8],
}

impl<'a> Header<'a> {
    pub(super) fn parse(source: &'a [u8]) -> Result<Header<'a>, String> {
        if !source.starts_with(b"#!") {
            return Ok(Header { only_reads: false, body: source });
        }
        let end = source.iter().position(|byte| *byte == b'\n').unwrap_or(source.len());
        let line = String::from_utf8_lossy(&source[..end]);
        let mut words = line.split_ascii_whitespace();
        let engine = words.next().unwrap_or_default();
        if engine != "#!lua" {
            return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
        }
        // Only `no-writes` has an effect. Redis's other flags are accepted and ignored.
        let mut only_reads = false;
        for word in words {
            let flags = word.strip_prefix("flags=");
            let flags = flags.ok_or_else(|| format!("ERR Unknown lua shebang option: {word}"))?;
            for flag in flags.split(',') {
                match flag {
                    "no-writes" => only_reads = true,
                    "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                    _ => return Err(format!("ERR Unexpected flag in script shebang: {flag}")),
                }
            }
        }
        // The body keeps the end of the first line, so that errors name the right line.
        Ok(Header { only_reads, body: &source[end..] })
    }
}
