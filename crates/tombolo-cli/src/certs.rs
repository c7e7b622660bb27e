//! Creates the credentials of a cluster: certificates, and the secret that its nodes share.
//!
//! `tombolo certs` is a private certificate authority (CA), for clusters that have no other.
//! `tombolo certs init` creates `ca.pem` and `ca-key.pem`. `tombolo certs issue n1` then creates
//! `n1.pem` and `n1-key.pem`, which are valid both for serving clients and for links between nodes.
//! No command overwrites an existing file.
//!
//! `tombolo secret` prints a new secret.

use std::fs::{self, File};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use tombolo_io::disk::{self, NewFile};
use tombolo_io::tls::CertificateExpiry;

use crate::args::{CertsArgs, CertsCommand, IssueArgs};
use crate::exit::Exit;
use crate::terminal::print_line;

/// Validity of the CA's certificate, and of the certificates that the CA issues.
const CA_VALID_DAYS: u64 = 3_650;
const NODE_VALID_DAYS: u64 = 365;

const SECONDS_PER_DAY: u64 = 24 * 3_600;

/// Names under which programs on the same machine reach a node.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Runs `tombolo certs`.
pub fn run(args: &CertsArgs) -> Exit {
    let message = match &args.command {
        CertsCommand::Init => init(&args.dir)?,
        CertsCommand::Issue(issued) => issue(&args.dir, issued)?,
    };
    message.lines().for_each(print_line);
    Ok(ExitCode::SUCCESS)
}

fn init(dir: &Path) -> anyhow::Result<String> {
    let key = KeyPair::generate()?;
    let ca = ca()?.self_signed(&key)?;
    let made = disk::create_dir(dir, 0o755);
    made.with_context(|| format!("cannot create {}", dir.display()))?;
    write_pair(&dir.join("ca-key.pem"), &key, &dir.join("ca.pem"), &ca.pem())?;
    Ok(format!(
        "created a CA. Give {dir}/ca.pem to clients and nodes, so that they can verify \
         certificates.\nKeep {dir}/ca-key.pem secret: anyone who has it can issue \
         certificates.\nNext: tombolo certs issue NAME",
        dir = dir.display()
    ))
}

fn issue(dir: &Path, args: &IssueArgs) -> anyhow::Result<String> {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || ".-_".contains(char);
    let name = &args.name;
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) {
        anyhow::bail!(
            "NAME is used in file names, so it may contain only letters, digits, `.`, `-` and `_`, \
             and must not start with `.`"
        );
    }
    let file = dir.join("ca-key.pem");
    let ca_key = fs::read_to_string(&file).map_err(|error| {
        anyhow::anyhow!(
            "cannot read the CA's key {}: {error}. If you have no CA yet, run `tombolo certs init`",
            file.display()
        )
    })?;
    let ca_key = KeyPair::from_pem(&ca_key).context("the private key of the CA is not valid")?;
    // All CAs from `init` differ only in their keys, so the issuer can be rebuilt from the key.
    // `ca.pem` is read only for its expiry.
    let issuer = Issuer::new(ca()?, ca_key);
    let key = KeyPair::generate()?;
    let hosts: Vec<&str> =
        [name.as_str()].into_iter().chain(args.hosts.iter().map(String::as_str)).collect();
    let ca = dir.join("ca.pem");
    let days = valid_days(&ca)?;
    let mut params = params(name, &hosts, days)?;
    // All CAs from `init` have the same name. A client that trusts several of them needs the key
    // identifier to find the right one.
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // A node that dials another is the client of that connection.
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let issued = params.signed_by(&key, &issuer)?;
    let certificate = dir.join(format!("{name}.pem"));
    let private = dir.join(format!("{name}-key.pem"));
    write_pair(&private, &key, &certificate, &issued.pem())?;
    let certificate = certificate.display();
    let private = private.display();
    Ok(format!(
        "issued a certificate, valid for {days} days. To use it for clients and for other \
         nodes:\ntombolo serve --tls-cert {certificate} --tls-key {private} \\\n    --link-cert \
         {certificate} --link-key {private} --link-ca {}",
        ca.display()
    ))
}

/// Returns the validity of a new certificate, in days. The certificate must not outlive its CA:
/// clients would reject it from then on, without a warning in advance.
fn valid_days(ca: &Path) -> anyhow::Result<u64> {
    let Some(expiry) = CertificateExpiry::of_ca_file(ca)? else { return Ok(NODE_VALID_DAYS) };
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let days = expiry.expires.saturating_sub(now) / SECONDS_PER_DAY;
    anyhow::ensure!(
        days > 0,
        "the CA in {} has expired, or expires within a day. Create a new CA with `tombolo certs \
         init --dir NEW_DIR`",
        ca.display()
    );
    Ok(days.min(NODE_VALID_DAYS))
}

/// Returns the parameters of the CA's own certificate.
fn ca() -> anyhow::Result<CertificateParams> {
    let mut params = params("Tombolo authority", &[], CA_VALID_DAYS)?;
    // The CA may issue certificates for nodes, but not for intermediate CAs.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(name: &str, hosts: &[&str], days: u64) -> anyhow::Result<CertificateParams> {
    let local = if hosts.is_empty() { &[][..] } else { &LOCAL_HOSTS };
    let mut names: Vec<String> = Vec::new();
    for host in hosts.iter().chain(local) {
        if !names.iter().any(|known| known == host) {
            names.push((*host).to_owned());
        }
    }
    let mut params = CertificateParams::new(names).context("a host name is not valid")?;
    params.distinguished_name.push(DnType::CommonName, name);
    // Backdate by an hour, because the clocks of clients may be behind.
    params.not_before = (SystemTime::now() - Duration::from_secs(3_600)).into();
    params.not_after = (SystemTime::now() + Duration::from_secs(days * SECONDS_PER_DAY)).into();
    Ok(params)
}

/// Writes a key and its certificate, or neither. A new key must not be left next to an older
/// certificate, which it would not match.
fn write_pair(key: &Path, pair: &KeyPair, certificate: &Path, text: &str) -> anyhow::Result<()> {
    write_new(key, 0o600, &pair.serialize_pem())?;
    let written = write_new(certificate, 0o644, text);
    if written.is_err() {
        fs::remove_file(key).with_context(|| format!("cannot remove {}", key.display()))?;
    }
    written
}

/// Writes a new file, and fails if it exists: an overwritten key could not be recovered.
fn write_new(file: &Path, mode: u32, text: &str) -> anyhow::Result<()> {
    let written = NewFile::create(file).and_then(|mut new| {
        new.file().set_mode(mode)?;
        new.file().write_all(text.as_bytes())?;
        // Create the final name exclusively. This fails if the file exists, even if another process
        // runs the same command concurrently.
        File::create_new(file)?;
        new.keep()
    });
    let file = file.display();
    written.map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => anyhow::anyhow!(
            "{file} already exists, and was not changed. To create a new one, move it away first, \
             or choose another directory with --dir"
        ),
        _ => anyhow::anyhow!("cannot write {file}: {error}"),
    })
}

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
