//! Description of the machine, and versions of the measured software.

use std::fs;
use std::process::Command;

/// Returns facts for the head of a report, as name and text.
pub fn describe() -> Vec<(&'static str, String)> {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    vec![
        ("processors", format!("{cpus} x {}", field("/proc/cpuinfo", "model name"))),
        ("memory", field("/proc/meminfo", "MemTotal")),
        (
            "system",
            format!("{} {}", first_line_of("uname", &["-sr"]), first_line_of("uname", &["-m"])),
        ),
        ("rustc", first_line_of("rustc", &["--version"])),
        ("redis-server", first_line_of("redis-server", &["--version"])),
        ("erlang", first_line_of("erl", &["-noshell", "-eval", ERLANG_VERSION])),
        ("commit", commit()),
        ("date", first_line_of("date", &["-u", "+%Y-%m-%d %H:%M UTC"])),
        ("load at the start", first_words("/proc/loadavg", 3)),
    ]
}

const ERLANG_VERSION: &str = "io:format(\"OTP ~s, erts ~s\", \
     [erlang:system_info(otp_release), erlang:system_info(version)]), halt().";

fn commit() -> String {
    let commit = first_line_of("git", &["rev-parse", "--short=10", "HEAD"]);
    // Untracked files, such as a report, are no part of what is measured.
    let changed = first_line_of("git", &["status", "--porcelain", "--untracked-files=no"]);
    if changed.is_empty() || changed == UNKNOWN { commit } else { format!("{commit}, changed") }
}

const UNKNOWN: &str = "not known";

/// Returns the first line that a program prints.
fn first_line_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    match output {
        Ok(output) if output.status.success() => {
            let text = String::from_utf8_lossy(&output.stdout);
            text.lines().next().unwrap_or_default().trim().to_owned()
        }
        _ => UNKNOWN.to_owned(),
    }
}

fn field(path: &str, name: &str) -> String {
    // Only Linux has these files. Elsewhere the report has no such fact.
    let text = fs::read_to_string(path).unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with(name));
    let value = line.and_then(|line| line.split_once(':')).map(|(_, value)| value.trim());
    value.unwrap_or(UNKNOWN).to_owned()
}

fn first_words(path: &str, count: usize) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.split_whitespace().take(count).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_fact_is_reported_as_unknown() {
        assert_eq!(first_line_of("no-such-program-here", &[]), UNKNOWN);
        assert_eq!(field("/proc/meminfo", "no such field"), UNKNOWN);
        assert!(describe().iter().all(|(_, text)| !text.is_empty()));
    }
}
