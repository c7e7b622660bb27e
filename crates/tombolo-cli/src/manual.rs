//! `tombolo manual`: manual pages and completions, as packages install them.

use std::fs;
use std::io;
use std::path::Path;
use std::process::ExitCode;

use anyhow::anyhow;
use clap_complete::{Shell, generate_to};

use crate::args::ManualArgs;
use crate::exit::Exit;
use crate::help;

/// Runs `tombolo manual`.
pub fn manual(args: &ManualArgs) -> Exit {
    let directory = args.directory.display();
    write_manual(&args.directory).map_err(|error| {
        anyhow!(
            "cannot write below {directory}: {error}. Choose a directory that you can write to, \
             such as ~/.local/share"
        )
    })?;
    Ok(ExitCode::SUCCESS)
}

fn write_manual(directory: &Path) -> io::Result<()> {
    let pages = directory.join("man/man1");
    fs::create_dir_all(&pages)?;
    clap_mangen::generate_to(help::command(), pages)?;
    for (shell, folder) in [
        (Shell::Bash, "bash-completion/completions"),
        (Shell::Zsh, "zsh/vendor-completions"),
        (Shell::Fish, "fish/vendor_completions.d"),
    ] {
        let folder = directory.join(folder);
        fs::create_dir_all(&folder)?;
        generate_to(shell, &mut help::command(), "tombolo", folder)?;
    }
    Ok(())
}
