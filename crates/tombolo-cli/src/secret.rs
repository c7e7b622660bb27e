//! `tombolo secret`: prints a new secret for a cluster.

use std::process::ExitCode;

use crate::terminal::print_line;

/// Runs `tombolo secret`.
pub fn secret() -> ExitCode {
    print_line(new_secret());
    ExitCode::SUCCESS
}

/// Returns 32 random bytes as hexadecimal digits, which need no quoting in a shell or a file.
fn new_secret() -> String {
    let bytes: [u8; 32] = rand::random();
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_secret_is_new_and_long() {
        let secret = super::new_secret();
        assert_eq!(secret.len(), 64);
        assert_ne!(secret, super::new_secret());
    }
}
