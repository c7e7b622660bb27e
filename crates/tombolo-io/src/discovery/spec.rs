//! Creates a backend from a string, such as `file:/etc/tombolo/nodes`.

use std::path::Path;

use crate::discovery::{Discovery, File};

/// Creates a backend from its description:
///
/// | description | backend |
/// |---|---|
/// | `file:PATH` | a [`File`] |
/// | `dns:HOST:PORT`, `dns:SERVICE` | a `Dns` name; needs the feature `dns` |
/// | `postgres://…` | a `Postgres` database; needs the feature `postgres` |
///
/// The source need not exist yet. A relative path starts at the working directory of the process.
///
/// # Errors
///
/// [`SpecError`] if the description is invalid.
pub fn parse(spec: &str) -> Result<Box<dyn Discovery>, SpecError> {
    // Only the first colon separates: a path may contain others.
    match spec.split_once(':') {
        Some(("file", "")) => Err(SpecError::NoPath),
        Some(("file", path)) => Ok(Box::new(File::new(Path::new(path)))),
        #[cfg(feature = "dns")]
        Some(("dns", name)) => {
            // A service name has no port. Add a dummy one, so that `check_address` can validate the
            // name.
            let host = if name.contains(':') { name.to_owned() } else { format!("{name}:1") };
            crate::discovery::check_address(&host)
                .map_err(|_| SpecError::WrongName { name: name.to_owned() })?;
            Ok(Box::new(crate::discovery::Dns::new(name)))
        }
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", _)) => {
            let database = crate::discovery::Postgres::new(spec);
            Ok(Box::new(database.map_err(|reason| SpecError::WrongUrl { reason })?))
        }
        _ => Err(SpecError::UnknownKind),
    }
}

/// Error for an invalid description of a backend. The text does not contain the description, which
/// may hold a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SpecError {
    /// The description does not begin with a known type of backend.
    #[error(
        "unknown kind of discovery. Use file:PATH, dns:HOST:PORT, dns:SERVICE or \
         postgres://USER:PASSWORD@HOST/DATABASE"
    )]
    UnknownKind,
    /// The path after `file:` is missing.
    #[error("a path is missing. Write file:PATH, where the file has one HOST:PORT on each line")]
    NoPath,
    /// The text after `dns:` cannot be a name.
    #[error(
        "`{name}` is not a valid DNS name. Write dns:HOST:PORT to use the addresses of a host, or \
         dns:SERVICE to use SRV records, such as dns:_tombolo._tcp.example.org"
    )]
    WrongName {
        /// The text after `dns:`.
        name: String,
    },
    /// The address of the database is not valid.
    #[error(
        "{reason}. Write postgres://USER:PASSWORD@HOST:PORT/DATABASE, or \
             postgres://…/DATABASE?sslmode=verify-full to check the database's certificate"
    )]
    WrongUrl {
        /// Description of what is wrong with the URL.
        reason: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::Problem;

    fn refusal(spec: &str) -> String {
        match parse(spec) {
            Ok(_) => panic!("`{spec}` was accepted"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn file_takes_all_that_follows_as_the_path() {
        let mut discovery = parse("file:no/such:file").unwrap();
        discovery.init().unwrap();
        let problems = discovery.nodes().unwrap().problems;
        assert_eq!(problems, [Problem::NotThereYet { path: "no/such:file".into() }]);
    }

    #[test]
    fn refusals_say_what_is_accepted() {
        for spec in ["", "/etc/nodes", "File:/etc/nodes", ":x", "consul:x"] {
            let message = refusal(spec);
            assert!(
                message.contains("file:PATH") && message.contains("dns:HOST:PORT"),
                "{message}"
            );
        }
        assert!(refusal("file:").contains("file:PATH"));
    }

    #[test]
    #[cfg(feature = "dns")]
    fn names_are_checked_before_they_are_looked_up() {
        for spec in ["dns:nodes.example:7381", "dns:_tombolo._tcp.example.org"] {
            assert!(parse(spec).is_ok(), "{spec}");
        }
        for spec in ["dns:", "dns:a b", "dns:a:b", "dns::7381"] {
            assert!(refusal(spec).contains("dns:SERVICE"), "{spec}");
        }
    }

    #[test]
    #[cfg(feature = "postgres")]
    fn names_and_errors_contain_no_password() {
        let database = parse("postgres://me:geheim@db.example/shop").unwrap();
        assert_eq!(database.name(), "the database shop at db.example");
        let message = refusal("postgres://me:geheim@db.example:port/shop");
        assert!(message.contains("DATABASE") && !message.contains("geheim"), "{message}");
    }
}
