//! `tombolo export`: writes an RDB file that Redis or Valkey can load.
//!
//! The command acts like `redis-cli --rdb`: it sends `SYNC`, and the node replies with the file.
//! The command then reads the file back before it gives the file its final name. That check finds a
//! damaged file, and data that Redis and Valkey encode differently, for which the user must name
//! the server with `--for`.
//!
//! The node lists data that it could not export in auxiliary fields of the file. The command prints
//! those fields.

use std::io::{BufReader, BufWriter, Read, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use tombolo_io::disk::DiskFile;
use tombolo_redis::rdb::{Dialect, Entry, LEFT_OUT, Reader, WARNING};

use crate::backup::write_atomically;
use crate::client::{Client, NodeAddress};
use crate::exit::{Exit, INCOMPLETE};
use crate::terminal::{ProgressReader, print_error, print_line};
use crate::text::{bytes, grouped};
use crate::timeouts::EXPORT_TIMEOUT;
use crate::transfer;

const NAME_THE_SERVER: &str = "Redis and Valkey cannot both load a file with this data. Name the \
                               target server, for example with --for redis-8.0 or --for valkey-9.1";

/// Options of `tombolo export`.
#[derive(Args, Clone, Debug)]
pub struct ExportArgs {
    /// File to write; an existing file is replaced once the export is complete.
    pub file: PathBuf,
    /// Server that will load the file, such as redis-7.0, valkey-9.1 or keydb.
    ///
    /// A name without a version means the newest version. Without this option, the file works with
    /// both Valkey and Redis 7.2 or later, and the export fails if they have no common encoding for
    /// some data.
    #[arg(long = "for", value_name = "SERVER", value_parser = known_server)]
    pub server: Option<String>,
    /// Exits with 0 instead of 3 if some data cannot be exported.
    ///
    /// For example, a table without a database number cannot be exported. The file is written with
    /// or without this option.
    #[arg(long)]
    pub allow_incomplete: bool,
    /// The node to export from.
    #[command(flatten)]
    pub node: NodeAddress,
}

fn known_server(name: &str) -> Result<String, &'static str> {
    name.parse::<Dialect>().map(|_| name.to_owned())
}

/// The content of an exported file.
#[derive(Default)]
struct ExportSummary {
    keys: u64,
    libraries: u64,
    size: u64,
    left_out: Vec<String>,
    warnings: Vec<String>,
}

/// Runs `tombolo export`. The file gets its final name only once it is complete and checked.
pub fn run(args: &ExportArgs) -> Exit {
    let mut client = Client::to_node(&args.node.resp, EXPORT_TIMEOUT)?;
    let ExportSummary { keys, libraries, size, left_out, warnings } =
        write_atomically(&args.file, |out| {
            download(&mut client, args.server.as_deref(), out)?;
            let file = &mut **out.get_mut();
            let size = file.stream_position()?;
            file.rewind()?;
            let input = ProgressReader::start("checking", file, Some(size));
            summarize(input, args.server.is_some())
                .context("the export failed, and no file was written")
        })?;
    let [keys, libraries] = [keys, libraries].map(grouped);
    let file = args.file.display();
    print_line(format!("wrote {} to {file}; keys: {keys}, libraries: {libraries}", bytes(size)));
    left_out.iter().for_each(|note| print_line(format!("left out: {note}")));
    warnings.iter().for_each(|note| print_line(format!("warning: {note}")));
    if args.server.is_none() {
        print_line(
            "Valkey and Redis 7.2 or later can load this file. For an older Redis or for KeyDB, \
             export again with --for",
        );
    }
    if left_out.is_empty() || args.allow_incomplete {
        return Ok(ExitCode::SUCCESS);
    }
    print_error(format!(
        "{file} is written, but lacks the data that is listed as left out. If you do not need that \
         data, add --allow-incomplete"
    ));
    Ok(INCOMPLETE.into())
}

fn download(
    client: &mut Client,
    server: Option<&str>,
    out: &mut BufWriter<&mut dyn DiskFile>,
) -> anyhow::Result<()> {
    let keys = transfer::expected_keys(client)?;
    let mut options = vec!["REPLCONF", "capa", "eof", "rdb-only", "1"];
    options.extend(server.into_iter().flat_map(|name| ["rdb-for", name]));
    if let Some(error) = client.call(&options)?.error() {
        bail!("the node refuses the export: {error}");
    }
    client.send(&["SYNC"])?;
    let file = client.snapshot().context("the node refuses the export")?;
    transfer::receive(file, out, keys).map_err(|error| {
        anyhow!(
            "the export was interrupted, and no file was written: {error}. Either the node \
             stopped, or its tables changed faster than the export could be sent; the node's log \
             says which. Try again over a faster connection"
        )
    })?;
    Ok(out.flush()?)
}

/// Reads and checks the entire file. Unless `is_for_one` says that the user has named the target
/// server, fails on data that either Redis or Valkey could not load.
fn summarize(input: impl Read, is_for_one: bool) -> anyhow::Result<ExportSummary> {
    let mut file = Reader::open(BufReader::with_capacity(1 << 16, input))?;
    let mut summary = ExportSummary::default();
    while let Some(entry) = file.next_entry()? {
        match entry {
            Entry::Key(key) => {
                summary.keys += 1;
                file.items(|item| match Dialect::disputed_item(item) {
                    Some(what) if !is_for_one => {
                        bail!("the key {} has {what}. {NAME_THE_SERVER}", key.name.escape_ascii())
                    }
                    _ => Ok(()),
                })?;
            }
            Entry::Library(source) => {
                summary.libraries += 1;
                if !is_for_one && let Some(what) = Dialect::disputed_library(&source) {
                    bail!("{what}. {NAME_THE_SERVER}");
                }
            }
            Entry::Aux { name, value } if name == LEFT_OUT.as_bytes() => {
                summary.left_out.push(String::from_utf8_lossy(&value).into_owned());
            }
            Entry::Aux { name, value } if name == WARNING.as_bytes() => {
                summary.warnings.push(String::from_utf8_lossy(&value).into_owned());
            }
            _ => {}
        }
    }
    Ok(ExportSummary { size: file.position(), ..summary })
}
