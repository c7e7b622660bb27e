//! `tombolo get`, `set`, `del`, `scan` and `watch`: read and write keys through the HTTP interface.

use std::io::{self, Write};
use std::process::ExitCode;

use anyhow::{bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tombolo_server::http::view::{ChangeView, ErrorView, RecordView, RecordsView};

use crate::args::{DelArgs, GetArgs, ScanArgs, SetArgs, WatchArgs};
use crate::client::{Api, percent_encoded};
use crate::exit::{Exit, report};
use crate::terminal::{print_fields, print_line, print_value};

/// Runs `tombolo get`. Exit status: 0 if the key is there, 1 if it is not.
pub fn get(api: &Api, args: &GetArgs) -> Exit {
    let path =
        format!("record?table={}&key={}", percent_encoded(&args.table), percent_encoded(&args.key));
    let record: RecordView = api.get(&path)?;
    let value = STANDARD.decode(&record.value_base64).unwrap_or_default();
    // The HTTP interface truncates long values, and a partial value must not be printed.
    let bytes = record.bytes;
    ensure!(
        value.len() >= bytes,
        "the value has {bytes} bytes, which is too large for this command: read it with redis-cli"
    );
    let is_json = record.collection.as_deref() == Some(RecordView::JSON);
    print_value(if is_json { record.value.as_bytes() } else { &value });
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo set`.
pub fn set(api: &Api, args: &SetArgs) -> Exit {
    let ttl = args.ttl.map(|ttl| ttl.as_millis() as u64);
    let body = json!({ "table": args.table, "key": args.key, "value": args.value, "ttl_ms": ttl });
    api.post("records/set", &body)?;
    Ok(ExitCode::SUCCESS)
}

/// Runs `tombolo del`. Exit status: 0 if all keys were there.
pub fn del(api: &Api, args: &DelArgs) -> Exit {
    let mut code = ExitCode::SUCCESS;
    for key in &args.keys {
        let body = json!({ "table": args.table, "key": key });
        if let Err(error) = api.post("records/delete", &body) {
            // Continue with the remaining keys after a failure.
            code = report(&error.into());
        }
    }
    Ok(code)
}

/// Runs `tombolo scan`.
pub fn scan(api: &Api, args: &ScanArgs) -> Exit {
    let pattern = percent_encoded(&args.pattern);
    let start =
        format!("records?limit=1000&table={}&match={pattern}", percent_encoded(&args.table));
    let mut path = start.clone();
    loop {
        let page: RecordsView = api.get(&path)?;
        for record in &page.records {
            match args.values {
                true => print_fields(&[&record.key, &record.value]),
                false => print_line(&record.key),
            }
        }
        let Some(next) = page.next else { return Ok(ExitCode::SUCCESS) };
        // The cursor is opaque, and may contain characters that a URL must escape.
        path = format!("{start}&cursor={}", percent_encoded(&next));
    }
}

/// Runs `tombolo watch` until the node ends or the user interrupts it.
pub fn watch(api: &Api, args: &WatchArgs) -> Exit {
    let table = percent_encoded(&args.table);
    let pattern = percent_encoded(&args.pattern);
    let mut printer = ChangePrinter { line: Vec::new(), cursor: None, error: None };
    loop {
        let cursor =
            printer.cursor.as_ref().map(|cursor| format!("&cursor={}", percent_encoded(cursor)));
        let path = format!("watch?table={table}&match={pattern}{}", cursor.unwrap_or_default());
        // The node ends a stream after a few minutes. The next request resumes at the cursor.
        api.download(&path, &mut printer)?;
        if let Some(error) = printer.error {
            bail!(error);
        }
    }
}

/// A writer that parses server-sent events, and prints each change as it arrives.
struct ChangePrinter {
    line: Vec<u8>,
    cursor: Option<String>,
    /// The reason why the node has ended the stream early.
    error: Option<String>,
}

impl Write for ChangePrinter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for byte in bytes {
            if *byte == b'\n' {
                let line = std::mem::take(&mut self.line);
                self.line(&String::from_utf8_lossy(&line));
            } else {
                self.line.push(*byte);
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl ChangePrinter {
    fn line(&mut self, line: &str) {
        // In a server-sent event, `id` is the cursor to resume from, and `data` is the change.
        if let Some(cursor) = line.strip_prefix("id: ") {
            self.cursor = Some(cursor.to_owned());
        }
        let Some(data) = line.strip_prefix("data: ") else { return };
        if let Ok(ChangeView { change, record: Some(record) }) = serde_json::from_str(data) {
            print_fields(&[&change, &record.key, &record.value]);
        } else if let Ok(ErrorView { error }) = serde_json::from_str(data) {
            self.error = Some(error);
        }
    }
}
